//! What runs when the program exits. Some of its threads are still at work then.

use std::process::Command;

/// A library that prints the owner of each function that is registered for the exit of the process.
const OBSERVER: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
__attribute__((constructor)) static void announce(void) { fputs("the observer is loaded\n", stderr); }
int __cxa_atexit(void *function, void *argument, void *library) {
    Dl_info owner;
    if (dladdr(function, &owner)) fprintf(stderr, "exit handler of %s\n", owner.dli_fname);
    return ((int (*)(void *, void *, void *))dlsym(RTLD_NEXT, "__cxa_atexit"))(function, argument, library);
}
"#;

/// With a password for the embedded store, the first work of OpenSSL is a hash.
#[test]
fn openssl_frees_nothing_at_the_exit() {
    let dir = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", hathi_test_support::ports::free_port());
    let node = format!("scope: main\nraft: {{self_addr: '{address}', password: dummy-password}}\n");
    std::fs::write(dir.path().join("node.yml"), node).unwrap();
    std::fs::write(dir.path().join("observer.c"), OBSERVER).unwrap();
    let mut compile = Command::new("cc");
    compile.args(["-shared", "-fPIC", "observer.c", "-o", "observer.so", "-ldl"]);
    assert!(compile.current_dir(&dir).status().unwrap().success());

    let mut list = Command::new(crate::hathi());
    list.args(["ctl", "-c", "node.yml", "list"]).current_dir(&dir);
    let output = list.env("LD_PRELOAD", dir.path().join("observer.so")).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("the observer is loaded") && said.contains(&address), "{said}");
    assert!(!said.contains("libcrypto"), "{said}");
}

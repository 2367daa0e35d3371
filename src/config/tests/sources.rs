//! Tests of what a file contains besides plain values: secrets in files of their own, and numbers that mean
//! something else.

use super::super::*;
use super::{environment, load_text, with};
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;

/// A secret may stand in a file of its own, also in systemd's directory of credentials. It is
/// read with the configuration, and never shown.
#[test]
fn secrets_may_stand_in_files() {
    let dir = tempfile::tempdir().unwrap();
    let secret = |name: &str, text: &str, mode: u32| {
        let file = dir.path().join(name);
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
        file.display().to_string()
    };
    let read = |change: Value, variables: &[(&str, &str)]| {
        let document = with(change).to_string();
        let file = dir.path().join("node.yml");
        std::fs::write(&file, document).unwrap();
        load(Some(&file), &environment(variables), ALL_STORES)
    };
    let boss = secret("boss", "one\n", 0o600);
    let copy = secret("copy", "two\nnot this\n", 0o600);
    let without =
        |user: &str| json!({"postgresql": {"authentication": {user: {"password": null}}}});
    let mut change = without("superuser");
    change["postgresql"]["authentication"]["superuser"]["password_file"] = json!(boss);
    change["postgresql"]["authentication"]["replication"] = json!({"password": null});
    change["restapi"] = json!({"authentication": {"username": "u", "password_file": "api"}});
    secret("api", "three", 0o444);
    let variables = [
        ("PATRONI_REPLICATION_PASSWORD_FILE", copy.as_str()),
        ("CREDENTIALS_DIRECTORY", dir.path().to_str().unwrap()),
        ("HOME", "/home/x"),
    ];
    let (local, warnings) = read(change, &variables).unwrap();
    assert!(warnings.is_empty(), "{warnings:?}");
    let users = &local.postgresql.authentication;
    let password = |of: &Credentials| of.password.as_ref().map(|it| it.expose().to_owned());
    assert_eq!(password(&users.superuser).as_deref(), Some("one"));
    assert_eq!(password(&users.replication).as_deref(), Some("two"));
    assert_eq!(local.restapi.authentication.unwrap().password.expose(), "three");

    let open = secret("open", "four", 0o644);
    let section = |file: &str| {
        let mut change = without("superuser");
        change["postgresql"]["authentication"]["superuser"]["password_file"] = json!(file);
        change
    };
    let (_, warnings) = read(section(&open), &[("HOME", "/home/x")]).unwrap();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].to_string().contains("superuser.password_file: other users can read"));
    let error = read(section("/no/such/file"), &[]).unwrap_err().to_string();
    assert!(error.contains("superuser.password_file: /no/such/file: "), "{error}");
    let error = read(section(&secret("empty", "\n", 0o600)), &[]).unwrap_err().to_string();
    assert!(error.contains("empty: the first line is empty"), "{error}");
    let both = json!({"postgresql": {"authentication": {"superuser": {"password_file": open}}}});
    let (local, warnings) = read(both, &[("HOME", "/home/x")]).unwrap();
    assert!(warnings[0].to_string().contains("is not read"), "{warnings:?}");
    assert_eq!(password(&local.postgresql.authentication.superuser).as_deref(), Some("geheim"));
}

#[test]
fn a_file_that_is_not_utf8_is_refused_with_the_line() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (bytes, line) in
        [(&b"a: 1\r\n# M\xfcnchen\r\n"[..], 2), (b"\xff\xfea\0", 1), (b"a\0:\0", 1)]
    {
        std::fs::write(&file, bytes).unwrap();
        let error = load(Some(file.path()), &Environment::new(), ALL_STORES).unwrap_err();
        assert!(error.to_string().contains(&format!("line {line} is not UTF-8")), "{error}");
    }
}

/// A number that people read otherwise than YAML causes a warning, with its line and without its
/// value. File modes are octal on purpose.
#[test]
fn odd_numbers_are_named() {
    for (key, text, is_odd) in [
        ("namespace", "0755", true),
        ("namespace", "12:30", true),
        ("namespace", "'0755'", false),
        ("namespace", "755", false),
        ("namespace", "0x1F", false),
        ("namespace", "2026-01-02", false),
        ("log", "{mode: 0640}", false),
        ("log", "{file_num: 010}", true),
    ] {
        let plain = with(json!({})).to_string();
        let file = format!("{}, {key}: {text}}}", &plain[..plain.len() - 1]);
        let (_, warnings) = load_text(&file).unwrap_or_else(|error| panic!("{file}: {error}"));
        assert_eq!(warnings.len(), usize::from(is_odd), "{key}: {text}: {warnings:?}");
        for warning in warnings {
            let said = warning.to_string();
            assert!(said.contains(".yml:1: ") && said.contains("not a decimal number"), "{said}");
            assert!(!said.contains("0755"), "{said}");
        }
    }
}

#[test]
fn the_paths_in_the_data_directory_are_found_in_each_kind_of_value() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    std::fs::write(at("password"), "secret").unwrap();
    let file = with(json!({"postgresql": {
        "data_dir": dir.path(),
        "callbacks": {"on_start": format!("sh {}", at("start.sh").display())},
        "authentication": {"rewind": {"username": "r", "password_file": at("password")}},
    }, "ctl": {"cacert": at("our ca.crt")}}));
    let found = load_text(&file.to_string()).unwrap().0.paths_in_data_dir();
    for name in ["password", "start.sh", "our ca.crt"] {
        assert!(found.contains(&at(name)), "{name}: {found:?}");
    }
}

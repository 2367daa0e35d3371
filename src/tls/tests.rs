use crate::certificate_table::{server_files, shell};
use crate::files::private_key;
use std::path::Path;
use std::process::Command;

const PASSWORD: &str = "dummy key pässword";

fn openssl(dir: &Path, arguments: &str) {
    // The password contains blanks, so it is inserted after the arguments were split.
    let arguments =
        arguments.split(' ').map(|word| word.replace("PASSWORD", PASSWORD)).collect::<Vec<_>>();
    let out = Command::new("openssl").args(&arguments).current_dir(dir).output();
    let out = out.expect("openssl runs (scripts/setup installs it)");
    assert!(out.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&out.stderr));
}

/// Compares every kind of encrypted key that OpenSSL writes with the same key without encryption.
#[test]
fn encrypted_keys_are_read() {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path();
    openssl(dir, "ecparam -name prime256v1 -genkey -noout -out ec.pem");
    openssl(dir, "genrsa -traditional -out rsa.pem 2048");
    for kind in ["ec", "rsa"] {
        openssl(dir, &format!("pkcs8 -topk8 -nocrypt -in {kind}.pem -out {kind}.p8"));
        let seal = format!("pkcs8 -topk8 -in {kind}.pem -passout pass:PASSWORD");
        for (at, how) in [
            "-v2 aes-128-cbc",
            "-v2 aes-256-cbc",
            "-v2 aes-256-cbc -v2prf hmacWithSHA512",
            "-v2 aes-256-cbc -v2prf hmacWithSHA1",
            "-v2 des3",
            "-scrypt",
            "-v1 PBE-SHA1-3DES",
            "-v1 PBE-SHA1-2DES",
        ]
        .iter()
        .enumerate()
        {
            openssl(dir, &format!("{seal} {how} -out {kind}.{at}"));
            same(dir, &format!("{kind}.{at}"), &format!("{kind}.p8"), how);
        }
        for how in ["-aes128", "-aes192", "-aes256", "-des3"] {
            let name = format!("{kind}.old");
            openssl(
                dir,
                &format!(
                    "{kind} -in {kind}.pem {how} -passout pass:PASSWORD -out {name}{}",
                    if kind == "rsa" { " -traditional" } else { "" }
                ),
            );
            same(dir, &name, &format!("{kind}.pem"), how);
        }
    }
}

fn same(dir: &Path, locked: &str, plain: &str, how: &str) {
    let (locked, plain) = (dir.join(locked), dir.join(plain));
    let expected = private_key(&plain, Some("not needed")).expect("it has no password");
    let found = private_key(&locked, Some(PASSWORD)).unwrap_or_else(|why| panic!("{how}: {why}"));
    assert!(found.public_eq(&expected), "{how}");
    for (password, says) in [(None, "no password is given"), (Some("wrong"), "does not open")] {
        let why = private_key(&locked, password).expect_err(how);
        assert!(why.contains(says), "{how}: {why}");
    }
}

/// The file has Windows line ends, and the certificate and an `EC PARAMETERS` block precede the
/// key.
#[test]
fn the_key_is_found_among_other_blocks() {
    let dir = tempfile::tempdir().expect("a directory");
    openssl(dir.path(), "ecparam -name prime256v1 -genkey -out ec.pem");
    openssl(dir.path(), "ec -in ec.pem -aes256 -passout pass:PASSWORD -out old.pem");
    let text = |name: &str| std::fs::read_to_string(dir.path().join(name)).expect("a file");
    let certificate = "-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n";
    let parameters =
        text("ec.pem").split_inclusive("PARAMETERS-----\n").take(2).collect::<String>();
    let all = format!("subject: x\n{certificate}{parameters}{}", text("old.pem"));
    std::fs::write(dir.path().join("all.pem"), all.replace('\n', "\r\n")).expect("a file");
    let key = private_key(&dir.path().join("all.pem"), Some(PASSWORD)).expect("a key");
    assert!(key.public_eq(&private_key(&dir.path().join("ec.pem"), None).expect("a key")));
}

#[test]
fn a_faulty_file_is_named_with_the_reason() {
    for (script, says) in [
        ("own a /CN=a; rm a.key", "a.key: No such file"),
        ("own a /CN=a; : > a.key", "a.key: there is no private key"),
        ("own a /CN=a; cp a.crt a.key", "a.key: there is no private key"),
        ("own a /CN=a; cp a.key a.crt", "a.crt: there is no certificate"),
        ("own a /CN=a; ec a", "a.key: the key does not belong"),
        (
            "openssl genrsa -out a.key 512; own a /CN=a",
            "a.crt: OpenSSL refuses it: ee key too small",
        ),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        shell(dir.path(), script);
        let (certificate, key) = (dir.path().join("a.crt"), dir.path().join("a.key"));
        let why = server_files(&certificate, &key).context().err().expect(script).to_string();
        assert!(why.contains(says), "{script}: {why}");
    }
}

#[test]
fn the_validity_of_a_certificate_is_read() {
    let dir = tempfile::tempdir().expect("a directory");
    openssl(dir.path(), "ecparam -name prime256v1 -genkey -noout -out a.key");
    openssl(dir.path(), "req -x509 -days 9 -key a.key -subj /CN=a -out a.crt");
    let certificates = super::certificates(&dir.path().join("a.crt")).expect("a certificate");
    let time = super::validity(&certificates[0]).expect("its time");
    assert_eq!(time.end() - time.start(), 9 * 86_400);
    let now = std::time::UNIX_EPOCH.elapsed().expect("after 1970").as_secs();
    assert!(time.contains(&now), "{time:?}");
}

//! Compares the verdict of this crate with that of OpenSSL, for the certificates that ten years of
//! guides taught: both must accept the same ones, and refuse the same ones.

use crate::trust::{Authorities, Purpose};
use crate::{certificates, provider};
use rustls_pki_types::UnixTime;
use std::path::Path;
use std::process::Command;

/// Shell functions for the commands of those guides: `own` makes a certificate that is its own
/// authority, `old` makes one that expired on 2021-01-01, `ask` makes a request, `sign` signs it, and
/// `sign1` signs it as a certificate of version 1, as `openssl x509 -req` did before 3.2. Later versions
/// must not read their configuration for that, because its extensions would make an authority of version 3.
const SHELL: &str = r#"
set -e
curve=prime256v1
ec() { openssl ecparam -name $curve -genkey -noout -out $1.key; }
own() { n=$1 s=$2; shift 2; [ -f $n.key ] || ec $n; openssl req -x509 -days 9 -key $n.key -subj "$s" -out $n.crt "$@"; }
old() { n=$1; ask $n $2; mkdir -p $n.d; : > $n.d/index; echo 01 > $n.d/serial
  printf '[ca]\ndefault_ca=c\n[c]\ndatabase=%s/index\nserial=%s/serial\nnew_certs_dir=%s\ndefault_md=sha256\npolicy=p\nx509_extensions=x\n[p]\ncommonName=supplied\n[x]\nbasicConstraints=CA:TRUE\n' \
    $n.d $n.d $n.d > $n.d/config
  openssl ca -batch -notext -selfsign -config $n.d/config -keyfile $n.key -in $n.csr -out $n.crt \
    -startdate 20200101000000Z -enddate 20210101000000Z; }
ask() { n=$1 s=$2; shift 2; [ -f $n.key ] || ec $n; openssl req -new -key $n.key -subj "$s" -out $n.csr "$@"; }
sign() { n=$1 by=$2; shift 2; printf '%b' "$1" > $n.ext; shift
  openssl x509 -req -days 9 -in $n.csr -CA $by.crt -CAkey $by.key -CAcreateserial -extfile $n.ext -out $n.crt "$@"; }
sign1() { openssl x509 -req -days 9 -in $1.csr -CA $2.crt -CAkey $2.key -CAcreateserial -out $1.crt
  openssl x509 -noout -text -in $1.crt | grep -q 'Version: 1 ' ||
  openssl req -config /dev/null -x509 -x509v1 -days 9 -in $1.csr -CA $2.crt -CAkey $2.key -out $1.crt; }
"#;
const AUTHORITY: &str = r"basicConstraints=critical,CA:TRUE\n";

pub fn shell(dir: &Path, script: &str) -> bool {
    let out =
        Command::new("sh").args(["-c", &format!("{SHELL}\n{script}")]).current_dir(dir).output();
    let out = out.expect("a shell");
    let said = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success() || script.starts_with("openssl verify"), "{script}: {said}");
    out.status.success()
}

/// Runs the script, and returns the verdicts of OpenSSL and of this crate on `shown.pem`, with the
/// authorities in `ca.pem`.
fn judged(script: &str, purpose: Purpose) -> (bool, Result<(), String>) {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path();
    shell(dir, &script.replace("AUTHORITY", AUTHORITY));
    let word = match purpose {
        Purpose::Server => "sslserver",
        Purpose::Client => "sslclient",
    };
    let theirs = format!(
        "openssl verify -auth_level 1 -no-CApath -no-CAstore -purpose {word} -CAfile ca.pem \
         -untrusted shown.pem shown.pem"
    );
    let theirs = shell(dir, &theirs);
    let shown = certificates(&dir.join("shown.pem")).expect("certificates");
    let authorities = Authorities::read(&dir.join("ca.pem")).expect("authorities");
    let algorithms = provider().signature_verification_algorithms.all;
    let (shown, intermediates) = shown.split_first().expect("never none");
    let ours = authorities.verify(shown, intermediates, purpose, UnixTime::now(), algorithms);
    (theirs, ours.map_err(|refusal| refusal.why))
}

/// Proves REST-494 for certificates that must be accepted.
#[test]
fn what_openssl_accepts_is_accepted() {
    for (what, script) in [
        ("its own authority", "own a /CN=demo; cp a.crt shown.pem; cp a.crt ca.pem"),
        (
            "the same, of RSA and signed with SHA-1",
            "openssl genrsa -out a.key 2048; own a /CN=demo -sha1; cp a.crt shown.pem; cp a.crt ca.pem",
        ),
        (
            "the same with CA:FALSE",
            "own a /CN=demo -addext basicConstraints=critical,CA:FALSE; cp a.crt shown.pem; cp a.crt ca.pem",
        ),
        (
            "the same of version 1",
            "ask a /CN=demo; openssl x509 -req -days 9 -in a.csr -signkey a.key -out a.crt; \
             cp a.crt shown.pem; cp a.crt ca.pem",
        ),
        (
            "PostgreSQL's manual: version 1, signed by an authority",
            "own ca /CN=root; ask a /CN=db; sign1 a ca; cp a.crt shown.pem; cp ca.crt ca.pem",
        ),
        (
            "version 1 below another authority, which comes with it, and the root too, in the wrong order",
            "own ca /CN=root; ask m /CN=middle; sign m ca 'AUTHORITY'; ask a /CN=db; sign1 a m; \
             cat a.crt ca.crt m.crt > shown.pem; cp ca.crt ca.pem",
        ),
        (
            "an authority as a certificate, signed by another one",
            "own ca /CN=root; ask a /CN=db; sign a ca 'AUTHORITY'; cp a.crt shown.pem; cp ca.crt ca.pem",
        ),
        (
            "several authorities, two of one name",
            "own x /CN=root; own ca /CN=root; own y /CN=other; ask a /CN=db; \
             sign a ca 'authorityKeyIdentifier=keyid\n'; cp a.crt shown.pem; cat x.crt y.crt ca.crt > ca.pem",
        ),
        (
            "no words about usage, a long key, SHA-512",
            "openssl genrsa -out ca.key 4096; own ca /CN=root -sha512; ask a /CN=db; sign a ca '' -sha512; \
             cp a.crt shown.pem; cp ca.crt ca.pem",
        ),
        (
            "P-384 and Ed25519",
            "curve=secp384r1; own ca /CN=root -sha384; openssl genpkey -algorithm ed25519 -out a.key; \
             ask a /CN=db; sign1 a ca; cp a.crt shown.pem; cp ca.crt ca.pem",
        ),
        (
            "signed with RSA-PSS",
            "openssl genrsa -out ca.key 2048; own ca /CN=root; ask a /CN=db; \
             sign a ca '' -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest; \
             cp a.crt shown.pem; cp ca.crt ca.pem",
        ),
        (
            "P-521 with OpenSSL's usual hash, of version 1",
            "curve=secp521r1; own ca /CN=root; ask a /CN=db; sign1 a ca; cp a.crt shown.pem; cp ca.crt ca.pem",
        ),
        (
            "P-521 with SHA-384 and SHA-512, below another authority",
            "curve=secp521r1; own ca /CN=root; ask m /CN=middle; sign m ca 'AUTHORITY' -sha384; ask a /CN=db; \
             sign a m '' -sha512; cat a.crt m.crt > shown.pem; cp ca.crt ca.pem",
        ),
        (
            "P-256 and P-384 with SHA-512",
            "own ca /CN=root; curve=secp384r1; ask m /CN=middle; sign m ca 'AUTHORITY' -sha512; ask a /CN=db; \
             sign a m '' -sha512; cat a.crt m.crt > shown.pem; cp ca.crt ca.pem",
        ),
        (
            // Four primes, because two of this length take a minute to find.
            "an authority with an RSA key of 8192 bits",
            "openssl genrsa -primes 4 -out ca.key 8192; own ca /CN=root; ask a /CN=db; sign a ca ''; \
             cp a.crt shown.pem; cp ca.crt ca.pem",
        ),
        (
            "an authority that was renewed with the same key, and the expired certificate before it",
            "old old /CN=root; cp old.key ca.key; own ca /CN=root; ask a /CN=db; sign a ca ''; cp a.crt shown.pem; \
             cat old.crt ca.crt > ca.pem",
        ),
        (
            "the issuer's name in other letters and as another kind of text",
            "printf '[req]\ndistinguished_name=d\nstring_mask=pkix\n[d]\n' > pkix; \
             own ca '/O=My  Org/CN=Root' -config pkix -addext basicConstraints=CA:TRUE; ask a /CN=db; sign1 a ca; \
             own ca '/O=my org/CN=root'; cp a.crt shown.pem; cp ca.crt ca.pem",
        ),
        (
            "notes of OpenSSL's and text around it",
            "own a /CN=demo; openssl x509 -in a.crt -text -trustout -addtrust clientAuth -addtrust serverAuth \
             -out shown.pem; sed 's/ CERT/ X509 CERT/' a.crt > ca.pem",
        ),
    ] {
        for purpose in [Purpose::Server, Purpose::Client] {
            let (theirs, ours) = judged(script, purpose);
            assert!(theirs, "{what}, {purpose:?}: OpenSSL does not accept it");
            assert_eq!(ours, Ok(()), "{what}, {purpose:?}");
        }
    }
}

/// Proves REST-494 for certificates that must be refused, each with its reason.
///
/// A certificate below an intermediate authority is accepted with that authority alone. OpenSSL
/// does the same if it is configured so (curl and Python 3.13 do).
#[test]
fn what_is_wrong_is_refused() {
    for (what, script, says) in [
        (
            "expired, though it is in the file",
            "old a /CN=demo; cp a.crt shown.pem; cp a.crt ca.pem",
            "it expired on 2021-01-01",
        ),
        (
            "of an authority in the file that has expired",
            "old ca /CN=root; ask a /CN=db; sign a ca ''; cp a.crt shown.pem; cp ca.crt ca.pem",
            "the authority above it (CN=root), in ",
        ),
        (
            "of version 1 and of such an authority, with a good authority of the same name beside it",
            "old ca /CN=root; own b /CN=root; ask a /CN=db; sign1 a ca; cp a.crt shown.pem; cat ca.crt b.crt > ca.pem",
            "ca.pem: it expired on 2021-01-01",
        ),
        (
            "of an authority between whose own authority has expired",
            "old ca /CN=root; ask m /CN=middle; sign m ca 'AUTHORITY'; ask a /CN=db; sign a m ''; \
             cat a.crt m.crt ca.crt > shown.pem; cp ca.crt ca.pem",
            "(CN=root), in ",
        ),
        (
            "another authority's",
            "own ca /CN=root; own b /CN=other; ask a /CN=db; sign1 a b; cp a.crt shown.pem; cp ca.crt ca.pem",
            "its issuer (CN=other) is not in",
        ),
        (
            "an authority of the same name with another key",
            "own ca /CN=root; own b /CN=root; ask a /CN=db; sign1 a b; cp a.crt shown.pem; cp ca.crt ca.pem",
            "its signature is not that of the authority it names",
        ),
        (
            "signed by one that is no authority, though it is in the file",
            "own b /CN=member -addext basicConstraints=critical,CA:FALSE; ask a /CN=db; sign1 a b; \
             cp a.crt shown.pem; cp b.crt ca.pem",
            "its issuer (CN=member) is not in",
        ),
        (
            "signed by a member whose certificate says nothing of authority and is in the file",
            "own ca /CN=root; ask m /CN=member; sign m ca 'subjectAltName=DNS:member\n'; ask a /CN=db; sign1 a m; \
             cp a.crt shown.pem; cat ca.crt m.crt > ca.pem",
            "its issuer (CN=member) is not in",
        ),
        (
            "signed by a member whose certificate is of version 1 and in the file",
            "own ca /CN=root; ask m /CN=member; sign1 m ca; ask a /CN=db; sign1 a m; cp a.crt shown.pem; \
             cat ca.crt m.crt > ca.pem",
            "its issuer (CN=member) is not in",
        ),
        (
            "signed by one that is no authority and came with it",
            "own ca /CN=root; ask m /CN=middle; sign m ca 'basicConstraints=CA:FALSE\n'; ask a /CN=db; \
             sign1 a m; cat a.crt m.crt > shown.pem; cp ca.crt ca.pem",
            "(CN=middle): it may not sign",
        ),
        (
            "below more authorities than the first one allows",
            "own ca /CN=root; ask m /CN=m; sign m ca 'basicConstraints=CA:TRUE,pathlen:0\n'; ask n /CN=n; \
             sign n m 'AUTHORITY'; ask a /CN=db; sign1 a n; cat a.crt n.crt m.crt > shown.pem; cp ca.crt ca.pem",
            "(CN=m): it may not sign",
        ),
        (
            "made for mail",
            "own ca /CN=root; ask a /CN=db; sign a ca 'extendedKeyUsage=emailProtection\n'; cp a.crt shown.pem; \
             cp ca.crt ca.pem",
            "it is not made for",
        ),
    ] {
        for purpose in [Purpose::Server, Purpose::Client] {
            let (theirs, ours) = judged(script, purpose);
            assert!(!theirs, "{what}, {purpose:?}: OpenSSL accepts it");
            let why = ours.expect_err(what);
            assert!(why.contains(says), "{what}, {purpose:?}: {why}");
        }
    }
    let middle = "own ca /CN=root; ask m /CN=middle; sign m ca 'AUTHORITY'; ask a /CN=db; sign1 a m; \
                  cp a.crt shown.pem; cp m.crt ca.pem";
    assert_eq!(judged(middle, Purpose::Client), (false, Ok(())));
}

//! Compares the verdict of a handshake with that of `openssl verify`, for the certificates that ten years of guides
//! taught, and for each property at each place of a chain: both must accept the same ones, and refuse the same ones.

use crate::{ClientCheck, ClientFiles, ServerFiles, TlsServer, Verify};
use std::path::Path;
use std::process::Command;
use tokio::net::{TcpListener, TcpStream};

/// The side that presents the certificate.
#[derive(Clone, Copy, Debug)]
enum Purpose {
    Server,
    Client,
}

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

/// Connects a client to a server, and returns the verdict of each, the client's first.
pub fn handshake(
    client: &ClientFiles<'_>,
    host: &str,
    server: &TlsServer,
) -> [Result<(), String>; 2] {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let near = TcpStream::connect(listener.local_addr().expect("bound")).await.expect("open");
        let (far, _) = listener.accept().await.expect("a client");
        let client = client.client().expect("good files");
        let (near, far) = tokio::join!(client.connect(host, near), server.accept(far));
        [near.map(drop), far.map(drop)].map(|verdict| verdict.map_err(|why| why.to_string()))
    })
}

/// Returns the files of a server with this certificate and key.
pub fn server_files<'a>(certificate: &'a Path, key: &'a Path) -> ServerFiles<'a> {
    ServerFiles { certificate, key: Some(key), password: None, authorities: None, ciphers: None }
}

pub fn server(files: ServerFiles<'_>, clients: ClientCheck) -> TlsServer {
    TlsServer::new(files.context().expect("good files"), clients)
}

/// Runs the script, and returns the verdicts of `openssl verify` and of a handshake on `shown.pem`, whose key is
/// `a.key`, with the authorities in `ca.pem`. Those for a server come first.
fn judged(script: &str) -> [(Purpose, bool, Result<(), String>); 2] {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path();
    shell(
        dir,
        &format!("{}; curve=prime256v1; own peer /CN=peer", script.replace("AUTHORITY", AUTHORITY)),
    );
    let [shown, key, ca, peer, peer_key] =
        ["shown.pem", "a.key", "ca.pem", "peer.crt", "peer.key"].map(|name| dir.join(name));
    let presented = ClientFiles {
        verify: Verify::Nothing,
        certificate: Some(&shown),
        key: Some(&key),
        ..ClientFiles::default()
    };
    let checking = ServerFiles { authorities: Some(&ca), ..server_files(&peer, &peer_key) };
    let [_, of_client] = handshake(&presented, "db", &server(checking, ClientCheck::Required));
    let checking =
        ClientFiles { verify: Verify::Chain, authorities: Some(&ca), ..ClientFiles::default() };
    let [of_server, _] =
        handshake(&checking, "db", &server(server_files(&shown, &key), ClientCheck::Nothing));
    [(Purpose::Server, "sslserver", of_server), (Purpose::Client, "sslclient", of_client)].map(|(purpose, word, ours)| {
        let theirs = format!(
            "openssl verify -auth_level 1 -no-CApath -no-CAstore -purpose {word} -CAfile ca.pem \
             -untrusted shown.pem shown.pem"
        );
        (purpose, shell(dir, &theirs), ours)
    })
}

/// Each refusal has its reason.
#[test]
fn what_is_wrong_is_refused() {
    for (what, script, says) in [
        (
            "expired, though it is in the file",
            "old a /CN=demo; cp a.crt shown.pem; cp a.crt ca.pem",
            "certificate has expired (Jan  1 00:00:00 2021 GMT)",
        ),
        (
            "of an authority in the file that has expired",
            "old ca /CN=root; ask a /CN=db; sign a ca ''; cp a.crt shown.pem; cp ca.crt ca.pem",
            "the authority above it (CN=root): certificate has expired",
        ),
        (
            "of version 1 and of such an authority, with a good authority of the same name beside it",
            "old ca /CN=root; own b /CN=root; ask a /CN=db; sign1 a ca; cp a.crt shown.pem; cat ca.crt b.crt > ca.pem",
            "is refused: ",
        ),
        (
            "of an authority between whose own authority has expired",
            "old ca /CN=root; ask m /CN=middle; sign m ca 'AUTHORITY'; ask a /CN=db; sign a m ''; \
             cat a.crt m.crt ca.crt > shown.pem; cp ca.crt ca.pem",
            "(CN=root): certificate has expired",
        ),
        (
            "another authority's",
            "own ca /CN=root; own b /CN=other; ask a /CN=db; sign1 a b; cp a.crt shown.pem; cp ca.crt ca.pem",
            "unable to get local issuer certificate (CN=other)",
        ),
        (
            "an authority of the same name with another key",
            "own ca /CN=root; own b /CN=root; ask a /CN=db; sign1 a b; cp a.crt shown.pem; cp ca.crt ca.pem",
            "signature failure",
        ),
        (
            "signed by one that is no authority, though it is in the file",
            "own b /CN=member -addext basicConstraints=critical,CA:FALSE; ask a /CN=db; sign1 a b; \
             cp a.crt shown.pem; cp b.crt ca.pem",
            "(CN=member): invalid CA",
        ),
        (
            "signed by a member whose certificate says nothing of authority and is in the file",
            "own ca /CN=root; ask m /CN=member; sign m ca 'subjectAltName=DNS:member\n'; ask a /CN=db; sign1 a m; \
             cp a.crt shown.pem; cat ca.crt m.crt > ca.pem",
            "(CN=member): invalid CA",
        ),
        (
            "signed by a member whose certificate is of version 1 and in the file",
            "own ca /CN=root; ask m /CN=member; sign1 m ca; ask a /CN=db; sign1 a m; cp a.crt shown.pem; \
             cat ca.crt m.crt > ca.pem",
            "(CN=member): invalid CA",
        ),
        (
            "signed by one that is no authority and came with it",
            "own ca /CN=root; ask m /CN=middle; sign m ca 'basicConstraints=CA:FALSE\n'; ask a /CN=db; \
             sign1 a m; cat a.crt m.crt > shown.pem; cp ca.crt ca.pem",
            "(CN=middle): invalid CA",
        ),
        (
            "below more authorities than the first one allows",
            "own ca /CN=root; ask m /CN=m; sign m ca 'basicConstraints=CA:TRUE,pathlen:0\n'; ask n /CN=n; \
             sign n m 'AUTHORITY'; ask a /CN=db; sign1 a n; cat a.crt n.crt m.crt > shown.pem; cp ca.crt ca.pem",
            "(CN=m): path length",
        ),
        (
            "made for mail",
            "own ca /CN=root; ask a /CN=db; sign a ca 'extendedKeyUsage=emailProtection\n'; cp a.crt shown.pem; \
             cp ca.crt ca.pem",
            "certificate purpose",
        ),
        (
            "of an authority in the file whose root is missing",
            "own ca /CN=root; ask m /CN=middle; sign m ca 'AUTHORITY'; ask a /CN=db; sign1 a m; \
             cp a.crt shown.pem; cp m.crt ca.pem",
            "unable to get issuer certificate (CN=root)",
        ),
        (
            "of an authority in the file whose root is there too, and has expired",
            "old ca /CN=root; ask m /CN=middle; sign m ca 'AUTHORITY'; ask a /CN=db; sign a m ''; \
             cp a.crt shown.pem; cat m.crt ca.crt > ca.pem",
            "(CN=root): certificate has expired",
        ),
        (
            "of an authority that is marked as rejected",
            "own ca /CN=root; ask a /CN=db; sign a ca ''; cp a.crt shown.pem; \
             openssl x509 -in ca.crt -addreject serverAuth -addreject clientAuth -out ca.pem",
            "certificate rejected",
        ),
    ] {
        for (purpose, theirs, ours) in judged(script) {
            assert!(!theirs, "{what}, {purpose:?}: OpenSSL accepts it");
            let why = ours.expect_err(what);
            assert!(why.contains(says), "{what}, {purpose:?}: {why}");
        }
    }
}

/// The restricted certificate is sent along, or is in the file.
#[test]
fn a_restriction_counts_at_each_place() {
    let mut refused = 0;
    for restriction in [
        "basicConstraints=critical,CA:TRUE,pathlen:0\\n",
        "AUTHORITYextendedKeyUsage=serverAuth\\n",
        "AUTHORITYkeyUsage=digitalSignature\\n",
        "AUTHORITYnameConstraints=permitted;DNS:team.test\\n",
    ] {
        for [root, middle] in [[restriction, "AUTHORITY"], ["AUTHORITY", restriction]] {
            for (sent, in_file) in [("m.crt", ""), ("", "m.crt")] {
                let script = format!(
                    "ask ca /CN=root; printf '%b' '{root}' > ca.ext; \
                     openssl x509 -req -days 9 -in ca.csr -signkey ca.key -extfile ca.ext -out ca.crt; \
                     ask m /CN=middle; sign m ca '{middle}'; ask a /CN=db.other.test; sign a m ''; \
                     cat a.crt {sent} > shown.pem; cat ca.crt {in_file} > ca.pem"
                );
                for (purpose, theirs, ours) in judged(&script) {
                    assert_eq!(ours.is_ok(), theirs, "{script}, {purpose:?}: {ours:?}");
                    refused += usize::from(!theirs);
                }
            }
        }
    }
    // All but a length of 0 at the lowest authority, and servers below `serverAuth`.
    assert_eq!(refused, 32 - 4 - 4);
}

#[test]
fn names_are_compared_as_by_libpq() {
    for (subject, names, accepted, refused) in [
        ("/CN=db", "", &["db", "DB"][..], &["other", "10.0.0.1"][..]),
        ("/CN=first/CN=second", "", &["first"], &["second"]),
        ("/CN=db", "subjectAltName=DNS:*.team.test", &["a.team.test"], &["db", "team.test"]),
        ("/CN=10.0.0.1", "subjectAltName=DNS:10.0.0.2", &["10.0.0.1", "10.0.0.2"], &["10.0.0.3"]),
        ("/CN=10.0.0.1", "subjectAltName=IP:::1", &["::1", "[::1]"], &["10.0.0.1"]),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        shell(dir.path(), &format!("own ca /CN=root; ask a {subject}; sign a ca '{names}'"));
        let [certificate, key, ca] = ["a.crt", "a.key", "ca.crt"].map(|name| dir.path().join(name));
        let server = server(server_files(&certificate, &key), ClientCheck::Nothing);
        let client = ClientFiles { authorities: Some(&ca), ..ClientFiles::default() };
        for host in accepted {
            assert_eq!(
                handshake(&client, host, &server),
                [Ok(()), Ok(())],
                "{subject} {names} {host}"
            );
        }
        for host in refused {
            let [verdict, _] = handshake(&client, host, &server);
            assert!(
                verdict.expect_err(host).ends_with(&format!("not for {host}")),
                "{subject} {names}"
            );
        }
    }
}

#[test]
fn a_revoked_certificate_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    shell(
        dir.path(),
        "own ca /CN=root; ask a /CN=db; sign a ca ''; : > index; mkdir none hashed; \
         printf '[ca]\\ndefault_ca=c\\n[c]\\ndatabase=index\\ndefault_md=sha256\\ndefault_crl_days=9\\n' > config; \
         ca() { openssl ca -config config -cert ca.crt -keyfile ca.key \"$@\"; }; \
         ca -gencrl -out before.crl; ca -revoke a.crt; ca -gencrl -out after.crl; \
         cp after.crl hashed; openssl rehash hashed",
    );
    let [certificate, key, ca] = ["a.crt", "a.key", "ca.crt"].map(|name| dir.path().join(name));
    let server = server(server_files(&certificate, &key), ClientCheck::Nothing);
    for (list, says) in [
        ("before.crl", ""),
        ("after.crl", "certificate revoked"),
        ("hashed", "certificate revoked"),
        ("none", "unable to get certificate CRL"),
        ("missing", "No such file"),
        ("a.key", "no revocation list"),
    ] {
        let list = dir.path().join(list);
        let client =
            ClientFiles { authorities: Some(&ca), revocations: &[&list], ..ClientFiles::default() };
        let verdict = client.client().map_err(|why| why.to_string());
        let verdict = verdict.and_then(|_| handshake(&client, "db", &server)[0].clone());
        let why = verdict.err().unwrap_or_default();
        assert!(why.contains(says) && why.is_empty() == says.is_empty(), "{list:?}: {why}");
    }
}

mod full {
    use super::*;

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
            for (purpose, theirs, ours) in judged(script) {
                assert!(theirs, "{what}, {purpose:?}: OpenSSL does not accept it");
                assert_eq!(ours, Ok(()), "{what}, {purpose:?}");
            }
        }
    }
}

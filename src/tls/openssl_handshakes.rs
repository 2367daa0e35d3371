//! Connects to `openssl s_server` and `s_client`, with TLS 1.2 and 1.3.

use crate::certificate_table::{server, server_files, shell};
use crate::{ClientCheck, ClientFiles, ServerFiles};
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Time limit for each answer of the other side.
const PATIENCE: Duration = Duration::from_secs(60);

/// A process of OpenSSL that ends with this value.
struct OpenSsl(Child);

impl OpenSsl {
    fn start(dir: &Path, arguments: &str) -> Self {
        let mut command = Command::new("openssl");
        command.args(arguments.split_ascii_whitespace()).current_dir(dir);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        Self(command.spawn().expect("openssl runs (scripts/setup installs it)"))
    }
}

impl Drop for OpenSsl {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn read_line(mut stream: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut line = [0; 4];
    tokio::time::timeout(PATIENCE, stream.read_exact(&mut line)).await??;
    Ok(String::from_utf8_lossy(&line).into_owned())
}

/// Returns the answer of `openssl s_server`, which reverses each line, to a client of hathi's.
async fn answer_to_our_client(dir: &Path, options: &str) -> io::Result<String> {
    let mut server = OpenSsl::start(
        dir,
        &format!(
            "s_server -accept 127.0.0.1:0 -naccept 1 -rev -cert theirs.crt -key theirs.key \
             -CAfile ca.crt -Verify 3 -verify_return_error {options}"
        ),
    );
    let mut output = BufReader::new(server.0.stdout.take().expect("a pipe"));
    let ready =
        (&mut output).lines().map_while(Result::ok).find(|line| line.starts_with("ACCEPT "));
    let ready = ready.expect("it listens");
    let (_, port) = ready.rsplit_once(':').expect("an address");
    let (ca, cert, key) = (dir.join("ca.crt"), dir.join("ours.crt"), dir.join("ours.key"));
    let files = ClientFiles {
        authorities: Some(&ca),
        certificate: Some(&cert),
        key: Some(&key),
        ..ClientFiles::default()
    };
    let tcp = TcpStream::connect(("127.0.0.1", port.parse().expect("a port"))).await?;
    let mut stream = files.client().expect("good files").connect("localhost", tcp).await?;
    stream.write_all(b"abc\n").await?;
    read_line(stream).await
}

/// Returns the line that a server of hathi's gets from `openssl s_client`, whose certificate it
/// demands.
async fn line_to_our_server(
    dir: &Path,
    ciphers: Option<&str>,
    options: &str,
) -> io::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let port = listener.local_addr().expect("bound").port();
    let (ca, cert, key) = (dir.join("ca.crt"), dir.join("ours.crt"), dir.join("ours.key"));
    let files = ServerFiles { authorities: Some(&ca), ciphers, ..server_files(&cert, &key) };
    let mut client = OpenSsl::start(
        dir,
        &format!(
            "s_client -connect 127.0.0.1:{port} -cert theirs.crt -key theirs.key -CAfile ca.crt \
             -verify_return_error -verify_hostname localhost -quiet {options}"
        ),
    );
    client.0.stdin.as_mut().expect("a pipe").write_all(b"abc\n")?;
    let (tcp, _) = tokio::time::timeout(PATIENCE, listener.accept()).await??;
    read_line(server(files, ClientCheck::Required).accept(tcp).await?).await
}

/// Makes the authority, and the certificates of both sides, with the keys that `script` has made.
fn make_certificates(script: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    let names = "'subjectAltName=DNS:localhost\\n'";
    let rest = format!(
        "own ca /CN=root; ask theirs /CN=theirs; sign theirs ca {names}; \
         ask ours /CN=ours; sign ours ca {names}"
    );
    shell(dir.path(), &format!("{script}; {rest}"));
    dir
}

/// Also with rare kinds of keys.
#[tokio::test]
async fn certificates_work_on_connections() {
    let versions = ["-tls1_2", "-tls1_3"];
    let exchanges = ["-tls1_2 -groups P-521", "-tls1_3 -groups P-521"];
    for (what, script, options) in [
        ("P-521 on both sides", "curve=secp521r1", [versions, exchanges].concat()),
        (
            "RSA with 8192 bits on the other side",
            "openssl genrsa -primes 4 -out theirs.key 8192",
            versions.to_vec(),
        ),
        (
            "Ed25519 on our side",
            "openssl genpkey -algorithm ed25519 -out ours.key",
            versions.to_vec(),
        ),
        (
            "RSA with the exponent 3 on both sides, in the older format",
            "openssl genrsa -3 -traditional -out ours.key 2048; openssl genrsa -3 -out theirs.key 2048",
            versions.to_vec(),
        ),
    ] {
        let dir = make_certificates(script);
        for options in options {
            let answer = answer_to_our_client(dir.path(), options).await;
            assert_eq!(answer.expect(what), "cba\n", "{what}, {options}, our client");
            let line = line_to_our_server(dir.path(), None, options).await;
            assert_eq!(line.expect(what), "abc\n", "{what}, {options}, our server");
        }
    }
}

#[tokio::test]
async fn the_list_of_ciphers_is_obeyed() {
    let dir = make_certificates(":");
    for (options, is_served) in [
        ("-tls1_2 -cipher ECDHE-ECDSA-AES256-GCM-SHA384", true),
        ("-tls1_2 -cipher ECDHE-ECDSA-AES128-GCM-SHA256", false),
        ("-tls1_1 -cipher ALL:@SECLEVEL=0", false),
        ("-tls1_3", true),
    ] {
        let line = line_to_our_server(dir.path(), Some("HIGH:!AES128:@SECLEVEL=0"), options).await;
        assert_eq!(line.is_ok(), is_served, "{options}: {line:?}");
    }
}

/// OpenSSL reads it once, so the test runs itself again below one.
#[tokio::test]
async fn the_policy_of_the_system_is_obeyed() {
    let dir = make_certificates(":");
    if std::env::var_os("HATHI_TEST_POLICY").is_some() {
        // `-min_protocol` overrules the policy for the other side.
        let old = "-min_protocol TLSv1.2 -max_protocol TLSv1.2";
        assert!(line_to_our_server(dir.path(), None, old).await.is_err());
        assert!(answer_to_our_client(dir.path(), old).await.is_err());
        assert!(line_to_our_server(dir.path(), None, "-tls1_3").await.is_ok());
        return;
    }
    let policy = dir.path().join("openssl.cnf");
    let text = "openssl_conf = a\n[a]\nssl_conf = b\n[b]\nsystem_default = c\n[c]\nMinProtocol = TLSv1.3\n\
                [req]\ndistinguished_name = d\nx509_extensions = e\n[d]\n[e]\nbasicConstraints = CA:TRUE\n";
    std::fs::write(&policy, text).expect("a file");
    let mut again = Command::new(std::env::current_exe().expect("this program"));
    again.arg("the_policy_of_the_system").env("OPENSSL_CONF", policy).env("HATHI_TEST_POLICY", "1");
    let said = String::from_utf8(again.output().expect("it runs").stdout).expect("text");
    assert!(said.contains(" 1 passed"), "{said}");
}

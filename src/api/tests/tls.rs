//! https: which clients are accepted with which certificate.

use super::{KeptConnection, Reply, Served, WAIT_LIMIT, primary};
use crate::ApiServer;
use crate::tests::rest_config;
use hathi_config::{RestConfig, Secret, VerifyClient};
use hathi_dcs::Deadline;
use hathi_rest::client::{ClientSettings, HttpClient};
use hathi_test_support::certs::Certs;
use hathi_tls::{ClientFiles, TlsClient};
use std::ffi::OsStr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

fn config(certs: &Certs, verify_client: VerifyClient) -> RestConfig {
    let mut config = rest_config("127.0.0.1:0");
    config.certfile = Some(certs.cert.clone());
    config.keyfile = Some(certs.key.clone());
    config.cafile = Some(certs.ca.clone());
    config.verify_client = verify_client;
    config.https_extra_headers = vec![("Strict-Transport-Security".into(), "max-age=1".into())];
    config
}

/// A client that trusts `ca` and presents the certificate of `shows`.
fn connector(ca: &Certs, shows: Option<&Certs>) -> TlsClient {
    let files = ClientFiles {
        authorities: Some(&ca.ca),
        certificate: shows.map(|certs| certs.cert.as_path()),
        key: shows.map(|certs| certs.key.as_path()),
        ..ClientFiles::default()
    };
    files.client().expect("good files")
}

/// `None`: the handshake failed or the connection was closed.
async fn ask(served: &Served, tls: &TlsClient, method: &str, path: &str) -> Option<Reply> {
    let tcp = TcpStream::connect(served.address).await.expect("it listens");
    let stream = tls.connect("localhost", tcp).await.ok()?;
    KeptConnection::new(stream).ask(method, path, "", b"").await
}

#[tokio::test]
async fn client_certificates_are_required_as_configured() {
    let dir = tempfile::tempdir().expect("a directory");
    let ours = Certs::make(dir.path());
    let elsewhere = tempfile::tempdir().expect("a directory");
    let theirs = Certs::make(elsewhere.path());
    for (verify, get, post, get_with, post_with, get_other) in [
        (VerifyClient::None, Some(200), Some(202), Some(200), Some(202), Some(200)),
        (VerifyClient::Optional, Some(200), Some(403), Some(200), Some(202), None),
        (VerifyClient::Required, None, None, Some(200), Some(202), None),
    ] {
        let served = Served::with(config(&ours, verify), primary()).await;
        let (nothing, right, other) = (
            connector(&ours, None),
            connector(&ours, Some(&ours)),
            connector(&ours, Some(&theirs)),
        );
        for (tls, method, path, expected) in [
            (&nothing, "GET", "/primary", get),
            (&nothing, "POST", "/sigterm", post),
            (&right, "GET", "/primary", get_with),
            (&right, "POST", "/sigterm", post_with),
            (&other, "GET", "/primary", get_other),
        ] {
            let reply = ask(&served, tls, method, path).await;
            assert_eq!(reply.as_ref().map(|reply| reply.status), expected, "{verify:?} {method}");
            if let Some(reply) = reply {
                assert_eq!(reply.header("strict-transport-security"), Some("max-age=1"));
                assert!(reply.status != 403 || reply.body == "client certificate required");
            }
        }
    }
}

#[tokio::test]
async fn plain_http_and_stalled_handshakes_get_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let certs = Certs::make(dir.path());
    let mut config = config(&certs, VerifyClient::None);
    config.handshake_timeout = Duration::from_millis(200);
    let mut served = Served::with(config, primary()).await;
    let mut plain = TcpStream::connect(served.address).await.expect("it listens");
    plain.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("sent");
    let mut answer = Vec::new();
    // A TLS alert may arrive, but no HTTP answer.
    let _ = tokio::time::timeout(WAIT_LIMIT, plain.read_to_end(&mut answer)).await.expect("closed");
    assert!(!answer.starts_with(b"HTTP"));
    assert!(served.connect().await.is_closed().await, "silence is let go");
    let _stalled = served.connect().await;
    served.stop();
    tokio::time::timeout(WAIT_LIMIT, &mut served.running).await.expect("ends").expect("cleanly");
}

/// A key with a password works for https and as a client's key. A wrong password is reported in one clear line.
#[tokio::test]
async fn keys_may_have_a_password() {
    let dir = tempfile::tempdir().expect("a directory");
    let certs = Certs::make(dir.path());
    let locked = certs.locked_key("dummy-key");
    let mut config = config(&certs, VerifyClient::Required);
    config.keyfile = Some(locked.clone());
    config.keyfile_password = Some(Secret::new("dummy-key"));
    let served = Served::with(config.clone(), primary()).await;
    let url = format!("https://127.0.0.1:{}/liveness", served.address.port());
    let mut settings = ClientSettings {
        certfile: Some(certs.cert.clone()),
        keyfile: Some(locked),
        keyfile_password: Some("dummy-key".to_owned()),
        cafile: Some(certs.ca.clone()),
        ..ClientSettings::default()
    };
    let client = HttpClient::new(&settings).expect("a client");
    let answer = client.get(&url, Deadline::in_ms(10_000)).await.expect("an answer");
    assert_eq!(answer.status, 200);
    for (password, says) in
        [(None, "no password is given"), (Some("another"), "the password does not open the key")]
    {
        let password = password.map(str::to_owned);
        let wrong =
            RestConfig { keyfile_password: password.clone().map(Secret::new), ..config.clone() };
        let line = ApiServer::bind(wrong.clone()).await.expect_err("not servable").to_string();
        assert!(line.contains(says) && line.contains("locked.key"), "{line}");
        served.handle.reconfigure(wrong).await.expect_err("a reload is refused");
        settings.keyfile_password = password;
        let line = HttpClient::new(&settings).expect_err("no client").to_string();
        assert!(line.starts_with("ctl.keyfile: ") && line.contains("password"), "{line}");
    }
    let client = client.get(&url, Deadline::in_ms(10_000)).await;
    assert_eq!(client.expect("the old one stays").status, 200);
}

/// With `ctl.certfile` or `ctl.cacert` the CA is verified, not the name.
#[tokio::test]
async fn members_talk_over_https() {
    let dir = tempfile::tempdir().expect("a directory");
    let certs = Certs::make(dir.path());
    let elsewhere = tempfile::tempdir().expect("a directory");
    let theirs = Certs::make(elsewhere.path());
    let served = Served::with(config(&certs, VerifyClient::None), primary()).await;
    let url = format!("https://127.0.0.1:{}/liveness", served.address.port());
    for (certfile, cafile, works) in [
        (None, None, true),
        (Some(&certs), Some(&certs), true),
        (Some(&certs), Some(&theirs), false),
    ] {
        let settings = ClientSettings {
            certfile: certfile.map(|certs: &Certs| certs.cert.clone()),
            keyfile: certfile.map(|certs: &Certs| certs.key.clone()),
            cafile: cafile.map(|certs: &Certs| certs.ca.clone()),
            ..ClientSettings::default()
        };
        let client = HttpClient::new(&settings).expect("a client");
        let answer = client.get(&url, Deadline::in_ms(10_000)).await;
        assert_eq!(answer.is_ok_and(|answer| answer.status == 200), works, "{settings:?}");
    }
    for (authority, works) in [(&certs, true), (&theirs, false)] {
        let cacert = Some(authority.ca.clone());
        let ctl = hathi_config::Ctl { cacert, verifies_members: true, ..Default::default() };
        let client = HttpClient::new(&ClientSettings::for_agent(&ctl)).expect("a client");
        assert_eq!(client.get(&url, Deadline::in_ms(10_000)).await.is_ok(), works);
    }
}

/// Faulty files are reported in one clear line at the start.
#[tokio::test]
async fn faulty_files_are_reported_at_the_start() {
    let dir = tempfile::tempdir().expect("a directory");
    let certs = Certs::make(dir.path());
    let elsewhere = tempfile::tempdir().expect("a directory");
    let theirs = Certs::make(elsewhere.path());
    let good = config(&certs, VerifyClient::Required);
    for (config, says) in [
        (
            RestConfig { ciphers: Some("nonsense".into()), ..good.clone() },
            "restapi.ciphers: nonsense",
        ),
        (RestConfig { cafile: None, ..good.clone() }, "restapi.cafile"),
        (RestConfig { keyfile: Some(theirs.key.clone()), ..good.clone() }, "does not belong"),
        (RestConfig { keyfile: Some(certs.cert.clone()), ..good.clone() }, "restapi.keyfile"),
        (RestConfig { certfile: Some(certs.key.clone()), ..good }, "restapi.certfile"),
    ] {
        let line = ApiServer::bind(config).await.expect_err("not servable").to_string();
        assert!(line.contains(says) && !line.contains('\n'), "{line}");
    }
}

/// The error names the file and the reason, for a server and for a client.
#[tokio::test]
async fn a_key_that_is_too_short_is_said_at_the_start() {
    let dir = tempfile::tempdir().expect("a directory");
    let certs = Certs::own_authority_with(dir.path(), "rsa:512");
    let server = ApiServer::bind(config(&certs, VerifyClient::None)).await;
    let server = server.expect_err("not servable").to_string();
    let settings = ClientSettings {
        certfile: Some(certs.cert.clone()),
        keyfile: Some(certs.key.clone()),
        cafile: Some(certs.ca.clone()),
        ..ClientSettings::default()
    };
    let client = HttpClient::new(&settings).expect_err("no client").to_string();
    for (line, key) in [(server, "restapi.certfile: "), (client, "ctl.certfile: ")] {
        assert!(line.starts_with(key) && line.contains("leaf.crt: "), "{line}");
        assert!(line.contains("key too small"), "{line}");
    }
}

/// Result of a handshake with a client that presents this certificate: the log line if it was refused.
async fn is_refused(config: &RestConfig, trusts: &Certs, shows: Option<&Certs>) -> Option<String> {
    let tls = crate::transport::tls::load(config).expect("good files").expect("https");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let client = connector(trusts, shows);
    let near = TcpStream::connect(address).await.expect("it listens");
    let (far, _) = listener.accept().await.expect("a client");
    let (_, accepted) = tokio::join!(client.connect("localhost", near), tls.accept(far));
    match accepted.err()? {
        hathi_tls::HandshakeError::Certificate(why) | hathi_tls::HandshakeError::OtherHost(why) => {
            Some(why)
        }
        other => panic!("not for the operator: {other}"),
    }
}

/// Curl and the members are accepted with the certificate that most users have, with every version of TLS. The log
/// names a refused client and the reason.
#[tokio::test]
#[ignore = "needs curl; scripts/test runs it"]
async fn one_certificate_may_serve_for_everything() {
    for kind in ["ec -pkeyopt ec_paramgen_curve:secp521r1", "rsa:2048"] {
        one_certificate_serves_for_everything(kind).await;
    }
}

async fn one_certificate_serves_for_everything(kind: &str) {
    let dir = tempfile::tempdir().expect("a directory");
    let ours = Certs::own_authority_with(dir.path(), kind);
    let elsewhere = tempfile::tempdir().expect("a directory");
    let theirs = Certs::make(elsewhere.path());
    let config = config(&ours, VerifyClient::Required);
    let served = Served::with(config.clone(), primary()).await;
    let url = format!("https://127.0.0.1:{}/liveness", served.address.port());
    for version in ["--tls-max", "--tlsv1.3"] {
        let asked = tokio::process::Command::new("curl")
            .args(["-sS", "-m", "20", version])
            .args((version == "--tls-max").then_some("1.2"))
            .args(["-o", "/dev/null", "-w", "%{http_code}", &url])
            .args([OsStr::new("--cacert"), ours.ca.as_os_str(), OsStr::new("--cert")])
            .args([ours.cert.as_os_str(), OsStr::new("--key"), ours.key.as_os_str()])
            .output();
        let said = asked.await.expect("curl runs (scripts/setup installs it)");
        assert_eq!(said.stdout, b"200", "{version}: {said:?}");
    }
    let settings = ClientSettings {
        certfile: Some(ours.cert.clone()),
        keyfile: Some(ours.key.clone()),
        cafile: Some(ours.ca.clone()),
        ..ClientSettings::default()
    };
    let client = HttpClient::new(&settings).expect("a client");
    assert_eq!(client.get(&url, Deadline::in_ms(10_000)).await.expect("an answer").status, 200);

    let stranger = ClientSettings {
        certfile: Some(theirs.cert.clone()),
        keyfile: Some(theirs.key.clone()),
        ..settings
    };
    let client = HttpClient::new(&stranger).expect("a client");
    let why = client.get(&url, Deadline::in_ms(10_000)).await.expect_err("no member").to_string();
    assert!(why.contains("it does not know the authority of our certificate"), "{why}");
    let why = is_refused(&config, &ours, Some(&theirs)).await.expect("no member");
    let says = "its certificate (CN=root) is refused: unable to get local issuer certificate (CN=hathi test CA)";
    assert_eq!(why, says);
    let why = is_refused(&config, &ours, None).await.expect("no certificate");
    assert!(why.contains("presents no certificate"), "{why}");
}

/// Waits until the server presents a certificate that `ca` signed.
async fn shows(served: &Served, ca: &Certs) -> bool {
    let until = std::time::Instant::now() + WAIT_LIMIT;
    while std::time::Instant::now() < until {
        if let Some(reply) = ask(served, &connector(ca, None), "GET", "/primary").await {
            return reply.status == 200;
        }
    }
    false
}

/// Renewed files are used without a reload, open connections continue, and files that do not match (yet) change
/// nothing.
#[tokio::test]
async fn renewed_certificates_are_used() {
    let dir = tempfile::tempdir().expect("a directory");
    let old = Certs::make(dir.path());
    let elsewhere = tempfile::tempdir().expect("a directory");
    let new = Certs::make(elsewhere.path());
    let mut config = config(&old, VerifyClient::None);
    config.certificate_check = Duration::from_millis(20);
    let old_ca = elsewhere.path().join("old-ca.crt");
    std::fs::copy(&old.ca, &old_ca).expect("a copy");
    let trusts_old = Certs { ca: old_ca, ..old.clone() };
    let mut served = Served::with(config.clone(), primary()).await;
    let tcp = TcpStream::connect(served.address).await.expect("it listens");
    let stream = connector(&trusts_old, None).connect("localhost", tcp).await.expect("a handshake");
    let mut kept = KeptConnection::new(stream);
    assert_eq!(kept.ask("GET", "/primary", "", b"").await.expect("an answer").status, 200);

    // A renewal is half done: the new key does not match the old certificate.
    std::fs::copy(&new.cert, &old.cert).expect("a copy");
    tokio::time::sleep(10 * config.certificate_check).await;
    assert!(shows(&served, &trusts_old).await, "the old one stays in use");
    std::fs::copy(&new.key, &old.key).expect("a copy");
    assert!(shows(&served, &new).await, "the new one is in use");
    assert_eq!(kept.ask("GET", "/primary", "", b"").await.expect("an answer").status, 200);
    assert!(ask(&served, &connector(&trusts_old, None), "GET", "/").await.is_none());

    std::fs::write(&old.cert, "nonsense").expect("a file");
    let why = served.handle.reconfigure(config).await.expect_err("no certificate").to_string();
    assert!(why.contains("restapi.certfile"), "{why}");
    assert!(shows(&served, &new).await, "a reload that fails changes nothing");
    served.stop();
    tokio::time::timeout(WAIT_LIMIT, &mut served.running).await.expect("ends").expect("cleanly");
}

/// A port changes from http to https and back while it is in use. Open connections continue as they were.
#[tokio::test]
async fn https_comes_and_goes_by_reload() {
    let dir = tempfile::tempdir().expect("a directory");
    let certs = Certs::make(dir.path());
    let served = Served::new(primary()).await;
    let plain = rest_config("127.0.0.1:0");
    let secured = config(&certs, VerifyClient::None);
    let mut kept = served.connect().await;
    assert_eq!(kept.ask("GET", "/primary", "", b"").await.expect("an answer").status, 200);
    served.handle.reconfigure(secured).await.expect("a good configuration");
    let tls = connector(&certs, None);
    let reply = ask(&served, &tls, "GET", "/primary").await.expect("an answer over https");
    assert_eq!(reply.header("strict-transport-security"), Some("max-age=1"));
    assert_eq!(kept.ask("GET", "/primary", "", b"").await.expect("an answer").status, 200);
    served.handle.reconfigure(plain).await.expect("a good configuration");
    assert_eq!(served.get("/primary").await.status, 200);
}

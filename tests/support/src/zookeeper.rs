//! Real ZooKeeper servers on loopback.

use crate::certs::Certs;
use crate::ports::free_ports;
use crate::process::{Process, tail};
use crate::proxy::Proxy;
use crate::servers::{DcsServer, DcsServers, StoreServers, seated};
use crate::{osuser, wait};
use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Options of the servers.
#[derive(Clone, Debug)]
pub struct ZooKeeperOptions {
    pub members: usize,
    /// Serves TLS beside plain TCP. Every client must show a certificate there.
    pub tls: bool,
    /// Clients reach each server through a proxy that can lose answers.
    pub proxied: bool,
    /// Tick in milliseconds. Sessions last between 2 and 20 ticks, unless `longest_ms` says otherwise.
    pub tick_ms: u32,
    pub longest_ms: Option<u32>,
    /// Clients have to log in by SASL.
    pub sasl: bool,
}

impl ZooKeeperOptions {
    pub fn new(members: usize) -> Self {
        let longest_ms = Some(60_000);
        Self { members, tls: false, proxied: false, tick_ms: 500, longest_ms, sasl: false }
    }
}

struct Member {
    dir: PathBuf,
    client: u16,
    secure: u16,
    peer: u16,
    election: u16,
}

/// A ZooKeeper ensemble of its own, ended and removed when dropped.
pub struct ZooKeeper {
    options: ZooKeeperOptions,
    members: Vec<Member>,
    seats: DcsServers,
    pub certs: Option<Certs>,
    dir: tempfile::TempDir,
}

impl ZooKeeper {
    /// Starts the servers and waits until they serve.
    pub async fn start(options: ZooKeeperOptions) -> Self {
        let dir = osuser::server_dir("hathi-zookeeper-");
        let certs = options.tls.then(|| Certs::own_authority(dir.path()));
        let mut seats = DcsServers::default();
        let members = (0..options.members)
            .map(|i| {
                let ports = free_ports(4);
                let proxy = options.proxied.then(|| Proxy::start(ports[0]));
                seats.0.push(DcsServer { process: None, proxy });
                let dir = dir.path().join(format!("z{i}"));
                let (client, secure, peer, election) = (ports[0], ports[1], ports[2], ports[3]);
                Member { dir, client, secure, peer, election }
            })
            .collect();
        let mut zookeeper = Self { options, members, seats, certs, dir };
        zookeeper.start_all();
        zookeeper.ready().await;
        zookeeper
    }

    /// `host:port` of what clients connect to: the proxies if there are some.
    pub fn hosts(&self) -> Vec<String> {
        let port = |(m, seat): (&Member, &DcsServer)| match (&seat.proxy, self.options.tls) {
            (Some(proxy), _) => proxy.port,
            (None, true) => m.secure,
            (None, false) => m.client,
        };
        let each = self.members.iter().zip(&self.seats.0);
        each.map(|pair| format!("127.0.0.1:{}", port(pair))).collect()
    }

    /// Addresses for plain TCP to each server, past the proxies.
    pub fn plain_hosts(&self) -> Vec<String> {
        self.members.iter().map(|m| format!("127.0.0.1:{}", m.client)).collect()
    }

    fn running(&self) -> impl Iterator<Item = (usize, &Member)> {
        self.members.iter().enumerate().filter(|(i, _)| self.seats.runs(*i))
    }

    fn configuration(&self, which: usize) -> String {
        let (m, options) = (&self.members[which], &self.options);
        let mut text = format!(
            "tickTime={}\ninitLimit=20\nsyncLimit=4\ndataDir={}\nclientPort={}\n\
             clientPortAddress=127.0.0.1\nadmin.enableServer=false\n4lw.commands.whitelist=*\n\
             maxClientCnxns=0\nforceSync=no\n",
            options.tick_ms,
            m.dir.display(),
            m.client
        );
        if let Some(longest) = options.longest_ms {
            let _ = writeln!(text, "maxSessionTimeout={longest}");
        }
        if options.sasl {
            text += "authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider\n\
                     enforce.auth.enabled=true\nenforce.auth.schemes=sasl\n";
        }
        if self.members.len() > 1 {
            for (i, m) in self.members.iter().enumerate() {
                let _ = writeln!(text, "server.{}=127.0.0.1:{}:{}", i + 1, m.peer, m.election);
            }
        }
        if let Some(certs) = &self.certs {
            let both = certs.cert.with_file_name("leaf.pem");
            let _ = write!(
                text,
                "secureClientPort={}\n\
                 serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory\n\
                 ssl.keyStore.location={}\nssl.keyStore.type=PEM\n\
                 ssl.trustStore.location={}\nssl.trustStore.type=PEM\nssl.clientAuth=need\n\
                 authProvider.1=org.apache.zookeeper.server.auth.X509AuthenticationProvider\n",
                m.secure,
                both.display(),
                certs.ca.display()
            );
        }
        text
    }

    /// The server's own role.
    async fn mode(port: u16) -> Result<String, String> {
        let said = apart(move || four_letters(port, b"srvr")).await?;
        let mode = said.lines().find_map(|line| line.strip_prefix("Mode: "));
        mode.map(str::to_owned).ok_or(said)
    }

    /// Changes the longest timeout that the servers grant, in milliseconds. A server takes it over when it is
    /// started again.
    pub fn limit_sessions(&mut self, longest_ms: u32) {
        self.options.longest_ms = Some(longest_ms);
    }

    /// Ends a session while its owner still uses it, as if the owner had closed it. The owner must have
    /// connected through a proxy, which knows the credential that the server gave it.
    ///
    /// # Errors
    /// The credential is unknown, or no server ends the session.
    pub async fn end_session(&self, id: i64) -> Result<(), String> {
        let credential = self.credential(id).ok_or("its owner did not connect through a proxy")?;
        let (_, m) = self.running().next().ok_or("no server runs")?;
        let port = m.client;
        // The owner reconnects at once, and may take the session back before it is closed.
        let closed = move || {
            (0..50).any(|_| close_session(port, id, credential).is_ok_and(|unknown| unknown))
        };
        if apart(closed).await { Ok(()) } else { Err(format!("session {id:#x} goes on")) }
    }

    /// Returns the credential that a server gave to the owner of this session.
    fn credential(&self, id: i64) -> Option<[u8; 16]> {
        let given = |answer: Vec<u8>| {
            let is_for_session = answer.get(12..20) == Some(id.to_be_bytes().as_slice());
            answer.get(24..40).filter(|_| is_for_session)?.try_into().ok()
        };
        self.seats.proxies().flat_map(Proxy::first_answers).find_map(given)
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }
}

seated!(ZooKeeper);

impl StoreServers for ZooKeeper {
    fn start_all(&mut self) {
        let jars = crate::neighbours::ZOOKEEPER.path();
        let jar = jars.join("zookeeper.jar");
        assert!(jar.exists(), "{} is not there: run scripts/setup", jar.display());
        if let Some(certs) = &self.certs {
            let both = certs.cert.with_file_name("leaf.pem");
            let parts = [&certs.key, &certs.cert].map(|file| std::fs::read(file).expect("a file"));
            std::fs::write(&both, parts.concat()).expect("a file can be written");
            osuser::give(&both);
        }
        for i in 0..self.members.len() {
            if self.seats.runs(i) {
                continue;
            }
            let dir = &self.members[i].dir;
            std::fs::create_dir_all(dir).expect("a directory can be made");
            let file = dir.join("zoo.cfg");
            std::fs::write(&file, self.configuration(i)).expect("a file can be written");
            std::fs::write(dir.join("myid"), (i + 1).to_string()).expect("a file can be written");
            for path in [dir.clone(), file.clone(), dir.join("myid")] {
                osuser::give(&path);
            }
            // The archive names the system's libraries, which are enough only for the system's server without TLS.
            let classes = match (jars.starts_with("/usr"), self.options.tls) {
                (true, false) => format!("/etc/zookeeper/conf:{}", jar.display()),
                (true, true) => {
                    format!("/etc/zookeeper/conf:{}:{}/*", jar.display(), jars.display())
                }
                (false, _) => format!("/etc/zookeeper/conf:{}/*", jars.display()),
            };
            let mut command = Command::new("java");
            command.args(["-Xmx96m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]);
            if self.options.sasl {
                let jaas = dir.join("jaas.conf");
                let login = "Server { org.apache.zookeeper.server.auth.DigestLoginModule required \
                             user_bob=\"secret\"; };\n";
                std::fs::write(&jaas, login).expect("a file can be written");
                osuser::give(&jaas);
                command.arg(format!("-Djava.security.auth.login.config={}", jaas.display()));
            }
            command.arg("-cp");
            command.arg(classes).arg("org.apache.zookeeper.server.quorum.QuorumPeerMain").arg(file);
            let log = self.dir.path().join(format!("z{i}.log"));
            self.seats.0[i].process = Some(Process::start(command, &log));
        }
    }

    async fn ready(&self) {
        for (i, m) in self.running() {
            let serves =
                wait::until("zookeeper serves", || async { Self::mode(m.client).await.map(drop) });
            if let Err(e) = serves.await {
                panic!("{e}\n{}", tail(&self.dir.path().join(format!("z{i}.log")), 20));
            }
        }
    }

    async fn leader(&self) -> Option<usize> {
        for (i, m) in self.running() {
            if Self::mode(m.client).await.is_ok_and(|mode| mode == "leader") {
                return Some(i);
            }
        }
        None
    }
}

/// Runs blocking work on another thread: a server that starts or is stopped may not answer for seconds, and
/// that must not delay other tests.
async fn apart<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("no panic")
}

fn connect(port: u16) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    Ok(stream)
}

fn four_letters(port: u16, word: &[u8; 4]) -> Result<String, String> {
    let ask = || {
        let mut stream = connect(port)?;
        stream.write_all(word)?;
        let mut said = String::new();
        stream.read_to_string(&mut said)?;
        Ok::<_, std::io::Error>(said)
    };
    ask().map_err(|why| why.to_string())
}

/// Closes a session with its owner's credential. Returns true if the server does not know the session (any
/// more).
fn close_session(port: u16, id: i64, credential: [u8; 16]) -> std::io::Result<bool> {
    const CLOSE: i32 = -11;
    let mut stream = connect(port)?;
    let mut words = Vec::new();
    words.extend(44_i32.to_be_bytes());
    words.extend(0_i32.to_be_bytes());
    words.extend(0_i64.to_be_bytes());
    words.extend(10_000_i32.to_be_bytes());
    words.extend(id.to_be_bytes());
    words.extend(16_i32.to_be_bytes());
    words.extend(credential);
    words.extend([8_i32, 1, CLOSE].map(i32::to_be_bytes).concat());
    stream.write_all(&words)?;
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut welcome = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut welcome)?;
    let known = welcome.get(8..16) != Some([0; 8].as_slice());
    // The server answers and closes the connection.
    let mut rest = Vec::new();
    let _ = stream.read_to_end(&mut rest);
    Ok(!known)
}

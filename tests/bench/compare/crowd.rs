//! Measures `/primary` of hathi on a new connection each time, while many other clients occupy this node's API.

use crate::load::{self, Load, Outcome};
use hathi_test_support::Cluster;
use rustix::process::{Resource, getrlimit, setrlimit};
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// Number of connections that these clients open and hold.
const CROWD: usize = 3000;

/// Opens up to this many connections, within some seconds.
fn gather(to: SocketAddr, sends: &[u8]) -> Vec<TcpStream> {
    let end = Instant::now() + Duration::from_secs(5);
    let mut crowd = Vec::new();
    while crowd.len() < CROWD && Instant::now() < end {
        if let Ok(mut stream) = TcpStream::connect_timeout(&to, Duration::from_millis(200)) {
            let _ = stream.set_nonblocking(true);
            let _ = stream.write(sends);
            crowd.push(stream);
        }
    }
    crowd
}

/// Raises the limit of open files: this process holds one end of each connection.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = rustix::process::Rlimit { current: limit.maximum, ..limit };
    setrlimit(Resource::Nofile, wanted).expect("as many files as are allowed");
}

/// Measures beside each kind of clients, and passes the outcomes to `add`.
pub async fn all(
    cluster: &Cluster,
    rounds: usize,
    lasts: Duration,
    mut add: impl FnMut(&'static str, Outcome),
) {
    raise_file_limit();
    let to = cluster.nodes[0].rest();
    let page = b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n".as_slice();
    for (what, sends) in [("idle connections", b"".as_slice()), ("answers not read", page)] {
        let crowd = tokio::task::spawn_blocking(move || gather(to, sends));
        let crowd = crowd.await.expect("a crowd");
        for _ in 0..rounds {
            let load = Load { paths: &["/primary"], connections: 1, keep: false, lasts };
            let run = tokio::task::spawn_blocking(move || load::run(to, load));
            add(what, run.await.expect("the client ends").expect("sockets"));
        }
        drop(crowd);
    }
}

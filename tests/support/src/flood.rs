//! Strangers who do to the open ports of a cluster whatever costs them least.

use crate::Cluster;
use std::collections::VecDeque;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// The connections that one stranger keeps open.
const HELD: usize = 300;

/// Threads that open connections as fast as they can, until this value is dropped.
pub struct Flood {
    is_stopped: Arc<AtomicBool>,
    threads: Vec<JoinHandle<usize>>,
}

impl Flood {
    /// Floods the REST APIs, and the ports of the embedded store: with silence, with requests whose answers are never
    /// read, with changes, and with the beginning of a TLS record.
    pub fn start(cluster: &Cluster) -> Self {
        let store_port =
            |node: &crate::cluster::Node| node.file()["raft"]["self_addr"].as_str()?.parse().ok();
        let apis: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.rest()).collect();
        let stores: Vec<SocketAddr> = cluster.nodes.iter().filter_map(store_port).collect();
        let query: String = (0..1500).map(|n| format!("{n}&")).collect();
        let messages = [
            Vec::new(),
            b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n".repeat(8),
            format!("GET /replica?{query} HTTP/1.1\r\nHost: a\r\n\r\n").into_bytes(),
            b"POST /failsafe HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n{}".to_vec(),
            vec![22, 3, 1, 2, 0],
        ];
        let is_stopped = Arc::new(AtomicBool::new(false));
        let threads = [apis, stores].map(|ports| {
            let (is_stopped, messages) = (is_stopped.clone(), messages.clone());
            std::thread::spawn(move || {
                let (mut held, mut count) = (VecDeque::new(), 0);
                for (port, message) in ports.iter().cycle().zip(messages.iter().cycle()) {
                    if is_stopped.load(Ordering::Relaxed) {
                        break;
                    }
                    let Ok(mut stream) =
                        TcpStream::connect_timeout(port, Duration::from_millis(50))
                    else {
                        continue;
                    };
                    // No TIME_WAIT, which would use up the ports of this machine.
                    let _ = rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO));
                    let _ = stream.set_nonblocking(true).and_then(|()| stream.write(message));
                    held.push_front(stream);
                    held.truncate(HELD);
                    count += 1;
                }
                count
            })
        });
        Self { is_stopped, threads: threads.into() }
    }

    /// Returns the number of connections that were made.
    pub fn stop(mut self) -> usize {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.threads.drain(..).map(|thread| thread.join().expect("a stranger")).sum()
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

//! A name server for tests. It serves the records that a test sets, and can be silent, slow or broken.

use hickory_proto::op::{Message, MessageType, ResponseCode};
use hickory_proto::rr::rdata::SRV;
use hickory_proto::rr::{Name, RData, Record};
use hickory_proto::serialize::binary::{BinDecodable, BinEncodable};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Child, Command};
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Behaviour towards all queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DnsBehaviour {
    /// Serves the records that were set, and answers NXDOMAIN to everything else.
    Well,
    /// Answers that every name exists and has no records.
    Empty,
    /// As `Well`, but this many milliseconds late.
    Slow(u64),
    /// Receives queries and does not answer.
    Silent,
    /// Answers SERVFAIL.
    Failing,
    /// Sends bytes that are no DNS answer.
    Garbage,
    /// As `Well`, but answers by UDP are truncated, so that the client has to ask by TCP.
    Long,
}

struct Shared {
    behaviour: Mutex<DnsBehaviour>,
    /// Records by name, in small letters and without the last dot.
    known: Mutex<HashMap<String, Vec<Record>>>,
    /// All queries by UDP and TCP, in the order in which they arrived.
    asked: Mutex<Vec<String>>,
    ends: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Listens on one loopback address by UDP and TCP until it is dropped.
pub struct NameServer {
    pub address: SocketAddr,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

/// Interval at which the threads check whether they have to end.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

impl NameServer {
    /// Starts on a free port of 127.0.0.1.
    pub fn start() -> Self {
        Self::start_at((Ipv4Addr::LOCALHOST, crate::ports::free_port()).into())
    }

    /// Starts on port 53, which resolvers use, at a loopback address that only this process uses. Needs root.
    pub fn start_on_its_port() -> Self {
        let [.., high, low] = std::process::id().to_be_bytes();
        Self::start_at(([127, 53, high, low.max(1)], 53).into())
    }

    fn start_at(address: SocketAddr) -> Self {
        let udp = UdpSocket::bind(address).unwrap_or_else(|why| panic!("{address}: {why}"));
        let tcp = TcpListener::bind(address).unwrap_or_else(|why| panic!("{address}: {why}"));
        udp.set_read_timeout(Some(CHECK_INTERVAL)).expect("a socket");
        tcp.set_nonblocking(true).expect("a socket");
        let shared = Arc::new(Shared {
            behaviour: Mutex::new(DnsBehaviour::Well),
            known: Mutex::default(),
            asked: Mutex::default(),
            ends: AtomicBool::new(false),
        });
        let (one, two) = (shared.clone(), shared.clone());
        let threads = vec![
            std::thread::spawn(move || by_udp(&one, &udp)),
            std::thread::spawn(move || by_tcp(&two, &tcp)),
        ];
        Self { address, shared, threads }
    }

    /// Changes the behaviour towards all later queries.
    pub fn behaviour(&self, behaviour: DnsBehaviour) {
        *lock(&self.shared.behaviour) = behaviour;
    }

    /// Sets the records of `name`: priority, weight, target, port. With none, the name does not exist.
    pub fn srv(&self, name: &str, records: &[(u16, u16, &str, u16)]) {
        let owner = Name::from_str(name).expect("a name");
        let each = records.iter().map(|(priority, weight, target, port)| {
            let target = Name::from_str(target).expect("a name");
            let data = RData::SRV(SRV::new(*priority, *weight, *port, target));
            Record::from_rdata(owner.clone(), 1, data)
        });
        let mut known = lock(&self.shared.known);
        if records.is_empty() {
            drop(known.remove(&key(name)))
        } else {
            drop(known.insert(key(name), each.collect()))
        }
    }

    /// The queries since the last call, each as often as it arrived.
    pub fn asked(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.shared.asked))
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        self.shared.ends.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn key(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

fn by_udp(shared: &Arc<Shared>, socket: &UdpSocket) {
    let mut bytes = [0_u8; 4096];
    // A delayed answer must not delay the others.
    let mut late = Vec::new();
    while !shared.ends.load(Ordering::SeqCst) {
        let Ok((length, whom)) = socket.recv_from(&mut bytes) else { continue };
        let Some(answer) = answer(shared, &bytes[..length], true) else { continue };
        match *lock(&shared.behaviour) {
            DnsBehaviour::Slow(ms) => {
                let (socket, shared) = (socket.try_clone().expect("a socket"), shared.clone());
                let due = Instant::now() + Duration::from_millis(ms);
                late.push(std::thread::spawn(move || {
                    while Instant::now() < due && !shared.ends.load(Ordering::SeqCst) {
                        let left = due.saturating_duration_since(Instant::now());
                        std::thread::sleep(left.min(CHECK_INTERVAL));
                    }
                    let _ = socket.send_to(&answer, whom);
                }));
            }
            _ => drop(socket.send_to(&answer, whom)),
        }
    }
    late.into_iter().for_each(|thread| drop(thread.join()));
}

fn by_tcp(shared: &Arc<Shared>, listener: &TcpListener) {
    // A client that keeps its connection open must not delay the others.
    let mut clients = Vec::new();
    while !shared.ends.load(Ordering::SeqCst) {
        let Ok((mut stream, _)) = listener.accept() else {
            std::thread::sleep(CHECK_INTERVAL);
            continue;
        };
        let _ = stream.set_nonblocking(false);
        let _ = stream.set_read_timeout(Some(Duration::from_secs(1)));
        let shared = shared.clone();
        let mut exchange = move || {
            let mut length = [0_u8; 2];
            stream.read_exact(&mut length).ok()?;
            let mut bytes = vec![0_u8; usize::from(u16::from_be_bytes(length))];
            stream.read_exact(&mut bytes).ok()?;
            let answer = answer(&shared, &bytes, false)?;
            let length = u16::try_from(answer.len()).ok()?;
            stream.write_all(&length.to_be_bytes()).ok()?;
            stream.write_all(&answer).ok()
        };
        clients.push(std::thread::spawn(move || while exchange().is_some() {}));
    }
    clients.into_iter().for_each(|thread| drop(thread.join()));
}

/// Answer to one query; `None` if nothing is sent.
fn answer(shared: &Shared, bytes: &[u8], udp: bool) -> Option<Vec<u8>> {
    let asked = Message::from_bytes(bytes).ok()?;
    let query = asked.queries.first()?.clone();
    let name = key(&query.name().to_string());
    lock(&shared.asked).push(name.clone());
    let behaviour = *lock(&shared.behaviour);
    let mut answer = Message::response(asked.metadata.id, asked.metadata.op_code);
    answer.metadata.message_type = MessageType::Response;
    answer.metadata.recursion_desired = asked.metadata.recursion_desired;
    answer.metadata.recursion_available = true;
    answer.add_query(query);
    match behaviour {
        DnsBehaviour::Silent => return None,
        DnsBehaviour::Garbage => return Some([&bytes[..2], b"\xff\xff\xff garbage"].concat()),
        DnsBehaviour::Failing => answer.metadata.response_code = ResponseCode::ServFail,
        DnsBehaviour::Empty => {}
        DnsBehaviour::Long if udp => answer.metadata.truncation = true,
        DnsBehaviour::Well | DnsBehaviour::Slow(_) | DnsBehaviour::Long => {
            match lock(&shared.known).get(&name) {
                Some(records) => answer.answers = records.clone(),
                None => answer.metadata.response_code = ResponseCode::NXDomain,
            }
        }
    }
    answer.to_bytes().ok()
}

/// Starts `command` with an /etc/resolv.conf that names only this server. No other process sees that file,
/// which is written to `dir`. Needs root.
///
/// # Errors
/// This user may not do it, or the program does not start.
pub fn spawn_asking(server: IpAddr, dir: &Path, command: &mut Command) -> std::io::Result<Child> {
    let file = dir.join("resolv.conf");
    std::fs::write(&file, format!("nameserver {server}\n"))?;
    let mount = |words: &[&str]| {
        let done = Command::new("mount").args(words).status()?;
        if done.success() { Ok(()) } else { Err(std::io::Error::other(format!("mount {words:?}"))) }
    };
    let file = file.to_string_lossy().into_owned();
    // Mount namespaces belong to threads, and children inherit them.
    std::thread::scope(|scope| {
        let inside = scope.spawn(|| {
            // SAFETY: this thread has no file-system state of its own that it would stop sharing.
            unsafe { unshare_unsafe(UnshareFlags::FS | UnshareFlags::NEWNS) }?;
            mount(&["--make-rprivate", "/"])?;
            mount(&["--bind", &file, "/etc/resolv.conf"])?;
            command.spawn()
        });
        inside.join().unwrap_or_else(|_| Err(std::io::Error::other("the thread panicked")))
    })
}

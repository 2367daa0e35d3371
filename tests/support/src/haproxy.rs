//! A real HAProxy, with a section for clients that write and one for those that read.

use crate::leftovers::{self, Owner};
use crate::network::Machine;
use crate::osuser;
use crate::ports::free_port;
use crate::process::{Process, tail};
use crate::wait::{self, PATIENCE};
use rustix::process::Signal;
use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

/// The names of the two sections.
pub const WRITES: &str = "writes";
pub const READS: &str = "reads";

/// How HAProxy is configured.
#[derive(Clone, Debug)]
pub struct HaproxyOptions {
    /// Name, PostgreSQL and REST API of each server.
    pub servers: Vec<(String, SocketAddr, SocketAddr)>,
    /// The intervals of the checks.
    pub checks: &'static str,
    /// Servers that the router may give to new members, and the ports of those.
    pub spares: Option<(u32, u16, u16)>,
    /// More lines for both sections.
    pub more: &'static str,
    /// What the runtime socket allows.
    pub level: &'static str,
    /// Where it runs.
    pub machine: Option<Arc<Machine>>,
}

impl HaproxyOptions {
    /// With the intervals of Patroni's own template.
    pub fn new(servers: Vec<(String, SocketAddr, SocketAddr)>) -> Self {
        let checks = "inter 3s fall 3 rise 2";
        Self { servers, checks, spares: None, more: "", level: "admin", machine: None }
    }

    fn text(&self, socket: &Path, ports: [u16; 2]) -> String {
        let mut text = format!(
            "global\n    nbthread 1\n    max-spread-checks 100\n    stats socket {} mode 600 level {}\n\
             defaults\n    mode tcp\n    timeout connect 4s\n    timeout check 5s\n    timeout client 30m\n    \
             timeout server 30m\n",
            socket.display(),
            self.level
        );
        for (section, port, path) in [(WRITES, ports[0], "primary"), (READS, ports[1], "replica")] {
            let _ = write!(
                text,
                "listen {section}\n    bind 127.0.0.1:{port}\n    option httpchk OPTIONS /{path}\n    \
                 http-check expect status 200\n    default-server {} on-marked-down shutdown-sessions\n{}",
                self.checks, self.more
            );
            for (name, postgresql, api) in &self.servers {
                let _ = writeln!(text, "    server {name} {postgresql} check port {}", api.port());
            }
            if let Some((count, port, api)) = self.spares {
                let _ = writeln!(
                    text,
                    "    server-template spare 1-{count} 0.0.0.0:{port} check port {api} disabled"
                );
            }
        }
        text
    }
}

/// A running HAProxy. Dropping it ends all its processes.
pub struct Haproxy {
    /// Port for clients that write, and for those that read.
    pub ports: [u16; 2],
    process: Process,
    machine: Option<Arc<Machine>>,
    dir: tempfile::TempDir,
    _owner: Owner,
}

impl Haproxy {
    /// Starts HAProxy, and waits until its first checks are done.
    pub async fn start(options: &HaproxyOptions) -> Self {
        leftovers::clean("hathi-haproxy-");
        let dir = osuser::server_dir("hathi-haproxy-");
        let owner = Owner::of(dir.path()).expect("the lock of the run's directory");
        let ports = [free_port(), free_port()];
        let text = options.text(&dir.path().join("admin.sock"), ports);
        let file = dir.path().join("haproxy.cfg");
        std::fs::write(&file, text).expect("a file can be written");
        let machine = options.machine.clone();
        let process = Self::spawn(machine.as_deref(), dir.path());
        let haproxy = Self { ports, process, machine, dir, _owner: owner };
        haproxy.checked().await;
        haproxy
    }

    fn spawn(machine: Option<&Machine>, dir: &Path) -> Process {
        let mut command = Command::new(crate::neighbours::HAPROXY.path());
        command.arg("-W").arg("-f").arg(dir.join("haproxy.cfg")).current_dir(dir);
        Process::start_on(machine, command, &dir.join("log"))
    }

    /// The runtime socket.
    pub fn socket(&self) -> PathBuf {
        self.dir.path().join("admin.sock")
    }

    /// What HAProxy logged.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.process.log()).unwrap_or_default()
    }

    /// Sends a command to the runtime socket.
    ///
    /// # Errors
    /// No answer.
    pub fn command(&self, command: &str) -> Result<String, String> {
        let ask = || {
            let mut stream = UnixStream::connect(self.socket())?;
            stream.set_read_timeout(Some(PATIENCE))?;
            stream.write_all(format!("{command}\n").as_bytes())?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer)?;
            Ok::<_, std::io::Error>(answer)
        };
        ask().map_err(|why| why.to_string())
    }

    /// The columns of `show stat` for each server of a section.
    fn stat(&self, section: &str) -> Result<Vec<Vec<String>>, String> {
        let answer = self.command("show stat")?;
        let rows =
            answer.lines().map(|line| line.split(',').map(str::to_owned).collect::<Vec<_>>());
        let own = rows.filter(|row| row.first().is_some_and(|name| name == section));
        Ok(own.filter(|row| row[1] != "FRONTEND" && row[1] != "BACKEND").collect())
    }

    /// The servers of a section that get clients.
    ///
    /// # Errors
    /// No answer.
    pub fn up(&self, section: &str) -> Result<Vec<String>, String> {
        let rows = self.stat(section)?.into_iter();
        // "UP 1/3": the check failed, and will take the server out if it fails again.
        let up = rows.filter(|row| row[17].starts_with("UP"));
        Ok(up.map(|row| row[1].clone()).collect())
    }

    /// Waits until exactly these servers of a section get clients.
    pub async fn has_up(&self, section: &str, expected: &[&str]) {
        let what = format!("HAProxy sends the clients of {section} to {expected:?}");
        let found = wait::until(&what, || async {
            let up = self.up(section)?;
            if up == expected { Ok(()) } else { Err(format!("{up:?}")) }
        });
        if let Err(why) = found.await {
            panic!("{why}\n{}", tail(self.process.log(), 40));
        }
    }

    /// Waits until every server was checked once.
    async fn checked(&self) {
        let done = wait::until("HAProxy's first checks", || async {
            // The duration of the last check is empty before it ends.
            let open = |row: &Vec<String>| {
                row[17] != "MAINT" && row[17] != "no check" && row[38].is_empty()
            };
            let rows = [self.stat(WRITES)?, self.stat(READS)?].concat();
            if rows.iter().any(open) { Err(format!("{rows:?}")) } else { Ok(()) }
        });
        if let Err(why) = done.await {
            panic!("{why}\n{}", tail(self.process.log(), 40));
        }
    }

    /// The process that serves the runtime socket.
    fn worker(&self) -> Result<String, String> {
        let info = self.command("show info")?;
        let pid = info.lines().find_map(|line| line.strip_prefix("Pid: "));
        pid.map(str::to_owned).ok_or(info.clone())
    }

    /// Reloads HAProxy, as `systemctl reload` does, and waits for the new process. It knows nothing of earlier commands.
    pub async fn reload(&self) {
        let old = self.worker().expect("HAProxy answers");
        // The master ignores the signal until it has started itself again, which may be after its worker serves.
        let status = format!("/proc/{}/status", self.process.pid());
        let listens = wait::until("HAProxy's master catches SIGUSR2", || async {
            let status = std::fs::read_to_string(&status).map_err(|why| why.to_string())?;
            let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:\t"));
            let caught = caught.and_then(|mask| u64::from_str_radix(mask, 16).ok()).unwrap_or(0);
            if caught >> (Signal::USR2.as_raw() - 1) & 1 == 1 { Ok(()) } else { Err(status) }
        });
        listens.await.unwrap_or_else(|why| panic!("{why}"));
        self.process.signal(Signal::USR2);
        let new = wait::until("a new process of HAProxy", || async {
            let now = self.worker()?;
            if now == old { Err(format!("{now} still serves")) } else { Ok(()) }
        });
        new.await.unwrap_or_else(|why| panic!("{why}\n{}", tail(self.process.log(), 40)));
    }

    /// Kills all processes, and starts HAProxy again.
    pub async fn restart(&mut self) {
        self.process.kill();
        leftovers::end_processes(self.dir.path());
        self.process = Self::spawn(self.machine.as_deref(), self.dir.path());
        let again = wait::until("HAProxy again", || async { self.worker() });
        again.await.unwrap_or_else(|why| panic!("{why}"));
    }

    /// Stops all processes with SIGSTOP, or lets them go on.
    pub fn signal(&self, signal: Signal) {
        for pid in crate::process::belonging_to(self.dir.path()) {
            crate::process::signal_pid(pid, signal);
        }
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        self.process.kill();
        leftovers::end_processes(self.dir.path());
    }
}

/// The members of a cluster, for [`HaproxyOptions::servers`].
pub fn of_cluster(cluster: &crate::Cluster) -> Vec<(String, SocketAddr, SocketAddr)> {
    cluster.nodes.iter().map(|node| (node.name.clone(), node.pg(), node.rest())).collect()
}

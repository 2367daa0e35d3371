//! What systemd learns from the agent.

use super::options;
use hathi_test_support::process::Process;
use hathi_test_support::wait::PATIENCE;
use hathi_test_support::{Cluster, Store, osuser};
use rustix::process::Signal;
use serde_json::json;
use std::os::unix::net::UnixDatagram;

/// Waits for a notification with this line, and returns the whole notification.
fn notified(socket: &UnixDatagram, expected: &str) -> String {
    let mut bytes = [0; 4096];
    loop {
        let length = socket.recv(&mut bytes).unwrap_or_else(|why| panic!("no {expected}: {why}"));
        let text = String::from_utf8_lossy(&bytes[..length]).into_owned();
        if text.lines().any(|line| line == expected) {
            return text;
        }
    }
}

mod quick {
    use super::*;

    /// `systemctl start`, `reload` and `stop` wait for these notifications.
    #[tokio::test(flavor = "multi_thread")]
    async fn systemd_is_notified() {
        let mut options = options(Store::Raft);
        options.nodes = 1;
        options.local = json!({"bootstrap": null});
        let cluster = Cluster::prepare(options).await;
        let path = cluster.dir().join("notify");
        let socket = UnixDatagram::bind(&path).expect("a socket of our own");
        osuser::give(&path);
        socket.set_read_timeout(Some(PATIENCE)).expect("a time limit");

        let mut command = cluster.agent_command(0);
        command.env("NOTIFY_SOCKET", &path);
        let mut agent = Process::start(command, &cluster.nodes[0].log());
        notified(&socket, "READY=1");
        agent.signal(Signal::HUP);
        let reloading = notified(&socket, "RELOADING=1");
        assert!(reloading.contains("MONOTONIC_USEC="), "{reloading}");
        notified(&socket, "READY=1");
        agent.signal(Signal::TERM);
        notified(&socket, "STOPPING=1");
        assert!(agent.ended().is_some_and(|status| status.success()), "{}", cluster.report());
    }
}

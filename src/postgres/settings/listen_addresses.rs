//! The addresses on which the running server listens. It keeps them until its next start, even if others are
//! configured. So the agent connects to these, and not to the configured ones.

use crate::PostgresSettings;
use hathi_postgres_formats::postmaster_opts::parse_options;
use hathi_process::{PidFile, ProcessId};
use std::path::Path;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenAddresses {
    /// The postmaster that they belong to.
    pub of: ProcessId,
    pub port: u16,
    /// The first directory with a socket; empty: there is no socket.
    socket_directory: String,
    /// The option of its start, or else the first address; empty: there is no address.
    pub listen_addresses: String,
}

impl ListenAddresses {
    /// Reads what the server wrote when it started. `None`: it does not listen yet. Blocks on the disk.
    pub fn read(data_dir: &Path, of: ProcessId) -> Option<Self> {
        // The status is written after the addresses.
        let complete = |file: &PidFile| file.pid == of.pid && !file.status.is_empty();
        let file = PidFile::read(data_dir).filter(complete)?;
        let words = std::fs::read_to_string(data_dir.join("postmaster.opts")).unwrap_or_default();
        let option = |word: &String| word.strip_prefix("listen_addresses=").map(str::to_owned);
        let listen_addresses = parse_options(&words).iter().find_map(option);
        let PidFile { port, socket_directory, listen_address, .. } = file;
        let listen_addresses = listen_addresses.unwrap_or(listen_address);
        Some(Self { of, port, socket_directory, listen_addresses })
    }

    pub fn applied_to(&self, settings: &PostgresSettings) -> PostgresSettings {
        let mut settings = settings.clone();
        settings.port = self.port;
        settings.listen_addresses.clone_from(&self.listen_addresses);
        let sockets = ("unix_socket_directories".to_owned(), self.socket_directory.clone());
        settings.parameters.extend([sockets]);
        settings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_addresses_are_those_of_the_last_start() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        let of = ProcessId { pid: 41, start_time: 7 };
        let mut settings = PostgresSettings::new("m", "s", dir.path(), 5433);
        settings.parameters.insert("unix_socket_directories".into(), "/new".into());
        write("postmaster.opts", "/bin/postgres \"-D\" \"/d\" \"--listen_addresses=10.0.0.1\"\n");
        write("postmaster.pid", "41\n/d\n1700000000\n5432\n\n");
        assert_eq!(ListenAddresses::read(dir.path(), of), None, "it does not listen yet");
        write("postmaster.pid", "41\n/d\n1700000000\n5432\n/old\n10.0.0.1\n  5 6\nready   \n");
        let used = ListenAddresses::read(dir.path(), of).unwrap().applied_to(&settings);
        assert_eq!((used.port, &*used.local_host(true)), (5432, "/old"));
        assert_eq!(used.local_host(false), "10.0.0.1");
        assert_eq!(ListenAddresses::read(dir.path(), ProcessId { pid: 42, ..of }), None);
        // Not started by an agent, and without a socket.
        write("postmaster.opts", "/bin/postgres \"-D\" \"/d\"\n");
        write("postmaster.pid", "41\n/d\n1700000000\n5432\n\nlocalhost\n  5 6\nready   \n");
        let used = ListenAddresses::read(dir.path(), of).unwrap().applied_to(&settings);
        assert_eq!(used.local_host(true), "localhost");
        // With a socket and no address, whatever is configured.
        settings.listen_addresses = "*".into();
        write("postmaster.pid", "41\n/d\n1700000000\n5432\n/run/x\n\n  5 6\nready   \n");
        let used = ListenAddresses::read(dir.path(), of).unwrap().applied_to(&settings);
        assert_eq!(used.local_host(false), "/run/x");
    }
}

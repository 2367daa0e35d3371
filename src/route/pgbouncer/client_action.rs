//! What the clients of PgBouncer need, from the status of the cluster.

use crate::cluster_status::{ClusterStatus, Server};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAction<'a> {
    /// The router does not see the cluster: everything stays.
    Unknown,
    /// The primary is about to stop, and the old leader waits until its clients are paused.
    PauseFor { switchover: &'a str },
    /// No server accepts writes. A client that has to wait gets no error.
    Pause,
    /// This server accepts writes.
    Serve(&'a Server),
}

impl<'a> ClientAction<'a> {
    pub fn of(status: &'a ClusterStatus) -> Self {
        let switchover = status.switchover.as_ref();
        match (&status.primary, switchover) {
            _ if !status.is_known => Self::Unknown,
            (Some(primary), Some(switchover)) if primary.name == switchover.from => {
                Self::PauseFor { switchover: &switchover.id }
            }
            // The old leader may not have seen the next one yet.
            (Some(primary), Some(_) | None) => Self::Serve(primary),
            (None, Some(switchover)) => Self::PauseFor { switchover: &switchover.id },
            (None, None) => Self::Pause,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::MemberName;
    use hathi_rest::traffic::AnnouncedSwitchover;

    /// A switchover from a to b, step by step, and a crash.
    #[test]
    fn clients_wait_while_no_server_accepts_writes() {
        let server = |name: &str| Server {
            api_port: None,
            name: MemberName::from(name),
            host: format!("host-{name}"),
            port: 5432,
        };
        let (a, b) = (server("a"), server("b"));
        let switchover = ClientAction::PauseFor { switchover: "1-a" };
        for (primary, switchover, expected) in [
            (Some(&a), false, ClientAction::Serve(&a)),
            (Some(&a), true, switchover),
            (None, true, switchover),
            (Some(&b), true, ClientAction::Serve(&b)),
            (Some(&b), false, ClientAction::Serve(&b)),
            (None, false, ClientAction::Pause),
        ] {
            let switchover = switchover.then(|| AnnouncedSwitchover {
                at: String::new(),
                reason: String::new(),
                id: "1-a".to_owned(),
                from: MemberName::from("a"),
                to: None,
            });
            let known = ClusterStatus {
                is_known: true,
                primary: primary.cloned(),
                switchover,
                ..ClusterStatus::default()
            };
            assert_eq!(ClientAction::of(&known), expected, "{known:?}");
            let unknown = ClusterStatus { is_known: false, ..known };
            assert_eq!(ClientAction::of(&unknown), ClientAction::Unknown);
        }
    }
}

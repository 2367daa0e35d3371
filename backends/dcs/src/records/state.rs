//! The state and the role of a PostgreSQL, each with its spelling in the DCS.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

macro_rules! wire_names {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
        pub enum $name { $($(#[$variant_doc])* $variant),+ }

        impl $name {
            /// Every value, in the order of the declaration.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// The spelling in the DCS.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text),+ }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = String::deserialize(deserializer)?;
                let value = Self::ALL.iter().copied().find(|value| value.as_str() == text);
                value.ok_or_else(|| {
                    serde::de::Error::custom(format!("no {} {text:?}", stringify!($name)))
                })
            }
        }
    };
}
pub(super) use wire_names;

wire_names! {
    /// The state of one PostgreSQL, in the order of its metric index.
    State {
        /// `initdb` is running.
        Initdb = "initializing new cluster",
        /// `initdb` failed.
        InitdbFailed = "initdb failed",
        /// The operator's bootstrap script is running.
        CustomBootstrap = "running custom bootstrap script",
        /// The operator's bootstrap script failed.
        CustomBootstrapFailed = "custom bootstrap failed",
        /// A standby's data directory is being copied.
        CreatingReplica = "creating replica",
        /// The server accepts connections.
        Running = "running",
        /// The server was started and does not accept connections yet.
        Starting = "starting",
        /// The first start after the operator's bootstrap script.
        BootstrapStarting = "starting after custom bootstrap",
        /// The server did not start.
        StartFailed = "start failed",
        /// The server is being stopped and started again.
        Restarting = "restarting",
        /// The server did not come back after a restart.
        RestartFailed = "restart failed",
        /// The server is shutting down.
        Stopping = "stopping",
        /// The server was stopped.
        #[default]
        Stopped = "stopped",
        /// The server did not stop.
        StopFailed = "stop failed",
        /// The server ended without a request.
        Crashed = "crashed",
    }
}

wire_names! {
    /// The role of a member's PostgreSQL in the cluster.
    Role {
        /// The server that accepts writes.
        Primary = "primary",
        /// Between the promote request and the end of recovery.
        Promoted = "promoted",
        /// The leader of a standby cluster, which itself receives WAL from another cluster.
        StandbyLeader = "standby_leader",
        /// A standby.
        Replica = "replica",
        /// A primary that was stopped.
        Demoted = "demoted",
        /// No data directory yet.
        #[default]
        Uninitialized = "uninitialized",
    }
}

impl State {
    /// The state with this spelling; `None` for an unknown one.
    pub fn from_wire(text: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|state| state.as_str() == text)
    }

    /// True if a server in this state can report its WAL position.
    pub fn can_report_lsn(self) -> bool {
        match self {
            Self::Running | Self::Restarting | Self::Starting => true,
            Self::Initdb
            | Self::InitdbFailed
            | Self::CustomBootstrap
            | Self::CustomBootstrapFailed
            | Self::CreatingReplica
            | Self::BootstrapStarting
            | Self::StartFailed
            | Self::RestartFailed
            | Self::Stopping
            | Self::Stopped
            | Self::StopFailed
            | Self::Crashed => false,
        }
    }

    /// True if a server that was last seen in this state, and does not run any more, was not
    /// stopped by an operator or by the agent.
    pub fn implies_crash(self) -> bool {
        match self {
            Self::Running | Self::Starting | Self::Crashed => true,
            Self::Initdb
            | Self::InitdbFailed
            | Self::CustomBootstrap
            | Self::CustomBootstrapFailed
            | Self::CreatingReplica
            | Self::BootstrapStarting
            | Self::StartFailed
            | Self::Restarting
            | Self::RestartFailed
            | Self::Stopping
            | Self::Stopped
            | Self::StopFailed => false,
        }
    }

    /// The value of the metric `patroni_postgres_state`; it never changes.
    pub fn metric_index(self) -> i64 {
        Self::ALL.iter().position(|state| *state == self).map_or(-1, |at| at as i64)
    }
}

impl Role {
    /// The role with this spelling; `None` for an unknown one. `master` is what members before
    /// Patroni 4 wrote.
    pub fn from_wire(text: &str) -> Option<Self> {
        if text == "master" {
            return Some(Self::Primary);
        }
        Self::ALL.iter().copied().find(|role| role.as_str() == text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_and_roles_keep_their_spelling_and_index() {
        assert_eq!(State::from_wire("creating replica"), Some(State::CreatingReplica));
        assert_eq!(State::Running.metric_index(), 5);
        assert_eq!(State::Crashed.metric_index(), 14);
        assert_eq!(Role::from_wire("master"), Some(Role::Primary));
        for state in State::ALL {
            assert_eq!(State::from_wire(state.as_str()), Some(*state));
        }
        for role in Role::ALL {
            assert_eq!(Role::from_wire(role.as_str()), Some(*role));
        }
    }
}

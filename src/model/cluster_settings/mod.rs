//! The keys of `/config`, each declared once, and the one reader of them.
//!
//! A row of the table at the end of this file has this form; CONTRIBUTING.md has the steps for a new one:
//!
//! ```text
//! field: Type = reader(limits) {
//!     "key" | "older name" = default => "its meaning, for the book";
//! }
//! ```
//!
//! The reader is a function of `readers.rs`. It gets the keys of its row in their order, and returns the fields of the
//! row. It decides what an unreadable value counts as: the default, unless that
//! protects less.
//!
//! The keys below `postgresql` that the file of a node may set too are in the table of the crate `config`.

mod readers;
#[cfg(test)]
mod tests;

use crate::entry::Entry;
use crate::settings::{
    FastFailoverMode, IgnoredSlot, PermanentSlot, StandbyCluster, SynchronousMode,
    SynchronousSettings,
};
use hathi_dcs::{ClusterView, Timing};
use readers::Setting;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A key of `/config`.
pub struct Key {
    /// The path of the key, separated by dots, and then its older names.
    pub names: &'static [&'static str],
    /// Returns the value that an absent key counts as; null if it has none.
    pub default: fn() -> Value,
    /// The section of the book's reference.
    pub section: &'static str,
    /// The entry there, after the names, in the format of `src/config/tests/reference.rs`.
    pub book: &'static str,
}

/// A document, and the settings that it holds.
type Parsed = (Arc<Map<String, Value>>, Arc<ClusterSettings>);

impl ClusterSettings {
    /// Returns the settings that are stored in the DCS, or the defaults if the view has no `/config`.
    ///
    /// This member may not have applied them. Those in force are in [`HaSettings`](crate::ha_settings::HaSettings).
    pub fn stored(view: &ClusterView) -> Arc<Self> {
        thread_local! {
            static LAST: RefCell<Option<Parsed>> = const { RefCell::new(None) };
        }
        let document = view.config.as_ref().map(|it| it.value.clone()).unwrap_or_default();
        LAST.with_borrow_mut(|last| {
            // The views share an unchanged document, so its content is seldom compared.
            let known = last.take().filter(|(it, _)| Arc::ptr_eq(it, &document) || *it == document);
            let settings = known.map_or_else(|| Self::of(&document), |(_, settings)| settings);
            *last = Some((document, settings.clone()));
            settings
        })
    }

    /// Parses a dynamic document, without the warnings.
    pub fn of(document: &Map<String, Value>) -> Arc<Self> {
        Arc::new(Self::read(&Entry::new(&(), "", &Value::Object(document.clone()))))
    }

    /// Reads the document at `root`, and reports through `root` what is wrong with it. An unreadable value does not
    /// affect the others.
    pub fn read(root: &Entry<'_>) -> Self {
        let mut settings = Self::read_rows(root);
        if settings.standby_cluster.is_some() {
            // A standby cluster takes no commits that could wait.
            settings.synchronous.mode = SynchronousMode::Off;
        }
        settings
    }
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self::read(&Entry::new(&(), "", &Value::Null))
    }
}

/// Makes [`ClusterSettings`], its reader and [`KEYS`] from the table.
macro_rules! settings {
    (@default) => { Value::Null };
    (@default $default:expr) => { Value::from($default) };
    (
        $($section:literal {$(
            $($(#[$doc:meta])* $field:ident: $type:ty),+ = $read:ident $(($limits:expr))? {$(
                $($name:literal)|+ $(= $default:expr)? => $book:literal;
            )+}
        )+})+
    ) => {
        /// The settings of `/config`, which are the same for every member.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        pub struct ClusterSettings {
            $($($($(#[$doc])* pub $field: $type,)+)+)+
        }

        impl ClusterSettings {
            // Most rows have one field, whose pattern needs no parentheses.
            #[allow(unused_parens)]
            fn read_rows(root: &Entry<'_>) -> Self {
                $($(let ($($field),+) = readers::$read(
                    $($limits,)?
                    $(&Setting::new(root, &[$($name),+], settings!(@default $($default)?)),)+
                );)+)+
                Self { $($($($field,)+)+)+ }
            }
        }

        /// The keys that only `/config` may contain, in the order of the book's reference.
        pub const KEYS: &[Key] = &[$($($(Key {
            names: &[$($name),+],
            default: || settings!(@default $($default)?),
            section: $section,
            book: $book,
        },)+)+)+];
    };
}

settings! {
    "Timing" {
        /// The timing as the document has it, before any correction.
        requested_timing: Timing = timing {
            "ttl" = Timing::default().ttl =>
                "The time after which the leader lock expires unless it is renewed. See [Shorten the \
                 lease](failover.md#shorten-the-lease) for its minimum.";
            "loop_wait" = Timing::default().loop_wait =>
                "The longest time between two checks of the cluster by an agent.";
            "retry_timeout" = Timing::default().retry_timeout =>
                "How long a request to the store or to PostgreSQL is retried.";
        }
    }

    "Failover" {
        /// The WAL in bytes that a replica may lack and still take part in an automatic failover.
        maximum_lag_on_failover: u64 = bytes {
            "maximum_lag_on_failover" = 1_048_576 =>
                "A standby that lags by more bytes is not promoted automatically, unless it is known to have every \
                 confirmed commit.";
        }
        /// A member on an older timeline than the cluster's takes part in no leader race.
        check_timeline: bool = protection {
            "check_timeline" = false => "Keeps a standby on an older timeline from being promoted.";
        }
        /// The names and kinds of the entries of a profile whose differences have no effect.
        intended_differences: Vec<String> = names {
            "intended_differences" =>
                "The [differences from the leader](problems.md#difference) that do not count against a standby, as \
                 `hathi ctl diff` names them.";
        }
        /// Seconds; 0: fail over at once if another member can take over.
        primary_start_timeout: u32 = seconds {
            "primary_start_timeout" | "master_start_timeout" = 300 =>
                "The time that a crashed primary has to restart before another member takes over; with 0 that happens \
                 at once. A primary that hangs has at least `ttl`. Fast failover, while it is armed, does not wait \
                 for this time.";
        }
        /// Seconds that a stop may take before it turns immediate; 0: no limit.
        primary_stop_timeout: u32 = seconds {
            "primary_stop_timeout" | "master_stop_timeout" = 0 =>
                "In synchronous mode, the time after which a primary that does not stop is killed.";
        }
        /// The number of crashes after which the primary is still restarted in place; 0: no limit.
        primary_restart_limit: u32 = number {
            "primary_restart_limit" = 0 =>
                "After more crashes than this within `primary_start_timeout`, another member takes over.";
        }
        /// Milliseconds after which an unfinished write counts as a dead disk; 0: not checked.
        primary_disk_timeout_ms: u64 = whole_seconds_as_ms {
            "primary_disk_timeout" = 0 =>
                "The time that a small write to the data directory may take. After it, a primary gives way, and a \
                 standby is not promoted. With 0, only fast failover has a limit.";
        }
        /// Seconds that the election waits while WAL still arrives; 0: it begins at once.
        primary_race_backoff: u32 = seconds {
            "primary_race_backoff" = 0 =>
                "How long an election waits while WAL still arrives from the primary. With 0 it does not wait.";
        }
        /// What the standbys do about a silent primary.
        fast_failover: FastFailoverMode = fast_failover {
            "fast_failover" = "off" =>
                "`on` [replaces a dead primary](failover.md) before its lease ends. `observe` only logs what `on` \
                 would do. In a cluster that has the key `automatic_node_count`, the default is `on`.";
        }
        /// Milliseconds of silence after which a primary counts as dead. Below the range a round is shorter than a
        /// busy machine needs for an answer, and above it the lease is as quick.
        fast_failover_timeout_ms: u64 = milliseconds(Timing::SHORTEST_FAST_FAILOVER_MS..=10_000) {
            "fast_failover_timeout" = 1 => "The silence after which a primary counts as dead, from 0.5 to 10.";
        }
        /// The primary may continue without the DCS while every member promises not to run for leader.
        failsafe_mode: bool = flag {
            "failsafe_mode" = false =>
                "Lets the primary [go on without the store](guarantees.md#failsafe-mode) while every member agrees.";
        }
        /// The management of the cluster is paused.
        pause: bool,
        /// `pause` has a value that is neither true nor false. Fencing stays on, and no member is promoted
        /// without an operator's request.
        pause_is_unclear: bool = pause {
            "pause" = false =>
                "[Turns automatic failover and fencing off](concepts.md#pause). `hathi ctl pause` sets it.";
        }
        /// Milliseconds that a switchover waits for the routers that pause their clients; 0: it does not wait. An
        /// operator's request waits twice the upper limit for its outcome.
        router_pause_timeout_ms: u64 = milliseconds(0..=10_000) {
            "router_pause_timeout" = 0 =>
                "How long a switchover waits for [PgBouncer](clients.md#what-clients-of-pgbouncer-see) to pause its \
                 clients, at most 10. With 0 it does not wait.";
        }
        /// The port for writes of each balancer, by its host.
        balancers: BTreeMap<String, u16> = balancers {
            "balancers" = Map::new() => "The hosts and ports of the balancers that `hathi init` has set up.";
        }
        /// Milliseconds that a planned stop of the primary waits for what is behind; 0: it does not wait.
        catch_up_timeout_ms: u64 = milliseconds(0..=3_600_000) {
            "catch_up_timeout" = 45 =>
                "How long a switchover or a restart [waits for what is \
                 behind](daily-tasks.md#what-a-switchover-waits-for). With 0 it does not wait.";
        }
        /// Seconds for which a preferred member must be healthy before the leader hands over to it; 0: never.
        failback_after: u32 = seconds {
            "failback_after" = 0 =>
                "How long a [preferred member](daily-tasks.md#go-back-to-a-preferred-member) must be healthy before \
                 the leader switches over to it. With 0 the leader stays.";
        }
        /// The number of timelines kept in `history`; 0: all.
        max_timelines_history: u32 = number {
            "max_timelines_history" = 0 => "The number of changes of the leader that `history` keeps.";
        }
    }

    "Synchronous replication" {
        /// The mode is off in a standby cluster.
        synchronous: SynchronousSettings,
        /// `synchronous_mode` is on, whether or not this is a standby cluster.
        is_synchronous_mode_set: bool,
        /// `synchronous_node_count`, if hathi may change it; `None`: the count is the operator's.
        automatic_node_count: Option<u32> = synchronous {
            "synchronous_mode" = false =>
                "`true` or `quorum` [makes commits wait for standbys](guarantees.md#replication-modes).";
            "synchronous_mode_strict" = false =>
                "Makes commits wait while there is no standby. Otherwise the primary then confirms them alone.";
            "synchronous_node_count" = 1 => "The number of standbys that must confirm a commit, at least 1.";
            "automatic_node_count" =>
                "While this key exists, the leader [adjusts the two keys \
                 above](members.md#how-many-standbys-confirm-a-commit), unless you have set them. It holds the count \
                 that the leader chose last.";
            "automatic_strict_mode" => "Records that the leader has turned strict mode on.";
            "synchronous_cross_site" = "any" =>
                "The [sites](failover.md#choose-the-sites-of-the-synchronous-standbys) of the synchronous standbys: \
                 `any`, `local_only`, `remote_only`, `prefer_local`, `prefer_remote` or `balanced`.";
            "maximum_lag_on_syncnode" = -1 =>
                "If positive, a synchronous standby that lags by more bytes is replaced.";
        }
    }

    "Replication slots" {
        /// Members use replication slots.
        use_slots: bool = use_slots {
            "postgresql.use_slots" = true => "Gives each standby a slot, which keeps the WAL that it needs.";
        }
        /// Seconds for which a slot outlives the record of its member; 0: only slots in use are kept.
        member_slots_ttl: u32 = seconds {
            "member_slots_ttl" = 1800 =>
                "How long the slot of an absent member is kept. With 0 it is dropped at once.";
        }
        /// The permanent slots by name.
        slots: BTreeMap<String, PermanentSlot>,
        /// The names of all entries of `slots`, valid or not, in the order of the document.
        slot_names: Vec<String>,
        /// What is wrong with the invalid entries of `slots`; one line each.
        slot_errors: Vec<String>,
        /// Slots that hathi must not touch: those of `ignore_slots`, and those whose declaration cannot be read,
        /// because it is unknown whether the existing slot matches the declaration.
        ignore_slots: Vec<IgnoredSlot> = slots {
            "slots" | "permanent_slots" | "permanent_replication_slots" = Map::new() =>
                "The [slots that survive a failover](consumers.md#slots-follow-the-primary), by name. An entry has \
                 `type`, for a logical slot `database` and `plugin`, and optionally `cluster_type` and `failover`.";
            "ignore_slots" = Vec::<Value>::new() =>
                "The slots that the agent leaves alone, selected by `name`, `type`, `database` and `plugin`.";
        }
        /// Seconds without a reader after which an unknown slot is dropped; 0: once after each start; `None`: the slots of
        /// consumers stay.
        unknown_slots_ttl: Option<u32> = optional_seconds {
            "unknown_slots_ttl" =>
                "Drops a slot that you have not declared after this time without a reader, or with 0 after each start \
                 of the server.";
        }
    }

    "Standby cluster" {
        /// The source of a standby cluster; `None` in a normal cluster.
        standby_cluster: Option<StandbyCluster> = standby_cluster {
            "standby_cluster.host" => "The servers of the remote cluster, separated by commas.";
            "standby_cluster.port" => "`5432` | Their port.";
            "standby_cluster.primary_slot_name" => "The slot there from which the leader streams.";
            "standby_cluster.restore_command" => "PostgreSQL's parameter.";
            "standby_cluster.archive_cleanup_command" => "PostgreSQL's parameter.";
            "standby_cluster.recovery_min_apply_delay" => "PostgreSQL's parameter.";
            "standby_cluster.create_replica_methods" => "The ways to copy the remote cluster.";
        }
        /// Seconds for which a standby that only reads an archive may replay nothing; 0: no limit.
        archive_recovery_timeout: u32 = seconds {
            "archive_recovery_timeout" = 0 =>
                "The time without new WAL after which a member that reads only an archive reports a \
                 [problem](problems.md#archive_recovery).";
        }
    }
}

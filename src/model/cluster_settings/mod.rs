//! The keys of `/config`, each declared once, and the one reader of them.
//!
//! A row of the table at the end of this file has this form; CONTRIBUTING.md has the steps for a new one:
//!
//! ```text
//! field: Type = reader(limits) {
//!     "key" | "older name" = default => "type and unit | | when a change takes effect | meaning | in Patroni";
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
                "seconds | | at once | The time after which the leader lock expires unless it is renewed. A primary \
                 whose machine died is replaced after about this time. The minimum is 3 if all members run hathi and \
                 the [store](../stores.md#at-a-glance) allows it, otherwise 20; see \
                 [short leases](../guarantees.md#short-leases). | the minimum is 20.";
            "loop_wait" = Timing::default().loop_wait =>
                "seconds | | at once | The longest time between two cycles of the HA loop. An event, such as a crash \
                 of PostgreSQL, starts a cycle earlier. | notices a crash in the next regular cycle.";
            "retry_timeout" = Timing::default().retry_timeout =>
                "seconds | | at once | The time for which a request to the store or to PostgreSQL is retried.";
        }
    }

    "Failover" {
        /// The WAL in bytes that a replica may lack and still take part in an automatic failover.
        maximum_lag_on_failover: u64 = bytes {
            "maximum_lag_on_failover" = 1_048_576 =>
                "bytes, or a size such as `16MB` | | at once | A standby that is further behind the leader's last published \
                 position is not promoted automatically. In the synchronous modes the limit does not apply to a \
                 standby that has every confirmed commit.";
        }
        /// A member on an older timeline than the cluster's takes part in no leader race.
        check_timeline: bool = protection {
            "check_timeline" = false =>
                "boolean | | at once | Keeps a standby on an older timeline than the cluster's from being promoted. A \
                 new cluster has it on.";
        }
        /// The names and kinds of the entries of a profile whose differences have no effect.
        intended_differences: Vec<String> = names {
            "intended_differences" =>
                "list of names | | at once | The [differences from the leader](../problems.md#difference) that do not \
                 count against a standby, as `hathi ctl diff` names them. The part before a colon, such as `collation`, \
                 means all of that kind. | no such key.";
        }
        /// Seconds; 0: fail over at once if another member can take over.
        primary_start_timeout: u32,
        /// The document sets a time, which wins over the times of fast failover.
        has_start_timeout: bool = start_timeout {
            "primary_start_timeout" | "master_start_timeout" = 300 =>
                "seconds | | at once | The time that a crashed primary is given to restart before another member \
                 takes over. With 0 another member takes over at once, if one can. A primary that hangs for this \
                 time, and for at least `ttl`, is replaced. Fast failover does not wait for the default. The second \
                 name is an older alias.";
        }
        /// Seconds that a stop may take before it turns immediate; 0: no limit.
        primary_stop_timeout: u32 = seconds {
            "primary_stop_timeout" | "master_stop_timeout" = 0 =>
                "seconds | | at once | In synchronous mode, the time after which a primary that does not stop is \
                 killed; 0 means no limit. The second name is an older alias.";
        }
        /// The number of crashes after which the primary is still restarted in place; 0: no limit.
        primary_restart_limit: u32 = number {
            "primary_restart_limit" = 0 =>
                "number | | at once | The number of crashes within `primary_start_timeout` after which the primary is \
                 still started in place. After one more, another member takes over if one can; 0 means no limit. | no \
                 such key.";
        }
        /// Milliseconds after which an unfinished write counts as a dead disk; 0: not checked.
        primary_disk_timeout_ms: u64 = whole_seconds_as_ms {
            "primary_disk_timeout" = 0 =>
                "seconds | | at once | The time that a small write to the data directory may take; 0 turns the check \
                 off. After that a primary is stopped if another member can take over, and a standby cannot be \
                 promoted. | no such key.";
        }
        /// Seconds that the election waits while WAL still arrives; 0: it begins at once.
        primary_race_backoff: u32 = seconds {
            "primary_race_backoff" = 0 =>
                "seconds | | at once | Delays the election for a free leader lock while WAL still arrives from the \
                 primary. | no such key.";
        }
        /// What the standbys do about a silent primary.
        fast_failover: FastFailoverMode = word(&FastFailoverMode::NAMES) {
            "fast_failover" = "off" =>
                "`off`, `observe` or `on` | | at once | In synchronous and quorum mode, lets the standbys replace a \
                 dead primary without waiting for its lease; see [fast failover](../fast-failover.md). `observe` only \
                 logs and counts what `on` would have done. | no such key.";
        }
        /// Milliseconds of silence after which a primary counts as dead. Below the range a round is shorter than a
        /// busy machine needs for an answer, and above it the lease is as quick.
        fast_failover_timeout_ms: u64 = milliseconds(Timing::SHORTEST_FAST_FAILOVER_MS..=10_000) {
            "fast_failover_timeout" = 1 =>
                "seconds, with fractions | | at once | The silence after which a primary counts as dead, from 0.5 to \
                 10. | no such key.";
        }
        /// The primary may continue without the DCS while every member promises not to run for leader.
        failsafe_mode: bool = flag {
            "failsafe_mode" = false =>
                "boolean | | at once | Lets the primary continue without the store while every member agrees; see \
                 [failsafe mode](../guarantees.md#failsafe-mode).";
        }
        /// The management of the cluster is paused.
        pause: bool,
        /// `pause` has a value that is neither true nor false. Fencing stays on, and no member is promoted
        /// without an operator's request.
        pause_is_unclear: bool = pause {
            "pause" = false =>
                "boolean | | at once | Switches automatic failover and fencing off; `hathi ctl pause` sets it. With \
                 an unreadable value fencing stays on, and no standby is promoted automatically. | an unreadable \
                 value is off.";
        }
        /// Milliseconds that a switchover waits for the routers that pause their clients; 0: it does not wait. An
        /// operator's request waits twice the upper limit for its outcome.
        router_pause_timeout_ms: u64 = milliseconds(0..=10_000) {
            "router_pause_timeout" = 0 =>
                "seconds, with fractions | | at once | The time that a switchover waits for \
                 [routers](../balancers.md) that pause their clients, at most 10. | no such key.";
        }
        /// The port for writes of each balancer, by its host.
        balancers: BTreeMap<String, u16> = balancers {
            "balancers" = Map::new() =>
                "mapping of hosts to ports | | at once | The [balancers](../balancers.md) of `hathi init`, for \
                 `hathi ctl dsn` and the members' certificates. | no such key.";
        }
        /// Milliseconds that a planned stop of the primary waits for what is behind; 0: it does not wait.
        catch_up_timeout_ms: u64 = milliseconds(0..=3_600_000) {
            "catch_up_timeout" = 45 =>
                "seconds, with fractions | | at once | The time for which a switchover or a restart \
                 [waits](../switchover.md#what-a-switchover-waits-for) for standbys, the archiver and consumers, at \
                 most 3600. With 0 it does not wait, and is not refused for a backlog. | no such key.";
        }
        /// Seconds for which a preferred member must be healthy before the leader hands over to it; 0: never.
        failback_after: u32 = seconds {
            "failback_after" = 0 =>
                "seconds, or a time such as `2h` | | at once | The time for which a member with a higher \
                 `failover_priority` must be healthy before the leader \
                 [switches over to it](../switchover.md#go-back-to-a-preferred-member). With 0 the leader stays. | no \
                 such key.";
        }
        /// The number of timelines kept in `history`; 0: all.
        max_timelines_history: u32 = number {
            "max_timelines_history" = 0 =>
                "number | | at once | The number of entries that `/history` keeps; 0 keeps all.";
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
                "boolean, or `quorum` | | at once | Makes commits wait for standbys, and promotes only a standby that \
                 has every confirmed commit. With `quorum` any `synchronous_node_count` standbys may confirm a \
                 commit. A new cluster has `quorum`. An unreadable value is on. | an unreadable value is off.";
            "synchronous_mode_strict" = false =>
                "boolean | | at once | Makes commits wait while there is no standby. Without this key, the primary \
                 then confirms commits alone.";
            "synchronous_node_count" = 1 =>
                "number | | at once | The number of standbys that must confirm a commit, at least 1. | with 0 no \
                 standby is synchronous, unless the mode is strict.";
            "automatic_node_count" =>
                "number | | at once | The value of `synchronous_node_count` that hathi chose last; a new \
                 cluster has it. While this key is present, the leader [adjusts the count and strict mode to the \
                 members](../nodes.md#how-many-standbys-confirm-a-commit), unless you have set them. | no such \
                 key.";
            "automatic_strict_mode" =>
                "boolean | | at once | Says that the leader has turned `synchronous_mode_strict` on, and may turn it \
                 off when members leave. | no such key.";
            "synchronous_cross_site" = "any" =>
                "`any`, `local_only`, `remote_only`, `prefer_local`, `prefer_remote` or `balanced` | | at once | The \
                 [sites](../sites.md#synchronous-standbys) from which the primary takes its synchronous standbys. | \
                 4.1.6 has no such key; it is proposed for a later release.";
            "maximum_lag_on_syncnode" = -1 =>
                "bytes, or a size such as `16MB` | | at once | A synchronous standby that lags more is replaced by another one; \
                 0 or less means no limit.";
        }
    }

    "Replication slots" {
        /// Members use replication slots.
        use_slots: bool = use_slots {
            "postgresql.use_slots" = true =>
                "boolean | | at once | Gives each standby a slot, so that its upstream keeps the WAL that the standby \
                 needs.";
        }
        /// Seconds for which a slot outlives the record of its member; 0: only slots in use are kept.
        member_slots_ttl: u32 = seconds {
            "member_slots_ttl" = 1800 =>
                "seconds, or a time such as `2h` | | at once | The time for which the slot of an absent member is \
                 kept.";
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
                "mapping by name | | at once | The [slots that survive a failover](../guarantees.md#permanent-slots). \
                 An entry has `type` (`physical`, `logical`), for a logical slot `database` and `plugin`, and \
                 optionally `cluster_type` and `failover`. With `failover: false`, a logical slot is not made a failover \
                 slot, so its consumer does not wait for the standbys. The leader enters the slots that consumers create, with `found_on_timeline`. \
                 The other two names are older aliases. | neither of these two keys.";
            "ignore_slots" = Vec::<Value>::new() =>
                "list of mappings | | at once | The slots that the agent leaves alone, selected by `name`, `type`, \
                 `database` and `plugin`.";
        }
        /// Seconds without a reader after which an unknown slot is dropped; 0: once after each start; `None`: the slots of
        /// consumers stay.
        unknown_slots_ttl: Option<u32> = optional_seconds {
            "unknown_slots_ttl" =>
                "seconds, or a time such as `2h` | | at once | The time for which a slot that is neither declared nor \
                 a member's may have no reader before it is dropped. With 0 such slots are dropped once after each \
                 start of the server. Without this key they [stay and follow the \
                 leader](../guarantees.md#permanent-slots). | no such key; it acts as with 0.";
        }
    }

    "Standby cluster" {
        /// The source of a standby cluster; `None` in a normal cluster.
        standby_cluster: Option<StandbyCluster> = standby_cluster {
            "standby_cluster.host" =>
                "hosts, separated by commas | | at once | The servers of the remote cluster.";
            "standby_cluster.port" =>
                "port | `5432` | at once | The port of these servers. | also accepts one port for each host, \
                 separated by commas.";
            "standby_cluster.primary_slot_name" =>
                "text | | at once | The slot on the remote primary from which the standby leader streams.";
            "standby_cluster.restore_command" =>
                "text | | at once | PostgreSQL's parameter of this name, for following the remote cluster.";
            "standby_cluster.archive_cleanup_command" =>
                "text | | at once | PostgreSQL's parameter of this name, for following the remote cluster.";
            "standby_cluster.recovery_min_apply_delay" =>
                "text | | at once | PostgreSQL's parameter of this name, for following the remote cluster.";
            "standby_cluster.create_replica_methods" =>
                "list of names | | next copy | The methods that copy the remote cluster; see \
                 `postgresql.create_replica_methods`.";
        }
        /// Seconds for which a standby that only reads an archive may replay nothing; 0: no limit.
        archive_recovery_timeout: u32 = seconds {
            "archive_recovery_timeout" = 0 =>
                "seconds, or a time such as `2h` | | at once | The time without new WAL after which a standby leader \
                 without `host`, or a member with the tag `nostream`, reports a \
                 [problem](../problems.md#archive_recovery). With 0 it reports only a `restore_command` that fails. \
                 | no such key.";
        }
    }
}

//! Makes [`Settings`] from the dynamic document and the local configuration.

use super::document::Origins;
use super::local::LocalDocument;
use super::postgresql::{
    ignored_slots, local_or_dynamic, permanent_slots, read_merged_section, replica_methods,
    seconds, use_slots,
};
use super::reader::{IssueCollector, Reader, is_falsy};
use super::settings::ReplicaMethods;
use super::{
    BaseUnit, ConfigIssue, Local, Origin, Settings, StandbyCluster, SynchronousMode, boolean,
    integer, keys,
};
use hathi_dcs::Timing;
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::fast_failover::FastFailoverMode;
use hathi_model::operation::legacy;
use hathi_model::settings::{CrossSiteMode, IgnoredSlot, PermanentSlot, SynchronousSettings};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The short lease of the examples, which explain it themselves. (docs/short-lease.md)
const RECOMMENDED_TTL: u32 = 10;

/// Returns the settings in force for this dynamic document. (CFG-030 … CFG-039)
///
/// Each entry is read separately: an unreadable one is left out with a warning and does not affect
/// the others. If leaving it out could make a second primary or lose a row, it is read the safe way
/// instead. (CFG-038, CFG-495)
///
/// The function is pure: call it again after each change of the document. Once settings are in
/// force, do not pass an empty document (CFG-039). The warnings concern only the document; those of
/// the local configuration came with [`super::load`].
pub fn effective(local: &Local, dynamic: &Map<String, Value>) -> (Settings, Vec<ConfigIssue>) {
    with_section(&local.document, dynamic)
}

/// As [`effective`], for a tool that has no configuration of a node. Only [`Settings::postgresql`] can differ on a
/// member. (CTL-410)
pub fn read_dynamic(dynamic: &Map<String, Value>) -> Settings {
    with_section(&LocalDocument::default(), dynamic).0
}

/// As [`effective`], for the section `postgresql` of a local configuration alone.
pub(super) fn with_section(
    local: &LocalDocument,
    dynamic: &Map<String, Value>,
) -> (Settings, Vec<ConfigIssue>) {
    let findings = IssueCollector::forgiving(&local.origins);
    let section = Reader::at(&findings, "postgresql", local.postgresql());
    apply(&section, dynamic, &Origins::all_from(Origin::Dynamic), "")
}

/// As [`effective`], for a document that is at `base` in the local file. Problems of the local
/// `postgresql` section are reported through its reader.
pub(super) fn apply(
    section: &Reader<'_>,
    dynamic: &Map<String, Value>,
    origins: &Origins,
    base: &str,
) -> (Settings, Vec<ConfigIssue>) {
    let findings = IssueCollector::forgiving(origins);
    let document = Value::Object(dynamic.clone());
    let settings = settings(&Reader::at(&findings, base, &document), section);
    keys::dynamic().check(&findings, base, &legacy::settings(dynamic.clone()));
    (settings, findings.into_issues())
}

fn settings(root: &Reader<'_>, local: &Reader<'_>) -> Settings {
    let postgresql = root.get("postgresql");
    if postgresql.is_present() {
        postgresql.map();
    }
    let requested_timing = timing(root);
    let (standby_cluster, standby_methods) =
        standby_cluster(&root.get("standby_cluster"), &postgresql, local).unzip();
    let mode = synchronous_mode(&root.get("synchronous_mode"));
    let pause = root.get("pause");
    let pause_is_unclear =
        pause.raw().is_some_and(|value| !is_falsy(value) && boolean(value).is_none());
    if pause_is_unclear {
        pause.warn(
            "is neither true nor false: PostgreSQL is managed and fenced as without a pause, and no standby \
             is promoted unless an operator asks for it, as during a pause",
        );
    }
    let (declarations, left_alone) = permanent_slots(&root.first_given(&[
        "permanent_replication_slots",
        "permanent_slots",
        "slots",
    ]));
    let ignore_slots = ignored_slots(&root.get("ignore_slots"));
    let mut ignore_slots: Vec<_> =
        ignore_slots.iter().chain(&left_alone).map(IgnoredSlot::parse).collect();
    let slot_names = declarations.keys().cloned().collect();
    let (mut slots, mut slot_errors) = (BTreeMap::new(), Vec::new());
    for (name, declaration) in declarations {
        match PermanentSlot::parse(&name, &declaration) {
            Ok(slot) => drop(slots.insert(name, slot)),
            Err(why) => {
                slot_errors.push(why);
                ignore_slots.push(IgnoredSlot { name: Some(name), ..IgnoredSlot::default() });
            }
        }
    }
    let default = ClusterSettings::default();
    let cluster = ClusterSettings {
        maximum_lag_on_failover: root
            .get("maximum_lag_on_failover")
            .integer(BaseUnit::None, 0)
            .map_or(default.maximum_lag_on_failover, i64::unsigned_abs),
        max_timelines_history: root
            .get("max_timelines_history")
            .integer_u32(default.max_timelines_history),
        primary_start_timeout: root
            .first(&["primary_start_timeout", "master_start_timeout"])
            .integer_u32(default.primary_start_timeout),
        primary_stop_timeout: root
            .first(&["primary_stop_timeout", "master_stop_timeout"])
            .integer_u32(default.primary_stop_timeout),
        primary_race_backoff: root
            .get("primary_race_backoff")
            .integer_u32(default.primary_race_backoff),
        primary_restart_limit: root
            .get("primary_restart_limit")
            .integer_u32(default.primary_restart_limit),
        failsafe_mode: root.get("failsafe_mode").flag(),
        check_timeline: root.get("check_timeline").flag(),
        pause: pause.raw().and_then(boolean).unwrap_or(default.pause),
        pause_is_unclear,
        member_slots_ttl: seconds(&root.get("member_slots_ttl"), default.member_slots_ttl),
        router_pause_timeout_ms: router_pause_timeout_ms(&root.get("router_pause_timeout")),
        unknown_slots_ttl: seconds(&root.get("unknown_slots_ttl"), default.unknown_slots_ttl),
        use_slots: use_slots(&postgresql),
        fast_failover: root.get("fast_failover").word(&FastFailoverMode::NAMES).unwrap_or_default(),
        fast_failover_timeout_ms: fast_failover_timeout_ms(
            &root.get("fast_failover_timeout"),
            default.fast_failover_timeout_ms,
        ),
    };
    // Only checked here: the rule that uses it changes the document itself. (CFG-606)
    root.get(super::node_count::AUTOMATIC).integer_u32(0);
    let mut settings = Settings {
        timing: requested_timing.within_patroni_limits(),
        requested_timing,
        cluster,
        synchronous: SynchronousSettings {
            maximum_lag: root
                .get("maximum_lag_on_syncnode")
                .integer(BaseUnit::None, -1)
                .unwrap_or(-1),
            // Synchronous mode is off in a standby cluster. (CFG-282)
            mode: if standby_cluster.is_some() { SynchronousMode::Off } else { mode },
            strict: root.get("synchronous_mode_strict").flag(),
            node_count: root.get("synchronous_node_count").integer_u32(1),
            cross_site: root
                .get("synchronous_cross_site")
                .word(&CrossSiteMode::NAMES)
                .unwrap_or_default(),
        },
        primary_disk_timeout: root.get("primary_disk_timeout").integer_u32(0),
        slots,
        slot_names,
        slot_errors,
        ignore_slots,
        standby_cluster,
        postgresql: read_merged_section(&postgresql, local),
    };
    settings.postgresql.remote_replica_methods = standby_methods.unwrap_or_default();
    settings
}

/// The greatest `router_pause_timeout` in milliseconds. An operator's request waits twice as long for its outcome.
const MAX_ROUTER_PAUSE_MS: u64 = 10_000;

/// Reads `router_pause_timeout`: seconds, with fractions. (CFG-499)
fn router_pause_timeout_ms(reader: &Reader<'_>) -> u64 {
    if reader.raw().is_none_or(is_falsy) {
        return 0;
    }
    let configured = reader.milliseconds().unwrap_or(0);
    if configured > MAX_ROUTER_PAUSE_MS {
        reader.warn(format!("is more than {} seconds, which are used", MAX_ROUTER_PAUSE_MS / 1000));
    }
    configured.min(MAX_ROUTER_PAUSE_MS)
}

/// Reads `fast_failover_timeout`: seconds, with fractions. Below the range a round is shorter than a busy machine needs
/// for an answer, and above it the lease is as quick. (CFG-591)
fn fast_failover_timeout_ms(reader: &Reader<'_>, default_ms: u64) -> u64 {
    let configured = reader.milliseconds().unwrap_or(default_ms);
    let used = configured.clamp(500, 10_000);
    if used != configured {
        reader.warn(format!("is not between 0.5 and 10 seconds; {} is used", used as f64 / 1000.0));
    }
    used
}

/// Reads the timing. A value that is no number counts as absent; every correction is a warning.
/// (CFG-037, CFG-038)
fn timing(root: &Reader<'_>) -> Timing {
    let default = Timing::default();
    let number = |key: &str, default: u32| {
        let reader = root.get(key);
        let Some(value) = reader.raw() else { return default };
        match integer(value, BaseUnit::None) {
            Some(value) => u32::try_from(value.max(0)).unwrap_or(u32::MAX),
            None => {
                reader.warn(format!("is not a whole number of seconds; {default} is used"));
                default
            }
        }
    };
    let configured = Timing {
        ttl: number("ttl", default.ttl),
        loop_wait: number("loop_wait", default.loop_wait),
        retry_timeout: number("retry_timeout", default.retry_timeout),
    };
    let used = configured.within_patroni_limits();
    for (key, configured, used) in [
        ("ttl", configured.ttl, used.ttl),
        ("loop_wait", configured.loop_wait, used.loop_wait),
        ("retry_timeout", configured.retry_timeout, used.retry_timeout),
    ] {
        if key == "ttl" && configured == RECOMMENDED_TTL {
            continue;
        }
        if key == "ttl"
            && (Timing::SHORTEST_TTL..Timing::PATRONIS_SHORTEST_TTL).contains(&configured)
        {
            root.get(key).warn(format!(
                "{configured} is used only while all members are hathi's and the store keeps so short a \
                 lease, and a store that does not answer for a moment costs the leadership; else \
                 {used} is used"
            ));
        } else if configured != used {
            root.get(key).warn(format!(
                "{configured} does not fit (minimum, or loop_wait + 2 * retry_timeout <= ttl); \
                 {used} is used"
            ));
        }
    }
    configured
}

/// Reads a boolean or `quorum`. Any other value counts as `true`: its author wanted commits to wait
/// for a standby. (CFG-268, CFG-495)
fn synchronous_mode(reader: &Reader<'_>) -> SynchronousMode {
    match reader.raw() {
        None => SynchronousMode::Off,
        Some(value) if is_falsy(value) => SynchronousMode::Off,
        Some(Value::String(text)) if text.trim().eq_ignore_ascii_case("quorum") => {
            SynchronousMode::Quorum
        }
        Some(value) => match boolean(value) {
            Some(true) => SynchronousMode::Priority,
            Some(false) => SynchronousMode::Off,
            None => {
                reader.warn("is neither true, false nor quorum; true is used, which loses no row");
                SynchronousMode::Priority
            }
        },
    }
}

/// Reads `standby_cluster`, and its methods of copying the remote cluster.
///
/// Any of host, port and restore_command makes this a standby cluster,
/// even if its value is unreadable; so does a section that is no mapping. No member is promoted to
/// primary then. (CFG-277, CFG-495)
fn standby_cluster<'a>(
    section: &Reader<'_>,
    dynamic: &Reader<'a>,
    local: &Reader<'a>,
) -> Option<(StandbyCluster, ReplicaMethods)> {
    let Value::Object(_) = section.raw()? else {
        let off =
            section.raw().is_some_and(|value| is_falsy(value) || boolean(value) == Some(false));
        if !off {
            section.warn(
                "is not a mapping: the cluster counts as a standby cluster without a source, and has no \
                 primary; write host and port below it, or remove it",
            );
        }
        return (!off).then(Default::default);
    };
    let port = section.get("port").integer(BaseUnit::None, 1);
    let methods = section.get("create_replica_methods");
    let section_of = |name: &str| local_or_dynamic(local, dynamic, name);
    let non_blank = |text: Option<String>| text.filter(|text| !text.trim().is_empty());
    let hosts = section.get("host");
    let host = match hosts.raw() {
        Some(Value::Array(_)) => Some(hosts.texts().join(",")),
        _ => hosts.text(),
    };
    let standby = StandbyCluster {
        host: non_blank(host),
        port: port.and_then(|port| u16::try_from(port).ok()),
        restore_command: non_blank(section.get("restore_command").text()),
        primary_slot_name: section.get("primary_slot_name").text(),
        archive_cleanup_command: section.get("archive_cleanup_command").text(),
        recovery_min_apply_delay: section.get("recovery_min_apply_delay").text(),
    };
    let methods = replica_methods(&methods, &section_of);
    let is_set = |key: &str| section.get(key).raw().is_some_and(|value| !is_falsy(value));
    let named = ["host", "port", "restore_command"].into_iter().any(is_set);
    named.then_some((standby, methods))
}

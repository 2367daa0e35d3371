//! The readers that the rows of the table name.

use crate::entry::{Entry, as_seconds};
use crate::numbers::{BaseUnit, boolean, integer, switch};
use crate::settings::{
    CrossSiteMode, FastFailoverMode, IgnoredSlot, PermanentSlot, StandbyCluster, SynchronousMode,
    SynchronousSettings,
};
use hathi_dcs::{Timing, is_truthy};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The short lease of the examples, which explain it themselves. (docs/failover.md#shorten-the-lease)
const RECOMMENDED_TTL: u32 = 10;

/// A key of the table in one document.
pub(super) struct Setting<'a> {
    /// The mapping that contains the key.
    section: Entry<'a>,
    /// The entry of the first name that the document has.
    entry: Entry<'a>,
    /// The entries of all names.
    all: Vec<Entry<'a>>,
    default: Value,
}

impl<'a> Setting<'a> {
    pub(super) fn new(root: &Entry<'a>, names: &[&str], default: Value) -> Self {
        let find = |path: &str| path.split('.').fold(root.clone(), |entry, key| entry.get(key));
        let name = names.first().copied().unwrap_or_default();
        let section = name.rsplit_once('.').map_or_else(|| root.clone(), |(path, _)| find(path));
        let all: Vec<_> = names.iter().copied().map(find).collect();
        let entry = all.iter().find(|it| it.is_present()).cloned().unwrap_or_else(|| find(name));
        Self { section, entry, all, default }
    }

    /// Converts the value, or the default if the value is absent or unreadable.
    fn read<T: Default>(&self, convert: impl Fn(&Entry<'_>) -> Option<T>) -> T {
        let value = convert(&self.entry).or_else(|| convert(&Entry::new(&(), "", &self.default)));
        value.unwrap_or_default()
    }
}

pub(super) fn flag(setting: &Setting<'_>) -> bool {
    setting.read(|entry| entry.boolean())
}

/// Reads a switch that protects data, so an unreadable value is on.
pub(super) fn protection(setting: &Setting<'_>) -> bool {
    setting.read(|entry| entry.if_unreadable("true").boolean())
}

pub(super) fn names(setting: &Setting<'_>) -> Vec<String> {
    setting.entry.texts()
}

/// Reads hosts with their ports. A host goes into certificates and connection strings, and the next port is for reads.
pub(super) fn balancers(setting: &Setting<'_>) -> BTreeMap<String, u16> {
    let read = |host: String| {
        let entry = setting.entry.get(&host);
        let port = entry.port()?;
        let is_name = !host.is_empty()
            && host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        let is_usable = (is_name || host.parse::<std::net::IpAddr>().is_ok()) && port < u16::MAX;
        if !is_usable {
            entry.fail("is not a host name or an IP address with a port below 65535");
        }
        is_usable.then_some((host, port))
    };
    setting.entry.map().into_iter().filter_map(|(host, _)| read(host)).collect()
}

/// Reads `fast_failover`. Without the key it is on in a cluster that hathi has made, and off in one from Patroni. Each
/// release of hathi has given its clusters `automatic_node_count`, which Patroni does not know.
pub(super) fn fast_failover(setting: &Setting<'_>) -> FastFailoverMode {
    if !setting.entry.is_present() && setting.section.get("automatic_node_count").is_present() {
        return FastFailoverMode::On;
    }
    setting.read(|entry| entry.word(&FastFailoverMode::NAMES))
}

/// Reads a whole number without a unit.
pub(super) fn number(setting: &Setting<'_>) -> u32 {
    saturated(setting.read(|entry| entry.integer(BaseUnit::None, 0)))
}

/// Reads bytes, or a size with a unit, such as `16MB`.
pub(super) fn bytes(setting: &Setting<'_>) -> u64 {
    setting.read(|entry| entry.integer(BaseUnit::Bytes, 0)).unsigned_abs()
}

/// Reads whole seconds, or a time with a unit, such as `2h`.
pub(super) fn seconds(setting: &Setting<'_>) -> u32 {
    saturated(setting.read(|entry| entry.integer(BaseUnit::Seconds, 0)))
}

/// As [`seconds`], for a key without a default.
pub(super) fn optional_seconds(setting: &Setting<'_>) -> Option<u32> {
    setting.entry.integer(BaseUnit::Seconds, 0).map(saturated)
}

/// As [`seconds`], and returns milliseconds.
pub(super) fn whole_seconds_as_ms(setting: &Setting<'_>) -> u64 {
    u64::from(seconds(setting)) * 1000
}

fn saturated(number: i64) -> u32 {
    u32::try_from(number.max(0)).unwrap_or(u32::MAX)
}

/// Reads seconds with fractions, and returns milliseconds within `limits`. If they begin at 0, `false` means 0 too.
pub(super) fn milliseconds(limits: RangeInclusive<u64>, setting: &Setting<'_>) -> u64 {
    let (entry, (min, max)) = (&setting.entry, limits.into_inner());
    if min == 0 && entry.is_present() && !entry.is_given() {
        entry.note_reading(0);
        return 0;
    }
    let configured = setting.read(|entry| entry.milliseconds());
    let used = configured.clamp(min, max);
    if used != configured {
        entry.note_reading(as_seconds(used));
        let [least, most, used] = [min, max, used].map(|ms| ms as f64 / 1000.0);
        entry.warn(match min {
            0 => format!("is more than {most} seconds, which are used"),
            _ => format!("is not between {least} and {most} seconds; {used} is used"),
        });
    }
    used
}

/// Reads the timing; every correction is a warning. A unit is refused, because a member with Patroni would go on with
/// another lease.
pub(super) fn timing(ttl: &Setting<'_>, loop_wait: &Setting<'_>, retry: &Setting<'_>) -> Timing {
    let read = |setting: &Setting<'_>| {
        saturated(setting.read(|entry| {
            let number = integer(entry.raw()?, BaseUnit::None);
            if number.is_none() {
                let used = &setting.default;
                entry.refuse(format!(
                    "is not a whole number of seconds without a unit; {used} is used"
                ));
            }
            number
        }))
    };
    let check_fit = |setting: &Setting<'_>, configured: u32, used: u32| {
        if configured != used {
            setting.entry.warn(format!(
                "{configured} does not fit (minimum, or loop_wait + 2 * retry_timeout <= ttl); {used} is used"
            ));
        }
    };
    let configured =
        Timing { ttl: read(ttl), loop_wait: read(loop_wait), retry_timeout: read(retry) };
    let used = configured.within_patroni_limits();
    if !(Timing::SHORTEST_TTL..Timing::PATRONIS_SHORTEST_TTL).contains(&configured.ttl) {
        check_fit(ttl, configured.ttl, used.ttl);
    } else if configured.ttl != RECOMMENDED_TTL {
        ttl.entry.warn(format!(
            "{} is used only while all members are hathi's and the store keeps so short a lease, and a store that \
             does not answer for a moment costs the leadership; else {} is used",
            configured.ttl, used.ttl
        ));
    }
    check_fit(loop_wait, configured.loop_wait, used.loop_wait);
    check_fit(retry, configured.retry_timeout, used.retry_timeout);
    configured
}

/// Returns whether the cluster is paused, and whether the value is neither true nor false. Only Patroni's spellings count,
/// because members that disagree about a pause could make two primaries.
pub(super) fn pause(setting: &Setting<'_>) -> (bool, bool) {
    let is_unclear = setting.entry.is_given() && setting.entry.raw().and_then(boolean).is_none();
    if is_unclear {
        setting.entry.refuse(
            "is neither true nor false: PostgreSQL is managed and fenced as without a pause, and no standby \
             is promoted unless an operator asks for it, as during a pause",
        );
    }
    let is_paused = setting.read(|entry| boolean(entry.raw()?));
    setting.entry.note_reading(is_paused);
    (is_paused, is_unclear)
}

/// Returns the synchronous replication that is asked for, whether its mode is on, and the count if hathi may change it.
pub(super) fn synchronous(
    mode: &Setting<'_>,
    strict: &Setting<'_>,
    count: &Setting<'_>,
    automatic: &Setting<'_>,
    _automatic_strict: &Setting<'_>,
    cross_site: &Setting<'_>,
    maximum_lag: &Setting<'_>,
) -> (SynchronousSettings, bool, Option<u32>) {
    let settings = SynchronousSettings {
        mode: mode.read(synchronous_mode),
        strict: protection(strict),
        node_count: number(count),
        maximum_lag: maximum_lag.read(|entry| entry.integer(BaseUnit::Bytes, i64::MIN)),
        cross_site: cross_site
            .read(|entry| entry.if_unreadable("prefer_remote").word(&CrossSiteMode::NAMES)),
    };
    let chosen = automatic.entry.integer(BaseUnit::None, 0).and(automatic.entry.raw());
    // hathi writes plain numbers, and never a count of 1, so an operator can insist on that count.
    let is_automatic = chosen
        .filter(|chosen| chosen.is_u64())
        .is_some_and(|chosen| count.entry.raw().is_none_or(|count| count == chosen && *count != 1));
    (settings, settings.mode != SynchronousMode::Off, is_automatic.then_some(settings.node_count))
}

/// Reads a boolean or `quorum`. Any other value counts as `true`: its author wanted commits to wait
/// for a standby.
fn synchronous_mode(entry: &Entry<'_>) -> Option<SynchronousMode> {
    entry.if_unreadable("true").convert("true, false or quorum", |value| {
        if value.as_str().is_some_and(|text| text.trim().eq_ignore_ascii_case("quorum")) {
            return Some((SynchronousMode::Quorum, "quorum".into()));
        }
        let is_on = is_truthy(value) && switch(value)?;
        Some((if is_on { SynchronousMode::Priority } else { SynchronousMode::Off }, is_on.into()))
    })
}

/// Reads `use_slots`. Any value but true is off, and so is null. A member with Patroni reads it so, and all members must
/// agree.
pub(super) fn use_slots(setting: &Setting<'_>) -> bool {
    if !setting.section.has_key("use_slots") {
        return flag(setting);
    }
    setting.entry.raw().and_then(boolean).unwrap_or_else(|| {
        setting.entry.refuse("is neither true nor false, and counts as false, as in Patroni");
        setting.entry.note_reading(false);
        false
    })
}

/// Returns the valid permanent slots, the names of all, what is wrong with the others, and the slots to leave alone.
pub(super) fn slots(
    permanent: &Setting<'_>,
    ignored: &Setting<'_>,
) -> (BTreeMap<String, PermanentSlot>, Vec<String>, Vec<String>, Vec<IgnoredSlot>) {
    // As in Patroni, the oldest name counts first, and an empty value does not hide the next name.
    let oldest_first = || permanent.all.iter().rev();
    let entry = oldest_first().find(|it| it.is_given());
    let entry = entry.or_else(|| oldest_first().find(|it| it.is_present()));
    let (declarations, left_alone) = entry.map(permanent_slots).unwrap_or_default();
    let mut ignored: Vec<_> =
        ignored_slots(&ignored.entry).iter().chain(&left_alone).map(IgnoredSlot::parse).collect();
    let names = declarations.keys().cloned().collect();
    let (mut slots, mut errors) = (BTreeMap::new(), Vec::new());
    for (name, declaration) in declarations {
        match PermanentSlot::parse(&name, &declaration) {
            Ok(slot) => drop(slots.insert(name, slot)),
            Err(why) => {
                errors.push(why);
                ignored.push(IgnoredSlot { name: Some(name), ..IgnoredSlot::default() });
            }
        }
    }
    (slots, names, errors, ignored)
}

/// `ignore_slots`. A slot that is named in any way is left alone: a name by itself is its name, a single
/// entry is a list of one.
fn ignored_slots(entry: &Entry<'_>) -> Vec<Value> {
    let named = |value: &Value| match value {
        Value::Object(_) => Some(value.clone()),
        Value::String(name) => Some(json!({ "name": name })),
        _ => None,
    };
    match entry.raw().filter(|_| entry.is_given()) {
        Some(Value::Array(list)) => {
            if list.iter().any(|value| !value.is_object()) {
                entry.warn("has entries that are not mappings; write {name: …}");
            }
            list.iter().filter_map(named).collect()
        }
        Some(value) => {
            entry.warn("is not a list; write a list of {name: …}");
            named(value).into_iter().collect()
        }
        None => Vec::new(),
    }
}

/// The permanent slots, as they stand. Of a list only the names are understood: those slots are neither
/// made nor dropped.
fn permanent_slots(entry: &Entry<'_>) -> (Map<String, Value>, Vec<Value>) {
    match entry.raw() {
        Some(Value::Array(list)) if !list.is_empty() => {
            entry.refuse(
                "is a list, a mapping of slots is expected; the slots it names are neither made nor dropped",
            );
            let name = |value: &Value| match value {
                Value::Object(entry) => match (entry.get("name"), entry.keys().next()) {
                    (Some(name), _) => Some(json!({ "name": name })),
                    (None, first) => Some(json!({ "name": first? })),
                },
                Value::String(name) => Some(json!({ "name": name })),
                _ => None,
            };
            (Map::new(), list.iter().filter_map(name).collect())
        }
        _ => (entry.map(), Vec::new()),
    }
}

/// Reads `standby_cluster`. The crate `config` reads the methods, because the file of a node may define them.
///
/// Any of host, port and restore_command makes this a standby cluster, even if its value is unreadable; so does a section
/// that is no mapping. No member is promoted to primary then.
pub(super) fn standby_cluster(
    host: &Setting<'_>,
    port: &Setting<'_>,
    primary_slot_name: &Setting<'_>,
    restore_command: &Setting<'_>,
    archive_cleanup_command: &Setting<'_>,
    recovery_min_apply_delay: &Setting<'_>,
    _create_replica_methods: &Setting<'_>,
) -> Option<StandbyCluster> {
    let section = &host.section;
    if !section.raw()?.is_object() {
        let is_on = section.is_given() && section.raw().and_then(boolean) != Some(false);
        if is_on {
            section.refuse(
                "is not a mapping: the cluster counts as a standby cluster without a source, and has no \
                 primary; write host and port below it, or remove it",
            );
        }
        return is_on.then(StandbyCluster::default);
    }
    let non_blank = |text: Option<String>| text.filter(|text| !text.trim().is_empty());
    let standby = StandbyCluster {
        port: port.entry.port(),
        host: non_blank(match host.entry.raw() {
            Some(Value::Array(_)) => Some(host.entry.texts().join(",")),
            _ => host.entry.text(),
        }),
        restore_command: non_blank(restore_command.entry.text()),
        primary_slot_name: primary_slot_name.entry.text(),
        archive_cleanup_command: archive_cleanup_command.entry.text(),
        recovery_min_apply_delay: recovery_min_apply_delay.entry.text(),
    };
    let is_named =
        host.entry.is_given() || port.entry.is_given() || restore_command.entry.is_given();
    is_named.then_some(standby)
}

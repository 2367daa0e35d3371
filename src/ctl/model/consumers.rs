//! What a restore, an upgrade or its rollback does to slots, subscriptions and other receivers of WAL.
//!
//! The tests in `tests/e2e/blackbox/consumers.rs` follow each piece of advice.

use crate::model::dynamic_settings;
use hathi_dcs::{ClusterView, MemberName};
use hathi_model::operation::replication::{ReportedSlot, Reports, Subscription, WalReceiver};
use hathi_model::slots::{LogicalSlot, Slot};
use hathi_model::upgrade::Upgrade;

/// The first version whose logical slots and subscriptions pg_upgrade carries over.
const KEEPS_LOGICAL_STATE: u32 = 17;
/// The page of the book with the steps.
const PAGE: &str = "\"Slots and subscriptions in an upgrade or a restore\" in the book";

/// What an operation does to the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataChange {
    /// pg_upgrade converts the data of this major version.
    Upgrade { from: u32 },
    /// The data go back in time, by a restore or by a rollback.
    Return,
}

impl DataChange {
    /// Returns what this upgrade does, or its rollback.
    pub fn of(upgrade: &Upgrade) -> Self {
        if upgrade.is_rolled_back { Self::Return } else { Self::Upgrade { from: upgrade.from() } }
    }

    /// True if the primary keeps its logical slots and the positions of its subscriptions.
    pub fn keeps_logical_state(self) -> bool {
        matches!(self, Self::Upgrade { from } if from >= KEEPS_LOGICAL_STATE)
    }
}

/// True if the agents create this slot again or report its loss, and keep it on the standbys.
pub fn is_declared(view: &ClusterView, slot: &str) -> bool {
    let settings = dynamic_settings::read(view);
    let entry = settings.slots.get(slot).filter(|_| settings.use_slots);
    entry.is_some_and(|it| it.found_on.is_none() || it.is_logical_on_primary())
}

/// Returns a line for each slot, subscription and receiver of these reports, and for what is not known.
pub fn consequences(change: DataChange, reports: &Reports, view: &ClusterView) -> Vec<String> {
    let primary = reports.values().find(|report| report.archiving.is_some());
    let mut lines = Vec::new();
    for (member, report) in reports {
        let is_primary = report.archiving.is_some();
        for slot in &report.slots {
            let is_declared = is_declared(view, &slot.name);
            let is_copy = !is_primary
                && (is_declared || slot.is_failover)
                && primary.is_some_and(|it| it.slots.iter().any(|own| own.name == slot.name));
            if !is_copy {
                let is_kept = is_primary && change.keeps_logical_state();
                lines.push(describe_slot(member, slot, is_kept, is_declared));
            }
        }
        lines.extend(report.receivers.iter().map(|it| describe_receiver(member, it)));
        lines.extend(report.subscriptions.iter().map(|it| describe_subscription(change, it)));
        if report.is_truncated {
            lines.push(format!(
                "{member} has more slots, subscriptions or receivers than are named here, and the same happens to them."
            ));
        }
    }
    if primary.is_none() {
        lines.push(
            "No primary has named its slots and subscriptions. Every logical slot is lost, and every subscription is disabled."
                .to_owned(),
        );
    }
    lines
}

/// Returns the lines of [`consequences`] under a heading; nothing if there are none.
pub fn section(lines: Vec<String>) -> Vec<String> {
    let heading = format!("Slots, subscriptions and receivers of WAL ({PAGE} has the steps):");
    let heading = (!lines.is_empty()).then_some(heading);
    heading.into_iter().chain(lines.into_iter().map(|line| format!("  {line}"))).collect()
}

/// Returns a line for each member that takes part, and has not reported.
pub fn unknown_members(reports: &Reports, view: &ClusterView) -> Vec<String> {
    let unknown = view.members.iter().filter_map(|member| {
        let why = match reports.get(&member.name) {
            Some(report) => report.failure.as_deref()?,
            None => "its agent does not answer",
        };
        Some(format!("The slots of {} are not known: {why}", member.name))
    });
    unknown.collect()
}

/// `is_kept`: pg_upgrade carries the logical slots of this server over.
fn describe_slot(
    member: &MemberName,
    slot: &ReportedSlot,
    is_kept: bool,
    is_declared: bool,
) -> String {
    let name = &slot.name;
    let reader =
        slot.reader.as_ref().map_or("no reader now".to_owned(), |it| format!("read by {it}"));
    let Some(database) = &slot.database else {
        let fate = if is_declared {
            "is created again, without the WAL that it has kept.".to_owned()
        } else {
            format!(
                "is dropped. If it is still needed, run there: SELECT pg_create_physical_replication_slot('{name}', true);"
            )
        };
        return format!("The physical slot {name} on {member} ({reader}) {fate}");
    };
    let fate = match (is_kept, is_declared) {
        (true, _) => "is kept, and its consumer goes on where it was.".to_owned(),
        (false, true) => format!(
            "is lost, and is a problem until you accept that. Remove its consumer's position and copied data, run \
             `hathi ctl accept-loss --slot {name}`, and let the consumer copy the data again."
        ),
        (false, false) => {
            "is lost. Remove its consumer's position and copied data, and let it copy the data again with a new slot."
                .to_owned()
        }
    };
    let kind = if slot.is_failover { "failover" } else { "logical" };
    format!("The {kind} slot {name} on {member} (database {database}, {reader}) {fate}")
}

fn describe_receiver(member: &MemberName, receiver: &WalReceiver) -> String {
    let place = receiver.address.as_deref().unwrap_or("a local socket");
    format!(
        "The standby or WAL receiver \"{}\" at {place} follows {member}, and is no member. It cannot go on with the data \
         that it has: begin it again with an empty directory.",
        receiver.name
    )
}

fn describe_subscription(change: DataChange, subscription: &Subscription) -> String {
    let fate = match (change.keeps_logical_state(), subscription.is_enabled) {
        (true, true) => "goes on where it was.",
        (true, false) => "stays disabled, and goes on where it was when you enable it.",
        (false, _) => {
            "is disabled, or gone if it is younger than the data. Do not enable it, because it would miss changes. Run \
             DROP SUBSCRIPTION, TRUNCATE its tables, and run CREATE SUBSCRIPTION, which copies them again."
        }
    };
    format!(
        "The subscription {} in the database {} {fate}",
        subscription.name, subscription.database
    )
}

/// Returns what the reports show that prevents this upgrade.
///
/// Up to PostgreSQL 16, pg_upgrade forgets the tables and the position of a subscription, so a refresh would copy the
/// rows again or skip changes. After a rollback an enabled subscription would go on at once, without the changes that
/// the new version has received.
pub fn upgrade_obstacles(upgrade: &Upgrade, view: &ClusterView) -> Vec<String> {
    let (leader, from, reports) = (&upgrade.leader, upgrade.from(), upgrade.replication.answers());
    let report = reports.get(leader);
    let Some(report) = report.filter(|it| it.archiving.is_some()) else {
        let why = report.and_then(|it| it.failure.as_deref()).unwrap_or("no answer of a primary");
        return vec![format!(
            "{leader}: its slots and subscriptions are not known ({why}): run the command again"
        )];
    };
    let obstacle = |Subscription { name, database, is_enabled }: &Subscription| {
        if from < KEEPS_LOGICAL_STATE {
            Some(format!(
                "{leader}: PostgreSQL {from} cannot keep the tables and the position of the subscription {name} in the \
                 database {database}: note its position, drop it without its slot, and create it again after the upgrade; \
                 {PAGE} has the statements"
            ))
        } else {
            (*is_enabled && upgrade.request.held_back.is_some()).then(|| {
                format!(
                    "{leader}: after a rollback the subscription {name} in the database {database} would miss changes: \
                     disable it now, and enable it after the upgrade"
                )
            })
        }
    };
    let is_doomed =
        |slot: &&ReportedSlot| from >= KEEPS_LOGICAL_STATE && is_dropped_at_start(slot, view);
    let slots = report.slots.iter().filter(is_doomed).map(|slot| {
        format!(
            "{leader}: the agent would drop the logical slot {} before its consumer is back: name it in ignore_slots",
            slot.name
        )
    });
    report.subscriptions.iter().filter_map(obstacle).chain(slots).collect()
}

/// True for a logical slot that an agent drops after a start of PostgreSQL, because it has no reader yet.
fn is_dropped_at_start(slot: &ReportedSlot, view: &ClusterView) -> bool {
    let Some(database) = slot.database.clone() else { return false };
    let plugin = slot.plugin.clone().unwrap_or_default();
    let logical = LogicalSlot { database, plugin, confirmed: None, safe_with: None };
    let observed = Slot { name: slot.name.clone(), logical: Some(logical), ..Slot::default() };
    let settings = dynamic_settings::read(view);
    settings.unknown_slots_ttl == Some(0)
        && !slot.is_failover
        && !is_declared(view, &slot.name)
        && !settings.ignore_slots.iter().any(|ignored| ignored.matches(&observed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use hathi_model::upgrade::{UpgradeCheck, UpgradeRequest};
    use serde_json::json;

    fn reports() -> Reports {
        let feed = json!({"name": "feed", "database": "shop", "reader": "dwh at 10.0.0.9"});
        let cdc = json!({"name": "cdc", "database": "shop", "is_failover": true});
        let reports = json!({
            "p1": {
                "archiving": "off",
                "slots": [{"name": "barman"}, cdc, {"name": "far"}, feed],
                "subscriptions": [{"name": "prices", "database": "shop", "is_enabled": true}],
            },
            "p2": {
                "slots": [cdc, feed, {"name": "local", "database": "shop"}],
                "receivers": [{"name": "dr1", "address": "10.0.1.1"}],
            },
            "p3": {"failure": "refused"},
        });
        serde_json::from_value(reports).unwrap()
    }

    /// Each is named once, with what becomes of it.
    #[test]
    fn every_slot_subscription_and_receiver_is_named() {
        let feed = json!({"type": "logical", "database": "shop", "plugin": "pgoutput"});
        let config = json!({"slots": {"feed": feed, "far": {"type": "physical"}}});
        let view = cluster(&[("config", Some(config))]);
        for (change, cdc, feed, prices) in [
            (DataChange::Upgrade { from: 17 }, "is kept", "is kept", "goes on"),
            (DataChange::Upgrade { from: 16 }, "a new slot", "accept-loss --slot feed", "TRUNCATE"),
            (DataChange::Return, "a new slot", "accept-loss --slot feed", "TRUNCATE"),
        ] {
            let expected = [
                ("physical slot barman on p1", "is dropped"),
                ("failover slot cdc on p1", cdc),
                ("physical slot far on p1", "is created again"),
                ("feed on p1 (database shop, read by dwh at 10.0.0.9)", feed),
                ("subscription prices in the database shop", prices),
                ("logical slot local on p2", "is lost"),
                ("\"dr1\" at 10.0.1.1 follows p2", "an empty directory"),
            ];
            let lines = consequences(change, &reports(), &view);
            assert_eq!(lines.len(), expected.len(), "{lines:#?}");
            for (line, (what, fate)) in lines.iter().zip(expected) {
                assert!(line.contains(what) && line.contains(fate), "{line}");
            }
        }
        assert_eq!(unknown_members(&reports(), &view), ["The slots of p3 are not known: refused"]);
        assert!(consequences(DataChange::Return, &Reports::new(), &view)[0].contains("No primary"));
    }

    #[test]
    fn consumers_that_would_miss_changes_are_obstacles() {
        for (leader, from, held_back, ignored, expected) in [
            ("p1", 16, None, "other", Some("cannot keep")),
            ("p1", 17, None, "feed", None),
            ("p1", 17, None, "other", Some("would drop the logical slot feed")),
            ("p1", 17, Some("p2"), "feed", Some("after a rollback")),
            ("p3", 17, None, "feed", Some("not known (refused)")),
        ] {
            let held_back = held_back.map(MemberName::from);
            let request = UpgradeRequest { held_back, ..UpgradeRequest::default() };
            let mut upgrade = Upgrade::new("1".into(), leader.into(), "7".into(), request);
            upgrade.checks.insert(leader.into(), UpgradeCheck { from, ..UpgradeCheck::default() });
            upgrade.replication.reports = reports();
            let config = json!({"unknown_slots_ttl": 0, "ignore_slots": [{"name": ignored}]});
            let view = cluster(&[("config", Some(config))]);
            let found = upgrade_obstacles(&upgrade, &view);
            assert_eq!(found.len(), usize::from(expected.is_some()), "{found:?}");
            assert!(found.concat().contains(expected.unwrap_or_default()), "{found:?}");
        }
    }
}

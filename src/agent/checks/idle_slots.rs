//! Looks for slots without a reader that keep more WAL than `max_wal_size`. No agent drops the slot of a consumer, so a
//! forgotten one fills the disk.

use super::{Check, Outcome, Parts, Schedule};
use hathi_api::Snapshot;
use hathi_model::problem::{Problem, ProblemKind};

/// Time between two checks in milliseconds.
const INTERVAL_MS: u64 = 5_000;

pub(super) struct IdleSlots;

/// Returns the slots of this server that consumers may have forgotten. The leader answers for those that the standbys
/// copy.
fn watched_slots(snapshot: &Snapshot) -> Vec<String> {
    let (pg, settings) = (&snapshot.postgres, &snapshot.settings);
    let Some(view) = &snapshot.last_view else { return Vec::new() };
    let leads = view.leader_name() == Some(&settings.me);
    let is_members = |name: &String| {
        view.status.retain_slots.contains(name)
            || view.members.iter().any(|member| member.name.slot_name() == *name)
    };
    let idle = pg.slots.iter().filter(|slot| !slot.active && !slot.lost).map(|slot| &slot.name);
    let names = idle.chain(pg.replication.failover.ready.iter().filter(|_| leads));
    let is_copy = |name: &String| !leads && settings.slots.contains_key(name);
    names.filter(|name| !is_members(name) && !is_copy(name)).cloned().collect()
}

impl Check for IdleSlots {
    const NAME: &'static str = "idle_slots";

    fn schedule(&mut self, _: &Parts, snapshot: &Snapshot) -> Schedule {
        if watched_slots(snapshot).is_empty() {
            Schedule::Off
        } else {
            Schedule::After(INTERVAL_MS)
        }
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        let found = parts.postgres.monitor.idle_slots(&watched_slots(snapshot)).await?;
        let what = format!("slots without a reader keep much WAL: {}", found.join(", "));
        let advice = "start the consumer, or if it is gone for good, call pg_drop_replication_slot on this member; \
                      remove a slot that you have declared from the configuration";
        let problem = Problem::with_advice(ProblemKind::Slot, &what, advice);
        Some(Vec::from_iter((!found.is_empty()).then_some(problem)))
    }
}

//! Whether the logical slots of a standby still have the rows of the system catalogs that they need.
//!
//! A logical slot needs the catalogs as they were at its position. On the leader its own slot protects these
//! rows, and the slot moves on with its consumer. A standby with a copy protects them by its feedback:
//!
//! ```text
//!  slot is copied ──► the standby starts, and streams ──► its physical slot on the leader gets a catalog_xmin
//!                                                         (from now on no row that the copy needs is removed)
//! ```
//! Rows that died between the copy and that moment may be gone. They are those before the `catalog_xmin` that
//! the leader's logical slot had at that moment. So the copy is safe once it has passed this number.

use crate::SlotManager;
use hathi_dcs::{Deadline, MemberName};
use hathi_model::slots::{Slot, SlotFiles, UnprovenSlots};
use hathi_pgclient::session::{Session, SqlError};
use hathi_postgres_server::sql::remote::{connect_to_member, literal_list};
use std::collections::BTreeMap;

/// Time limit in milliseconds for the queries to both servers.
const LIMIT_MS: u64 = 10_000;

/// One logical slot of this standby, compared with the leader's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ComparedSlot {
    leader: MemberName,
    /// The `catalog_xmin` of the leader's slot when the leader began to protect this one.
    required_xmin: u32,
    safe: bool,
}

/// The numbers of one comparison.
#[derive(Clone, Copy, Debug, Default)]
struct CatalogXmins {
    /// Of the physical slot through which the leader protects this standby.
    protected: Option<u32>,
    /// Of the leader's logical slot.
    there: Option<u32>,
    /// Of this standby's logical slot.
    here: Option<u32>,
}

/// Compares two transaction numbers, which wrap around.
fn is_reached(xid: u32, required_xmin: u32) -> bool {
    xid.wrapping_sub(required_xmin) < 1 << 31
}

impl ComparedSlot {
    /// Returns what is known after another comparison; `None`: the leader does not protect the slot yet.
    fn after(known: Option<Self>, leader: &MemberName, now: CatalogXmins) -> Option<Self> {
        let (protected, here) = (now.protected?, now.here?);
        let required_xmin = match known.filter(|known| known.leader == *leader) {
            Some(known) => known.required_xmin,
            None => now.there?,
        };
        let safe = is_reached(here, required_xmin) && is_reached(here, protected);
        Some(Self { leader: leader.clone(), required_xmin, safe })
    }
}

impl SlotManager {
    /// Notes in an observation which slots are safe, and with which leader.
    pub fn mark_safe_slots(&self, slots: &mut [Slot]) {
        let known = self.logical.lock();
        for slot in slots {
            let safe = known.compared.get(&slot.name).filter(|compared| compared.safe);
            if let Some(logical) = &mut slot.logical {
                logical.safe_with = safe.map(|compared| compared.leader.clone());
            }
        }
    }

    /// Compares logical slots of this standby with the leader's. The next observation has the result.
    pub(crate) async fn compare_with_leader(&self, slots: &UnprovenSlots) -> Result<(), String> {
        let by = Deadline::in_ms(LIMIT_MS);
        let leader = &slots.leader;
        let there = connect_to_member(&self.server, leader, by).await?;
        let mut names = slots.names.clone();
        names.push(slots.protected_by.clone());
        let in_words = |why: SqlError| format!("logical slots of {}: {why}", leader.name);
        let theirs = catalog_xmins(&there, &names, by).await.map_err(in_words)?;
        let here = self.supervisor.connect(0, by).await;
        let here = here.map_err(|why| format!("logical slots: {why}"))?;
        let ours = catalog_xmins(&here, &names, by).await;
        let ours = ours.map_err(|why| format!("logical slots: {why}"))?;
        let protected = theirs.get(&slots.protected_by).copied();
        let mut logical = self.logical.lock();
        for name in &slots.names {
            let there = theirs.get(name).copied();
            let now = CatalogXmins { protected, there, here: ours.get(name).copied() };
            let known = logical.compared.remove(name);
            if let Some(compared) = ComparedSlot::after(known, &leader.name, now) {
                logical.compared.insert(name.clone(), compared);
            }
        }
        Ok(())
    }

    /// Forgets what is known of these slots, because copies replace them.
    pub fn forget_comparisons(&self, files: &SlotFiles) {
        self.logical.lock().compared.retain(|name, _| !files.contains_key(name));
    }
}

/// Returns the `catalog_xmin` of those of these slots that have one.
async fn catalog_xmins(
    session: &Session,
    names: &[String],
    by: Deadline,
) -> Result<BTreeMap<String, u32>, SqlError> {
    let sql = format!(
        "SELECT slot_name, catalog_xmin FROM pg_get_replication_slots() \
         WHERE catalog_xmin IS NOT NULL AND slot_name IN ({})",
        literal_list(names)
    );
    let rows = session.rows(&sql, by).await?;
    let slot = |row: &tokio_postgres::SimpleQueryRow| {
        let text = |at: usize| row.try_get(at).ok().flatten();
        Some((text(0)?.to_owned(), text(1)?.parse().ok()?))
    };
    Ok(rows.iter().filter_map(slot).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_safe_once_it_has_passed_what_was_unprotected() {
        let leader = MemberName::from("b");
        let compare =
            |known: Option<ComparedSlot>, leader: &MemberName, numbers: [Option<u32>; 3]| {
                let [protected, there, here] = numbers;
                ComparedSlot::after(known, leader, CatalogXmins { protected, there, here })
            };
        let at_once = compare(None, &leader, [Some(700), Some(700), Some(700)]).unwrap();
        assert!(at_once.safe, "the consumer did not move on");
        // No feedback has arrived, and the leader's slot moves on.
        assert_eq!(compare(None, &leader, [None, Some(720), Some(700)]), None);
        let first = compare(None, &leader, [Some(700), Some(750), Some(700)]).unwrap();
        assert!(!first.safe, "rows that died before 750 may be gone");
        // What counts is the number at the beginning of the protection.
        let later = compare(Some(first), &leader, [Some(740), Some(900), Some(740)]).unwrap();
        assert!(!later.safe);
        let passed = compare(Some(later), &leader, [Some(750), Some(900), Some(750)]).unwrap();
        assert!(passed.safe);
        let next = MemberName::from("c");
        let with_another = compare(Some(passed), &next, [Some(750), Some(901), Some(750)]).unwrap();
        assert!(!with_another.safe, "another leader");
        assert!(is_reached(3, u32::MAX - 5), "the numbers wrap around");
    }
}

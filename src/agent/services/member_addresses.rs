//! Follows the addresses of the members, for `postgresql.pg_hba_members`.
//!
//! Host names are resolved here, because in pg_hba.conf they would need reverse DNS. So only IP addresses reach that
//! file, whatever the DCS contains.

use crate::active_config::ActiveConfig;
use futures::StreamExt;
use hathi_config::Address;
use hathi_dcs::{
    Change, CitusGroup, ClusterView, Dcs, Deadline, Freshness, MemberName, Millis, boottime,
};
use hathi_tasks::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// Time for which an address stays after it was last seen, in milliseconds. A standby whose agent is down may still
/// have to connect again, and DNS may fail for a while.
const RETENTION_MS: u64 = 30 * 60 * 1_000;
/// Interval at which names are resolved again, and old addresses are dropped.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which the other groups of Citus are read, which no watch covers.
const GROUPS_INTERVAL: Duration = Duration::from_secs(5);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Each admitted address, with its member if that is known, and when it was last seen.
struct Admitted(BTreeMap<IpAddr, (Option<MemberName>, Millis)>);

impl Admitted {
    fn update(
        &mut self,
        seen: Vec<(MemberName, IpAddr)>,
        removed: &[MemberName],
        now: Millis,
    ) -> BTreeSet<IpAddr> {
        self.0.retain(|_, (name, at)| {
            now.since(*at) < RETENTION_MS
                && name.as_ref().is_none_or(|name| !is_among(removed, name))
        });
        self.0.extend(seen.into_iter().map(|(name, address)| (address, (Some(name), now))));
        self.0.keys().copied().collect()
    }
}

/// A member without a record may have been removed by the name of its slot.
fn is_among(removed: &[MemberName], name: &MemberName) -> bool {
    removed.iter().any(|other| other.slot_name() == name.slot_name())
}

/// Members with their hosts, and whether they lack a stream. A change of that makes the names be resolved again, because
/// the machine may have booted with another address.
type Hosts = BTreeSet<(MemberName, String, bool)>;

/// Lists the hosts of the members. The embedded store knows a new one before it has a record.
fn hosts_of(view: &ClusterView) -> Hosts {
    let of_records = view.members.iter().filter_map(|member| {
        Some((
            member.name.clone(),
            hathi_rest::cluster::host_and_port(member.data.conn_url.as_deref()?)?.0,
            !member.data.is_streaming(),
        ))
    });
    let servers = view.store.iter().flat_map(|store| &store.servers);
    // Until a server has told its name, it may be a witness.
    let servers = servers.filter(|server| !server.is_witness && server.name != server.address);
    let of_store = servers.filter_map(|server| {
        Some((server.name.as_str().into(), Address::parse(&server.address, None)?.host, false))
    });
    of_records.chain(of_store).collect()
}

async fn resolve(hosts: &Hosts) -> Vec<(MemberName, IpAddr)> {
    let lookups = hosts.iter().map(|(name, host, _)| async move {
        let found = timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host.as_str(), 0))).await;
        let found = found.ok().and_then(Result::ok).into_iter().flatten();
        found.map(|address| (name.clone(), address.ip().to_canonical())).collect::<Vec<_>>()
    });
    join_all(lookups).await.concat()
}

/// Reads the hosts and the removed members, with Citus those of all groups. `None`: the DCS does not answer.
async fn read_members(
    dcs: &dyn Dcs,
    group: Option<CitusGroup>,
) -> Option<(Hosts, Vec<MemberName>)> {
    if group.is_none() {
        let view = dcs.load(Freshness::Watched, Deadline::in_ms(2_000)).await.ok()?;
        return Some((hosts_of(&view), view.removed_members()));
    }
    let (mut hosts, mut removed) = (BTreeSet::new(), Vec::new());
    for (group, view) in dcs.load_groups(None, Deadline::in_ms(10_000)).await.ok()? {
        // A name is unique only within its group.
        let qualify = |name: MemberName| MemberName::from(format!("{group}_{name}").as_str());
        hosts.extend(
            hosts_of(&view).into_iter().map(|(name, host, waits)| (qualify(name), host, waits)),
        );
        removed.extend(view.removed_members().into_iter().map(qualify));
    }
    Some((hosts, removed))
}

/// Runs until the task is aborted.
pub async fn follow(
    dcs: Arc<dyn Dcs>,
    configuration: Arc<ActiveConfig>,
    group: Option<CitusGroup>,
) {
    let at_start = configuration.member_addresses().into_iter();
    let mut admitted = Admitted(at_start.map(|address| (address, (None, boottime()))).collect());
    let (mut changes, mut hosts, mut refresh_at) = (dcs.watch(), BTreeSet::new(), Instant::now());
    let (mut removed, mut polls) = (Vec::new(), tokio::time::interval(GROUPS_INTERVAL));
    polls.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let next = async {
            tokio::select! {
                change = changes.next() => change,
                _ = polls.tick(), if group.is_some() => Some(Change::Everything),
                () = configuration.member_lines_changed.notified() => Some(Change::Everything),
            }
        };
        let is_due = match timeout_at(refresh_at, next).await {
            Ok(Some(Change::Member(_) | Change::Store | Change::Config | Change::Everything)) => {
                false
            }
            Ok(Some(_)) => continue,
            Ok(None) => return,
            Err(_) => true,
        };
        if is_due {
            refresh_at = Instant::now() + REFRESH_INTERVAL;
        }
        if !configuration.admits_members() {
            hosts.clear();
            continue;
        }
        // While the DCS does not answer, no address is dropped.
        let Some((present, gone)) = read_members(&*dcs, group).await else { continue };
        let before = std::mem::replace(&mut hosts, present);
        let removed_before = std::mem::replace(&mut removed, gone);
        if is_due || hosts != before || removed != removed_before {
            let seen =
                resolve(&hosts).await.into_iter().filter(|(name, _)| !is_among(&removed, name));
            configuration
                .set_member_addresses(admitted.update(seen.collect(), &removed, boottime()))
                .await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_stays_for_a_while_unless_its_member_is_removed() {
        let address = |n: u8| IpAddr::from([10, 0, 0, n]);
        let mut admitted = Admitted([(address(9), (None, Millis(0)))].into());
        let seen = vec![("a".into(), address(1)), ("b".into(), address(2))];
        assert_eq!(admitted.update(seen, &[], Millis(5)), [1, 2, 9].map(address).into());
        assert_eq!(
            admitted.update(Vec::new(), &["b".into()], Millis(6)),
            [1, 9].map(address).into()
        );
        assert_eq!(admitted.update(Vec::new(), &[], Millis(RETENTION_MS)), [address(1)].into());
    }
}

//! Sites in the HA loop: elections, switchovers, copies and synchronous standbys.

use crate::rules::standby_names::PLACEHOLDER;
use crate::switchover::request::{has_caught_up_member, submit, successors};
use crate::tests::effect::*;
use crate::tests::harness::{Scenario, TestWorld, down, replica_at};
use crate::tests::synchronous::{leader, recorded, records};
use futures::executor::block_on;
use hathi_dcs::{Deadline, Failover, Lsn, Millis, Stored, Version};
use hathi_model::command::SwitchoverRequest;
use hathi_model::effects::WalReceivers;
use hathi_model::peers::PeerStatus;
use hathi_model::rule::Rule;
use hathi_model::settings::CrossSiteMode::{LocalOnly, PreferLocal, PreferRemote, RemoteOnly};
use hathi_model::settings::SynchronousMode::{Priority, Quorum};
use hathi_model::task::Task;

/// Puts a, which is this member, b and c into the sites with these letters; `-` is none.
fn place(world: &mut TestWorld, sites: &str) {
    for (name, site) in ["a", "b", "c"].into_iter().zip(sites.chars()) {
        let site = (site != '-').then(|| site.to_string());
        let record = world.view.members.iter_mut().find(|member| member.name.as_str() == name);
        record.into_iter().for_each(|member| member.data.site.clone_from(&site));
        match (name, world.probes.get_mut(name)) {
            ("a", _) => world.settings.site = site,
            (_, Some(answer)) => answer.site = site,
            (_, None) => {}
        }
    }
}

fn to_site(leader: &str, site: &str) -> Failover {
    Failover { leader: Some(leader.into()), site: Some(site.into()), ..Failover::default() }
}

/// The leader b of site x is gone. a is at 1000.
fn race(sites: &'static str, c: PeerStatus) -> Scenario {
    Scenario::leaderless().set(|world| {
        world.probes.remove("b");
        world.probes.insert("c", c);
        world.view.status.current_site = Some("x".into());
        place(world, sites);
    })
}

#[test]
fn among_equals_the_current_site_leads() {
    let preferred = PeerStatus { failover_priority: 5, ..replica_at(1000) };
    let excluded = PeerStatus { fitness: hathi_dcs::Unfit::Nofailover.into(), ..replica_at(1000) };
    for (sites, c, wins) in [
        ("yxx", replica_at(1000), false),
        ("-xx", replica_at(1000), false),
        ("yxx", replica_at(999), true),
        ("yxx", excluded, true),
        ("yxz", replica_at(1000), true),
        ("xxy", replica_at(1001), false),
        ("xxy", preferred.clone(), true),
        ("xxx", preferred.clone(), false),
        ("yxz", preferred, false),
    ] {
        let came = race(sites, c.clone()).cycle();
        assert_eq!(came.did(Acquire), wins, "{sites} {c:?}: {came:?}");
    }
    let mut scene = race("yxx", replica_at(1000));
    assert!(scene.cycle().fired(Rule::PeerHasBetterSite));
    let came = scene.later(31_000).cycle();
    assert!(came.did(Acquire), "c had a ttl: {came:?}");
}

#[test]
fn after_a_switchover_the_requested_site_leads() {
    for (sites, wins) in
        [("yxx", true), ("xxy", false), ("zxy", false), ("zxx", true), ("xxz", false)]
    {
        let request = Stored { value: to_site("b", "y"), version: Version(3) };
        let came =
            race(sites, replica_at(1000)).set(|world| world.view.failover = Some(request)).cycle();
        assert_eq!(came.did(Acquire), wins, "{sites}: {came:?}");
    }
}

#[test]
fn a_leader_hands_over_to_the_requested_site_only() {
    let asked = |c: Option<u64>| {
        Scenario::leader().set(|world| {
            world.probes.insert("b", replica_at(1000));
            world.probes.remove("c");
            world.probes.extend(c.map(|lsn| ("c", replica_at(lsn))));
            place(world, "xxy");
            world.view.failover = Some(Stored { value: to_site("a", "y"), version: Version(3) });
        })
    };
    let came = asked(None).cycle();
    assert!(came.task.is_none() && came.fired(Rule::Switchover), "{came:?}");
    assert!(
        came.did(like!(WriteStatus(json) if json.contains(r#""current_site":"x""#))),
        "{came:?}"
    );
    assert!(matches!(asked(Some(1000)).cycle().task, Some(Task::Demote(_))));
    // If b alone had the last WAL, b would win.
    for (lsn, expected) in [(999, false), (1000, true)] {
        let scene = asked(Some(lsn));
        assert_eq!(
            block_on(has_caught_up_member(&scene.ports(), &scene.view(), Lsn(1000))),
            expected
        );
        assert_eq!(
            successors(&scene.facts().0, &scene.view()),
            WalReceivers::Successors(vec!["c".into()])
        );
    }
}

#[test]
fn a_site_without_a_candidate_is_refused() {
    for (site, is_synchronous, text) in [
        ("z", false, "can not find members in site z"),
        ("w", false, "cluster does not have members except leader"),
        ("y", true, "can not find sync_standby"),
    ] {
        let scene = Scenario::replica().set(|world| {
            place(world, "xwy");
            if is_synchronous {
                world.settings.synchronous.mode = Priority;
                world.view.sync = Some(recorded("b", &["a"], 0, 7));
            }
        });
        let request = SwitchoverRequest { switchover: true, failover: to_site("b", site) };
        let reply =
            block_on(submit(&scene.ports(), &request, Deadline(Millis(1_010_000)))).unwrap_err();
        assert_eq!(
            (reply.status, reply.text),
            (412, format!("switchover is not possible: {text}"))
        );
    }
}

#[test]
fn commits_wait_for_the_sites_that_the_mode_names() {
    for (mode, cross_site, count, sites, expected) in [
        (Priority, RemoteOnly, 1, "xxy", "c"),
        (Priority, RemoteOnly, 2, "xxy", "c"),
        (Priority, RemoteOnly, 1, "xx-", ""),
        (Priority, LocalOnly, 1, "xyx", "c"),
        (Priority, PreferRemote, 1, "xxy", "c"),
        (Priority, PreferRemote, 1, "xx-", "b"),
        (Quorum, PreferLocal, 1, "xyx", "ANY 1 (c)"),
        (Quorum, PreferLocal, 2, "xyx", "ANY 2 (b,c)"),
        (Quorum, RemoteOnly, 1, "xyz", "ANY 1 (b,c)"),
        (Quorum, RemoteOnly, 1, "-xx", "ANY 1 (b,c)"),
    ] {
        let mut scene = leader(mode, &[("b", 1000), ("c", 1000)]).set(|world| {
            world.settings.synchronous.cross_site = cross_site;
            world.settings.synchronous.node_count = count;
            place(world, sites);
        });
        scene.cycle();
        assert_eq!(records(&scene).1, expected, "{mode:?} {cross_site:?} {count} {sites}");
    }
}

#[test]
fn strict_mode_keeps_no_voter_of_an_excluded_site() {
    for (sites, voters, names) in [("xyx", &["b"][..], "b"), ("xxx", &[], PLACEHOLDER)] {
        let mut scene = leader(Priority, &[]).set(|world| {
            world.settings.synchronous.cross_site = RemoteOnly;
            world.settings.synchronous.strict = true;
            world.view.sync = Some(recorded("a", &["b"], 0, 7));
            world.pg.replication.names = "b".into();
            place(world, sites);
        });
        scene.cycle();
        assert_eq!(records(&scene), (Some(recorded("a", voters, 0, 0).value), names.into()));
    }
}

#[test]
fn a_copy_comes_from_the_own_site() {
    // b leads, and c has the tag clonefrom.
    for (sites, expected) in [("xxx", "c"), ("xyx", "c"), ("xxy", "b"), ("xyz", "c"), ("--y", "c")]
    {
        let mut scene = Scenario::replica().set(|world| {
            down(&mut world.pg);
            world.pg.data_dir = hathi_model::observation::DataDirContent::Empty;
            world.view.members[2].data.tags.insert("clonefrom".into(), true.into());
            place(world, sites);
        });
        let came = scene.cycle();
        let Some(Task::Clone { source, .. }) = &came.task else { panic!("{came:?}") };
        assert_eq!(source.name.as_str(), expected, "{sites}");
    }
}

/// No commit of the next leader is confirmed in an excluded site.
#[test]
fn a_successor_keeps_no_voter_of_an_excluded_site() {
    for (sites, names) in [("yxz", "ANY 1 (b,c)"), ("yxy", PLACEHOLDER)] {
        let mut scene = race(sites, replica_at(1000)).set(|world| {
            world.settings.synchronous.mode = Quorum;
            world.settings.synchronous.cross_site = RemoteOnly;
            world.settings.synchronous.strict = true;
            world.view.sync = Some(recorded("b", &["a", "c"], 1, 7));
        });
        assert!(scene.cycle().did(Detach));
        let came = scene.cycle();
        assert!(matches!(came.task, Some(Task::Promote)), "{came:?}");
        assert!(came.did(SetSyncNames(Some(names))), "{sites}: {came:?}");
    }
}

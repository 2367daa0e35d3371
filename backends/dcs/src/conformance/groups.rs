//! Citus groups: each is a cluster of its own within one scope, and every client can read all of them.

use super::lock::{holder, latest};
use super::records::write_all;
use super::{Harness, Outcome, TestStore, soon};
use crate::{CitusGroup, Dcs, DcsError, Expect, Freshness, GroupViews, History, MemberData};
use serde_json::Map;

async fn read_groups(dcs: &dyn Dcs, only: Option<u32>) -> GroupViews {
    dcs.load_groups(only.map(CitusGroup), soon()).await.expect("a healthy store")
}

async fn group_numbers(dcs: &dyn Dcs) -> Vec<u32> {
    read_groups(dcs, None).await.into_keys().map(|group| group.0).collect()
}

/// The number of one group begins with that of another.
pub async fn every_client_reads_every_group(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let mut clients = Vec::new();
    let mut expected = GroupViews::new();
    for (group, name) in [(10, "b"), (1, "a"), (0, "c")] {
        let member = case.group_member(group, name).await?;
        write_all(&*member).await;
        let view = latest(&*member).await;
        assert_eq!((view.leader_name(), view.members.len()), (Some(&name.into()), 1));
        expected.insert(CitusGroup(group), view);
        clients.push(member);
    }
    // Kubernetes has no keys; its own tests compare the objects.
    if let Ok(stored) = case.store.raw("1/leader").await {
        assert_eq!(stored, Some(b"a".to_vec()));
    }
    clients.push(case.member("tool").await);
    let one = GroupViews::from([(CitusGroup(1), expected[&CitusGroup(1)].clone())]);
    for client in &clients {
        assert_eq!(read_groups(&**client, None).await, expected);
        assert_eq!(read_groups(&**client, Some(1)).await, one);
        assert_eq!(read_groups(&**client, Some(2)).await, GroupViews::new());
    }
    let listed = clients[0].list_clusters(soon()).await.expect("a healthy store");
    let is_ours =
        |view: &Option<_>| view.as_ref().is_none_or(|it| *it == expected[&CitusGroup(10)]);
    assert!(listed.values().any(is_ours), "{listed:?}");
    let own = clients[0].load(Freshness::Watched, soon()).await.expect("a healthy store");
    assert_eq!((own.leader_name(), own.members.len()), (Some(&"b".into()), 1));
    Ok(())
}

/// Members with one name in two groups have a lock, a record and a lease each.
pub async fn namesakes_in_two_groups_share_nothing(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let first = case.group_member(1, "a").await?;
    let second = case.group_member(2, "a").await?;
    first.acquire_leader(soon()).await.expect("the lock of group 1 is free");
    second.acquire_leader(soon()).await.expect("the lock of group 2 is free");
    first.write_member(&MemberData::default(), soon()).await.expect("a healthy store");
    first.release_leader(None, soon()).await.expect("its own lock");
    assert_eq!(holder(&*first).await, None);
    let other = latest(&*second).await;
    assert_eq!((other.leader_name(), other.members.len()), (Some(&"a".into()), 0));
    Ok(())
}

/// A cluster without a group has records of its own beside the groups of its scope.
pub async fn a_scope_without_a_group_stays_apart(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let worker = case.group_member(1, "a").await?;
    let plain = case.member("b").await;
    write_all(&*plain).await;
    for key in ["02/leader", "x/leader", "3/unknown", "4"] {
        case.store.put_raw(key, "stranger").await?;
    }
    assert_eq!(read_groups(&*worker, None).await, GroupViews::new());
    write_all(&*worker).await;
    assert_eq!(group_numbers(&*plain).await, [1]);
    assert_eq!(holder(&*worker).await.as_deref(), Some("a"));
    assert_eq!(holder(&*plain).await.as_deref(), Some("b"));
    Ok(())
}

/// The other groups stay, and a client without a group removes nothing while a group exists.
pub async fn a_deletion_removes_one_group(harness: &dyn Harness) -> Outcome {
    let case = TestStore::healthy(harness).await;
    let one = case.group_member(1, "a").await?;
    let ten = case.group_member(10, "b").await?;
    let tool = case.member("tool").await;
    write_all(&*one).await;
    write_all(&*ten).await;
    let before = latest(&*ten).await;
    let refused = tool.delete_cluster(soon()).await;
    assert!(matches!(refused, Err(DcsError::NotRetriable { .. })), "{refused:?}");
    assert_eq!(group_numbers(&*tool).await, [1, 10]);

    one.delete_cluster(soon()).await.expect("a healthy store");
    // As `hathi ctl remove` does.
    one.write_history(&History::parse("[]"), soon()).await.expect("a healthy store");
    assert_eq!(read_groups(&*tool, None).await, GroupViews::from([(CitusGroup(10), before)]));
    ten.delete_cluster(soon()).await.expect("a healthy store");
    tool.delete_cluster(soon()).await.expect("no group is left");
    one.write_config(&Map::new(), Expect::Absent, soon()).await.expect("it can begin again");
    assert_eq!(group_numbers(&*tool).await, [1]);
    Ok(())
}

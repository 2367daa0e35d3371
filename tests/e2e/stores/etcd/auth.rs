//! Passwords: right, wrong, switched on late, expired tokens, changed roles.

use super::harness::{TIMING, backend, client, config, install_tls, leader_wakes};
use etcd_client::{Client, PermissionType, RoleRevokePermissionOptions};
use futures::StreamExt;
use hathi_dcs::conformance::{WAIT_TIMEOUT_MS, soon, until};
use hathi_dcs::sections::EtcdSection;
use hathi_dcs::{
    Change, Dcs, DcsError, Deadline, Expect, Freshness, Lsn, MemberData, Renewable, Secret, Status,
};
use hathi_test_support::{Etcd, EtcdOptions, EtcdVersion};
use std::time::{Duration, Instant};

const TOKEN_TTL: u32 = 2;

/// Starts an etcd with a password and the user `hathi`, which has the rights that a member needs.
async fn guarded(version: EtcdVersion) -> (Etcd, EtcdSection, Client) {
    guarded_with(EtcdOptions { token_ttl: Some(TOKEN_TTL), ..EtcdOptions::new(version, 1) }).await
}

/// Like [`guarded`], with these options.
async fn guarded_with(options: EtcdOptions) -> (Etcd, EtcdSection, Client) {
    install_tls();
    let etcd = Etcd::start_with(options).await;
    let mut admin = client(&etcd, 0).await;
    admin.user_add("root", "secret", None).await.expect("a user");
    admin.user_grant_role("root", "root").await.expect("a role");
    admin.user_add("hathi", "hathi", None).await.expect("a user");
    admin.role_add("member").await.expect("a role");
    grant(&mut admin).await;
    admin.user_grant_role("hathi", "member").await.expect("a role");
    let config = EtcdSection {
        username: Some("hathi".into()),
        password: Some(Secret::new("hathi")),
        ..config(&etcd)
    };
    (etcd, config, admin)
}

async fn grant(admin: &mut Client) {
    let all = etcd_client::Permission::new(PermissionType::Readwrite, "/service/").with_prefix();
    admin.role_grant_permission("member", all).await.expect("a permission");
}

async fn switch_on(etcd: &Etcd, admin: &mut Client) -> Client {
    admin.auth_enable().await.expect("authentication");
    let user = etcd_client::ConnectOptions::new()
        .with_user("root", "secret")
        .with_auto_token_refresh(true);
    Client::connect(etcd.urls(), Some(user)).await.expect("the root user")
}

fn status(n: u64) -> Status {
    Status { optime: Lsn(n), ..Status::default() }
}

/// Everything works across expired tokens (also that of the watch), and across changes of users, after
/// which etcd rejects every older token because of its revision.
async fn a_member_with_a_password_works(version: EtcdVersion) {
    let (etcd, config, mut admin) = guarded(version).await;
    let mut root = switch_on(&etcd, &mut admin).await;
    let a = backend(config.clone(), "a", TIMING);
    let mut wakes = a.watch();
    a.acquire_leader(soon()).await.expect("the right password");
    a.write_member(&MemberData::default(), soon()).await.expect("the right password");
    for n in 1..=2 {
        // Any request with a token would prolong it, so the test waits for its end.
        tokio::time::sleep(Duration::from_millis(u64::from(TOKEN_TTL) * 1000 + 700)).await;
        a.renew_leader(soon()).await.expect("a new token");
        a.write_status(&status(n), Expect::Anything, soon()).await.expect("a new token");
        assert_eq!(a.load(Freshness::Latest, soon()).await.expect("read").status, status(n));
    }
    root.user_add("other", "x", None).await.expect("a user");
    a.write_status(&status(7), Expect::Anything, soon())
        .await
        .expect("the auth store's new revision");
    leader_wakes(&*a, &mut wakes).await;
    // The watch must log in again, too, when it starts again.
    let b = backend(config, "b", TIMING);
    b.load(Freshness::Latest, soon()).await.expect("read");
    tokio::time::sleep(Duration::from_millis(u64::from(TOKEN_TTL) * 1000 + 700)).await;
    let mut late = b.watch();
    let begun = tokio::time::timeout(Duration::from_millis(WAIT_TIMEOUT_MS), late.next()).await;
    assert_eq!(begun.expect("a watch after the token's end"), Some(Change::Everything));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_password_works_on_34() {
    a_member_with_a_password_works(EtcdVersion::V34).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_password_works_on_35() {
    a_member_with_a_password_works(EtcdVersion::V35).await;
}

/// The answer is `Refused` at once, with the reason, and is no statement about the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_password_is_refused() {
    let (etcd, config, mut admin) = guarded(EtcdVersion::V35).await;
    let mut root = switch_on(&etcd, &mut admin).await;
    let wrong = EtcdSection { password: Some(Secret::new("nonsense")), ..config.clone() };
    let nobody = EtcdSection { username: Some("nobody".into()), ..config.clone() };
    let none = EtcdSection { username: None, password: None, ..config.clone() };
    let requests = async || {
        let (logins, calls) = (etcd.logins().await, etcd.calls().await);
        logins.expect("its metrics") + calls.expect("its metrics")
    };
    for (what, config) in [("wrong", wrong), ("nobody", nobody), ("none", none)] {
        let a = backend(config, "a", TIMING);
        let before = requests().await;
        let answer = a.load(Freshness::Latest, soon()).await;
        assert!(matches!(answer, Err(DcsError::Refused { .. })), "{what}: {answer:?}");
        let sent = requests().await - before;
        assert!(sent <= 6, "{what}: asked again and again, {sent} times");
        let lost = a.renew_leader(soon()).await;
        assert!(matches!(lost, Err(DcsError::Refused { .. })), "{what}: {lost:?}");
    }
    // At run time: the password is changed, then changed back.
    let a = backend(config, "a", TIMING);
    a.acquire_leader(soon()).await.expect("the right password");
    root.user_change_password("hathi", "other").await.expect("a new password");
    let lost = until("the old token ends", || async {
        let why = a.write_status(&status(1), Expect::Anything, soon()).await.err()?;
        (!matches!(why, DcsError::Unreachable { .. })).then_some(why)
    })
    .await;
    assert!(matches!(lost, DcsError::Refused { .. }), "{lost:?}");
    root.user_change_password("hathi", "hathi").await.expect("the old password");
    a.renew_leader(soon()).await.expect("the right password again");
    a.write_status(&status(2), Expect::Anything, soon()).await.expect("the right password again");
}

/// If a server needs longer for a login than a call may take, the login goes on, and the next call gets its result.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_login_is_not_begun_anew() {
    let options = EtcdOptions { proxied: true, ..EtcdOptions::new(EtcdVersion::V35, 1) };
    let (etcd, config, mut admin) = guarded_with(options).await;
    let _root = switch_on(&etcd, &mut admin).await;
    for _ in 0..10 {
        let a = backend(config.clone(), "a", TIMING);
        let before = etcd.logins().await.expect("its metrics");
        let began = Instant::now();
        etcd.proxy(0).hold_answers(true);
        let early = a.load(Freshness::Latest, Deadline::in_ms(1_500)).await;
        assert!(matches!(early, Err(DcsError::Unreachable { .. })), "{early:?}");
        etcd.proxy(0).hold_answers(false);
        a.load(Freshness::Latest, soon()).await.expect("logged in");
        let logins = etcd.logins().await.expect("its metrics") - before;
        // A connection that is silent for longer is given up, and with it the login.
        if began.elapsed() < Duration::from_secs(5) {
            assert_eq!(logins, 1);
            return;
        }
    }
    panic!("this machine is too busy for two calls within 5 s");
}

/// The rights are revoked, and granted again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_right_is_refused() {
    let (etcd, config, mut admin) = guarded(EtcdVersion::V35).await;
    let mut root = switch_on(&etcd, &mut admin).await;
    let a = backend(config, "a", TIMING);
    a.acquire_leader(soon()).await.expect("all rights");
    let all = RoleRevokePermissionOptions::new().with_prefix();
    root.role_revoke_permission("member", "/service/", Some(all)).await.expect("revoked");
    let answer = a.load(Freshness::Latest, soon()).await;
    assert!(matches!(answer, Err(DcsError::Refused { .. })), "{answer:?}");
    let answer = a.write_config(&serde_json::Map::new(), Expect::Anything, soon()).await;
    assert!(matches!(answer, Err(DcsError::Refused { .. })), "{answer:?}");
    grant(&mut root).await;
    a.load(Freshness::Latest, soon()).await.expect("all rights");
    a.renew_leader(soon()).await.expect("all rights");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authentication_may_be_switched_at_run_time() {
    let (etcd, config, mut admin) = guarded(EtcdVersion::V35).await;
    let a = backend(config, "a", TIMING);
    a.acquire_leader(soon()).await.expect("no password is asked for yet");
    let mut root = switch_on(&etcd, &mut admin).await;
    a.write_status(&status(1), Expect::Anything, soon()).await.expect("logs in");
    a.renew_leader(soon()).await.expect("logs in");
    root.auth_disable().await.expect("off again");
    a.write_status(&status(2), Expect::Anything, soon())
        .await
        .expect("no password is asked for any more");
    a.renew_leader(soon()).await.expect("no password is asked for any more");
}

/// The new password may arrive before the store has it. No call fails, and the lock stays.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_password_is_used_when_the_old_one_is_refused() {
    let (etcd, config, mut admin) = guarded_with(EtcdOptions::new(EtcdVersion::V35, 1)).await;
    let mut root = switch_on(&etcd, &mut admin).await;
    let a = backend(config.clone(), "a", TIMING);
    a.acquire_leader(soon()).await.expect("the old password");
    let new = EtcdSection { password: Some(Secret::new("other")), ..config };
    a.prepare_credentials(&new).expect("a login").apply();
    a.write_status(&status(1), Expect::Anything, soon()).await.expect("the open connection");
    root.user_change_password("hathi", "other").await.expect("a new password");
    a.write_status(&status(2), Expect::Anything, soon()).await.expect("the new password");
    let view = a.load(Freshness::Latest, soon()).await.expect("the new password");
    assert_eq!(view.leader_name(), Some(&"a".into()));
}

/// etcd 3.5.30 and 3.6.0 to 3.6.11 refuse `Status` to such a user; `HATHI_ETCD` can name one of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_servers_answer_a_user_without_the_role_root() {
    let (etcd, config, mut admin) = guarded_with(EtcdOptions::new(EtcdVersion::V35, 1)).await;
    let _root = switch_on(&etcd, &mut admin).await;
    let a = backend(config, "a", TIMING);
    for n in 1..=3 {
        a.write_status(&status(n), Expect::Anything, soon()).await.expect("the right password");
    }
    let servers = a.servers(soon()).await.expect("a list");
    let found = Vec::from_iter(
        servers.iter().map(|it| (it.takes_part(), it.uncompacted_revisions.is_some())),
    );
    assert_eq!(found, [(true, true)], "{servers:?}");
}

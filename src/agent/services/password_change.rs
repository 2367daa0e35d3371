//! Changes the passwords of the agent's users in the database, when every member has the new ones.
//!
//! An operator writes a new password into the configuration of one member after the other. The role in the database
//! has only one password, so it keeps the old one until no member needs it any more. The work is done beside the HA
//! loop, which it never delays.

use crate::ports::peers::{HttpPeers, MemberPasswords};
use crate::ports::publisher::Publisher;
use hathi_dcs::{Dcs, Deadline, Freshness, Member, MemberName};
use hathi_postgres::settings::citus;
use hathi_postgres::{AgentUser, LocalPostgres};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Interval at which the members are asked while a password changes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit in milliseconds of each step.
const STEP_LIMIT_MS: u64 = 3_000;
/// The same for the change itself. It computes several hashes, and another attempt would compute them again.
const CHANGE_LIMIT_MS: u64 = 30_000;

/// Puts changed passwords in force.
pub struct PasswordChange {
    pub me: MemberName,
    pub postgres: LocalPostgres,
    pub dcs: Arc<dyn Dcs>,
    pub peers: Arc<HttpPeers>,
    pub publisher: Arc<Publisher>,
}

impl PasswordChange {
    /// Works for as long as the agent lives. Without a new password it waits, and costs nothing.
    pub async fn serve(self) {
        let mut awaited = self.postgres.server.active_settings.awaited_passwords();
        let mut logged = None;
        loop {
            let users = keys(&awaited.borrow_and_update());
            self.publisher.set_awaited_passwords(&users);
            if users.is_empty() {
                logged = None;
                if awaited.changed().await.is_err() {
                    return;
                }
                continue;
            }
            self.postgres.passwords.check_passwords(Deadline::in_ms(STEP_LIMIT_MS)).await;
            let obstacle = self.change().await;
            if let Some(obstacle) = obstacle.as_ref().filter(|_| obstacle != logged) {
                tracing::warn!("{obstacle}");
            }
            logged = obstacle;
            // A further change of the configuration ends the wait.
            let _ = tokio::time::timeout(POLL_INTERVAL, awaited.changed()).await;
        }
    }

    /// Changes the passwords if this member leads and every member has the new ones. Returns what prevents it.
    async fn change(&self) -> Option<String> {
        let users = self.postgres.server.active_settings.changed_passwords();
        if users.is_empty() || !self.postgres.monitor.is_primary() {
            return None;
        }
        let by = Deadline::in_ms(STEP_LIMIT_MS);
        let view = self.dcs.load(Freshness::Watched, by).await.ok()?;
        if view.leader_name() != Some(&self.me) {
            return None;
        }
        let users_text = keys(&users).join(", ");
        if citus::needs_passwords(&self.postgres.settings()) {
            return Some(format!(
                "the new password of {users_text} is not in force, because the agent changes no role of a Citus \
                 cluster. When the members of all groups have the password, run ALTER ROLE in the Citus database of \
                 the coordinator; for the superuser, also update pg_dist_authinfo on the primary of each group"
            ));
        }
        let others = view.members.iter().filter(|member| member.name != self.me);
        let requests = others.map(|member| self.check_member(member, &users, by));
        let lacking: Vec<String> =
            hathi_tasks::join_all(requests).await.into_iter().flatten().collect();
        if !lacking.is_empty() {
            return Some(format!(
                "the new password of {users_text} comes into force when every member has it. Change the \
                 configuration of these, and reload them: {}",
                lacking.join(", ")
            ));
        }
        let by = Deadline::in_ms(CHANGE_LIMIT_MS);
        let why = self.postgres.passwords.change_passwords(&users, by).await.err()?;
        Some(format!(
            "the new password of {users_text} is not in force; ALTER ROLE by hand works, too: {why}"
        ))
    }

    /// Returns the member with the reason, if it does not have all of these new passwords. A member with Patroni
    /// cannot tell, and is not waited for.
    async fn check_member(
        &self,
        member: &Member,
        users: &BTreeSet<AgentUser>,
        by: Deadline,
    ) -> Option<String> {
        match self.peers.new_passwords(&member.data, by).await {
            None => Some(format!("{} (no answer)", member.name)),
            Some(MemberPasswords::OfPatroni | MemberPasswords::WithoutData) => None,
            Some(MemberPasswords::Awaited(has)) => {
                let has_all = keys(users).iter().all(|user| has.iter().any(|has| has == user));
                (!has_all).then(|| member.name.to_string())
            }
        }
    }
}

/// Returns the keys of these users below `postgresql.authentication`.
fn keys(users: &BTreeSet<AgentUser>) -> Vec<&'static str> {
    users.iter().map(|user| user.key()).collect()
}

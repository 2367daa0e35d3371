//! The transactions of clients that an operation would roll back.

use crate::connection::Context;
use hathi_dcs::{Member, MemberName};
use hathi_model::client_sessions::OldTransaction;
use hathi_tasks::join_all;
use http::Method;
use serde::Serialize;

/// Transactions that get a line of their own.
const NAMED: usize = 5;

/// An old transaction, and the member that runs it.
#[derive(Debug, Serialize)]
pub struct LostTransaction {
    member: MemberName,
    #[serde(flatten)]
    transaction: OldTransaction,
}

/// Returns the old transactions on these members, the oldest first. Patroni tells of none.
pub async fn find(context: &Context<'_>, members: &[&Member]) -> Vec<LostTransaction> {
    let ask = async |member: &&Member| {
        let request = context.members.send(member, Method::GET, "transactions", None);
        let answer = tokio::time::timeout(super::REQUEST_TIMEOUT, request).await.ok()?.ok()?;
        let old: Vec<OldTransaction> = serde_json::from_slice(&answer.body).ok()?;
        let lost = |transaction| LostTransaction { member: member.name.clone(), transaction };
        Some(Vec::from_iter(old.into_iter().map(lost)))
    };
    let mut all =
        Vec::from_iter(join_all(members.iter().map(ask)).await.into_iter().flatten().flatten());
    all.sort_by_key(|it| std::cmp::Reverse(it.transaction.age_seconds));
    all
}

pub fn lines(lost: &[LostTransaction]) -> impl Iterator<Item = String> {
    let line = |LostTransaction { member, transaction }: &LostTransaction| {
        let OldTransaction { pid, role, database, age_seconds, activity } = transaction;
        format!(
            "a transaction of {age_seconds} s is rolled back: {activity} (process {pid} on {member}, role {role}, database {database})"
        )
    };
    let rest = (lost.len() > NAMED)
        .then(|| format!("{} more old transactions are rolled back", lost.len() - NAMED));
    lost.iter().take(NAMED).map(line).chain(rest)
}

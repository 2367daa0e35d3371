//! All records except the leader key. Each call has a name of its own, which the record keeps. So a call that
//! is sent twice recognizes its own first success.

use crate::server::{RedisResponse, ScriptReply};
use crate::store::RedisStore;
use async_trait::async_trait;
use hathi_dcs::kv::watch_cache::{KeyValue, version};
use hathi_dcs::kv::{Records, UNKNOWN_REVISION};
use hathi_dcs::{DcsError, Deadline, Expect, Version, boottime};

fn expectation_argument(expect: Expect) -> String {
    match expect {
        Expect::Anything => "any".to_owned(),
        Expect::Absent => "absent".to_owned(),
        Expect::Version(Version(revision)) => revision.to_string(),
    }
}

#[async_trait]
impl Records for RedisStore {
    async fn set(
        &self,
        name: &str,
        value: String,
        expect: Expect,
        by: Deadline,
    ) -> Result<Version, DcsError> {
        self.own_writes.forget(name);
        let (expect, call) = (expectation_argument(expect), self.unique_call_id());
        let args = ["set", name, &value, &expect, &call];
        let revision = self.record_reply(name, &self.servers.call(by, &args).await?.reply)?;
        let entry = KeyValue { value, version: revision, lease: String::new() };
        self.own_writes.remember(name, entry);
        Ok(version(revision))
    }

    async fn set_member(&self, value: String, by: Deadline) -> Result<(), DcsError> {
        let name = format!("members/{}", self.me);
        let timing = self.timing();
        let sent_at = boottime();
        let fresh = timing.loop_wait_ms() * 9 / 10;
        let same = |entry: KeyValue<String>| entry.value == value && entry.lease == self.lease;
        let renewal = *self.member_renewal.lock();
        if renewal.is_some_and(|(at, ttl)| ttl == timing.ttl && sent_at.since(at) < fresh)
            && self.own_writes.cached_entry(&name).is_some_and(same)
        {
            return Ok(());
        }
        self.own_writes.forget(&name);
        let args = ["member", &name, &value, &self.lease, &timing.ttl_ms().to_string()];
        let revision = self.record_reply(&name, &self.servers.call(by, &args).await?.reply)?;
        *self.member_renewal.lock() = Some((sent_at, timing.ttl));
        let entry = KeyValue { value, version: revision, lease: self.lease.clone() };
        self.own_writes.remember(&name, entry);
        Ok(())
    }

    async fn begin_bootstrap(&self, by: Deadline) -> Result<(), DcsError> {
        let (ttl, call) = (self.timing().ttl_ms(), self.unique_call_id());
        // The winner takes the lock next, so the race must not begin before the lock may be given away.
        let arguments = |untrusted_ms: &dyn Fn(u64) -> u64| match untrusted_ms(ttl) {
            0 => Ok(vec!["begin".to_owned(), call.clone()]),
            untrusted_ms => Err(self.untrusted_server_error(untrusted_ms)),
        };
        self.record_reply("initialize", &self.servers.call_on(by, arguments).await?.reply).map(drop)
    }

    async fn delete(&self, name: &str, expect: Expect, by: Deadline) -> Result<(), DcsError> {
        self.own_writes.forget(name);
        let RedisResponse { reply, was_retried } =
            self.servers.call(by, &["delete", name, &expectation_argument(expect)]).await?;
        if was_retried && reply == ScriptReply::Nothing {
            self.own_writes.record_write(UNKNOWN_REVISION);
            return Ok(());
        }
        self.record_reply(name, &reply).map(drop)
    }

    async fn delete_all(&self, by: Deadline) -> Result<(), DcsError> {
        self.own_writes.forget_all();
        self.servers.call(by, &["wipe"]).await?;
        self.own_writes.record_write(UNKNOWN_REVISION);
        Ok(())
    }
}

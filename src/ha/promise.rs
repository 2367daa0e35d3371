//! Failsafe promises: a member promises a primary without the DCS not to run for leader, for as long as the primary
//! relies on it. (INV-15)
//!
//! A promise and a candidacy exclude each other, and the first one wins. The REST API gives
//! promises, the election runs in a cycle, and both take the same lock.

use futures::stream::StreamExt;
use hathi_dcs::{
    ClusterView, Deadline, Leader, Member, MemberData, MemberName, Millis, Timing, Version,
};
use hathi_model::peers::{FailsafeRequest, Promise};
use hathi_model::ports::{Ports, Promises};
use hathi_model::testing::mutation::{Mutation, is_mutated};
use std::sync::Arc;

use parking_lot::Mutex;

/// Duration of a promise in milliseconds. The extra twentieth covers a clock that is 5 % fast.
pub fn promise_duration_ms(ttl_ms: u64) -> u64 {
    ttl_ms + ttl_ms / 20
}

/// The ttl of a Patroni member, in seconds. Its requests contain none, so the own ttl counts, and at least this.
const MIN_PATRONI_TTL: u32 = Timing::PATRONIS_SHORTEST_TTL;

/// The longest time that a promise may bind of which nothing else is known, in milliseconds.
pub fn max_promise_duration_ms(timing: Timing) -> u64 {
    promise_duration_ms(timing.ttl_ms().max(u64::from(MIN_PATRONI_TTL) * 1000))
}

#[derive(Debug, Default)]
struct PromiseState {
    promise: Option<Promise>,
    /// The end of what was promised to others than the last caller, who cannot waive that.
    others_until: Millis,
    /// This member asks for the leader lock, owns it, or may own it unknowingly: no other member
    /// may rely on it.
    claims: bool,
}

/// The promise of this member, shared by its REST API and its cycles.
#[derive(Debug, Default)]
pub struct PromiseGuard(Mutex<PromiseState>);

impl PromiseGuard {
    /// Gives a promise, unless this member asks for the leader lock itself. `ttl_ms`: the ttl in force here. The caller
    /// has checked the sender and its `ttl`.
    ///
    /// # Errors
    /// Why not; the caller has to stop its PostgreSQL.
    pub fn accept(
        &self,
        call: FailsafeRequest,
        ttl_ms: u64,
        now: Millis,
    ) -> Result<(), &'static str> {
        let mut state = self.0.lock();
        if state.claims && !is_mutated(Mutation::PromiseWhileRacing) {
            return Err("asking for the leader key itself");
        }
        let caller_ttl_ms = u64::from(call.ttl.unwrap_or(MIN_PATRONI_TTL)).min(86_400) * 1000;
        let until = now.plus(promise_duration_ms(ttl_ms.max(caller_ttl_ms)));
        let before = state.promise.take();
        let until = before.as_ref().map_or(until, |before| before.until.max(until));
        if let Some(before) =
            before.filter(|it| it.call.name != call.name || it.call.api_url != call.api_url)
        {
            state.others_until = before.until;
        }
        state.promise = Some(Promise { call, at: now, until });
        Ok(())
    }

    /// True if a promise was given less than a ttl ago. For display only.
    pub fn is_active(&self, now: Millis, ttl_ms: u64) -> bool {
        self.0.lock().promise.as_ref().is_some_and(|promise| now.since(promise.at) < ttl_ms)
    }
}

impl Promises for PromiseGuard {
    fn current_promise(&self, now: Millis) -> Option<Promise> {
        self.0.lock().promise.clone().filter(|promise| now < promise.until)
    }

    fn suspend_promises(&self, now: Millis) -> bool {
        let mut state = self.0.lock();
        let is_bound = state.promise.as_ref().is_some_and(|promise| now < promise.until);
        if is_bound && !is_mutated(Mutation::RaceDespitePromise) {
            return false;
        }
        state.claims = true;
        true
    }

    fn resume_promises(&self) {
        self.0.lock().claims = false;
    }

    fn forget_promise(&self) {
        self.0.lock().promise = None;
    }

    fn end_promise(&self, waived: &Promise) {
        let PromiseState { promise, others_until, .. } = &mut *self.0.lock();
        if let Some(promise) = promise.as_mut().filter(|it| *it == waived) {
            promise.until = *others_until;
        }
    }
}

/// Time in milliseconds after which a leader that still needs a promise is asked again.
pub const WAIVER_POLL_MS: u64 = 500;

/// Asks the member that has this promise whether it still needs it, and ends the promise if it does not. Otherwise no
/// member could take over for a ttl after each outage of the DCS, not even in a switchover.
pub async fn end_if_waived(ports: &Ports, promise: &Promise, view: &ClusterView, by: Deadline) {
    let FailsafeRequest { name, api_url, .. } = &promise.call;
    let mut answers = ports.peers.heartbeats(vec![(name.clone(), api_url.clone())], None, by);
    let Some((_, Some(heartbeat))) = answers.next().await else { return };
    // A view from before that member got its lock back would start an election.
    let is_view_old = heartbeat.has_lease && view.is_unlocked();
    if heartbeat.needs_no_promise && !is_view_old || is_mutated(Mutation::EndsNeededPromise) {
        ports.promises.end_promise(promise);
    }
}

/// Returns the promise that binds this member, and its end, for an operator who waits for a new leader.
pub fn describe_promise(ports: &Ports) -> Option<String> {
    let now = ports.clock.now();
    let Promise { call, until, .. } = ports.promises.current_promise(now)?;
    Some(format!(
        "{} goes on as the primary in failsafe mode: I promised not to run for leader for another {} s, and it may \
         ask again",
        call.name,
        until.since(now).div_ceil(1000)
    ))
}

/// Returns the view with the primary that has this member's promise as the leader, while the promise binds and the DCS
/// shows no leader lock.
pub fn with_promised_leader(
    view: Arc<ClusterView>,
    promise: Option<Promise>,
    me: &MemberName,
) -> Arc<ClusterView> {
    let Some(Promise { call, .. }) = promise.filter(|promise| promise.call.name != *me) else {
        return view;
    };
    if view.leader.is_some() {
        return view;
    }
    let mut led_view = (*view).clone();
    led_view.leader = Some(Leader { name: call.name.clone(), version: Version(0) });
    led_view.status.slots.extend(call.slots.clone());
    if led_view.member(&call.name).is_none() {
        led_view.members.push(Member { name: call.name, data: MemberData::default() });
        led_view.members.sort_by(|a, b| a.name.cmp(&b.name));
    }
    let name = led_view.leader_name().cloned();
    if let Some(member) =
        led_view.members.iter_mut().find(|member| Some(&member.name) == name.as_ref())
    {
        member.data.conn_url = Some(call.conn_url).filter(|url| !url.is_empty());
        member.data.api_url = Some(call.api_url).filter(|url| !url.is_empty());
    }
    Arc::new(led_view)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::Lsn;
    use serde_json::Value;
    use std::collections::BTreeMap;

    fn call(from: &str) -> FailsafeRequest {
        FailsafeRequest {
            name: from.into(),
            conn_url: "postgres://h/postgres".into(),
            api_url: "http://h/patroni".into(),
            slots: BTreeMap::new(),
            ttl: None,
        }
    }

    /// Proves INV-15.
    #[test]
    fn a_promise_and_a_candidacy_exclude_each_other() {
        let promise_guard = PromiseGuard::default();
        assert!(promise_guard.suspend_promises(Millis(0)));
        assert!(
            promise_guard.accept(call("a"), 30_000, Millis(1)).is_err(),
            "it asks for the key itself"
        );
        promise_guard.resume_promises();
        assert_eq!(promise_guard.accept(call("a"), 30_000, Millis(1_000)), Ok(()));
        assert!(
            !promise_guard.suspend_promises(Millis(31_000)),
            "a ttl, and a twentieth for the clocks"
        );
        assert!(promise_guard.current_promise(Millis(32_499)).is_some());
        assert!(
            promise_guard.current_promise(Millis(32_500)).is_none()
                && promise_guard.suspend_promises(Millis(32_500))
        );
    }

    /// The caller's ttl counts if it is the longer one, and no request shortens an earlier promise.
    #[test]
    fn the_longer_ttl_binds() {
        let promise_guard = PromiseGuard::default();
        let long = FailsafeRequest { ttl: Some(60), ..call("a") };
        assert_eq!(promise_guard.accept(long, 20_000, Millis(0)), Ok(()));
        assert_eq!(promise_guard.accept(call("a"), 20_000, Millis(1_000)), Ok(()));
        assert!(promise_guard.current_promise(Millis(62_999)).is_some());
        assert!(
            promise_guard.is_active(Millis(20_999), 20_000)
                && !promise_guard.is_active(Millis(21_000), 20_000)
        );
    }

    /// Such a request binds for Patroni's minimum ttl, however short the ttl here is.
    #[test]
    fn a_request_without_a_ttl_is_patronis() {
        let promise_guard = PromiseGuard::default();
        assert_eq!(promise_guard.accept(call("a"), 3_000, Millis(0)), Ok(()));
        assert!(
            promise_guard.current_promise(Millis(20_999)).is_some()
                && promise_guard.current_promise(Millis(21_000)).is_none()
        );
        let ours = FailsafeRequest { ttl: Some(3), ..call("a") };
        let promise_guard = PromiseGuard::default();
        assert_eq!(promise_guard.accept(ours, 3_000, Millis(0)), Ok(()));
        assert!(
            promise_guard.current_promise(Millis(3_149)).is_some()
                && promise_guard.current_promise(Millis(3_150)).is_none()
        );
        let short = Timing { ttl: 3, loop_wait: 1, retry_timeout: 1 };
        assert_eq!(
            (max_promise_duration_ms(short), max_promise_duration_ms(Timing::default())),
            (21_000, 31_500)
        );
    }

    /// Patroni can read the request, and this agent can read Patroni's.
    #[test]
    fn the_body_is_patronis() {
        let sent = r#"{"name":"pg1","conn_url":"postgres://h:5432/postgres",
            "api_url":"http://h:8008/patroni","slots":{"pg2":67113960}}"#;
        let Value::Object(document) = serde_json::from_str(sent).unwrap() else { panic!() };
        let call = FailsafeRequest::parse(&document).unwrap();
        assert_eq!(call.slots, [("pg2".to_owned(), Lsn(67_113_960))].into());
        assert_eq!(call.to_wire(), Value::Object(document.clone()));
        for missing in ["name", "conn_url", "api_url"] {
            let mut less = document.clone();
            less.remove(missing);
            assert_eq!(FailsafeRequest::parse(&less), None, "{missing}");
        }
    }
}

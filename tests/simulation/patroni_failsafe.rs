//! Failsafe mode of a member that behaves like Patroni 4.1.
//!
//! The member keeps the last call for a ttl, and regards the caller as the leader meanwhile. After a restart
//! it does not remember what it accepted. It also misses a call that arrives between its reading of the DCS
//! and its election. If it takes the leader lock for one of these reasons, it follows its own rules, and for
//! one ttl nothing can keep two primaries apart.

use crate::failsafe;
use crate::patroni::{PROBE_MS, PatroniMember};
use crate::world::{MS, SECOND, World};
use futures::StreamExt;
use hathi_dcs::{ClusterView, Dcs, Deadline, Failsafe, Lsn, MemberName, Millis};
use hathi_ha::with_promised_leader;
use hathi_model::peers::{FailsafeReply, FailsafeRequest, Promise};
use std::collections::BTreeMap;
use std::sync::Arc;

/// State of the Patroni members in failsafe mode.
#[derive(Default)]
pub struct PatroniPromises {
    /// The last call by node: the call, when it arrived by the member's clock, and at which agent process.
    heard: BTreeMap<usize, (FailsafeRequest, Millis, u64)>,
    /// End of the time for which a primary continues without the DCS, by its own clock.
    promised: BTreeMap<usize, Millis>,
}

impl World {
    /// Answers POST /failsafe. A member that is no primary accepts.
    pub fn patroni_reply(&mut self, node: usize, call: &FailsafeRequest) -> FailsafeReply {
        if self.nodes[node].server.writable() {
            return FailsafeReply::Refused("500 Running as a leader".into());
        }
        let (now, life) = (self.local(node), self.nodes[node].lives);
        self.watched.patroni_promises.heard.insert(node, (call.clone(), now, life));
        FailsafeReply::Accepted { lsn: self.tip(node).map(|tip| Lsn(tip.lsn)) }
    }

    pub fn twin_has_promises(&self, node: usize) -> bool {
        let until = self.watched.patroni_promises.promised.get(&node);
        until.is_some_and(|until| self.local(node) < *until)
    }

    /// Reports that the member takes the leader lock although it had accepted, perhaps before a restart, that
    /// another member continues.
    pub fn twin_breaks_its_promise(&mut self, node: usize, what: String) {
        let longest = (0..self.members()).map(|node| self.ttl_us(node)).max().unwrap_or(0);
        let apart = self.now_us + longest + longest / 15 + SECOND;
        self.watched.apart_until = self.watched.apart_until.max(apart);
        self.count("promises that a member of Patroni's did not keep");
        self.violation_by(node, "INV-15", what);
    }
}

impl PatroniMember {
    /// While the last call is fresh, its sender is the leader in this view.
    pub fn with_caller(&self, view: Arc<ClusterView>) -> Arc<ClusterView> {
        let settings = self.settings();
        if !settings.failsafe_mode {
            return view;
        }
        let promise = {
            let world = self.it.world();
            let process = self.it.process;
            let heard = world.watched.patroni_promises.heard.get(&process.node);
            heard.filter(|(.., life)| *life == process.life).map(|(call, at, _)| {
                let until = at.plus(settings.timing.ttl_ms());
                Promise { call: call.clone(), at: *at, until }
            })
        };
        let promise = promise.filter(|promise| self.now() < promise.until);
        with_promised_leader(view, promise, &settings.me)
    }

    /// True if all members of the last map accept. The time counts from the answers.
    pub async fn all_accept(&mut self) -> bool {
        let settings = self.settings();
        let Some(Failsafe(map)) = self.failsafe.clone().filter(|_| settings.failsafe_mode) else {
            return false;
        };
        if !map.contains_key(settings.me.as_str()) {
            return false;
        }
        let others = map.into_iter().filter(|(name, _)| *name != *settings.me.as_str());
        let others: Vec<_> =
            others.map(|(name, url)| (MemberName::from(name.as_str()), url)).collect();
        let call = FailsafeRequest {
            name: settings.me.clone(),
            conn_url: settings.conn_url.clone(),
            api_url: settings.api_url.clone(),
            slots: BTreeMap::new(),
            ttl: None,
        };
        let asked = others.len();
        let by = Deadline(self.now().plus(PROBE_MS));
        let failsafe_replies = failsafe::ask(&self.it, others, call, by);
        let accepted = failsafe_replies.filter(|(_, failsafe_reply)| {
            std::future::ready(matches!(failsafe_reply, FailsafeReply::Accepted { .. }))
        });
        if accepted.count().await < asked {
            return false;
        }
        let (now, ttl) = (self.now(), settings.timing.ttl_ms());
        self.keep_alive(now);
        let node = self.it.process.node;
        let mut world = self.it.world();
        world.watched.patroni_promises.promised.insert(node, now.plus(ttl));
        world.count("licences of Patroni's members");
        drop(world);
        self.say("continue to run as a leader because failsafe mode is enabled");
        true
    }

    /// Writes `/failsafe`, the third write of the lock's owner, and keeps it as the last known map.
    pub async fn write_map(&mut self, view: &ClusterView) {
        let settings = self.settings();
        if !settings.failsafe_mode {
            return;
        }
        let members = view
            .members
            .iter()
            .filter_map(|member| Some((member.name.to_string(), member.data.api_url.clone()?)));
        let mut map: BTreeMap<String, String> = members.collect();
        map.insert(settings.me.to_string(), settings.api_url.clone());
        let wanted = Failsafe(map);
        if view.failsafe.as_ref() != Some(&wanted)
            && self.it.write_failsafe(&wanted, self.by()).await.is_ok()
        {
            self.failsafe = Some(wanted);
        }
    }

    /// True if the mode is on and the map does not name this member.
    pub fn is_outside_the_map(&self, view: &ClusterView) -> bool {
        let settings = self.settings();
        let map = view.failsafe.as_ref().filter(|_| settings.failsafe_mode);
        map.is_some_and(|map| !map.0.is_empty() && !map.0.contains_key(settings.me.as_str()))
    }
}

/// Returns the time for which a call binds a Patroni member, in microseconds.
pub fn binds_us(ttl_ms: u64) -> u64 {
    ttl_ms * MS
}

//! The model of synchronous replication: commits that wait, clients that remember which commits were
//! confirmed, and the rules that must hold. (INV-6, INV-7, INV-9 … INV-13)

use crate::agent::AgentPorts;
use crate::asynchronous_commits::{AsynchronousCommits, OptOut};
use crate::random::Random;
use crate::wal::{RECORDS_WITHOUT_ROWS, Tip};
use crate::world::{SECOND, World};
use futures::FutureExt;
use futures::channel::oneshot;
use hathi_dcs::{Deadline, Lsn, MemberName, SyncState};
use hathi_ha::{StandbyNames, StandbyPlace};
use hathi_model::effects::PgError;
use hathi_model::observation::{ReplicationStatus, SynchronousCommit, WalSender};
use hathi_model::settings::{SynchronousMode, SynchronousSettings};
use std::collections::BTreeMap;

/// State of the checks on synchronous replication.
#[derive(Default)]
pub struct Confirmed {
    /// The last commit of each branch that was confirmed while `/sync` named its own primary.
    commits: BTreeMap<usize, u64>,
    /// The leader lock was given for an operator's request. Commits that this loses are the operator's
    /// decision.
    pub manual: bool,
    pub count: u64,
    pub waited: u64,
    /// Draws the delays of checkpointers, in the runs that have them.
    pub checkpointer_delays: Option<Random>,
    pub asynchronous: AsynchronousCommits,
}

/// Chooses the mode. It is off in most runs, so that the other rules are tested without it too.
pub fn draw(world: &mut World, seed: u64) {
    let mut random = Random::new(seed ^ 0x5_1C0);
    if !random.percent(40) {
        return;
    }
    let mode = *random.pick(&[SynchronousMode::Priority, SynchronousMode::Quorum]);
    let node_count = *random.pick(&[1, 1, 1, 2]);
    let maximum_lag = *random.pick(&[-1, -1, 1_000_000]);
    world.base.synchronous = SynchronousSettings {
        mode,
        strict: random.percent(25),
        node_count,
        maximum_lag,
        ..Default::default()
    };
    world.base.primary_stop_timeout = *random.pick(&[0, 0, 5]);
    if world.members() > 3 && random.percent(20) {
        world.nodes[2].nosync = true;
    }
    world.watched.confirmed.checkpointer_delays = random.percent(25).then_some(random);
}

impl Confirmed {
    /// Forgets the confirmed commits: an operator may have discarded them by hand.
    pub fn forget(&mut self) {
        self.commits.clear();
    }
}

impl World {
    pub fn is_synchronous(&self) -> bool {
        match self.base.synchronous.mode {
            SynchronousMode::Off => false,
            SynchronousMode::Priority | SynchronousMode::Quorum => true,
        }
    }

    pub fn record(&self) -> Option<&SyncState> {
        let record = self.store.sync.as_ref().filter(|_| !self.has_old_sync());
        record.map(|(record, _)| record).filter(|record| record.leader.is_some())
    }

    /// True if `/sync` names the node, or if there is no such record.
    pub fn may_be_elected(&self, node: usize) -> bool {
        let record = self.record().filter(|_| self.is_synchronous());
        record.is_none_or(|record| record.names(&self.nodes[node].name))
    }

    /// True if the server shows names that its checkpointer has not read.
    pub fn has_unread_names(&self, node: usize) -> bool {
        self.nodes[node].server.names_read_at.is_some_and(|at| self.now_us < at)
    }

    /// The names that a commit waits for.
    fn effective_names(&self, node: usize) -> StandbyNames {
        if self.has_unread_names(node) {
            StandbyNames::Empty
        } else {
            StandbyNames::parse(&self.nodes[node].server.names)
        }
    }

    /// Puts names in force. A busy checkpointer reads them late, which matters if there were none before.
    fn reload_names(&mut self, node: usize, names: &str) {
        let is_first = self.nodes[node].server.names.is_empty();
        names.clone_into(&mut self.server(node).names);
        if names.is_empty() {
            self.server(node).names_read_at = None;
        } else if is_first
            && !self.quiet
            && let Some(random) = &mut self.watched.confirmed.checkpointer_delays
            && random.percent(50)
        {
            let delay = random.between(SECOND / 5, 15 * SECOND);
            self.server(node).names_read_at = Some(self.now_us + delay);
            self.count("checkpointers that read late");
            self.say(node, 34, |_| format!("the checkpointer is busy for {} ms", delay / 1000));
        }
    }

    /// INV-46: while the checkpointer has not read the names, a commit is confirmed only outside strict mode, and under a
    /// record that lets no other member be elected.
    fn check_unread_names(&mut self, node: usize) {
        let name = &self.nodes[node].name;
        let has_voters = self
            .record()
            .is_some_and(|it| it.leader.as_ref() == Some(name) && !it.voters.is_empty());
        let (server, is_strict) = (&self.nodes[node].server, self.base.synchronous.strict);
        // The first primary of a cluster has no names during its bootstrap.
        // Nor has an agent chosen the moment of a promotion by hand.
        let is_promoted = self.timeline(node) > 1
            && self.tip(node).map(|tip| tip.branch) != self.watched.pause.last_branch;
        if self.has_unread_names(node)
            && !server.by_hand
            && (has_voters || is_strict && is_promoted)
        {
            let what =
                format!("{name} confirms a commit that has not waited for '{}'", server.names);
            self.violation("INV-46", what);
        }
    }

    fn receives_from(&self, standby: usize, node: usize) -> bool {
        let server = &self.nodes[standby].server;
        server.streaming && server.upstream() == Some(node)
    }

    /// Content of pg_stat_replication.
    pub fn replication(&self, node: usize) -> ReplicationStatus {
        let server = &self.nodes[node].server;
        let names = StandbyNames::parse(&server.names);
        let dead_sender = |standby: usize| {
            self.nodes[standby].server.dead_sender.filter(|(primary, _)| *primary == node)
        };
        let rows = (0..self.members()).filter(|standby| {
            self.receives_from(*standby, node) || dead_sender(*standby).is_some()
        });
        let sender = |standby: usize| {
            let name = self.nodes[standby].name.clone();
            let sync_state = match &names {
                StandbyNames::All => "sync",
                StandbyNames::List { any: true, names, .. } if names.contains(&name) => "quorum",
                StandbyNames::List { any: false, names, .. } if names.contains(&name) => "sync",
                StandbyNames::List { .. } | StandbyNames::Empty | StandbyNames::Placeholder => {
                    "async"
                }
            };
            let slot = self.nodes[standby].slot.clone();
            let end = self.tip(standby).map_or(0, |tip| tip.lsn);
            let lsn = Lsn(dead_sender(standby).map_or(end, |(_, lsn)| lsn));
            let has_backlog = self.now_us < self.nodes[standby].server.backlog_until;
            WalSender {
                name,
                streaming: true,
                alias: false,
                slot: server.data.as_ref().filter(|data| data.slots.has(&slot)).map(|_| slot),
                address: None,
                sync_state: sync_state.to_owned(),
                written: lsn,
                flushed: lsn,
                replayed: Lsn(lsn.0.saturating_sub(if has_backlog { 4 << 20 } else { 0 })),
            }
        };
        let senders = rows.map(sender).collect();
        let opt_out = self.watched.confirmed.asynchronous.opt_out;
        let is_local = opt_out == Some(OptOut::Server(node));
        ReplicationStatus {
            names: server.names.clone(),
            is_unproven: self.has_unread_names(node),
            commit: if is_local { SynchronousCommit::Local } else { SynchronousCommit::Flushed },
            has_opt_outs: Some(is_local || opt_out == Some(OptOut::Role)),
            do_clients_opt_out: opt_out == Some(OptOut::Role),
            senders,
            failover: self.failover_slots(node),
            consumers: self.observed_consumers(node),
        }
    }

    /// True if PostgreSQL would confirm this commit now.
    fn confirms(&self, node: usize, commit: Tip) -> bool {
        let has = |standby: usize| {
            self.receives_from(standby, node)
                && self.tip(standby).is_some_and(|tip| self.wal.holds(tip, commit))
        };
        let mut all = (0..self.members()).filter(|standby| *standby != node);
        match self.effective_names(node) {
            StandbyNames::Empty => true,
            StandbyNames::All => all.any(has),
            StandbyNames::Placeholder => false,
            StandbyNames::List { num, names, .. } => {
                let listed = all.filter(|standby| names.contains(&self.nodes[*standby].name));
                listed.filter(|standby| has(*standby)).count() >= num as usize
            }
        }
    }

    /// Writes a row as a client does, unless the client's last commit still waits.
    pub fn client_writes(&mut self, node: usize) {
        let bytes = self.random.between(100, 3_000);
        if self.nodes[node].server.waiting.is_some() {
            self.watched.confirmed.waited += 1;
            return;
        }
        if self.nodes[node].server.is_locked_out || self.nodes[node].server.wal_hangs {
            return;
        }
        if let Some(data) = &mut self.nodes[node].server.data {
            data.tip.lsn += bytes;
            self.nodes[node].server.waiting = Some(data.tip);
        }
        self.client_hears(node);
    }

    /// Confirms the client's commit, if enough standbys have it.
    pub fn client_hears(&mut self, node: usize) {
        let server = &self.nodes[node].server;
        let Some(commit) = server.waiting.filter(|_| server.writable()) else { return };
        let opts_out = self.opts_out(node);
        if !opts_out && !self.confirms(node, commit) {
            return;
        }
        self.nodes[node].server.waiting = None;
        self.watched.acknowledged(node, commit, self.now_us);
        if !self.is_synchronous() {
            return;
        }
        if opts_out {
            return self.watched.confirmed.asynchronous.acknowledged.push(commit);
        }
        self.check_unread_names(node);
        self.check_second_copy(node, self.effective_names(node) == StandbyNames::Empty);
        self.check_commit_sites(node, commit);
        let name = self.nodes[node].name.clone();
        let mine = self.record().is_some_and(|record| record.leader.as_ref() == Some(&name));
        if mine || self.has_old_sync() && self.effective_names(node) != StandbyNames::Empty {
            self.watched.confirmed.count += 1;
            self.watched.confirmed.commits.insert(commit.branch, commit.lsn);
        } else if self.effective_names(node) != StandbyNames::Empty {
            self.check_foreign_record(node);
        }
    }

    /// INV-12: a primary that `/sync` does not name confirms a commit only if every possible election would
    /// know the commit.
    fn check_foreign_record(&mut self, node: usize) {
        let Some(record) = self.record().cloned() else { return };
        if self.holds_record(&record, node) && !self.is_deposed(node) || self.in_hands(node) {
            return;
        }
        // The guard trusts a revoked lease to its end. To the other members the lease has expired.
        let revoked = self.watched.revoked_leases.get(&node).copied();
        // Patroni's members do not detach, and an operator's failover waits for no detachment.
        let skips_detachment = self.is_mixed() || self.watched.confirmed.manual;
        if skips_detachment && revoked.is_some_and(|until| self.now_us < until) {
            return self.count("commits confirmed under a revoked lease");
        }
        // Without a guard, nothing stops a primary whose agent is frozen or dead. An operator may have made
        // another member the leader meanwhile, whatever /sync says.
        let alone = self.nodes[node].agent.as_ref().is_none_or(|agent| agent.frozen);
        if alone && self.watched.fence_broken && !self.watchdogs.fences() {
            return;
        }
        let what = format!(
            "{} confirms a commit under '{}' while /sync is {}",
            self.nodes[node].name,
            self.nodes[node].server.names,
            record.to_wire()
        );
        self.violation("INV-12", what);
    }

    /// QS: true if every set of standbys that can confirm a commit under these names overlaps every set of
    /// members that can elect a leader under this record.
    pub fn holds_record(&self, record: &SyncState, node: usize) -> bool {
        let me = &self.nodes[node].name;
        let (sync, num) = match self.effective_names(node) {
            StandbyNames::List { num, names, .. } => (names, u64::from(num)),
            StandbyNames::All | StandbyNames::Empty | StandbyNames::Placeholder => (Vec::new(), 0),
        };
        let own = record.leader.as_ref() == Some(me);
        if own && record.voters.is_empty() {
            return true;
        }
        let mut all: Vec<&MemberName> = record.voters.iter().chain(&sync).collect();
        all.extend(&record.leader);
        all.push(me);
        all.sort();
        all.dedup();
        let quorum = match self.base.synchronous.mode {
            SynchronousMode::Quorum => record.quorum,
            SynchronousMode::Priority | SynchronousMode::Off => 0,
        };
        all.len() as u64 <= quorum + num + 1
    }

    /// INV-9, INV-10, INV-11: checks `/sync` against the names, after every single change and at every
    /// moment.
    pub fn check_order(&mut self) {
        if !self.is_synchronous() {
            return;
        }
        let Some(record) = self.record().cloned() else { return };
        if record.quorum > record.voters.len() as u64 {
            self.violation("INV-11", format!("/sync is {}", record.to_wire()));
            return;
        }
        for node in 0..self.members() {
            let own = record.leader.as_ref() == Some(&self.nodes[node].name);
            // A primary that an operator promoted does not know the record yet.
            let server = &self.nodes[node].server;
            let judged = own && server.writable() && !server.by_hand;
            if judged && !self.holds_record(&record, node) {
                let rule = match self.base.synchronous.mode {
                    SynchronousMode::Priority => "INV-9",
                    SynchronousMode::Quorum | SynchronousMode::Off => "INV-10",
                };
                let what = format!(
                    "{} waits for '{}' while /sync is {}",
                    self.nodes[node].name,
                    self.nodes[node].server.names,
                    record.to_wire()
                );
                self.violation(rule, what);
                return;
            }
        }
    }

    /// INV-11: the number of standbys is between 1 and the length of the list.
    fn check_names(&mut self, node: usize) {
        if let StandbyNames::List { num, names, .. } =
            StandbyNames::parse(&self.nodes[node].server.names)
            && (num == 0 || num as usize > names.len())
        {
            let what = format!("names are '{}'", self.nodes[node].server.names);
            self.violation("INV-11", what);
        }
        self.check_order();
    }

    /// Checks the new owner of the leader lock: INV-13 in priority mode, unless an operator asked for it.
    pub fn check_synchronous_acquire(&mut self, node: usize) {
        // A primary that an operator made becomes the leader. Commits that it lacks are the operator's
        // decision.
        if self.in_hands(node) && !self.nodes[node].server.recovering {
            self.watched.confirmed.forget();
            self.note_led_by_hand(node);
        }
        let asked = self.is_election_requested();
        let recent = self.watched.request_at.is_some_and(|at| at + 5 * SECOND > self.now_us);
        self.watched.confirmed.manual =
            asked || recent || self.any_in_operators_hands() || self.has_accepted_copy(node);
        // A voter that waits for a rewind stays in the `/sync` of a strict cluster.
        let last = self.watched.last_promoted.and_then(|it| self.tip(it));
        let has_diverged =
            last.zip(self.tip(node)).is_some_and(|(last, mine)| !self.wal.holds(last, mine));
        if (asked || recent) && (has_diverged || !self.may_be_elected(node)) {
            self.slots.consumer.note_forced_failover();
        }
        if !self.is_synchronous() || self.watched.confirmed.manual {
            return;
        }
        let name = self.nodes[node].name.clone();
        let priority = self.base.synchronous.mode == SynchronousMode::Priority;
        // A member of ours outside `/sync` may lead with all WAL of a member of it.
        let has_proof = !self.is_patroni(node)
            && (0..self.members()).filter(|peer| self.may_be_elected(*peer)).any(|peer| {
                self.tip(node).zip(self.tip(peer)).is_some_and(|(mine, theirs)| {
                    // A crash recovery may have ended since the answer.
                    theirs.lsn <= self.wal.shared(mine, theirs).lsn + RECORDS_WITHOUT_ROWS
                        || self.timeline(peer) < self.timeline(node)
                })
            });
        if priority && !has_proof && self.record().is_some_and(|record| !record.names(&name)) {
            // The node may have used old answers. It reads the record again before the promotion.
            self.watched.unfit = Some((node, "a synchronous member"));
        }
    }

    /// Notes that a member that got the leader lock by an operator's request writes its own record. From then
    /// on only this member may be elected, and commits that it lacks are lost, even if its promotion fails.
    pub fn note_record(&mut self, node: usize) {
        let Some(tip) = self.tip(node).filter(|_| self.watched.confirmed.manual) else { return };
        let wal = &self.wal;
        let held =
            |branch: &usize, lsn: &mut u64| wal.holds(tip, Tip { branch: *branch, lsn: *lsn });
        self.watched.confirmed.commits.retain(held);
    }

    pub fn lacks_confirmed_commits(&self, node: usize) -> bool {
        let mut commits = self.watched.confirmed.commits.iter();
        self.tip(node).is_some_and(|tip| {
            commits.any(|(branch, lsn)| !self.wal.holds(tip, Tip { branch: *branch, lsn: *lsn }))
        })
    }

    /// INV-6, INV-7: no confirmed commit is missing after a promotion.
    pub fn check_synchronous_promotion(&mut self, node: usize, at: Tip) {
        let lost =
            |branch: &usize, lsn: &u64| !self.wal.holds(at, Tip { branch: *branch, lsn: *lsn });
        let missing: Vec<(usize, u64)> = self
            .watched
            .confirmed
            .commits
            .iter()
            .filter(|(branch, lsn)| lost(branch, lsn))
            .map(|(branch, lsn)| (*branch, *lsn))
            .collect();
        let Some((branch, lsn)) = missing.first().filter(|_| !self.is_rollback_undetectable())
        else {
            return;
        };
        let beside = |branch: &usize| self.wal.holds(at, Tip { branch: *branch, lsn: 0 });
        if self.watched.confirmed.manual || self.watched.pause.branches.iter().any(beside) {
            for (branch, _) in missing {
                self.watched.confirmed.commits.remove(&branch);
            }
            return;
        }
        let rule = match self.base.synchronous.mode {
            SynchronousMode::Priority => "INV-6",
            SynchronousMode::Quorum | SynchronousMode::Off => "INV-7",
        };
        let what = format!(
            "{} is promoted at {} and lacks the confirmed commit at {} of branch {branch}; /sync: {}",
            self.nodes[node].name,
            Lsn(at.lsn),
            Lsn(*lsn),
            self.record().map(SyncState::to_wire).unwrap_or_default()
        );
        self.violation(rule, what);
    }

    /// INV-35: long after the last fault, `/sync` and the names are as configured.
    pub fn check_synchronous_end(&mut self, leader: usize) {
        if !self.is_synchronous() {
            return;
        }
        let others: Vec<usize> = (0..self.members())
            .filter(|node| {
                *node != leader && !self.nodes[*node].nosync && !self.nodes[*node].foreign
            })
            .filter(|node| self.standby_place(leader, *node) != StandbyPlace::Excluded)
            .collect();
        let wanted = self.base.synchronous.node_count.max(1) as usize;
        let is_preferred =
            |node: usize| self.standby_place(leader, node) == StandbyPlace::Preferred;
        let good = others
            .iter()
            .filter(|node| !self.nodes[**node].nofailover && is_preferred(**node))
            .count();
        let (expected, quorum) = match self.base.synchronous.mode {
            SynchronousMode::Quorum => {
                let chosen = good.max(wanted.min(others.len()));
                (chosen, chosen.saturating_sub(wanted))
            }
            SynchronousMode::Priority | SynchronousMode::Off => (wanted.min(others.len()), 0),
        };
        let record = self.store.sync.clone().map(|(record, _)| record).unwrap_or_default();
        let names = self.nodes[leader].server.names.clone();
        let own = record.leader.as_ref() == Some(&self.nodes[leader].name);
        let listed = match StandbyNames::parse(&names) {
            StandbyNames::List { names, .. } => names.len(),
            StandbyNames::All | StandbyNames::Empty | StandbyNames::Placeholder => 0,
        };
        // Strict mode keeps its last voters if no standby is left.
        let (expected, quorum) = if self.base.synchronous.strict && others.is_empty() {
            (record.voters.len(), record.quorum as usize)
        } else {
            (expected, quorum)
        };
        if !own
            || record.voters.len() != expected
            || record.quorum != quorum as u64
            || listed != expected
        {
            let what = format!(
                "/sync is {} and the names are '{names}'; {expected} synchronous standbys are there",
                record.to_wire()
            );
            self.violation("INV-35", what);
        }
    }
}

impl AgentPorts {
    /// Writes the names and reloads. They take effect after a moment, with the content that the file has by
    /// then. A failing disk makes the outcome unknown.
    pub async fn change_names(&self, names: Option<&str>, by: Deadline) -> Result<(), PgError> {
        let node = self.process.node;
        let names = names.unwrap_or_default().to_owned();
        let takes = self.world().takes(node, 5, 150);
        let epoch = self.world().nodes[node].server.epoch;
        let (done, waits) = oneshot::channel();
        self.world().server(node).written_names = names;
        self.world().after(takes, move |world| {
            world.when_thawed(node, epoch, move |world| {
                if !world.nodes[node].server.ready() {
                    return;
                }
                let names = world.nodes[node].server.written_names.clone();
                let changed = world.nodes[node].server.names != names;
                if changed {
                    world.say(node, 34, |_| format!("synchronous_standby_names = '{names}'"));
                    world.reload_names(node, &names);
                    world.check_names(node);
                    world.client_hears(node);
                }
                if !world.fails(node) {
                    let _ = done.send(());
                }
            });
        });
        let failed = || PgError::TimedOut { what: "synchronous_standby_names", waited_ms: 0 };
        futures::select_biased! {
            done = waits.fuse() => done.map_err(|_| failed()),
            () = self.sleep(by.0).fuse() => Err(failed()),
        }
    }
}

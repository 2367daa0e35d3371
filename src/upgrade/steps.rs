//! The order of the effects in each piece of work.
//!
//! ```text
//!  leader    initdb ─ stop ─┬─ pg_upgrade --link ─ bundle ─┬─ slots ─ exchange ─┬─ DECIDE ─ start, lockout ─┬─ open ─ ANALYZE
//!  standby                  └─ replay to the checkpoint    └─ build ─ restart ──┘                   attach ─┘
//! ```

use async_trait::async_trait;
use hathi_dcs::{ClusterView, DcsError, Expect, Freshness, History, MemberName, Status, SyncState};
use hathi_model::operation::{self, OperationStep};
use hathi_model::restore::AbandonedTimeline;
use hathi_model::upgrade::{Bundle, Checkpoint, MemberProgress, Upgrade, UpgradeHost, UpgradeWork};

/// Number and interval (in milliseconds) of the polls with which the new primary waits for its standbys before it admits clients.
const ATTACH_POLLS: u32 = 1_000;
const ATTACH_POLL_MS: u64 = 10;

/// The disk and the servers of one member. Each error is one line for the operator.
#[async_trait]
pub trait Node: Send + Sync {
    /// Marks the disk for this upgrade, before anything else is made for it.
    async fn begin(&self, upgrade: &Upgrade) -> Result<(), String>;

    /// Makes an empty cluster of the new version that fits the running primary.
    async fn create_cluster(&self, upgrade: &Upgrade) -> Result<(), String>;

    /// The last checkpoint of the data directory; `None` unless its server was stopped cleanly.
    async fn last_checkpoint(&self) -> Option<Checkpoint>;

    /// Runs pg_upgrade on the stopped primary, and makes the bundle.
    async fn run_pg_upgrade(&self, upgrade: &Upgrade) -> Result<Bundle, String>;

    /// Gives the new cluster a slot for each of these members.
    async fn create_slots(&self, upgrade: &Upgrade, members: &[MemberName]) -> Result<(), String>;

    /// Waits until the standby has replayed this checkpoint, and makes a restartpoint.
    async fn replay_to(&self, checkpoint: Checkpoint) -> Result<(), String>;

    /// Builds a standby's new data directory from its own files, and the bundle of one of these members.
    async fn build_standby(&self, upgrade: &Upgrade, api_urls: &[String]) -> Result<(), String>;

    /// Puts the new data directory in the place of the old one, durably. No server runs.
    async fn exchange(&self, upgrade: &Upgrade) -> Result<(), String>;

    /// True if the old data directory is not in its place.
    async fn is_exchanged(&self, id: &str) -> bool;

    /// Starts the new data directory as a standby without an upstream.
    async fn start_standby(&self) -> Result<(), String>;

    /// Makes the standby follow this member, and waits until it streams.
    async fn attach(&self, leader: &MemberName, conn_url: &str) -> Result<(), String>;

    /// Starts the data directory as a primary that admits only standbys, unless it runs or is a standby's.
    async fn start_primary(&self) -> Result<(), String>;

    /// Lets clients into the primary, if one runs.
    async fn admit_clients(&self) -> Result<(), String>;

    /// Puts the old data directory back, removes what the upgrade made, and then the mark.
    async fn undo(&self, id: &str) -> Result<(), String>;

    /// Keeps the new data directory if it is complete, and removes the mark.
    async fn commit(&self, upgrade: &Upgrade) -> Result<(), String>;

    /// Moves the data out of the way of a new copy.
    async fn set_aside(&self, upgrade: &Upgrade) -> Result<(), String>;

    /// Runs the operator's command, or else that of the repository if there is one.
    async fn run_archive_hook(&self, command: Option<&str>) -> Result<(), String>;
}

/// Does one piece of work. A failure before the decision ends the upgrade.
pub async fn run(
    work: &UpgradeWork,
    view: &ClusterView,
    host: &dyn UpgradeHost,
    node: &dyn Node,
) -> Result<(), String> {
    let running = Upgrade::pending(view).filter(|upgrade| upgrade.step == OperationStep::Running);
    let upgrade = match work {
        UpgradeWork::Undo(id) => return undo(id, host, node).await,
        UpgradeWork::Stop => return stop(host).await,
        UpgradeWork::Commit => Upgrade::last(view),
        _ => running.or_else(|| Upgrade::last(view)),
    };
    let upgrade = upgrade.ok_or("the upgrade has no record")?;
    let steps = Steps { upgrade: &upgrade, view, host, node };
    let result = match work {
        UpgradeWork::UpgradePrimary => steps.upgrade_primary().await,
        UpgradeWork::CatchUp => steps.catch_up().await,
        UpgradeWork::UpgradeStandby => steps.upgrade_standby().await,
        UpgradeWork::Decide => steps.decide().await,
        UpgradeWork::Abort(why) => return steps.abort(why).await,
        UpgradeWork::Commit => node.commit(&upgrade).await,
        UpgradeWork::ResetRecords => steps.reset_records().await,
        UpgradeWork::StartPrimary => steps.start_primary().await,
        UpgradeWork::Attach => steps.attach().await,
        UpgradeWork::Replace => steps.replace().await,
        UpgradeWork::Wait(_) | UpgradeWork::Undo(_) | UpgradeWork::Stop => Ok(()),
    };
    match result {
        // The failure is dealt with, so the next work need not wait.
        Err(why) if !upgrade.is_decided() => {
            tracing::warn!("the upgrade ends: {why}");
            steps.abort(&format!("{}: {why}", host.name())).await.or(Err(why))
        }
        result => result,
    }
}

/// Goes back to the old version. A leader starts as a primary, because a promotion would empty its unlogged tables.
async fn undo(id: &str, host: &dyn UpgradeHost, node: &dyn Node) -> Result<(), String> {
    if node.is_exchanged(id).await {
        host.stop_server().await?;
    }
    node.undo(id).await?;
    if host.holds_lock() {
        host.prepare_primary()?;
        let started = node.start_primary().await;
        started.and(node.admit_clients().await)?;
    }
    host.resume_routers().await;
    Ok(())
}

async fn stop(host: &dyn UpgradeHost) -> Result<(), String> {
    host.stop_server().await?;
    if host.holds_lock() {
        host.release_lock().await;
    }
    Ok(())
}

struct Steps<'a> {
    upgrade: &'a Upgrade,
    view: &'a ClusterView,
    host: &'a dyn UpgradeHost,
    node: &'a dyn Node,
}

impl Steps<'_> {
    /// Changes the record, unless the upgrade has failed or was rolled back since `view`.
    async fn update(&self, change: impl Fn(&mut Upgrade) + Send + Sync) -> Result<(), String> {
        let (dcs, by) = (self.host.dcs(), self.host.dcs_deadline());
        let updated = operation::update(dcs, &self.upgrade.id, by, |upgrade: &mut Upgrade, _| {
            let is_same = upgrade.step != OperationStep::Failed
                && upgrade.is_decided() == self.upgrade.is_decided()
                && upgrade.is_rolled_back == self.upgrade.is_rolled_back;
            is_same
                .then(|| change(upgrade))
                .ok_or_else(|| "the upgrade has ended meanwhile".to_owned())
        });
        updated.await.map(drop).map_err(|why| why.to_string())
    }

    async fn report(&self, progress: MemberProgress) -> Result<(), String> {
        self.update(|upgrade| upgrade.progress.extend([(self.host.name(), progress)])).await
    }

    async fn abort(&self, why: &str) -> Result<(), String> {
        self.update(|upgrade| {
            upgrade.step = OperationStep::Failed;
            upgrade.notes = vec![why.to_owned()];
        })
        .await
    }

    /// Makes the new cluster, stops the primary cleanly while it keeps the lock, and runs `pg_upgrade --link`.
    async fn upgrade_primary(&self) -> Result<(), String> {
        let (upgrade, node) = (self.upgrade, self.node);
        node.begin(upgrade).await?;
        node.create_cluster(upgrade).await?;
        self.host.stop_primary().await?;
        // Now, because pg_upgrade starts the old server again.
        let checkpoint = node.last_checkpoint().await.ok_or("PostgreSQL did not stop cleanly")?;
        self.update(|upgrade| upgrade.checkpoint = Some(checkpoint)).await?;
        let bundle = node.run_pg_upgrade(upgrade).await?;
        self.update(|upgrade| upgrade.bundle = Some(bundle.clone())).await?;
        let others: Vec<_> =
            upgrade.checks.keys().filter(|name| **name != upgrade.leader).cloned().collect();
        node.create_slots(upgrade, &others).await?;
        node.exchange(upgrade).await?;
        self.report(MemberProgress::Upgraded).await
    }

    async fn catch_up(&self) -> Result<(), String> {
        self.node.begin(self.upgrade).await?;
        self.node.replay_to(self.upgrade.checkpoint.ok_or("the record has no checkpoint")?).await?;
        self.report(MemberProgress::CaughtUp).await
    }

    /// The standby answers reads but for its restart, which is also the trial of the new version.
    async fn upgrade_standby(&self) -> Result<(), String> {
        self.node.build_standby(self.upgrade, &self.bundle_sources()).await?;
        self.host.stop_server().await?;
        // After the end of the upgrade the old primary runs again, and this standby may have replayed more than its
        // control file shows.
        self.update(|_| {}).await?;
        if !self.is_complete().await {
            return Err("its data do not end at the primary's last checkpoint".into());
        }
        self.node.exchange(self.upgrade).await?;
        self.node.start_standby().await?;
        self.report(MemberProgress::Upgraded).await
    }

    /// True if the stopped data are those from which the primary was upgraded. Nothing else proves that: a standby that
    /// lacks a change would stream afterwards, and pass every checksum.
    async fn is_complete(&self) -> bool {
        self.node.last_checkpoint().await.is_some_and(|own| Some(own) == self.upgrade.checkpoint)
    }

    /// The REST addresses of the members that may have the bundle, the leader's first.
    fn bundle_sources(&self) -> Vec<String> {
        let mut members: Vec<_> =
            self.view.members.iter().filter(|it| it.name != self.host.name()).collect();
        members.sort_by_key(|member| member.name != self.upgrade.leader);
        members.into_iter().filter_map(|member| member.data.api_url.clone()).collect()
    }

    /// The one write that decides. No new primary starts before it, because even a read there may change the files that
    /// both versions share. A failure is a write to the same record, so the two exclude each other.
    async fn decide(&self) -> Result<(), String> {
        let (until, system_id) = (self.host.wall_time(), self.upgrade.system_id.clone());
        // A restore to an earlier time must follow this timeline, which `/history` is about to forget.
        let checkpoint = self.upgrade.checkpoint;
        let ended =
            checkpoint.map(|it| AbandonedTimeline { timeline: it.timeline, until, system_id });
        self.update(|upgrade| {
            upgrade.step = OperationStep::Starting;
            upgrade.abandoned.extend(ended.clone());
        })
        .await
    }

    /// `/initialize` comes last, because it shows that the rest is done.
    async fn reset_records(&self) -> Result<(), String> {
        let (host, upgrade) = (self.host, self.upgrade);
        let reset = async {
            if !host.holds_lock() {
                host.acquire_lock().await?;
            }
            let (dcs, by) = (host.dcs(), host.dcs_deadline());
            // Another member may have done it, and have led since.
            let view = dcs.load(Freshness::Latest, by).await?;
            let (current, outdated) = upgrade.system_ids();
            let is_same =
                Upgrade::last(&view).is_some_and(|it| it.system_ids() == (current, outdated));
            if !is_same || view.initialize.as_deref() != Some(outdated) {
                return Ok(false);
            }
            dcs.write_status(&Status::default(), Expect::Anything, by).await?;
            dcs.write_history(&History { entries: Vec::new().into(), readable: true }, by).await?;
            if let Some(stored) = &view.sync {
                let expect = Expect::Version(stored.version);
                if upgrade.is_rolled_back {
                    dcs.delete_sync(expect, by).await?;
                } else {
                    dcs.write_sync(&upgraded_voters(&stored.value, upgrade), expect, by).await?;
                }
            }
            let expect = view.initialize_version.map_or(Expect::Anything, Expect::Version);
            dcs.write_initialize(current, expect, by).await.map(|()| true)
        };
        let reset: Result<bool, DcsError> = reset.await;
        if matches!(reset, Ok(true)) && upgrade.is_rolled_back {
            self.run_archive_hook().await;
        }
        // Only the upgrade's leader may keep the lock; any other member must win an election.
        if host.holds_lock() && (upgrade.leader != host.name() || matches!(reset, Ok(false))) {
            host.release_lock().await;
        }
        reset.map(drop).map_err(|why| why.to_string())
    }

    /// Runs after the decision, or the hook would spoil the archive of a cluster that goes back. The primary matters
    /// more than its archive, so a failure is only reported.
    async fn run_archive_hook(&self) {
        let command = self.upgrade.request.archive_hook.as_deref();
        if let Err(why) = self.node.run_archive_hook(command).await {
            let note = format!(
                "Run the archive hook by hand, because WAL is not archived until then: {why}"
            );
            let _ = self.update(|upgrade| upgrade.notes.push(note.clone())).await;
        }
    }

    /// Admits clients when the standbys stream, so that the first commit finds its synchronous standby. Whatever fails,
    /// the step ends, and the ordinary cycle starts the server or leaves the lock to a standby.
    async fn start_primary(&self) -> Result<(), String> {
        let advance = |step| self.update(move |upgrade| upgrade.step = upgrade.step.max(step));
        let started = async {
            if self.upgrade.step == OperationStep::Starting {
                self.run_archive_hook().await;
            }
            self.host.prepare_primary()?;
            self.node.start_primary().await?;
            advance(OperationStep::Connecting).await?;
            self.wait_for_standbys().await;
            Ok(())
        };
        let started = started.await;
        let admitted = self.node.admit_clients().await;
        self.host.resume_routers().await;
        started.and(admitted).and(advance(OperationStep::Analyzing).await)
    }

    async fn wait_for_standbys(&self) {
        for _ in 0..ATTACH_POLLS {
            let Ok(view) = self.host.dcs().load(Freshness::Watched, self.host.dcs_deadline()).await
            else {
                return;
            };
            if Upgrade::last(&view)
                .is_none_or(|upgrade| upgrade.unattached_members().next().is_none())
            {
                return;
            }
            self.host.sleep(ATTACH_POLL_MS).await;
        }
        tracing::warn!("clients are admitted although not all standbys stream");
    }

    /// The primary does not wait for a standby that fails here. Its ordinary cycle tries again.
    async fn attach(&self) -> Result<(), String> {
        let leader =
            self.view.leader_member().and_then(|it| Some((&it.name, it.data.conn_url.as_ref()?)));
        let attached = match leader {
            Some((name, conn_url)) => self.node.attach(name, conn_url).await,
            None => Ok(()),
        };
        self.report(MemberProgress::Attached).await.and(attached)
    }

    /// Outdated data never run again, and are never rewound: they may share files with data that were written.
    async fn replace(&self) -> Result<(), String> {
        let (upgrade, node) = (self.upgrade, self.node);
        if !upgrade.is_rolled_back
            && upgrade.step < OperationStep::Finished
            && self.is_complete().await
        {
            node.begin(upgrade).await?;
            let built = node.build_standby(upgrade, &self.bundle_sources()).await;
            if built.is_ok() {
                node.exchange(upgrade).await?;
            }
            node.commit(upgrade).await?;
            match built {
                Ok(()) => return Ok(()),
                Err(why) => tracing::warn!(
                    "the data cannot be upgraded in place, so they are copied: {why}"
                ),
            }
        }
        node.set_aside(upgrade).await
    }
}

/// Returns `/sync` without the members that lack the new data. They confirm nothing, and cannot vote.
fn upgraded_voters(sync: &SyncState, upgrade: &Upgrade) -> SyncState {
    let mut voters = sync.voters.clone();
    voters.retain(|voter| {
        let mut upgraded =
            upgrade.progress.iter().filter(|(_, it)| **it >= MemberProgress::Upgraded);
        upgraded.any(|(name, _)| name.as_str().eq_ignore_ascii_case(voter.as_str()))
    });
    let removed = (sync.voters.len() - voters.len()) as u64;
    SyncState { leader: sync.leader.clone(), quorum: sync.quorum.saturating_sub(removed), voters }
}

//! The effects that `steps` orders, on the real disk and the real server.

use crate::local::layout::Layout;
use crate::local::programs::{Programs, end_processes, stop_old_server};
use crate::local::{LocalUpgrader, QUERY_LIMIT_MS, bundle};
use crate::steps::Node;
use async_trait::async_trait;
use hathi_dcs::{Deadline, MemberName, Timeline};
use hathi_disk::on_disk;
use hathi_model::effects::{StartMode, StartOutcome};
use hathi_model::observation::{ControlState, ServerStatus, StandbyStatus};
use hathi_model::ports::Postgres;
use hathi_model::upgrade::{ARCHIVE_HOOK_LIMIT_MS, Bundle, Checkpoint, Upgrade};
use hathi_model::upstream::Upstream;
use hathi_pgclient::session::literal;
use std::io;
use std::time::Duration;

/// Time limit in milliseconds for the start of a server that has nothing to recover.
const START_LIMIT_MS: u64 = 60_000;
/// Time in milliseconds that a standby has to replay the last WAL.
const REPLAY_LIMIT_MS: u64 = 60_000;
/// Time in milliseconds that a standby has to reach the new primary.
const STREAM_LIMIT_MS: u64 = 5_000;

impl LocalUpgrader {
    async fn programs(&self, upgrade: &Upgrade) -> Result<Programs, String> {
        let (work_dir, cancel) =
            (self.layout(&upgrade.id).workspace(), self.postgres.cancel_switch().clone());
        Programs::find(self.postgres.settings(), &upgrade.request, work_dir, cancel).await
    }

    async fn with_layout<T: Send + 'static>(
        &self,
        id: &str,
        work: impl FnOnce(&Layout) -> io::Result<T> + Send + 'static,
    ) -> Result<T, String> {
        let layout = self.layout(id);
        on_disk(move || work(&layout)).await
    }

    /// Renames directories. Afterwards the agent sees whatever is in the place of the data directory.
    async fn move_data<T: Send + 'static>(
        &self,
        id: &str,
        work: impl FnOnce(&Layout) -> io::Result<T> + Send + 'static,
    ) -> Result<T, String> {
        let result = self.with_layout(id, work).await;
        if !self.postgres.observe(Deadline::in_ms(2_000)).await.alive {
            self.postgres.on_data_replaced().await;
        }
        result
    }

    async fn wait_for_standby(
        &self,
        what: &str,
        limit_ms: u64,
        is_done: impl Fn(&StandbyStatus) -> bool + Send,
    ) -> Result<(), String> {
        let by = Deadline::in_ms(limit_ms);
        while !by.left().is_zero() {
            match self.postgres.observe(Deadline::in_ms(2_000)).await.server {
                ServerStatus::Standby(standby) if is_done(&standby) => return Ok(()),
                ServerStatus::Down => return Err("PostgreSQL does not run".into()),
                _ => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
        Err(format!("the standby does not {what} within {} s", limit_ms / 1000))
    }
}

#[async_trait]
impl Node for LocalUpgrader {
    async fn begin(&self, upgrade: &Upgrade) -> Result<(), String> {
        let to = upgrade.request.to;
        self.with_layout(&upgrade.id, move |layout| layout.begin(to)).await
    }

    async fn create_cluster(&self, upgrade: &Upgrade) -> Result<(), String> {
        let (new_dir, wal) = self
            .with_layout(&upgrade.id, |layout| Ok((layout.new_data(), layout.new_wal())))
            .await?;
        self.programs(upgrade).await?.create_cluster(self, &new_dir, wal.as_deref()).await
    }

    async fn last_checkpoint(&self) -> Option<Checkpoint> {
        let control = self.postgres.control(Deadline::in_ms(QUERY_LIMIT_MS)).await?;
        let is_clean =
            matches!(control.state, ControlState::ShutDown | ControlState::ShutDownInRecovery);
        is_clean.then_some(Checkpoint {
            timeline: control.checkpoint_timeline,
            lsn: control.checkpoint,
        })
    }

    async fn run_pg_upgrade(&self, upgrade: &Upgrade) -> Result<Bundle, String> {
        let (programs, layout) = (self.programs(upgrade).await?, self.layout(&upgrade.id));
        if let Err(why) = self.with_layout(&upgrade.id, Layout::ensure_archived).await
            && !self.postgres.is_archive_mode_off().await
        {
            return Err(why);
        }
        // Otherwise the agent would take the servers of pg_upgrade for its own.
        self.with_layout(&upgrade.id, Layout::move_old_data).await?;
        let upgraded =
            programs.upgrade(&layout.old_data(), &layout.new_data(), &layout.bundle(), &[]).await;
        upgraded.map(|(bundle, _)| bundle)
    }

    async fn create_slots(&self, upgrade: &Upgrade, members: &[MemberName]) -> Result<(), String> {
        if self.postgres.settings().use_slots && !members.is_empty() {
            let (programs, new_dir) =
                (self.programs(upgrade).await?, self.layout(&upgrade.id).new_data());
            let session = programs.start_server(&new_dir, "").await?;
            for member in members {
                let sql = format!(
                    "SELECT pg_create_physical_replication_slot({}, true)",
                    literal(&member.slot_name())
                );
                let created = session.run(&sql, Deadline::in_ms(QUERY_LIMIT_MS)).await;
                created.map_err(|why| format!("the slot of {member}: {why}"))?;
            }
            drop(session);
            programs.stop_server(&new_dir).await?;
        }
        self.with_layout(&upgrade.id, Layout::sync_new_data).await
    }

    async fn replay_to(&self, checkpoint: Checkpoint) -> Result<(), String> {
        let is_there = |standby: &StandbyStatus| standby.replayed > Some(checkpoint.lsn);
        self.wait_for_standby("replay the primary's last WAL", REPLAY_LIMIT_MS, is_there).await?;
        self.postgres
            .checkpoint(Deadline::in_ms(REPLAY_LIMIT_MS))
            .await
            .map_err(|why| why.to_string())
    }

    async fn build_standby(&self, upgrade: &Upgrade, api_urls: &[String]) -> Result<(), String> {
        let (programs, layout) = (self.programs(upgrade).await?, self.layout(&upgrade.id));
        let expected = upgrade.bundle.clone().ok_or("the record has no bundle")?;
        let mut first_error = None;
        for api_url in api_urls {
            match self.fetch_bundle(api_url, &upgrade.id, &expected).await {
                Ok(()) => {
                    self.with_layout(&upgrade.id, move |it| {
                        bundle::unpack(
                            &it.bundle(),
                            &expected,
                            &it.data,
                            &it.new_data(),
                            it.new_wal().as_deref(),
                        )?;
                        std::fs::write(it.new_data().join("standby.signal"), "")
                    })
                    .await?;
                    programs.configure(&layout.data, &layout.new_data()).await?;
                    return self.with_layout(&upgrade.id, Layout::sync_new_data).await;
                }
                Err(why) => first_error = first_error.or(Some(why)),
            }
        }
        Err(first_error.unwrap_or_else(|| "no member can send the bundle".into()))
    }

    async fn exchange(&self, upgrade: &Upgrade) -> Result<(), String> {
        self.move_data(&upgrade.id, Layout::exchange).await
    }

    async fn is_exchanged(&self, id: &str) -> bool {
        // In doubt the server is stopped.
        self.with_layout(id, |layout| Ok(layout.is_exchanged())).await.unwrap_or(true)
    }

    async fn start_standby(&self) -> Result<(), String> {
        // The archive may still have the history files of the old version's timelines.
        let has_archive = self.postgres.settings().recovery_conf.contains_key("restore_command");
        self.postgres.set_target_timeline(has_archive.then_some(Timeline(1)));
        let started =
            self.postgres.start(StartMode::AsStandby(None), Deadline::in_ms(START_LIMIT_MS)).await;
        self.postgres.set_target_timeline(None);
        match started.map_err(|why| why.to_string())? {
            StartOutcome::Ready | StartOutcome::FellBack(_) => Ok(()),
            StartOutcome::StillStarting => {
                Err("the new version does not accept connections".into())
            }
        }
    }

    async fn attach(&self, leader: &MemberName, conn_url: &str) -> Result<(), String> {
        let upstream = Upstream {
            name: leader.clone(),
            conn_url: conn_url.to_owned(),
            remote: false,
            alias: false,
            lacks_slot: false,
        };
        let followed =
            self.postgres.follow_by_reload(Some(&upstream), Deadline::in_ms(STREAM_LIMIT_MS)).await;
        followed.map_err(|why| why.to_string())?;
        self.wait_for_standby("stream", STREAM_LIMIT_MS, |standby| standby.streaming).await
    }

    async fn start_primary(&self) -> Result<(), String> {
        self.postgres
            .start_without_clients(Deadline::in_ms(START_LIMIT_MS))
            .await
            .map_err(|why| why.to_string())
    }

    async fn admit_clients(&self) -> Result<(), String> {
        self.postgres
            .admit_clients(Deadline::in_ms(START_LIMIT_MS))
            .await
            .map_err(|why| why.to_string())
    }

    async fn undo(&self, id: &str) -> Result<(), String> {
        stop_old_server(self.layout(id).old_data()).await;
        end_processes(&self.layout(id).workspace()).await?;
        self.move_data(id, Layout::undo).await
    }

    async fn commit(&self, upgrade: &Upgrade) -> Result<(), String> {
        self.move_data(&upgrade.id, Layout::commit).await
    }

    async fn set_aside(&self, upgrade: &Upgrade) -> Result<(), String> {
        match self.move_data(&upgrade.id, Layout::set_aside).await? {
            Some(place) => tracing::info!(
                "the outdated data are in {} until `hathi ctl upgrade --finish`",
                place.display()
            ),
            None => tracing::info!("the outdated data are removed, because they cannot be renamed"),
        }
        Ok(())
    }

    async fn run_archive_hook(&self, command: Option<&str>) -> Result<(), String> {
        let Some(command) = &self.postgres.settings().archive_hook(command) else { return Ok(()) };
        self.postgres
            .run_hook("the archive hook", command, Deadline::in_ms(ARCHIVE_HOOK_LIMIT_MS))
            .await
            .map_err(|why| why.to_string())
    }
}

//! The work of an upgrade that needs a running server, or none at all. It runs beside the HA loop, so that a failover does
//! not wait for a rehearsal or for ANALYZE.

use crate::local::layout::entries;
use crate::local::{LocalUpgrader, WORK_LIMIT_MS, column, reports};
use hathi_dcs::{ClusterView, Dcs, Deadline};
use hathi_disk::on_disk;
use hathi_model::backup::last_good_backup_start;
use hathi_model::operation::{self, OperationStep};
use hathi_model::restore::is_plain_word;
use hathi_model::upgrade::{MemberProgress, Upgrade, UpgradeCheck};

/// Time limit in milliseconds for a change of the record.
const UPDATE_LIMIT_MS: u64 = 30_000;

const OUTDATED_EXTENSIONS: &str = "SELECT format('In the database %s, run: ALTER EXTENSION %I UPDATE;', current_database(), \
     name) FROM pg_available_extensions WHERE installed_version <> default_version";

impl LocalUpgrader {
    /// Does what this view asks of the member, which is usually nothing. `is_serving`: it is the leader, and its primary
    /// admits clients. A later call repeats what has failed.
    ///
    /// # Errors
    /// One line for the log.
    pub async fn serve(
        &self,
        dcs: &dyn Dcs,
        view: &ClusterView,
        is_serving: bool,
    ) -> Result<(), String> {
        let me = self.postgres.settings().name.clone();
        let update = async |id: &str, change: &(dyn Fn(&mut Upgrade) + Sync)| {
            let updated = operation::update(
                dcs,
                id,
                Deadline::in_ms(UPDATE_LIMIT_MS),
                |upgrade: &mut Upgrade, _| {
                    change(upgrade);
                    Ok(())
                },
            );
            updated.await.map(drop).map_err(|why| why.to_string())
        };
        let is_unchecked = |it: &Upgrade| {
            it.step == OperationStep::Checking
                && !it.checks.get(&me).is_some_and(UpgradeCheck::is_complete)
        };
        if let Some(upgrade) = Upgrade::pending(view).filter(is_unchecked) {
            let answer = async |check: UpgradeCheck| {
                // A member that adds itself later would be waited for.
                update(&upgrade.id, &|it| {
                    if is_unchecked(it) {
                        it.checks.insert(me.clone(), check.clone());
                    }
                })
                .await
            };
            answer(UpgradeCheck::default()).await?;
            return answer(self.check(&upgrade, view).await).await;
        }
        let Some(upgrade) = Upgrade::last(view) else { return Ok(()) };
        if upgrade.step < OperationStep::Done
            && is_serving
            && view.initialize.as_deref() == Some(upgrade.system_ids().0)
        {
            let is_same = |it: &Upgrade| {
                it.is_rolled_back == upgrade.is_rolled_back && it.step < OperationStep::Done
            };
            if upgrade.step < OperationStep::Analyzing {
                // The upgrade lost its first leader, or was rolled back. The other members wait for this step.
                let is_hook_due =
                    upgrade.step == OperationStep::Starting && !upgrade.is_rolled_back;
                let hook =
                    self.postgres.settings().archive_hook(upgrade.request.archive_hook.as_deref());
                let mut note = hook.filter(|_| is_hook_due).map(|_| {
                    "Check that WAL is archived: the archive hook may not have run.".to_owned()
                });
                if upgrade.is_rolled_back {
                    // The other members know only the passwords of their files.
                    let by = Deadline::in_ms(UPDATE_LIMIT_MS);
                    note = self.postgres.passwords.reset_passwords(by).await.err().map(|why| {
                        format!(
                            "Check that the roles have the passwords of the files, because {why}"
                        )
                    });
                }
                let advance = |it: &mut Upgrade| {
                    if is_same(it) && it.step < OperationStep::Analyzing {
                        it.step = OperationStep::Analyzing;
                        it.notes.extend(note.clone());
                    }
                };
                return update(&upgrade.id, &advance).await;
            }
            let notes = self.conclude(&upgrade, view).await;
            let conclude = |it: &mut Upgrade| {
                if is_same(it) {
                    it.step = OperationStep::Done;
                    it.notes.extend(notes.clone());
                }
            };
            return update(&upgrade.id, &conclude).await;
        }
        if upgrade.step == OperationStep::Finished
            && !upgrade.has_reached(&me, MemberProgress::Cleaned)
        {
            // A restore may have given the cluster other data than the upgrade did.
            let (layout, current) = (self.layout(&upgrade.id), view.system_id());
            // This member may have been down when those were finished.
            let earlier = upgrade.earlier.iter().filter(|it| is_plain_word(&it.upgrade));
            let earlier: Vec<_> = earlier.map(|it| self.layout(&it.upgrade)).collect();
            let is_cleaned = on_disk(move || {
                // Until then the old data may be all that this member has.
                let own = super::bundle::read_control(&layout.data)
                    .ok()
                    .and_then(|control| control.system_id);
                if own.is_none() || own != current {
                    return Ok(false);
                }
                earlier.iter().chain([&layout]).try_for_each(|it| it.finish()).map(|()| true)
            });
            if is_cleaned.await? {
                return update(&upgrade.id, &|it| {
                    it.progress.insert(me.clone(), MemberProgress::Cleaned);
                })
                .await;
            }
        }
        Ok(())
    }

    /// Removes what the check of an agent that was killed has left.
    pub async fn remove_earlier_checks(&self) -> Result<(), String> {
        let data_dir = self.layout("").data;
        let prefix =
            format!("{}.check-", data_dir.file_name().unwrap_or_default().to_string_lossy());
        let beside =
            on_disk(
                move || Ok(entries(data_dir.parent().unwrap_or(&data_dir)).unwrap_or_default()),
            )
            .await?;
        for id in beside.iter().filter_map(|(name, _)| name.strip_prefix(&prefix)) {
            self.remove_check(id).await?;
        }
        Ok(())
    }

    /// Collects statistics and runs the backup hook. Returns what is left to the operator.
    async fn conclude(&self, upgrade: &Upgrade, view: &ClusterView) -> Vec<String> {
        let mut notes = Vec::new();
        if !upgrade.is_rolled_back {
            let analyzed = self.analyze(upgrade, &mut notes).await;
            notes.extend(analyzed.err().map(|why| {
                format!("Run `vacuumdb --all --analyze-only`, because ANALYZE failed: {why}")
            }));
        }
        let ran = match &upgrade.request.backup_hook {
            Some(hook) => Some(
                self.postgres
                    .run_hook("the backup hook", hook, Deadline::in_ms(WORK_LIMIT_MS))
                    .await,
            ),
            None => None,
        };
        match ran {
            Some(Ok(())) => {}
            Some(Err(why)) => notes.push(format!("Take a full backup, because {why}")),
            // The section `backup` does what the hook would.
            None if last_good_backup_start(view).is_some() => notes.push(
                "A new backup is due, because the earlier ones are of another cluster: see `hathi ctl backup --list`."
                    .into(),
            ),
            None => {
                notes.push("Take a full backup: the earlier ones are of another cluster.".into())
            }
        }
        notes
    }

    async fn analyze(&self, upgrade: &Upgrade, notes: &mut Vec<String>) -> Result<(), String> {
        // Coarse statistics first, as `vacuumdb --analyze-in-stages` does. From 18 on they would replace the good ones that
        // pg_upgrade has carried over.
        let targets: &[&str] =
            if upgrade.request.to < 18 { &["1", "10", "DEFAULT"] } else { &["DEFAULT"] };
        let databases = self.databases().await?;
        let mut updates = Vec::new();
        for database in &databases {
            updates
                .extend(column(&self.connect(Some(database)).await?, OUTDATED_EXTENSIONS).await?);
        }
        notes.extend(reports::shorten(updates));
        for (target, database) in targets
            .iter()
            .flat_map(|target| databases.iter().map(move |it| (target, it)))
            .collect::<Vec<_>>()
        {
            let session = self.connect(Some(database)).await?;
            for sql in [format!("SET default_statistics_target TO {target}"), "ANALYZE".to_owned()]
            {
                session
                    .run(&sql, Deadline::in_ms(WORK_LIMIT_MS))
                    .await
                    .map_err(|why| why.to_string())?;
            }
        }
        Ok(())
    }
}

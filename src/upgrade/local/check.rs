//! Finds what would prevent an upgrade on this member, while its server runs. (PG-810 … PG-813)

use crate::local::layout::{Layout, remove_directory};
use crate::local::programs::{Programs, end_processes};
use crate::local::{LocalUpgrader, QUERY_LIMIT_MS, column, hollow_copy};
use hathi_dcs::{ClusterView, Deadline, boottime};
use hathi_disk::on_disk;
use hathi_model::upgrade::{Upgrade, UpgradeCheck};
use hathi_pgclient::session::literal;
use hathi_postgres::data_dir::{disk_space, major_version};
use hathi_postgres::process::subprocess::CancelSwitch;
use std::collections::BTreeSet;

/// Bytes that a new cluster needs beside its catalogs: its WAL, and what it writes until the old WAL is removed.
const RESERVE_BYTES: u64 = 256 << 20;
/// Time in milliseconds for all that the rehearsal leaves out: the stops and starts, and the work of the standbys.
const UNREHEARSED_MS: u64 = 2_200;

/// Lists the shared libraries that functions of this database need.
const LIBRARIES_QUERY: &str =
    "SELECT DISTINCT probin FROM pg_proc WHERE prolang = 13 AND oid >= 16384";

impl LocalUpgrader {
    /// Checks this member. The leader also rehearses. Leaves nothing behind.
    pub(super) async fn check(&self, upgrade: &Upgrade, view: &ClusterView) -> UpgradeCheck {
        let mut check = UpgradeCheck::default();
        let result = self.try_check(upgrade, view, &mut check).await;
        let removed = self.remove_check(&upgrade.id).await;
        check.obstacles.extend(result.and(removed).err());
        check
    }

    pub(super) async fn remove_check(&self, id: &str) -> Result<(), String> {
        let directory = self.layout(id).check_space();
        end_processes(&directory).await?;
        on_disk(move || remove_directory(&directory)).await
    }

    async fn try_check(
        &self,
        upgrade: &Upgrade,
        view: &ClusterView,
        check: &mut UpgradeCheck,
    ) -> Result<(), String> {
        let (settings, layout, to) =
            (self.postgres.settings(), self.layout(&upgrade.id), upgrade.request.to);
        let is_leader = upgrade.leader == settings.name;
        let of_disk = layout.clone();
        (check.from, check.obstacles) =
            on_disk(move || Ok((major_version(&of_disk.data), of_disk.obstacles(to)?))).await?;
        if check.from >= to {
            return Err(format!(
                "it runs PostgreSQL {}: --to must name a later version",
                check.from
            ));
        }
        let session = self.connect(None).await?;
        check.has_checksums = column(&session, "SHOW data_checksums").await? == ["on"];
        for (applies, sql) in server_checks(upgrade, check.from, is_leader) {
            if applies {
                check.obstacles.extend(column(&session, &sql).await?);
            }
        }
        check.obstacles.extend(self.check_transfer(upgrade, view).await.err());
        let (relations, data_dir) =
            (hollow_copy::hollow_relations(self).await?, layout.data.clone());
        let (relations, lacking) = on_disk(move || {
            // The copy, the new catalogs, and their bundle.
            let needed = 3 * hollow_copy::size(&data_dir, &relations)? + RESERVE_BYTES;
            let mut disks = disk_space::read(&data_dir).into_iter().zip([needed, RESERVE_BYTES]);
            Ok((
                relations,
                disks.find(|((_, space), needed)| {
                    !space.as_ref().is_ok_and(|it| it.free >= *needed)
                }),
            ))
        })
        .await?;
        if let Some(((path, space), needed)) = lacking {
            // PG-882
            space.map_err(|why| format!("the room in {} is not known: {why}", path.display()))?;
            return Err(format!(
                "the upgrade needs {} MB in {}: make room there",
                needed >> 20,
                path.display()
            ));
        }

        self.remove_check(&upgrade.id).await?;
        let programs = Programs::find(
            settings,
            &upgrade.request,
            layout.check_space(),
            CancelSwitch::default(),
        )
        .await?;
        check.bin_dir = programs.new.display().to_string();
        check.obstacles.extend(self.try_new_version(&programs, &layout, to).await?);
        if is_leader && check.obstacles.is_empty() {
            let (old_dir, new_dir) =
                (layout.check_space().join("old"), layout.check_space().join("new"));
            hollow_copy::create(self, check.from, relations, &old_dir).await?;
            drop(programs.start_server(&old_dir, "-c ignore_invalid_pages=on").await?);
            programs.stop_server(&old_dir).await?;
            programs.create_cluster(self, &new_dir, None).await?;
            let began = boottime();
            let upgraded =
                programs.upgrade(&old_dir, &new_dir, &layout.check_space().join("bundle")).await;
            upgraded.map_err(|why| format!("in the rehearsal {why}; {}", advice_for(&why, to)))?;
            check.predicted_ms = Some(boottime().since(began) + UNREHEARSED_MS);
        }
        Ok(())
    }

    /// Starts an empty cluster of the new version with this member's configuration, and returns what it lacks. (PG-812)
    async fn try_new_version(
        &self,
        programs: &Programs,
        layout: &Layout,
        to: u32,
    ) -> Result<Vec<String>, String> {
        let (mut extensions, mut libraries) = (BTreeSet::new(), BTreeSet::new());
        for database in self.databases().await? {
            let session = self.connect(Some(&database)).await?;
            extensions.extend(column(&session, "SELECT extname FROM pg_extension").await?);
            libraries.extend(column(&session, LIBRARIES_QUERY).await?);
        }
        let directory = layout.check_space().join("trial");
        programs.create_cluster(self, &directory, None).await?;
        programs.configure(&layout.data, &directory).await?;
        let started = programs.start_server(&directory, "").await;
        let session = started.map_err(|why| {
            format!("PostgreSQL {to} refuses the configuration, so fix that: {why}")
        })?;
        let available = column(&session, "SELECT name FROM pg_available_extensions").await?;
        let missing = extensions.iter().filter(|name| !available.contains(name));
        let mut obstacles: Vec<String> = missing
            .map(|name| {
                format!("PostgreSQL {to} lacks the extension {name}: install it, or drop it")
            })
            .collect();
        for library in libraries.iter().filter(|_| obstacles.is_empty()).collect::<Vec<_>>() {
            let loaded = session
                .run(&format!("LOAD {}", literal(library)), Deadline::in_ms(QUERY_LIMIT_MS))
                .await;
            obstacles.extend(
                loaded
                    .err()
                    .map(|why| format!("PostgreSQL {to} lacks a library, so install it: {why}")),
            );
        }
        drop(session);
        programs.stop_server(&directory).await.map(|()| obstacles)
    }
}

/// Returns queries whose rows are obstacles, each with whether it applies to this member.
fn server_checks(upgrade: &Upgrade, from: u32, is_leader: bool) -> [(bool, String); 6] {
    let request = &upgrade.request;
    let slots = "FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary";
    [
        (
            is_leader,
            "SELECT format('the transaction %L is prepared: commit it, or roll it back', gid) FROM pg_prepared_xacts LIMIT 3".into(),
        ),
        (
            is_leader && from < 17 && !request.discards_logical_slots,
            format!(
                "SELECT format('PostgreSQL {from} cannot keep the logical slot %s: let its consumer catch up, and give \
                 --discard-logical-slots', slot_name) {slots}"
            ),
        ),
        (
            // pg_upgrade demands that the slot has no WAL left to send, which only a connected consumer achieves.
            is_leader && from >= 17,
            format!("SELECT format('no consumer reads the logical slot %s: start it, or drop the slot', slot_name) {slots} AND NOT active"),
        ),
        (
            is_leader && request.archive_hook.is_none(),
            "SELECT 'the new version needs a new place in the archive: give --archive-hook with the command that makes it, \
             or with `true` if archive_command does so itself' WHERE current_setting('archive_mode') <> 'off'"
                .into(),
        ),
        (
            is_leader,
            "SELECT format('%s WAL files wait for the archive: fix archive_command, or let it catch up', count(*)) \
             FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready' HAVING min(modification) < now() - interval '10 s'"
                .into(),
        ),
        (
            !is_leader,
            "SELECT 'its replay is delayed or paused: end that, or stop its agent so that it is copied later' \
             WHERE current_setting('recovery_min_apply_delay') <> '0' OR pg_is_in_recovery() AND pg_is_wal_replay_paused()"
                .into(),
        ),
    ]
}

fn advice_for(failure: &str, to: u32) -> String {
    if failure.contains("unrecognized parameter") {
        format!(
            "the installed release of {to} may be older than that of the old version: install the newest one"
        )
    } else {
        "fix that in the database".to_owned()
    }
}

//! Finds what would prevent an upgrade on this member, while its server runs.
//!
//! Each obstacle would fail only after the stop, or lose something without a message. Only the new server knows what it
//! accepts, so it is started. `pg_upgrade --check` passes in cases in which the run fails, so the leader rehearses.

use crate::local::layout::Layout;
use crate::local::programs::{Programs, end_processes};
use crate::local::{
    LocalUpgrader, QUERY_LIMIT_MS, column, free_space, indexes, reports, schema_only_copy,
};
use hathi_dcs::{ClusterView, Deadline, boottime};
use hathi_disk::on_disk;
use hathi_model::upgrade::{Upgrade, UpgradeCheck};
use hathi_pgclient::session::literal;
use hathi_postgres::PostgresSettings;
use hathi_postgres::data_dir::atomic_files::remove_directory;
use hathi_postgres::data_dir::major_version;
use hathi_postgres::subprocess::CancelSwitch;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Time in milliseconds for all that the rehearsal leaves out: the stops and starts, and the work of the standbys.
const UNREHEARSED_MS: u64 = 2_200;

/// Lists the shared libraries that functions of this database need.
const LIBRARIES_QUERY: &str =
    "SELECT DISTINCT probin FROM pg_proc WHERE prolang = 13 AND oid >= 16384";
/// Lists the libraries that the server loads only later: for the archiver, for a logical slot, or for some sessions.
const LATER_LIBRARIES_QUERY: &str = "\
SELECT nullif(current_setting('archive_library', true), '') WHERE current_setting('archive_mode') <> 'off' \
UNION SELECT plugin::text FROM pg_replication_slots \
UNION SELECT nullif(trim(library, ' \"'), '') FROM pg_db_role_setting, unnest(setconfig) setting, \
unnest(string_to_array(substring(setting FROM '^session_preload_libraries=(.*)'), ',')) library";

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
        let (directory, trial) = (self.layout(id).check_space(), self.layout(id).trial());
        end_processes(&directory).await?;
        on_disk(move || remove_directory(&trial).and_then(|()| remove_directory(&directory))).await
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
        for (applies, sql) in server_checks(upgrade, check.from, &settings) {
            if applies {
                check.obstacles.extend(column(&session, &sql).await?);
            }
        }
        check.obstacles.extend(self.check_transfer(upgrade, view).await.err());
        let (relations, data_dir) =
            (schema_only_copy::omitted_relations(self).await?, layout.data.clone());
        let (relations, lacking) = on_disk(move || {
            free_space::obstacles(&data_dir, &relations).map(|lacking| (relations, lacking))
        })
        .await?;
        if !lacking.is_empty() {
            check.obstacles.extend(lacking);
            return Ok(());
        }
        let config_file = settings.config_file();
        check.warnings.extend(on_disk(move || Ok(debian_warning(&config_file))).await?);

        self.remove_check(&upgrade.id).await?;
        let programs = Programs::find(
            settings,
            &upgrade.request,
            layout.check_space(),
            CancelSwitch::default(),
        )
        .await?;
        check.bin_dir = programs.new.display().to_string();
        check.obstacles.extend(self.check_repository(upgrade, &programs).await);
        let new_collations = self.try_new_version(&programs, &layout, to, check).await?;
        let old_collations = indexes::collation_versions(&self.connect(None).await?).await?;
        let mut changes = indexes::library_changes(&old_collations, &new_collations);
        if is_leader {
            changes.extend(indexes::version_changes(check.from, to));
        }
        check.warnings.extend(indexes::warnings(self, changes).await?);
        if is_leader && check.obstacles.is_empty() {
            let (old_dir, new_dir) =
                (layout.check_space().join("old"), layout.check_space().join("new"));
            schema_only_copy::create(self, check.from, relations, &old_dir).await?;
            drop(programs.start_server(&old_dir, "-c ignore_invalid_pages=on").await?);
            programs.stop_server(&old_dir).await?;
            programs.create_cluster(self, &new_dir, None).await?;
            let began = boottime();
            let work_dir = layout.check_space();
            // Without that option pg_upgrade deletes the lists of its warnings.
            let upgraded =
                programs.upgrade(&old_dir, &new_dir, &work_dir.join("bundle"), &["--retain"]).await;
            let (_, output) = upgraded
                .map_err(|why| format!("in the rehearsal {why}; {}", advice_for(&why, to)))?;
            check.predicted_ms = Some(boottime().since(began) + UNREHEARSED_MS);
            check
                .warnings
                .extend(on_disk(move || Ok(reports::warnings(&output, &work_dir))).await?);
        }
        Ok(())
    }

    /// Returns why the repository would not take the WAL of the new version, as when the tool is too old.
    async fn check_repository(&self, upgrade: &Upgrade, programs: &Programs) -> Option<String> {
        let mut settings = PostgresSettings::clone(&self.postgres.settings());
        settings.bin_dir = Some(programs.new.clone());
        let is_own = |id: &str| id == upgrade.system_id;
        let why =
            hathi_postgres::repository::check(settings.repository.as_ref()?, &settings, is_own)
                .await
                .err()?;
        Some(format!(
            "with the new version, {}; see whether the tool supports that version",
            why.what
        ))
    }

    /// Starts an empty cluster of the new version with this member's configuration, and adds what it lacks to `check`.
    async fn try_new_version(
        &self,
        programs: &Programs,
        layout: &Layout,
        to: u32,
        check: &mut UpgradeCheck,
    ) -> Result<indexes::CollationVersions, String> {
        let (mut extensions, mut libraries) = (BTreeSet::new(), BTreeSet::new());
        for database in self.databases().await? {
            let session = self.connect(Some(&database)).await?;
            extensions.extend(column(&session, "SELECT extname FROM pg_extension").await?);
            libraries.extend(column(&session, LIBRARIES_QUERY).await?);
        }
        libraries.extend(column(&self.connect(None).await?, LATER_LIBRARIES_QUERY).await?);
        let directory = layout.trial();
        programs.create_cluster(self, &directory, None).await?;
        programs.configure(&layout.data, &directory).await?;
        // The operator knows the files by their real place.
        let (copy, real) = (directory.display().to_string(), layout.data.display().to_string());
        let refusal = |why: String| {
            format!(
                "PostgreSQL {to} refuses the configuration, so fix that: {}",
                why.replace(&copy, &real)
            )
        };
        let mut refused = programs.try_configuration(&directory).await.map_err(refusal)?;
        let untried =
            rules_of_other_roles(&self.postgres.settings(), &self.postgres.settings_in_each_role());
        if untried.iter().any(|lines| !lines.is_empty()) {
            let lines = programs.try_access_rules(&directory, untried).await.map_err(refusal)?;
            // The number of such a line and its file mean nothing to the operator.
            refused.extend(lines.iter().filter_map(|line| line.split_once(" (")).map(
                |(_, rest)| {
                    format!("a line of postgresql.pg_hba or pg_ident for another role ({rest}")
                },
            ));
        }
        check.obstacles.extend(refused.into_iter().map(refusal));
        let session = programs.start_server(&directory, "").await.map_err(refusal)?;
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
        check.obstacles.extend(obstacles);
        let collations = indexes::collation_versions(&session).await?;
        drop(session);
        programs.stop_server(&directory).await.map(|()| collations)
    }
}

/// Returns the lines of pg_hba.conf and of pg_ident.conf that the member gets when its role changes. Even a lone primary
/// starts as a standby after a crash. Lines that name a file are left out, because they are tried in another directory.
fn rules_of_other_roles(
    own: &PostgresSettings,
    roles: &[Arc<PostgresSettings>],
) -> [Vec<String>; 2] {
    let names_file = |line: &String| {
        line.trim_start().starts_with("include")
            || line.split([' ', '\t', ',']).any(|word| word.starts_with('@'))
    };
    let untried = |mut lists: BTreeSet<&Vec<String>>, in_use: &Vec<String>| -> Vec<String> {
        lists.retain(|list| *list != in_use);
        lists.into_iter().flatten().filter(|line| !names_file(line)).cloned().collect()
    };
    [
        untried(roles.iter().map(|role| &role.pg_hba).collect(), &own.pg_hba),
        untried(roles.iter().map(|role| &role.pg_ident).collect(), &own.pg_ident),
    ]
}

/// Warns if Debian's tools take the upgraded data for a cluster of the old version.
fn debian_warning(config_file: &std::path::Path) -> Option<String> {
    hathi_postgres::adopt::is_listed_by_debian(config_file).then(|| {
        format!(
            "Do not purge the old package, and do not run pg_dropcluster: Debian's tools would delete the upgraded data while {} \
             exists. \"Make a cluster of a running server\" in the book says how to move it.",
            config_file.display()
        )
    })
}

/// Returns queries whose rows are obstacles, each with whether it applies to this member.
fn server_checks(upgrade: &Upgrade, from: u32, settings: &PostgresSettings) -> [(bool, String); 6] {
    let (request, is_leader) = (&upgrade.request, upgrade.leader == settings.name);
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
            // The new cluster has another system identifier, and its WAL files repeat the names of the old ones.
            is_leader && request.archive_hook.is_none() && settings.repository.is_none(),
            "SELECT 'the new version needs a new place in the archive: give --archive-hook with the command that makes it, \
             or with `true` if archive_command does so itself' WHERE current_setting('archive_mode') <> 'off'"
                .into(),
        ),
        (
            is_leader,
            "SELECT format('%s WAL files wait for the archive: fix archive_command, or let it catch up', count(*)) \
             FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready' AND current_setting('archive_mode') <> 'off' \
             HAVING min(modification) < now() - interval '10 s'"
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rules_of_other_roles_are_tried_once() {
        let role = |lines: &[&str]| {
            let mut settings = PostgresSettings::new("a", "main", "/data", 5432);
            settings.pg_hba = lines.iter().map(|line| (*line).to_owned()).collect();
            Arc::new(settings)
        };
        let primary = role(&["local all all peer"]);
        let standby = role(&["host all a ::/0 radius", "include more", "local all a,@staff peer"]);
        let [hba, ident] =
            rules_of_other_roles(&primary, &[primary.clone(), standby.clone(), standby]);
        assert_eq!(hba, ["host all a ::/0 radius"]);
        assert!(ident.is_empty());
    }

    #[test]
    fn a_cluster_of_debian_is_warned_of_the_purge() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("postgresql.conf");
        assert_eq!(debian_warning(&file), None);
        std::fs::write(dir.path().join("start.conf"), "manual").unwrap();
        assert!(debian_warning(&file).unwrap().contains("purge"));
    }
}

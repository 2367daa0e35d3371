//! The work on the data directory for a restore of the whole cluster.
//!
//! The recovery itself is that of a custom bootstrap, in the module `restore`.

use crate::bootstrap::{Bootstrapper, restore_check};
use crate::repository::{self, BackupError, Wanted};
use hathi_config::{REPOSITORY_METHOD, Repository, ToolAction};
use hathi_dcs::{Deadline, Role, State};
use hathi_disk::remove;
use hathi_model::cluster_history::ClusterHistory;
use hathi_model::effects::PgError;
use hathi_model::restore::{RestoreCheck, RestoreTarget};
use hathi_model::task::RestoreWork;
use hathi_postgres_data_dir::atomic_files::{mode_for, remove_tree, replace};
use hathi_postgres_data_dir::blocking::run_blocking_until;
use hathi_postgres_data_dir::restore_progress::{self, RestoreStep};
use hathi_postgres_data_dir::{
    major_version, old_data, replaced_data, second_copy, unfinished_copy, upgraded_data, wal_link,
};
use hathi_postgres_formats::file_bytes;
use hathi_postgres_formats::included_files::name;
use hathi_postgres_server::state::role_on_disk;
use hathi_postgres_settings::postgresql_conf::{
    RecoverySettings, cleaned_auto_conf, quote, recovery_parameters,
};
use hathi_postgres_settings::{CustomBootstrap, PostgresSettings};
use std::io;
use std::path::Path;
use std::sync::Arc;

const OPERATION: &str = "restore";
/// Replaces `{time}` in a restore without one. It selects the latest backup, and is no target of the recovery.
/// pgBackRest 2.45 finds no backup for a much later year.
const END_OF_ARCHIVE: &str = "2037-12-31 00:00:00+00";

impl Bootstrapper {
    /// Checks the directories and the room, and with a `target` also the method. Changes nothing.
    pub async fn check_restore(
        &self,
        id: &str,
        target: Option<&RestoreTarget>,
        by: Deadline,
    ) -> RestoreCheck {
        let (settings, id, target) = (self.server.settings(), id.to_owned(), target.cloned());
        let missing_majors = self.server.active_settings.missing_majors(by).await;
        let measure_by = Deadline::in_ms(by.left().as_millis() as u64 / 2);
        let check = run_blocking_until(by, move || {
            let is_own = |target: &&RestoreTarget| repository_for(&settings, target).is_none();
            let method = target
                .as_ref()
                .filter(is_own)
                .map(|it| find_method(&settings.bootstrap.methods, it));
            let method = method.transpose()?;
            method.as_ref().map(check_program).transpose()?;
            let places = old_data::check(&settings.data_dir, &id)?;
            second_copy::check_room(&settings.data_dir, 0, measure_by)?;
            Ok(RestoreCheck::Ready {
                old_data: places.iter().map(|place| place.display().to_string()).collect(),
                missing_majors,
                method: method.map(|it| it.name).or(target.map(|_| REPOSITORY_METHOD.into())),
            })
        });
        let late = || Err("its disk does not answer: run the command again".to_owned());
        check.await.unwrap_or_else(late).unwrap_or_else(RestoreCheck::Refused)
    }

    pub async fn do_restore_work(&self, work: &RestoreWork) -> Result<(), PgError> {
        let _busy = self.server.mark_busy();
        let settings = self.server.settings();
        // The cycle has stopped every server but the recovering one of an earlier agent.
        if let Some(left) = self.supervisor.find_postmaster().await {
            self.stop_recovered_server(&left).await?;
        }
        self.copy_target.end_earlier_method(&settings.data_dir).await?;
        let operations = self.server.active_settings.operations();
        let make_room = move |data_dir: &Path| {
            upgraded_data::make_room(data_dir, &operations);
            replaced_data::settle(data_dir)
        };
        self.data_dir.change(OPERATION, make_room).await?;
        let result = match work.clone() {
            RestoreWork::Recover { id, target, history } => {
                self.server.set_bootstrapping(true);
                let recovered = self.recover_backup(&settings, id, &target, history).await;
                self.server.set_bootstrapping(false);
                // A failure must leave no server behind: the cycle would take it for the cluster's.
                if let Some(left) = self.supervisor.find_postmaster().await {
                    self.stop_recovered_server(&left).await?;
                }
                recovered
            }
            RestoreWork::Undo { id } => self.undo_restore(id).await,
            RestoreWork::Finish => {
                self.prepare_archive().await;
                self.data_dir.change(OPERATION, |dir| old_data::mark_begun(dir, None)).await
            }
            RestoreWork::SetAside { id } => {
                self.copy_target.preserve_own_files(&settings).await;
                // An operator may have put a copy of the old data back.
                let work = move |dir: &Path| set_aside(dir, &old_data::unused_id(dir, id)?);
                self.data_dir.change(OPERATION, work).await
            }
        };
        self.server.active_settings.select_programs(None).await;
        self.copy_target.set_preserved_bootstrap(None);
        self.server.set_state(State::Stopped);
        self.server.set_role(self.data_dir.change(OPERATION, |dir| Ok(role_on_disk(dir))).await?);
        result
    }

    async fn undo_restore(&self, id: String) -> Result<(), PgError> {
        self.data_dir.change(OPERATION, move |dir: &Path| old_data::put_back(dir, &id)).await?;
        // The old data have the user's own files, so the saved ones would only grow stale.
        self.copy_target.forget_own_files().await?;
        self.data_dir.change(OPERATION, |dir| old_data::mark_begun(dir, None)).await
    }

    async fn choose_method(
        &self,
        settings: &PostgresSettings,
        target: &RestoreTarget,
        history: &ClusterHistory,
    ) -> Result<CustomBootstrap, BackupError> {
        let Some(repository) = repository_for(settings, target) else {
            let target = restore_check::target_for_method(target, history);
            return Ok(find_method(&settings.bootstrap.methods, &target)?);
        };
        let (operations, major) =
            (self.server.active_settings.operations(), repository::major_of(settings).await?);
        let range = repository::find_range(
            repository,
            &Wanted::for_restore(target, history, &operations, major),
        )
        .await?;
        let fetch = repository.command(ToolAction::FetchWal, &settings.data_dir, None);
        Ok(CustomBootstrap {
            command: repository::restore_command_line(repository, &range, &settings.data_dir),
            no_params: true,
            recovery_conf: Some([("restore_command".to_owned(), fetch)].into()),
            ..CustomBootstrap::default()
        })
    }

    /// Replaces the data by a recovered backup. Steps that an earlier agent finished are not repeated.
    async fn recover_backup(
        &self,
        settings: &Arc<PostgresSettings>,
        id: String,
        target: &RestoreTarget,
        history: Box<ClusterHistory>,
    ) -> Result<(), PgError> {
        let method = self.choose_method(settings, target, &history).await;
        let mut method = method.map_err(|why| PgError::failed(OPERATION, why.into_line()))?;
        self.server.set_state(State::CustomBootstrap);
        self.server.set_role(Role::Uninitialized);
        self.copy_target.preserve_own_files(settings).await;
        let begun = id.clone();
        let needs_command = self.data_dir.change(OPERATION, move |data_dir| {
            old_data::mark_begun(data_dir, Some(&begun))?;
            set_aside(data_dir, &begun)?;
            // Without a record the command did not end, and what it left has no target.
            let is_partial = restore_progress::unfinished(data_dir).is_none()
                || unfinished_copy::is_marked(data_dir);
            if is_partial {
                wal_link::remember(data_dir);
                remove_tree(data_dir)?;
            }
            Ok(is_partial)
        });
        if needs_command.await? {
            self.run_custom(settings, &method).await?;
            // The configuration is that of the backup, and its certificate may be another member's.
            self.copy_target.restore_own_files(settings, |own, _| own.restore_others()).await?;
            let (settings, method, target) = (settings.clone(), method.clone(), target.clone());
            let control = self.data_dir.control_file(Deadline::in_ms(60_000)).await;
            let old_dir = old_data::place(&settings.data_dir, &id);
            let record = move |data_dir: &Path| {
                write_target(&settings, &method, &target)?;
                restore_check::prepare(data_dir, &old_dir, control.as_ref(), &target, &history)?;
                unfinished_copy::finish(data_dir)?;
                wal_link::link_again(data_dir)?;
                restore_progress::record(data_dir, RestoreStep::Restored)
            };
            self.data_dir.change(OPERATION, record).await?;
        }
        self.select_programs_of_backup().await?;
        let settings = &self.server.settings();
        method.keep_existing_recovery_conf = true;
        self.recover_with_log(settings, &method).await?;
        let finish = move |data_dir: &Path| {
            old_data::mark_origin(data_dir, &id)?;
            restore_progress::remove_record(data_dir)
        };
        self.copy_target.forget_own_files().await?;
        self.data_dir.change(OPERATION, finish).await
    }
}

fn set_aside(data_dir: &Path, id: &str) -> io::Result<()> {
    old_data::set_aside(data_dir, id)?;
    let place = old_data::place(data_dir, id);
    tracing::warn!(
        "the data from before the restore are in {}; delete them when they are no longer needed",
        place.display()
    );
    Ok(())
}

/// Returns the repository, unless the operator has named another method.
fn repository_for<'a>(
    settings: &'a PostgresSettings,
    target: &RestoreTarget,
) -> Option<&'a Repository> {
    settings
        .repository
        .as_ref()
        .filter(|_| target.method.as_ref().is_none_or(|it| it == REPOSITORY_METHOD))
}

/// Returns the method of this restore, with the target in the place of `{time}`, `{timeline}` and `{backup}`.
fn find_method(
    methods: &[CustomBootstrap],
    target: &RestoreTarget,
) -> Result<CustomBootstrap, String> {
    let is_named =
        |it: &&CustomBootstrap| target.method.as_ref().is_none_or(|name| *name == it.name);
    let mut method = match methods.iter().filter(is_named).collect::<Vec<_>>()[..] {
        [only] => only.clone(),
        [] => {
            let name = target.method.as_deref().unwrap_or("METHOD");
            return Err(format!(
                "its file has no section bootstrap.{name} with a command: add one and reload, or name another member \
                 with --member"
            ));
        }
        ref several => {
            let names: Vec<&str> = several.iter().map(|method| method.name.as_str()).collect();
            return Err(format!("it has the methods {}: name one with --method", names.join(", ")));
        }
    };
    for (option, value, default) in [
        ("time", target.time_text(), END_OF_ARCHIVE),
        ("timeline", target.timeline.clone(), "latest"),
        ("backup", target.backup.clone(), "latest"),
    ] {
        let placeholder = format!("{{{option}}}");
        let arguments = method.arguments.iter_mut().map(|(_, value)| value);
        let texts = arguments.chain([&mut method.command]);
        let texts: Vec<_> = texts.filter(|text| text.contains(&placeholder)).collect();
        let name = &method.name;
        if texts.is_empty() && option == "backup" && value.is_some() {
            return Err(format!(
                "bootstrap.{name} has no {placeholder}: add it, or leave --backup out"
            ));
        }
        for text in texts {
            *text = text.replace(&placeholder, value.as_deref().unwrap_or(default));
        }
    }
    Ok(method)
}

/// Checks that the program of a method exists. Blocks on the disk.
fn check_program(method: &CustomBootstrap) -> Result<(), String> {
    let words = shell_words::split(&method.command).unwrap_or_default();
    let program = words.first().map_or("", String::as_str);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut directories = std::env::split_paths(&path).chain([".".into()]);
    if directories.any(|directory| directory.join(program).is_file()) {
        return Ok(());
    }
    let name = &method.name;
    Err(format!("the program {program:?} of bootstrap.{name}.command is not found: install it"))
}

/// Writes all recovery settings to postgresql.auto.conf, and asks for an archive recovery. That ends on a new timeline,
/// so the restored cluster overwrites nothing in the archive.
fn write_target(
    settings: &PostgresSettings,
    method: &CustomBootstrap,
    target: &RestoreTarget,
) -> io::Result<()> {
    let data_dir = &settings.data_dir;
    let (file, signal) = (data_dir.join("postgresql.auto.conf"), data_dir.join("recovery.signal"));
    let text = auto_conf(settings, method, target, &file_bytes::read(&file)?);
    replace(&file, &text, mode_for(data_dir, &file))?;
    remove(&data_dir.join("standby.signal"))?;
    replace(&signal, b"", mode_for(data_dir, &signal))
}

/// Returns postgresql.auto.conf for the recovery. `left`: the file that the command left. The last line of a name counts.
fn auto_conf(
    settings: &PostgresSettings,
    method: &CustomBootstrap,
    target: &RestoreTarget,
    left: &[u8],
) -> Vec<u8> {
    let line = |name: &str, value: &str| format!("{name} = '{}'", quote(value)).into_bytes();
    let of_standbys = settings.recovery_conf.get("restore_command").map(String::as_str);
    // PostgreSQL demands a command, also for a backup that has all its WAL.
    let fetch = of_standbys.or((!method.keep_existing_recovery_conf).then_some("false"));
    let mut lines = Vec::from_iter(fetch.map(|command| line("restore_command", command)));
    if method.keep_existing_recovery_conf {
        lines.extend(file_bytes::lines(left).map(<[u8]>::to_vec));
    } else {
        let cleaned = cleaned_auto_conf(left);
        lines.extend(file_bytes::lines(cleaned.as_deref().unwrap_or(left)).map(<[u8]>::to_vec));
        let given = RecoverySettings::Explicit(method.recovery_conf.clone().unwrap_or_default());
        let given = recovery_parameters(settings, &given, major_version(&settings.data_dir));
        lines.extend(given.iter().map(|(name, value)| line(name, value)));
    }
    lines.retain(|line| {
        name(line) != "recovery_target_time"
            || !String::from_utf8_lossy(line).contains(END_OF_ARCHIVE)
    });
    if let Some((parameter, value)) = target.parameter() {
        // PostgreSQL refuses two kinds of targets.
        let is_other = |kind: &str| ["", "_lsn", "_name", "_time", "_xid"].contains(&kind);
        lines.retain(|line| !name(line).strip_prefix("recovery_target").is_some_and(is_other));
        lines.push(line(parameter, &value));
    }
    lines.extend(target.timeline.iter().map(|timeline| line("recovery_target_timeline", timeline)));
    lines.push(line("recovery_target_action", "promote"));
    file_bytes::join(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_noon() -> RestoreTarget {
        RestoreTarget { time: "2026-08-01T12:00:00Z".parse().ok(), ..RestoreTarget::default() }
    }

    #[test]
    fn the_method_gets_the_target() {
        let method = |name: &str, command: &str| CustomBootstrap {
            name: name.into(),
            command: command.into(),
            ..CustomBootstrap::default()
        };
        let methods = [method("a", "a '{time}' {timeline} {backup}"), method("b", "b")];
        let named = |name: &str| RestoreTarget { method: Some(name.into()), ..at_noon() };
        for (methods, target, expected) in [
            (&methods[..1], at_noon(), "a '2026-08-01 12:00:00+00' latest latest"),
            (&methods[..], RestoreTarget { backup: Some("x".into()), ..named("a") }, "latest x"),
            (
                &methods[..],
                RestoreTarget { backup: Some("x".into()), ..named("b") },
                "--backup out",
            ),
            (&methods[..], at_noon(), "a, b: name one with --method"),
            (&methods[..], named("c"), "no section bootstrap.c"),
            (&methods[..1], RestoreTarget::default(), END_OF_ARCHIVE),
        ] {
            let found = find_method(methods, &target).map_or_else(|why| why, |it| it.command);
            assert!(found.contains(expected), "{found}");
        }
        assert!(check_program(&method("a", "sh -c true")).is_ok());
        assert!(check_program(&method("a", "/no/such/program")).is_err());
    }

    /// The time of the command replaces the target that the tool or the file gives.
    #[test]
    fn the_time_replaces_every_other_target() {
        let settings = PostgresSettings::new("a", "demo", Path::new("/nowhere"), 5432);
        let left = "work_mem = '1MB'\nrestore_command = 'tool'\nrecovery_target = immediate\n";
        let end =
            "recovery_target_time = '2026-08-01 12:00:00+00'\nrecovery_target_action = 'promote'\n";
        for (keep_existing_recovery_conf, expected) in [
            (true, "work_mem = '1MB'\nrestore_command = 'tool'\n"),
            (false, "restore_command = 'false'\nwork_mem = '1MB'\n"),
        ] {
            let method = CustomBootstrap {
                keep_existing_recovery_conf,
                recovery_conf: Some([("recovery_target_name".into(), "x".into())].into()),
                ..CustomBootstrap::default()
            };
            assert_eq!(
                auto_conf(&settings, &method, &at_noon(), left.as_bytes()),
                format!("{expected}{end}").as_bytes()
            );
        }
    }
}

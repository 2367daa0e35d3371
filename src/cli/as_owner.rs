//! The one place where a command that root has started becomes the owner of its configuration. `main` calls it before
//! the command runs, reads or writes anything that the configuration names.

use super::{CliCommand, environment};
use anyhow::{Context, bail};
use hathi_config::{Environment, NamedPaths};
use hathi_ctl::CtlArguments;
use hathi_process::owner::{self, User};
use hathi_route::settings::PgbouncerSettings;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use std::path::{Path, PathBuf};

/// What a command does with its configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Purpose {
    /// It is a service, or a part of one. It writes files, and reads the configuration again later.
    Serve,
    /// It runs PostgreSQL's programs.
    Check,
    /// It sends requests at most.
    #[default]
    Ask,
}

/// The files of one command.
#[derive(Debug, Default)]
pub struct CommandFiles {
    purpose: Purpose,
    /// A file or a directory. `None`: the environment alone.
    configuration: Option<PathBuf>,
    /// The configuration of another DCS. It counts among the other paths, and so do its files of secrets.
    second_configuration: Option<PathBuf>,
    /// Further paths on which the command acts. They choose the user if the configuration does not.
    others: Vec<PathBuf>,
    /// Files of the operator, which the new user need not be able to read.
    inputs: Vec<PathBuf>,
    /// The configuration may be a file that is not in its place yet, and has its future owner.
    may_be_draft: bool,
}

impl CommandFiles {
    fn new(purpose: Purpose, configuration: Option<&Path>) -> Self {
        Self { purpose, configuration: configuration.map(Path::to_owned), ..Self::default() }
    }

    /// Lists the files of a command, or without one of the agent with the file `of_agent`. `None`: the command has no
    /// configuration. The default file of `hathi ctl` must have been found.
    pub fn of(command: Option<&CliCommand>, of_agent: Option<&Path>) -> Option<Self> {
        use Purpose::{Ask, Check, Serve};
        let Some(command) = command else { return Some(Self::new(Serve, of_agent)) };
        Some(match command {
            CliCommand::Ctl(arguments) => return Self::of_ctl(arguments),
            CliCommand::ValidateConfig(args) => {
                Self { may_be_draft: true, ..Self::new(Check, args.config.as_deref()) }
            }
            CliCommand::RenewCertificate(args) => Self::new(Serve, Some(&args.config)),
            // Root leaves the node's file to the steps.
            CliCommand::SetFloatingAddress(args) if args.step.is_none() => return None,
            CliCommand::SetFloatingAddress(args) => Self::new(Serve, Some(&args.config)),
            CliCommand::Fence(args) => Self::new(Serve, args.config.as_deref()),
            CliCommand::Witness(args) => {
                Self::new(if args.check { Ask } else { Serve }, args.config.as_deref())
            }
            CliCommand::Replay(args) if args.file.as_os_str() == "-" => return None,
            CliCommand::Replay(args) => Self::new(Ask, Some(&args.file)),
            CliCommand::Route(args) => {
                let source = Path::new(&args.source);
                match args.config {
                    None => Self {
                        others: vec![PgbouncerSettings::default().databases_file],
                        ..Self::new(Serve, Some(source))
                    },
                    Some(_) if source.is_file() => Self::new(Ask, Some(source)),
                    // The argument is an address, unless a file of that name is created meanwhile.
                    Some(_) => Self { others: vec![source.to_owned()], ..Self::new(Ask, None) },
                }
            }
            CliCommand::Init(args) if args.backup_step.is_some() => Self::new(Check, None),
            // These make a configuration. The demo becomes its own user, and the others write each file
            // as the owner of its directory.
            CliCommand::Init(_)
            | CliCommand::GenerateConfig(_)
            | CliCommand::GenerateSampleConfig(_)
            | CliCommand::Demo(_) => return None,
        })
    }

    fn of_ctl(arguments: &CtlArguments) -> Option<Self> {
        let files = arguments.files()?;
        let purpose = if files.runs_postgres { Purpose::Check } else { Purpose::Ask };
        Some(Self {
            second_configuration: files.second_configuration,
            inputs: files.inputs,
            ..Self::new(purpose, files.configuration.as_deref())
        })
    }

    /// Becomes the user who can change the configuration. If only root can, becomes the user who can change what it
    /// names. Does nothing unless this process is root's.
    ///
    /// # Errors
    /// One line for the operator. The command must not run then.
    ///
    /// # Safety
    /// The process has only one thread.
    pub unsafe fn become_owner(&self) -> anyhow::Result<()> {
        if !owner::is_root() {
            return Ok(());
        }
        let path = self.configuration.as_deref();
        let of_draft = path.filter(|_| self.may_be_draft).and_then(owner::read_ahead_draft);
        let is_draft = of_draft.is_some();
        let of_file = match path.filter(|_| !is_draft) {
            Some(path) => {
                owner::owner_of(&parts_of(path)).with_context(|| path.display().to_string())?
            }
            None => of_draft,
        };
        // Root may check a file that is not in its place yet. A service has to read its file again.
        let is_read_ahead = of_file.is_none()
            && self.purpose != Purpose::Serve
            && path.is_some_and(|path| !path.is_dir());
        path.into_iter()
            .filter(|_| is_read_ahead)
            .flat_map(parts_of)
            .for_each(|it| owner::read_ahead(&it));
        self.second_configuration.iter().for_each(|file| owner::read_ahead(file));
        let Some(user) = of_file.or_else(|| self.owner_of_named_paths()) else { return Ok(()) };
        self.inputs.iter().for_each(|input| owner::read_ahead(input));
        let name = user.name.clone();
        // SAFETY: the caller has only one thread.
        unsafe { owner::become_user(user) }.with_context(|| {
            format!("root cannot become the user {name}, who can change the configuration or what it names; run this command as that user")
        })?;
        if self.purpose == Purpose::Serve {
            // The guard is started through the agent's entry in /proc.
            set_dumpable_behavior(DumpableBehavior::Dumpable).context("prctl")?;
        }
        if let Some(path) = path.filter(|_| !is_read_ahead && !is_draft).map(owner::resolve)
            && access(&path, Access::READ_OK) == Err(Errno::ACCESS)
        {
            bail!(
                "{}: the user {name} may not read it, and root acts as that user, who can change its directory or what it names; \
                 give the file to {name}, in a directory that this user may enter",
                path.display()
            );
        }
        Ok(())
    }

    /// Returns the user for a configuration that only root can change: the owner of the first named path that has one.
    /// `None`: the command remains root.
    fn owner_of_named_paths(&self) -> Option<User> {
        let NamedPaths { postgres, read, written } =
            hathi_config::named_paths(self.configuration.as_deref(), &environment());
        let written = written.iter().filter(|_| self.purpose == Purpose::Serve);
        let second = self.second_configuration.iter().flat_map(|file| {
            let secrets = hathi_config::named_paths(Some(file), &Environment::new()).read;
            [file.clone()].into_iter().chain(secrets)
        });
        let others: Vec<PathBuf> = second.chain(self.others.iter().cloned()).collect();
        // Where several users can write, one of them must not choose which other one root becomes.
        let owner_of = |path: &PathBuf| {
            owner::owner_of(&[path]).unwrap_or_else(|_| Some(User::postgres_or_nobody()))
        };
        let user = postgres.iter().chain(written).chain(&read).chain(&others).find_map(owner_of);
        // The dynamic configuration can name programs, too.
        user.or_else(|| {
            (self.purpose == Purpose::Check && !postgres.is_empty()).then(User::postgres_or_nobody)
        })
    }
}

/// Lists the paths that make up a configuration. Those of a directory include one for the files that could be added.
fn parts_of(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(path) else {
        return [path.to_owned()].into_iter().chain(hathi_config::local_file(path)).collect();
    };
    let files = entries
        .flatten()
        .map(|entry| entry.path())
        .filter(|file| hathi_config::has_yaml_extension(file));
    [path.to_owned(), path.join("*.yml")].into_iter().chain(files).collect()
}

//! `hathi ctl`: the operator's command line, with the commands, texts and exit codes of `patronictl`.
//!
//! ```text
//!  arguments ─► Context ─► Cluster ─► dyn Dcs          (the store, or the REST API of a member)
//!                 │   └──► MemberClient ─► REST API of each member
//!                 ├──► commands/*: one file per command, on top of model/*, reports/* and operations/*
//!                 └──► Console, output/*: lines, questions, tables, JSON, YAML
//! ```
//! This crate never starts an agent, decides about leadership, or has a client of its own for a DCS or for HTTP.

mod commands;
mod connection;
pub mod console;
mod doctor;
mod help;
mod model;
mod operations;
mod options;
mod outcome;
mod output;
mod plan;
mod reports;

use commands::CtlCommand;
use connection::Context;
pub use connection::node_files;
pub use console::Console;
use help::GroupedHelp;
pub use model::copy_progress;
pub use model::drivers::{Driver, Target, with_owner};
pub use model::schedule::parse_restore_time;
use options::GlobalOptions;
use outcome::{CtlError, Outcome};
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// `hathi ctl`, and `patronictl` if the program is called so.
#[derive(Clone, Debug, clap::Args)]
// Of an option that is given twice the last value counts, as in `patronictl`.
#[command(subcommand_required = true, arg_required_else_help = true, args_override_self = true)]
#[command(with_groups())]
pub struct CtlArguments {
    #[command(flatten)]
    global: GlobalOptions,
    #[command(subcommand)]
    command: CtlCommand,
}

impl CtlArguments {
    /// True if log lines on stderr would destroy what the command draws. Such a command shows the errors itself.
    pub fn draws_on_terminal(&self) -> bool {
        matches!(self.command, CtlCommand::Top(_)) && std::io::stderr().is_terminal()
    }

    /// Names the default file, unless the options name one. This happens once, and for the user who started the command,
    /// so that the file that is read is the one whose owner was found.
    pub fn find_default_file(&mut self, mut matches: &clap::ArgMatches) {
        while let Some((_, inner)) = matches.subcommand() {
            matches = inner;
        }
        let values = ["cluster_name", "cluster_names"]
            .map(|id| matches.try_get_many::<String>(id).ok().flatten());
        let clusters = Vec::from_iter(values.into_iter().flatten().flatten());
        let named = self.global.config_file.take().filter(|file| !file.as_os_str().is_empty());
        if self.command.files().is_some() {
            let reads_all = matches!(self.command, CtlCommand::Clusters(_));
            let of_node = || node_files::choose(&self.global, &clusters).filter(|_| !reads_all);
            self.global.config_file = named.or_else(node_files::of_user).or_else(of_node);
        }
    }

    /// Lists the files of the command; `None` if it needs no configuration.
    pub fn files(&self) -> Option<CtlFiles> {
        Some(CtlFiles { configuration: self.global.config_file.clone(), ..self.command.files()? })
    }
}

/// The files that a command reads, for the choice of its user.
#[derive(Clone, Debug, Default)]
pub struct CtlFiles {
    /// `None`: the options and the environment alone.
    pub configuration: Option<PathBuf>,
    /// The configuration of another DCS.
    pub second_configuration: Option<PathBuf>,
    /// Files with data, such as SQL.
    pub inputs: Vec<PathBuf>,
    /// The command runs PostgreSQL's programs, if the configuration is that of a node.
    pub runs_postgres: bool,
}

/// The command line of a link called `patronictl` or `hathictl`.
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "patronictl", version, about = "Shows and controls a PostgreSQL cluster")]
pub struct LinkedProgram {
    #[command(flatten)]
    pub arguments: CtlArguments,
}

/// True if the program was started by a name that means `hathi ctl`.
pub fn is_called_by(program: &std::ffi::OsStr) -> bool {
    let name = std::path::Path::new(program).file_name().and_then(|name| name.to_str());
    matches!(name, Some("patronictl" | "hathictl"))
}

/// Runs one command. Everything that goes wrong is one line on stderr.
///
/// `program` returns the definition of the command line of `hathi`, of which this crate knows only its own part.
/// `refusal` is the reason why the command must not run, which is reported like a wrong configuration.
pub fn run(
    arguments: CtlArguments,
    program: fn() -> clap::Command,
    refusal: Option<String>,
) -> ExitCode {
    let console = Console::new(arguments.global.json);
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(why) => return console.finish(Err(CtlError::refused(format!("no runtime: {why}")))),
    };
    let may_repeat = matches!(
        arguments.command,
        CtlCommand::List(_) | CtlCommand::Topology(_) | CtlCommand::Query(_)
    );
    let result = runtime.block_on(async {
        tokio::select! {
            biased;
            result = run_command(&console, arguments, program, refusal) => result,
            () = console.wait_for_stdout_error(), if may_repeat => Ok(Outcome::Done),
            () = wait_for_interrupt(&console) => Err(CtlError::Aborted),
        }
    });
    // A question that is still open reads stdin on a thread of its own, which nothing can end.
    runtime.shutdown_timeout(Duration::ZERO);
    console.finish(result)
}

/// Waits for Ctrl-C that is not meant for an editor or a pager.
async fn wait_for_interrupt(console: &Console) {
    while tokio::signal::ctrl_c().await.is_ok() && console.is_terminal_released() {}
}

async fn run_command(
    console: &Console,
    arguments: CtlArguments,
    program: fn() -> clap::Command,
    refusal: Option<String>,
) -> Result<Outcome, CtlError> {
    let context = connection::check_config_file(&arguments.global).and_then(|()| match refusal {
        Some(why) => Err(CtlError::refused(why)),
        None => Context::new(console, &arguments.global, program),
    });
    let context = match (context, &arguments.command) {
        (Ok(context), _) => context,
        // For monitoring, 1 would mean that the cluster was examined.
        (Err(error), CtlCommand::Health(_) | CtlCommand::Clusters(_) | CtlCommand::Doctor(_)) => {
            console.print_notice(format!("Error: {error}"));
            let is_doctor = matches!(arguments.command, CtlCommand::Doctor(_));
            return Ok(Outcome::Finding(if is_doctor { 2 } else { 3 }));
        }
        (Err(error), _) => return Err(error),
    };
    arguments.command.run(&context).await
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    /// A URL may contain a password, which is why it stands in a variable.
    #[test]
    fn the_help_shows_no_url_of_the_environment() {
        let command = super::LinkedProgram::command();
        let urls =
            command.get_arguments().filter(|option| option.get_id().as_str().ends_with("url"));
        assert_eq!(urls.map(clap::Arg::is_hide_env_values_set).collect::<Vec<_>>(), [true; 2]);
    }
}

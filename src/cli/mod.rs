//! The commands. Each parses its arguments, does one thing, and reports what went wrong.

#[cfg(test)]
mod advice_test;
pub mod agent;
pub mod as_owner;
pub(crate) mod checks;
mod configuration_file;
pub mod demo;
pub mod fence;
pub mod generate_config;
pub mod generate_sample_config;
pub mod init;
mod installation;
mod log_format;
mod log_queue;
mod log_repeats;
pub mod logging;
pub mod replay;
pub mod route;
pub mod validate_config;
pub mod witness;

use std::path::PathBuf;

/// Keeps a PostgreSQL cluster available: one agent beside each server.
#[derive(Debug, clap::Parser)]
#[command(name = "hathi", version, args_conflicts_with_subcommands = true)]
pub struct Hathi {
    #[command(subcommand)]
    pub command: Option<CliCommand>,
    /// The YAML file (or directory of files) of this node. Without it the PATRONI_* variables are
    /// the configuration.
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub patroni: PatroniOptions,
}

/// Three commands as options, for scripts that were written for `patroni`.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Commands as patroni spells them")]
pub struct PatroniOptions {
    /// The command validate-config
    #[arg(long, conflicts_with = "generates")]
    validate_config: bool,
    /// The command generate-config
    #[arg(long, group = "generates")]
    generate_config: bool,
    /// The command generate-sample-config
    #[arg(long, group = "generates")]
    generate_sample_config: bool,
    /// See generate-config
    #[arg(long, requires = "generate_config")]
    dsn: Option<String>,
    /// See generate-config
    #[arg(long, requires = "generates")]
    force: bool,
    /// See validate-config
    #[arg(short, long, requires = "validate_config")]
    ignore_listen_port: bool,
    /// See validate-config
    #[arg(short, long, requires = "validate_config")]
    print: bool,
}

impl Hathi {
    /// Returns the command, however it is spelt. `None`: run the agent.
    pub fn into_command(self) -> Option<CliCommand> {
        let Self { command, config, patroni } = self;
        let PatroniOptions { dsn, force, ignore_listen_port, print, .. } = patroni;
        if patroni.validate_config {
            let arguments = validate_config::ValidateConfigArgs {
                config,
                print,
                ignore_listen_port,
                is_patronis_spelling: true,
                ..Default::default()
            };
            Some(CliCommand::ValidateConfig(arguments))
        } else if patroni.generate_config {
            let arguments = generate_config::GenerateConfigArgs { file: config, dsn, force };
            Some(CliCommand::GenerateConfig(arguments))
        } else if patroni.generate_sample_config {
            let arguments =
                generate_sample_config::GenerateSampleConfigArgs { file: config, force };
            Some(CliCommand::GenerateSampleConfig(arguments))
        } else {
            command
        }
    }
}

#[derive(Debug, clap::Subcommand)]
pub enum CliCommand {
    /// Show and control a cluster: patronictl's commands, and more.
    Ctl(Box<hathi_ctl::CtlArguments>),
    /// Set up this machine as a node of a new cluster, or add it to a running one. It can take over a PostgreSQL that runs here.
    Init(Box<init::InitArgs>),
    /// Replace the certificate that `init` made for this node, and put it in use.
    RenewCertificate(init::renew::RenewArgs),
    /// Give this node of an existing cluster an address that follows the primary, or take it away.
    SetFloatingAddress(init::set_floating_address::SetFloatingAddressArgs),
    /// Check a configuration without starting anything.
    ValidateConfig(validate_config::ValidateConfigArgs),
    /// Print the configuration with which an agent takes over a PostgreSQL that runs here.
    GenerateConfig(generate_config::GenerateConfigArgs),
    /// Print the configuration of a new node, to be completed.
    GenerateSampleConfig(generate_sample_config::GenerateSampleConfigArgs),
    /// Run a whole cluster on this machine, to look at and to break.
    Demo(demo::DemoArgs),
    /// Run a recorded cycle again and show the reasons for its decision.
    Replay(replay::ReplayArgs),
    /// Run a voting member of the embedded store, without PostgreSQL.
    Witness(witness::WitnessArgs),
    /// Tell HAProxy or PgBouncer at once which server accepts writes, or hold a floating address.
    Route(route::RouteArgs),
    /// Stop a primary that nothing else would stop in time, after the agent has ended. For
    /// ExecStopPost of a systemd unit.
    Fence(fence::FenceArgs),
}

/// Parses the command line, or ends the process as clap does. Under the name of one of Patroni's programs the version
/// is Patroni's, because scripts choose their keys and commands by it.
pub fn parse<P: clap::Parser>() -> (P, clap::ArgMatches) {
    let program = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
    let mut command = P::command();
    if let Some(name) = ["patroni", "patronictl"].into_iter().find(|name| program.ends_with(name)) {
        command = command.name(name).version(hathi_model::settings::EMULATED_VERSION);
    }
    let matches = command.get_matches();
    (P::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()), matches)
}

/// Builds the runtime of a command that needs only one thread.
fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Repairs the node's files before they are read. A crash may have interrupted a change of them.
fn undo_unfinished_changes(file: &std::path::Path) {
    for line in hathi_secret::undo_unfinished_changes(file) {
        eprintln!("warning: {line}");
    }
}

/// Returns the current environment. Names and values that are not UTF-8 are left out.
fn environment() -> hathi_config::Environment {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Lists the directories in /proc of the processes whose root directory this user may see, and is that of this process.
/// A path means the same to them.
fn processes() -> impl Iterator<Item = PathBuf> {
    use std::os::unix::fs::MetadataExt;
    let identity = |path: PathBuf| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    let root = identity("/".into());
    let all = hathi_process::living_processes().into_iter();
    all.map(|(id, _)| PathBuf::from(format!("/proc/{}", id.pid)))
        .filter(move |process| identity(process.join("root")) == root)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;
    use clap::Parser;
    use hathi_ctl::LinkedProgram;

    /// The options stand before or behind the file, and each has its command.
    #[test]
    fn commands_may_be_spelt_as_in_patroni() {
        let parse = |line: &str| Hathi::try_parse_from(line.split_whitespace());
        let command = |line: &str| format!("{:?}", parse(line).unwrap().into_command());
        for (ours, theirs) in [
            ("hathi validate-config -i -p x.yml", "hathi x.yml --validate-config -p -i"),
            (
                "hathi generate-config --dsn port=1 x.yml",
                "hathi --generate-config --dsn port=1 x.yml",
            ),
            ("hathi generate-sample-config", "hathi --generate-sample-config"),
            ("hathi generate-config x.yml --force", "hathi --generate-config x.yml --force"),
        ] {
            let same = command(theirs).replace("spelling: true", "spelling: false");
            assert_eq!(command(ours), same, "{theirs}");
        }
        assert_eq!(command("hathi x.yml"), "None");
        for wrong in ["--generate-config --validate-config", "--dsn port=1 x.yml", "--force x.yml"]
        {
            assert!(parse(&format!("hathi {wrong}")).is_err(), "{wrong}");
        }
    }

    /// Every command has one line of help, so that completions and man pages say something about it, and clap
    /// finds no two options of one name.
    #[test]
    fn the_definitions_are_complete() {
        Hathi::command().debug_assert();
        LinkedProgram::command().debug_assert();
        let definition = LinkedProgram::command();
        for command in definition.get_subcommands() {
            assert!(command.get_about().is_some(), "{}", command.get_name());
            for argument in command.get_arguments() {
                assert!(
                    argument.get_help().is_some(),
                    "{}: {}",
                    command.get_name(),
                    argument.get_id()
                );
            }
        }
    }

    /// The completions of each shell name the commands, and each command has a page.
    #[test]
    fn completions_and_pages_name_the_commands() {
        for shell in
            [clap_complete::Shell::Bash, clap_complete::Shell::Zsh, clap_complete::Shell::Fish]
        {
            let mut text = Vec::new();
            clap_complete::generate(shell, &mut Hathi::command(), "hathi", &mut text);
            let text = String::from_utf8(text).unwrap();
            assert!(text.contains("edit-config") && text.contains("switchover"), "{shell}");
        }
        let directory = tempfile::tempdir().unwrap();
        clap_mangen::generate_to(Hathi::command(), directory.path()).unwrap();
        let page = std::fs::read_to_string(directory.path().join("hathi-ctl-list.1")).unwrap();
        assert!(page.contains("Show the members of a cluster"), "{page}");
    }
}

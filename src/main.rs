//! `hathi`: the command line.

use clap::CommandFactory;
use hathi::cli::{self, CliCommand, Hathi};
use hathi_route::pgbouncer;
use rustix::fs::{Access, access};
use std::path::Path;
use std::process::ExitCode;

fn main() -> ExitCode {
    // Two commands are recognised by hand, and are for hathi itself. The guard runs for months beside the agent, and
    // the argument parser alone would make a quarter of the program resident in it. Clients wait for the other one.
    let mut args = std::env::args_os().skip(1);
    match args.next() {
        Some(first) if first == "guard" => return hathi_guard::main(args),
        Some(first) if first == pgbouncer::END_PAUSE_COMMAND => return pgbouncer::end_pause(),
        Some(_) | None => {}
    }
    choose_temp_dir();
    let is_linked = std::env::args_os().next().is_some_and(|name| hathi_ctl::is_called_by(&name));
    if is_linked {
        return run_ctl(cli::parse::<hathi_ctl::LinkedProgram>().arguments);
    }
    let parsed = cli::parse::<Hathi>();
    let config = parsed.config.clone();
    let done = match &parsed.into_command() {
        None => cli::agent::run(config.as_deref()),
        Some(CliCommand::Ctl(arguments)) => {
            return run_ctl((**arguments).clone());
        }
        Some(CliCommand::ValidateConfig(args)) => return cli::validate_config::run(args),
        Some(CliCommand::Replay(args)) => return cli::replay::run(args),
        Some(CliCommand::GenerateConfig(args)) => cli::generate_config::run(args),
        Some(CliCommand::GenerateSampleConfig(args)) => cli::generate_sample_config::run(args),
        Some(CliCommand::Init(args)) => cli::init::run(args),
        Some(CliCommand::RenewCertificate(args)) => cli::init::renew::run(args),
        Some(CliCommand::Demo(args)) => cli::demo::run(args),
        Some(CliCommand::Witness(args)) => cli::witness::run(args),
        Some(CliCommand::Route(args)) => cli::route::run(args),
        Some(CliCommand::Fence(args)) => cli::fence::run(args),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("hathi: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Puts all temporary files into /dev/shm if their usual directory cannot be written, as in a container with a read-only
/// root file system. (PG-881)
fn choose_temp_dir() {
    let is_writable = |path: &Path| access(path, Access::WRITE_OK | Access::EXEC_OK).is_ok();
    let shm = Path::new("/dev/shm");
    if !is_writable(&std::env::temp_dir()) && is_writable(shm) {
        // Only a second call fails.
        let _ = tempfile::env::override_temp_dir(shm);
    }
}

fn run_ctl(arguments: hathi_ctl::CtlArguments) -> ExitCode {
    if !arguments.draws_on_terminal() {
        cli::logging::start_for_ctl();
    }
    hathi_ctl::run(arguments, Hathi::command)
}

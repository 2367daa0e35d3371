//! `hathi`: the command line.

use clap::CommandFactory;
use hathi::cli::as_owner::CommandFiles;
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
    let is_linked = std::env::args_os().next().is_some_and(|name| hathi_ctl::is_called_by(&name));
    let (config, mut command, matches) = if is_linked {
        let (parsed, matches) = cli::parse::<hathi_ctl::LinkedProgram>();
        (None, Some(CliCommand::Ctl(Box::new(parsed.arguments))), matches)
    } else {
        let (parsed, matches) = cli::parse::<Hathi>();
        (parsed.config.clone(), parsed.into_command(), matches)
    };
    if let Some(CliCommand::Ctl(arguments)) = &mut command {
        arguments.find_default_file(&matches);
    }
    let files = CommandFiles::of(command.as_ref(), config.as_deref());
    // SAFETY: this is still the only thread.
    let refusal = files.and_then(|files| unsafe { files.become_owner() }.err());
    choose_temp_dir();
    // This must be the first use of OpenSSL. Otherwise it frees its tables when the process exits, while other threads
    // may still use them (tests/upstream/openssl-sha-keeps-exit-handler.sh).
    openssl::init();
    let done = match (&command, refusal) {
        (Some(CliCommand::Ctl(arguments)), refusal) => {
            return run_ctl((**arguments).clone(), refusal.map(|why| format!("{why:#}")));
        }
        (_, Some(refusal)) => Err(refusal),
        (None, None) => cli::agent::run(config.as_deref()),
        (Some(CliCommand::ValidateConfig(args)), None) => return cli::validate_config::run(args),
        (Some(CliCommand::Replay(args)), None) => return cli::replay::run(args),
        (Some(CliCommand::GenerateConfig(args)), None) => cli::generate_config::run(args),
        (Some(CliCommand::GenerateSampleConfig(args)), None) => {
            cli::generate_sample_config::run(args)
        }
        (Some(CliCommand::Init(args)), None) => args.report.finish(cli::init::run(args)),
        (Some(CliCommand::RenewCertificate(args)), None) => {
            args.report.finish(cli::init::renew::run(args))
        }
        (Some(CliCommand::SetFloatingAddress(args)), None) => {
            args.report.finish(cli::init::set_floating_address::run(args))
        }
        (Some(CliCommand::Demo(args)), None) => cli::demo::run(args),
        (Some(CliCommand::Witness(args)), None) => cli::witness::run(args),
        (Some(CliCommand::Route(args)), None) => cli::route::run(args),
        (Some(CliCommand::Fence(args)), None) => cli::fence::run(args),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{}hathi: {error:#}", hathi_process::systemd::error_prefix());
            ExitCode::FAILURE
        }
    }
}

/// Puts all temporary files into /dev/shm if their usual directory cannot be written, as in a container with a read-only
/// root file system.
fn choose_temp_dir() {
    let is_writable = |path: &Path| access(path, Access::WRITE_OK | Access::EXEC_OK).is_ok();
    let shm = Path::new("/dev/shm");
    if !is_writable(&std::env::temp_dir()) && is_writable(shm) {
        // Only a second call fails.
        let _ = tempfile::env::override_temp_dir(shm);
    }
}

fn run_ctl(arguments: hathi_ctl::CtlArguments, refusal: Option<String>) -> ExitCode {
    if !arguments.draws_on_terminal() {
        cli::logging::start_for_ctl();
    }
    hathi_ctl::run(arguments, Hathi::command, refusal)
}

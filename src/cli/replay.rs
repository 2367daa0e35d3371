//! `hathi replay FILE`: runs a recorded cycle again and shows the reasons for its decision.

use hathi_ha::{RecordedCall, RecordedResult, ReplayedCycle, replay};
use std::io::Read;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Debug, clap::Args)]
pub struct ReplayArgs {
    /// The response of `GET /decisions/<number>/recording`; `-`: standard input.
    pub file: PathBuf,
    /// Show every call of the cycle and its answer.
    #[arg(short, long)]
    pub calls: bool,
}

/// Exit code 0: the same decision again; 1: a different one, or no recording.
pub fn run(args: &ReplayArgs) -> ExitCode {
    let bytes = read(args).map_err(|why| why.to_string());
    match bytes.and_then(|bytes| replay(&bytes).map_err(|why| why.to_string())) {
        Ok(replayed) => print_replay(&replayed, args.calls),
        Err(why) => {
            eprintln!("hathi replay: {}: {why}", args.file.display());
            ExitCode::FAILURE
        }
    }
}

fn read(args: &ReplayArgs) -> std::io::Result<Vec<u8>> {
    if args.file.as_os_str() != "-" {
        return hathi_process::owner::read(&args.file);
    }
    let mut bytes = Vec::new();
    std::io::stdin().lock().read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn print_replay(replayed: &ReplayedCycle, calls: bool) -> ExitCode {
    if calls {
        for RecordedCall { name, arguments, answer } in &replayed.calls {
            println!("{name} {arguments} -> {answer}");
        }
    }
    print_result(&replayed.recorded);
    if replayed.is_identical() {
        println!("replayed: the same (recorded by hathi {})", replayed.version);
        return ExitCode::SUCCESS;
    }
    println!("replayed: ANOTHER decision than that of hathi {}:", replayed.version);
    print_result(&replayed.replayed);
    ExitCode::FAILURE
}

fn print_result(result: &RecordedResult) {
    println!("{}", result.line);
    for reason in &result.reasons {
        println!("  {}: {}", reason.rule, reason.why);
    }
    if let Some(task) = &result.task {
        println!("  starts: {task:?}");
    }
    if let Some(exit) = &result.exit {
        println!("  ends: {exit:?}");
    }
}

//! Completions and man pages, both made from the definitions of the commands. The packages carry them.

use crate::connection::Context;
use crate::outcome::{CtlError, Outcome};
use crate::{LinkedProgram, is_called_by};
use clap::CommandFactory;
use std::path::PathBuf;

/// `completions`
#[derive(Clone, Debug, clap::Args)]
pub struct CompletionsArguments {
    /// The shell
    #[arg(value_enum)]
    shell: clap_complete::Shell,
}

/// `man-pages`
#[derive(Clone, Debug, clap::Args)]
pub struct ManPagesArguments {
    /// An existing directory
    directory: PathBuf,
}

/// Prints the completions for the name by which the program was called.
pub fn run(context: &Context<'_>, arguments: &CompletionsArguments) -> Result<Outcome, CtlError> {
    let linked = std::env::args_os().next().filter(|name| is_called_by(name));
    let linked =
        linked.and_then(|name| Some(PathBuf::from(name).file_name()?.to_str()?.to_owned()));
    let mut text = Vec::new();
    let (mut definition, name) = match linked {
        Some(name) => (LinkedProgram::command(), name),
        None => ((context.program)(), "hathi".to_owned()),
    };
    clap_complete::generate(arguments.shell, &mut definition, name, &mut text);
    context.console.print_line(String::from_utf8_lossy(&text).trim_end());
    Ok(Outcome::Done)
}

/// Writes a page for each command: `hathi-ctl-list.1`.
pub fn man_pages(
    context: &Context<'_>,
    arguments: &ManPagesArguments,
) -> Result<Outcome, CtlError> {
    let directory = &arguments.directory;
    clap_mangen::generate_to((context.program)(), directory).map_err(|why| {
        CtlError::refused(format!("{}: {why}; name an existing directory", directory.display()))
    })?;
    context.console.print_line(format!("man pages are in {}", directory.display()));
    Ok(Outcome::Done)
}

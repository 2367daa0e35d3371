//! The contract of each command that changes a machine: it tells whether it has changed something, also as JSON, and can
//! do so without the change.

use super::ensure_success;
use super::systemd::systemctl;
use anyhow::{Context, anyhow};
use hathi_ctl::console::{Console, escape_controls};
use serde_json::{Map, Value, json};
use std::cell::RefCell;
use std::path::Path;
use std::process::{Command, Stdio};
use std::rc::Rc;

/// The two options, and what the command has said so far. A clone shares that.
#[derive(Clone, Debug, clap::Args)]
pub struct Report {
    /// Check, and tell what would change, but change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Ask nothing, and print one JSON document
    #[arg(long)]
    pub json: bool,
    #[arg(skip)]
    state: Rc<RefCell<State>>,
}

#[derive(Debug, Default)]
struct State {
    is_changed: bool,
    messages: Vec<String>,
    fields: Map<String, Value>,
}

impl Report {
    pub fn print_line(&self, text: impl AsRef<str>) {
        if self.json {
            self.state.borrow_mut().messages.extend(text.as_ref().lines().map(str::to_owned));
        } else {
            Console::default().print_line(text);
        }
    }

    pub fn set_json_field(&self, name: &str, value: Value) {
        self.state.borrow_mut().fields.insert(name.to_owned(), value);
    }

    /// True if something was changed, or would have been without `--dry-run`.
    pub fn is_changed(&self) -> bool {
        self.state.borrow().is_changed
    }

    /// Makes one change unless this is a dry run, and prints it with the first or the second form of the verb.
    ///
    /// # Errors
    /// That of `action`.
    pub fn change(
        &self,
        (past, verb): (&str, &str),
        object: impl std::fmt::Display,
        action: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if self.dry_run {
            self.print_line(format!("Would {verb} {object}"));
        } else {
            action()?;
            self.print_line(format!("{past} {object}"));
        }
        self.state.borrow_mut().is_changed = true;
        Ok(())
    }

    /// Enables and starts a service, unless it is both already.
    ///
    /// # Errors
    /// systemd refuses.
    pub fn start_service(&self, unit: &str) -> anyhow::Result<()> {
        // An agent is not ready before the other members of the embedded store run.
        let state =
            Command::new("systemctl").args(["is-active", unit]).output().context("systemctl")?;
        if (state.status.success() || state.stdout == b"activating\n")
            && systemctl(&["is-enabled", unit]).is_ok()
        {
            return Ok(());
        }
        self.change(
            ("\nStarted", "start"),
            format!("the service {unit}, which also starts at boot."),
            || {
                systemctl(&["enable", "--now", "--no-block", unit])
                    .with_context(|| format!("the files are written, but {unit} is not started"))
            },
        )
    }

    /// Runs `hathi COMMAND FILE WORDS` with this contract, and makes its report a part of this one. That process becomes
    /// the owner of the file. Returns its document.
    ///
    /// # Errors
    /// The line of that command.
    pub fn run_as_owner(&self, name: &str, file: &Path, words: &[&str]) -> anyhow::Result<Value> {
        let mut command = Command::new("/proc/self/exe");
        command.args([name, "--json"]).args(self.dry_run.then_some("--dry-run"));
        let output =
            command.arg(file).args(words).stdin(Stdio::null()).output().context(name.to_owned())?;
        let document: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let lines = document["messages"].as_array().into_iter().flatten();
        lines.filter_map(Value::as_str).for_each(|line| self.print_line(line));
        self.state.borrow_mut().is_changed |= document["changed"] == true;
        ensure_success(&output).map_err(|why| {
            anyhow!("{}", escape_controls(why.to_string().trim_start_matches("hathi: ")))
        })?;
        Ok(document)
    }

    /// Says so if nothing was changed.
    pub fn print_unchanged(&self, file: &Path) {
        if !self.is_changed() && !self.json {
            self.print_line(format!("{}: unchanged", file.display()));
        }
    }

    /// Prints the document of `--json`, and passes the result on.
    ///
    /// # Errors
    /// That of `result`.
    pub fn finish(&self, result: anyhow::Result<()>) -> anyhow::Result<()> {
        let State { is_changed, messages, fields } = self.state.take();
        let mut document = json!({"ok": result.is_ok(), "exit_code": u8::from(result.is_err()), "changed": is_changed, "messages": messages});
        let error =
            result.as_ref().err().map(|why| ("error".to_owned(), format!("{why:#}").into()));
        fields.into_iter().chain(error).for_each(|(name, value)| document[name] = value);
        if self.json {
            Console::default().print(&format!("{document}\n"));
        }
        result
    }
}

/// The verb of most changes.
pub const WRITE: (&str, &str) = ("Wrote", "write");

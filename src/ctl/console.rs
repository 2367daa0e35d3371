//! What a command says and asks: results on stdout, everything else on stderr.

use crate::outcome::{CtlError, Outcome};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use serde_json::{Map, Value, json};
use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Write};
use std::process::ExitCode;
use tokio::sync::Notify;

/// Returns whether the operator wants colours on a terminal: `NO_COLOR` is not set, or empty.
pub fn wants_colours() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Writes control characters out, as `\x1b`, but for tabs and ends of lines. Text from the DCS or from a member must not
/// command the terminal.
pub fn escape_controls(text: &str) -> Cow<'_, str> {
    let is_hidden = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
    if !text.contains(is_hidden) {
        return text.into();
    }
    let show =
        |c: char| if is_hidden(c) { format!("\\x{:02x}", u32::from(c)) } else { c.to_string() };
    text.replace("\r\n", "\n").chars().map(show).collect()
}

/// Returns a value as one word of a shell, for a command that the operator may copy and run as root. Names and paths come
/// from the DCS or from a file of the agent's user.
pub fn shell_word(value: impl std::fmt::Display) -> String {
    shell_words::quote(&value.to_string()).into_owned()
}

/// The terminal of one command. With `--json` the lines go into one document, which is printed at the end.
#[derive(Debug, Default)]
pub struct Console {
    json: bool,
    /// Nothing is printed: `top` has the terminal, and shows the lines itself.
    is_silent: bool,
    lines: RefCell<Vec<String>>,
    result: RefCell<Map<String, Value>>,
    /// Another program has the terminal.
    is_terminal_released: Cell<bool>,
    /// The first error of stdout. The command goes on: its reader must not decide whether a cluster is changed.
    write_error: RefCell<Option<io::Error>>,
    stdout_failed: Notify,
}

impl Console {
    pub fn new(json: bool) -> Self {
        Self { json, ..Self::default() }
    }

    /// Makes a console that only collects lines, for [`Console::take_lines`]. It asks no questions.
    pub fn silent() -> Self {
        Self { json: true, is_silent: true, ..Self::default() }
    }

    /// Returns the lines that were collected, and forgets them.
    pub fn take_lines(&self) -> Vec<String> {
        self.lines.take()
    }

    /// True if the command prints one JSON document. It must not ask questions then, and draws nothing.
    pub fn is_json(&self) -> bool {
        self.json
    }

    /// Prints lines of the result.
    pub fn print_line(&self, text: impl AsRef<str>) {
        if self.json {
            self.lines.borrow_mut().extend(text.as_ref().lines().map(str::to_owned));
        } else {
            self.write_stdout(&format!("{}\n", escape_controls(text.as_ref())));
        }
    }

    /// Prints text as it is, such as escape sequences of a terminal. The caller has escaped what came from outside.
    pub fn print(&self, text: &str) {
        if !self.json {
            self.write_stdout(text);
        }
    }

    /// Prints a warning on stderr, as `patronictl` logs one.
    pub fn warn(&self, text: impl AsRef<str>) {
        if self.is_silent {
            self.print_line(text);
        } else {
            tracing::warn!("{}", text.as_ref());
        }
    }

    /// Prints a line on stderr that belongs to no log: a notice of a server, or a failure after which the command
    /// goes on. The document of `--json` has it, too.
    pub fn print_notice(&self, text: impl AsRef<str>) {
        if !self.is_silent {
            write_stderr(&format!("{}\n", text.as_ref()));
        }
        if self.json {
            self.print_line(text);
        }
    }

    /// Adds a field to the document of `--json`. Each command documents its fields in docs/ctl.md.
    pub fn set_json_field(&self, field: &str, value: impl Into<Value>) {
        if self.json {
            self.result.borrow_mut().insert(field.to_owned(), value.into());
        }
    }

    /// Asks for a text. An empty answer means the default; without one the question is repeated.
    ///
    /// # Errors
    /// `CtlError::Aborted` at the end of stdin.
    pub async fn ask(&self, question: &str, default: Option<&str>) -> Result<String, CtlError> {
        let default_hint = default.map(|default| format!(" [{default}]")).unwrap_or_default();
        loop {
            let answer = self.read_answer(&format!("{question}{default_hint}: ")).await?;
            match (answer.is_empty(), default) {
                (false, _) => return Ok(answer),
                (true, Some(default)) => return Ok(default.to_owned()),
                (true, None) => {}
            }
        }
    }

    /// Asks a question that is answered by yes or no; no is the default.
    ///
    /// # Errors
    /// As for [`Console::ask`].
    pub async fn confirm(&self, question: &str) -> Result<bool, CtlError> {
        loop {
            let answer = self.read_answer(&format!("{question} [y/N]: ")).await?;
            match answer.to_ascii_lowercase().as_str() {
                "y" | "yes" => return Ok(true),
                "" | "n" | "no" => return Ok(false),
                _ => self.print("Error: invalid input\n"),
            }
        }
    }

    /// Asks for consent, unless `force` gives it.
    ///
    /// # Errors
    /// `refusal` if the answer is no; otherwise as [`Self::confirm`].
    pub async fn require_consent(
        &self,
        force: bool,
        question: &str,
        refusal: &str,
    ) -> Result<(), CtlError> {
        if force || self.confirm(question).await? {
            Ok(())
        } else {
            Err(CtlError::refused(refusal))
        }
    }

    /// Returns the value of an option. Without one it asks, unless `force` takes the default.
    pub async fn option_or_ask(
        &self,
        option: Option<&str>,
        force: bool,
        question: &str,
        default: &str,
    ) -> Result<String, CtlError> {
        match option.or(force.then_some(default)) {
            Some(text) => Ok(text.to_owned()),
            None => self.ask(question, Some(default)).await,
        }
    }

    /// Asks for a password, which the terminal does not show. Without a terminal it is read from stdin.
    ///
    /// # Errors
    /// As for [`Console::ask`].
    pub async fn ask_hidden(&self, question: &str) -> Result<String, CtlError> {
        self.refuse_prompt_in_json(question)?;
        let Some(terminal) = hathi_process::owner::terminal() else {
            write_stderr(&format!("{question}: "));
            return read_line(io::stdin()).await.ok_or(CtlError::Aborted);
        };
        let hidden = HiddenInput::new(terminal);
        // A terminal that takes no question gives no answer, either.
        let _ = write!(&hidden.terminal, "{question}: ");
        let answer = match hidden.terminal.try_clone() {
            Ok(terminal) => read_line(terminal).await,
            Err(_) => None,
        };
        let _ = writeln!(&hidden.terminal);
        answer.ok_or(CtlError::Aborted)
    }

    /// Gives the terminal to another program, such as an editor. Until the guard is dropped, Ctrl-C is that
    /// program's to handle.
    pub fn release_terminal(&self) -> ReleasedTerminal<'_> {
        self.is_terminal_released.set(true);
        ReleasedTerminal(self)
    }

    /// True while another program has the terminal.
    pub fn is_terminal_released(&self) -> bool {
        self.is_terminal_released.get()
    }

    fn refuse_prompt_in_json(&self, question: &str) -> Result<(), CtlError> {
        if self.json {
            let question = question.trim_end_matches([':', ' ']);
            let text = format!(
                "the question \"{question}\" needs an answer, and --json asks no questions: give the answer as an option, or --force"
            );
            return Err(CtlError::refused(text));
        }
        Ok(())
    }

    async fn read_answer(&self, prompt: &str) -> Result<String, CtlError> {
        self.refuse_prompt_in_json(prompt)?;
        self.write_stdout(prompt);
        match read_line(io::stdin()).await {
            Some(line) => Ok(line.trim().to_owned()),
            None => Err(CtlError::Aborted),
        }
    }

    /// Prints what is left to say and returns the exit code.
    pub fn finish(&self, result: Result<Outcome, CtlError>) -> ExitCode {
        let code = match &result {
            Ok(outcome) => outcome.exit_code(),
            Err(error) => error.exit_code(),
        };
        match &result {
            Ok(_) => {}
            Err(CtlError::Aborted) => {
                // The cursor stands behind a question or behind `^C`.
                let new_line = if io::stderr().is_terminal() { "\n" } else { "" };
                write_stderr(&format!("{new_line}Aborted!\n"));
            }
            Err(error) => write_stderr(&format!("Error: {error}\n")),
        }
        if self.json {
            let mut document = Map::new();
            document.insert("ok".into(), (result == Ok(Outcome::Done)).into());
            document.insert("exit_code".into(), code.into());
            if let Err(error) = &result {
                document.insert("error".into(), error.to_string().into());
            }
            document.insert("messages".into(), json!(self.lines.take()));
            document.extend(self.result.take());
            self.write_stdout(&format!("{}\n", Value::Object(document)));
        }
        // A reader that has had enough (`| head`) is no failure.
        match self.write_error.take().filter(|why| why.kind() != io::ErrorKind::BrokenPipe) {
            Some(why) => {
                write_stderr(&format!("Error: the output could not be written: {why}\n"));
                ExitCode::from(code.max(1))
            }
            None => ExitCode::from(code),
        }
    }

    /// Completes when stdout accepts nothing any more.
    pub async fn wait_for_stdout_error(&self) {
        self.stdout_failed.notified().await;
    }

    fn write_stdout(&self, text: &str) {
        let mut out = io::stdout().lock();
        if let Err(why) = out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
            self.write_error.borrow_mut().get_or_insert(why);
            self.stdout_failed.notify_one();
        }
    }
}

/// Guard of a terminal that another program has.
pub struct ReleasedTerminal<'a>(&'a Console);

impl Drop for ReleasedTerminal<'_> {
    fn drop(&mut self) {
        self.0.is_terminal_released.set(false);
    }
}

/// A terminal that does not show what is typed. It does again when this is dropped, also after Ctrl-C.
struct HiddenInput {
    terminal: File,
    before: Option<Termios>,
}

impl HiddenInput {
    fn new(terminal: File) -> Self {
        let before = tcgetattr(&terminal).ok();
        if let Some(mut modes) = before.clone() {
            modes.local_modes.remove(LocalModes::ECHO);
            // Without it the password is seen, and still read.
            let _ = tcsetattr(&terminal, OptionalActions::Flush, &modes);
        }
        Self { terminal, before }
    }
}

impl Drop for HiddenInput {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            let _ = tcsetattr(&self.terminal, OptionalActions::Now, before);
        }
    }
}

/// Reads a line without its end, on a thread that blocks; `None` at the end of the input.
pub async fn read_line(source: impl io::Read + Send + 'static) -> Option<String> {
    let read = hathi_tasks::spawn_blocking(move || {
        let mut line = String::new();
        // One byte at a time: what follows the line belongs to the next question.
        let bytes = BufReader::with_capacity(1, source).read_line(&mut line);
        bytes.ok().filter(|bytes| *bytes > 0).map(|_| line)
    });
    let line = read.await.ok().flatten()?;
    Some(line.trim_end_matches(['\n', '\r']).to_owned())
}

/// Writes to stderr. Unlike `eprint!` it does not panic if that fails.
pub fn write_stderr(text: &str) {
    let _ = io::stderr().write_all(escape_controls(text).as_bytes());
}

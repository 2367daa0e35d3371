//! The configuration in the operator's editor, which opens again after a mistake.

use super::check::ConfigCheck;
use super::programs;
use crate::console::Console;
use crate::outcome::CtlError;
use hathi_config::to_sorted_yaml;
use hathi_config::{ConfigIssue, Origin, parse_yaml};
use serde_json::{Map, Value};
use std::io::IsTerminal;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use tempfile::NamedTempFile;
use tokio::process::Command;

/// Begins the lines that tell what is wrong. They are no part of the text.
const MARK: &str = "#! ";

/// Lets the operator edit the configuration of a cluster. An emptied file is no change. `check` is `None` if any
/// content may be stored.
///
/// # Errors
/// There is no editor, it failed, or the text stays wrong. The text is kept in the last case.
pub async fn edit(
    console: &Console,
    cluster_name: &str,
    before: &Map<String, Value>,
    check: Option<&ConfigCheck>,
) -> Result<Map<String, Value>, CtlError> {
    if console.is_json() {
        let text = "--json opens no editor: give the change by -s, -p, --apply or --replace";
        return Err(CtlError::refused(text));
    }
    let program = programs::find_program("EDITOR", &["editor", "vi"]);
    let program = program.ok_or_else(|| {
        let text = "EDITOR environment variable is not set. editor or vi are not available";
        CtlError::refused(text)
    })?;
    let prefix = format!("{}-config-", cluster_name.replace('/', "-"));
    let file = tempfile::Builder::new().prefix(&prefix).suffix(".yaml").tempfile();
    let file = file.map_err(|why| CtlError::refused(format!("a temporary file: {why}")))?;
    let io_error =
        |why: std::io::Error| CtlError::refused(format!("{}: {why}", file.path().display()));
    let mut text = to_sorted_yaml(&Value::Object(before.clone()));
    let mut marks = String::new();
    loop {
        std::fs::write(file.path(), format!("{marks}{text}")).map_err(io_error)?;
        run_editor(console, &program, file.path()).await?;
        let saved = std::fs::read(file.path()).map_err(io_error)?;
        let edited = without_marks(&String::from_utf8_lossy(&saved));
        let fault = match parse_document(&edited) {
            Ok(None) => return Ok(before.clone()),
            Ok(Some(document)) => {
                let mistakes = match check {
                    Some(check) => check.findings(before, &document).await.mistakes,
                    None => Vec::new(),
                };
                if mistakes.is_empty() {
                    return Ok(document);
                }
                TextFault { line: None, texts: mistakes }
            }
            Err(fault) => fault,
        };
        let is_given_up = !marks.is_empty() && edited == text;
        if is_given_up || !std::io::stdin().is_terminal() {
            return Err(save_rejected_text(&fault, file, &edited));
        }
        marks = fault.header_lines();
        text = edited;
    }
}

/// Runs the editor, which has the terminal meanwhile.
async fn run_editor(console: &Console, program: &[String], file: &Path) -> Result<(), CtlError> {
    let Some((name, arguments)) = program.split_first() else { return Ok(()) };
    let _released = console.release_terminal();
    // The operator takes the time that he or she needs.
    let status = Command::new(name).args(arguments).arg(file).kill_on_drop(true).status().await;
    let status = status.map_err(|why| {
        CtlError::refused(format!("the editor {name} does not start: {why}; set EDITOR"))
    })?;
    if status.success() {
        return Ok(());
    }
    let code = status.code().or_else(|| status.signal().map(|signal| -signal)).unwrap_or(1);
    Err(CtlError::refused(format!("Editor exited with return code {code}")))
}

/// Why a text cannot be stored.
struct TextFault {
    /// The line of the text, counted from 1.
    line: Option<usize>,
    texts: Vec<String>,
}

impl TextFault {
    /// Returns the lines that stand above the text when the editor opens again. They move the text down, and with it
    /// the line of the fault.
    fn header_lines(&self) -> String {
        let advice =
            "Correct it, or save it unchanged to give up. --yes-i-am-aware would store it.";
        let below = self.texts.len() + 1;
        let location = self.line.map(|line| format!("line {}: ", line + below)).unwrap_or_default();
        let texts = self.texts.iter().map(|text| format!("{MARK}{location}{text}\n"));
        texts.collect::<String>() + MARK + advice + "\n"
    }
}

fn without_marks(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.starts_with(MARK)).collect()
}

/// Returns the configuration; `None` if the file was emptied.
fn parse_document(text: &str) -> Result<Option<Map<String, Value>>, TextFault> {
    if let Some(index) = text.lines().position(|line| line.contains(char::REPLACEMENT_CHARACTER)) {
        let text = "a character is not UTF-8; type it again, and save the file as UTF-8".to_owned();
        return Err(TextFault { line: Some(index + 1), texts: vec![text] });
    }
    match parse_yaml("", text) {
        Ok(Value::Null) => Ok(None),
        Ok(Value::Object(document)) => Ok(Some(document)),
        Ok(_) => {
            let text = "a mapping of keys to values is expected".to_owned();
            Err(TextFault { line: None, texts: vec![text] })
        }
        Err(ConfigIssue { origin, text, .. }) => {
            let line = match origin {
                Some(Origin::File { line, .. }) => Some(line),
                _ => None,
            };
            Err(TextFault { line, texts: vec![text] })
        }
    }
}

/// Keeps the text of the operator, and tells where.
fn save_rejected_text(fault: &TextFault, file: NamedTempFile, text: &str) -> CtlError {
    let location = fault.line.map(|line| format!("line {line}: ")).unwrap_or_default();
    let why = fault.texts.join("\n");
    let written = std::fs::write(file.path(), text);
    match written.and_then(|()| file.into_temp_path().keep().map_err(|failure| failure.error)) {
        Ok(path) => CtlError::refused(format!(
            "{location}{why}\nNothing is stored. Your text is kept in {}; --replace takes it once it is corrected",
            path.display()
        )),
        Err(_) => CtlError::refused(format!("{location}{why}\nNothing is stored")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The message stands in the file, names the line there, and vanishes from the text.
    #[test]
    fn a_fault_is_told_in_the_file() {
        let text = "ttl: 30\nloop_wait: [1\n";
        let Err(fault) = parse_document(text) else { panic!("it is no YAML") };
        let line = fault.line.unwrap();
        let file = fault.header_lines() + text;
        let reported_line: usize =
            file.split(['!', ':']).nth(1).unwrap().trim()[5..].parse().unwrap();
        let lines = |text: &str, at: usize| text.lines().nth(at - 1).map(str::to_owned);
        assert_eq!(lines(&file, reported_line), lines(text, line), "{file}");
        assert_eq!(without_marks(&file), text);
    }

    #[test]
    fn an_emptied_file_is_no_configuration() {
        for text in ["", "\n \n", "# only a comment\n"] {
            assert!(matches!(parse_document(text), Ok(None)), "{text:?}");
        }
        assert!(matches!(parse_document("{}"), Ok(Some(_))));
        assert!(parse_document("[1]").is_err());
    }
}

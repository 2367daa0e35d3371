//! Reads what pg_upgrade and a private server have reported. All of it blocks on the disk.
//!
//! Their output often names only a file, which is removed soon. So the results have the content in place of the name.

use crate::local::layout::entries;
use std::path::Path;

/// Items of a list in the record, which every cycle reads.
const MAX_ITEMS: usize = 50;
/// Characters of the reason of a failure in the record.
const MAX_REASON_CHARS: usize = 3_000;
/// The last line of a pg_upgrade that has failed.
pub const FAILURE_LINE: &str = "Failure, exiting";
/// The beginnings of lines that name no reason. The advice on pg_control.old is wrong here, because the agent does that.
const NOISE: [&str; 8] = [
    "If you want to start the old cluster",
    "the \".old\" suffix from",
    "Because \"link\" mode",
    "started once the new cluster",
    "Consult the last few lines",
    "the probable cause",
    "Examine the log",
    FAILURE_LINE,
];

/// Returns the first items of a list, and then one that counts the others. The log gets those.
pub fn shorten(mut items: Vec<String>) -> Vec<String> {
    if items.len() > MAX_ITEMS {
        let rest = items.split_off(MAX_ITEMS);
        tracing::warn!("the rest of a list of the upgrade: {}", rest.join(", "));
        items.push(format!("and {} more, which the agent's log lists", rest.len()));
    }
    items
}

fn read(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

/// True for the line of a step of pg_upgrade that has this result. The name of the step fills at least 60 columns.
fn has_result(line: &str, result: &str) -> bool {
    !line.starts_with(' ') && line.get(60..).is_some_and(|rest| rest.ends_with(result))
}

fn is_warning(line: &str) -> bool {
    has_result(line, "warning") || has_result(line, "notice")
}

fn is_step(line: &str) -> bool {
    has_result(line, "ok") || is_warning(line)
}

/// Joins the lines of a message, with the content of each list in place of the line that names its file.
fn join_message(lines: &[&str], work_dir: &Path) -> String {
    let expand = |line: &&str| {
        if !line.starts_with(' ') || ![".txt", ".sql"].iter().any(|end| line.ends_with(end)) {
            return (*line).to_owned();
        }
        let list = read(&work_dir.join(line.trim()));
        let items = list.lines().map(str::trim).filter(|item| !item.is_empty());
        format!("[{}]", shorten(items.map(str::to_owned).collect()).join(", "))
    };
    let text = lines.iter().map(expand).collect::<Vec<_>>().join(" ");
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns each warning in the output of a pg_upgrade that ran in `work_dir` with `--retain`, with its list.
pub fn warnings(output: &str, work_dir: &Path) -> Vec<String> {
    let lines: Vec<&str> = output.lines().collect();
    let is_end = |at: &usize| {
        let ends = |line: &&str| is_step(line) || line.starts_with("If pg_upgrade fails after");
        // A heading is underlined.
        lines.get(*at).is_none_or(ends) || lines.get(at + 1).is_some_and(|it| it.starts_with("---"))
    };
    let mut warnings = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        let start = if is_warning(line) { at + 1 } else { at };
        if start > at || line.starts_with("WARNING:") {
            let end = (start..=lines.len()).find(is_end).unwrap_or(start);
            let message = join_message(lines.get(start..end).unwrap_or_default(), work_dir);
            warnings.push(format!("pg_upgrade reports: {message}"));
        }
    }
    warnings
}

/// Returns the message of a line of a log, if it may be the reason of a failure.
fn error_of(line: &str) -> Option<&str> {
    let after = |mark: &&str| line.split_once(*mark).map(|(_, message)| message.trim());
    let is_of_setting = |it: &&str| it.contains("parameter \"") || it.contains("in file \"");
    let message = ["ERROR:  ", "FATAL:  ", "PANIC:  ", ": error: "].iter().find_map(after);
    let message = message.or_else(|| after(&"LOG:  ").filter(is_of_setting))?;
    let is_normal = ["the database system", "terminating connection"];
    (!is_normal.iter().any(|start| message.starts_with(start))).then_some(message)
}

/// Adds the first errors of a log, or of all logs below a directory.
fn collect_errors(logs: &Path, errors: &mut Vec<String>) {
    if logs.extension().is_some_and(|it| it == "log") {
        for error in read(logs).lines().filter_map(error_of).take(3) {
            if !errors.iter().any(|known| known == error) {
                errors.push(error.to_owned());
            }
        }
    } else {
        entries(logs).unwrap_or_default().iter().for_each(|(_, it)| collect_errors(it, errors));
    }
}

/// Returns the reason of a failure in one line: the errors in `logs` first, and then the program's own last words.
pub fn explain_failure(output: &str, work_dir: &Path, logs: Option<&Path>) -> String {
    let mut reasons = Vec::new();
    if let Some(logs) = logs {
        collect_errors(logs, &mut reasons);
    }
    // What comes before the last step that succeeded is no reason.
    let lines: Vec<&str> = output.lines().collect();
    let mut own = lines.rsplit(|line| line.ends_with(" ok")).next().unwrap_or_default().to_vec();
    own.retain(|line| !NOISE.iter().any(|start| line.starts_with(start)));
    reasons.push(join_message(&own, work_dir));
    let reason = reasons.join("; ");
    if reason.chars().count() <= MAX_REASON_CHARS {
        return reason;
    }
    tracing::warn!("the whole reason: {reason}");
    let start: String = reason.chars().take(MAX_REASON_CHARS).collect();
    format!("{start}… (the agent's log has the rest)")
}

/// Returns the lines of pg_hba.conf, pg_ident.conf and their included files that a server has refused in this log.
pub fn refused_lines(log: &Path) -> Vec<String> {
    let text = read(log);
    let (mut reason, mut refused) = ("", Vec::<(&str, &str, usize)>::new());
    for line in text.lines() {
        if let Some((_, message)) = line.split_once("LOG:  ") {
            reason = message;
            // `include_if_exists` reports the file as an error first.
            if reason.starts_with("skipping missing")
                && refused.last().is_some_and(|(why, ..)| why.starts_with("could not open"))
            {
                refused.pop();
            }
        } else if let Some((_, place)) = line.split_once("CONTEXT:  line ")
            && let Some((number, file)) = place.split_once(" of configuration file ")
            && let Ok(number) = number.parse::<usize>()
            // Such a line is accepted, as `hostssl` is without TLS.
            && !reason.contains("cannot match because")
            && !reason.starts_with("skipping missing")
        {
            refused.push((reason, file.trim_matches('"'), number));
        }
    }
    let describe = |(reason, file, number): (&str, &str, usize)| {
        let content = read(Path::new(file));
        let line = content.lines().nth(number.saturating_sub(1)).unwrap_or_default();
        // The options of a method may have a password.
        let words: Vec<_> = line.split_whitespace().take_while(|it| !it.contains('=')).collect();
        format!("line {number} of {file} ({}): {reason}", words.join(" "))
    };
    shorten(refused.into_iter().map(describe).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn step(name: &str, result: &str) -> String {
        format!("{name:62}{result}\n")
    }

    #[test]
    fn each_warning_has_its_list() {
        let dir = tempfile::tempdir().unwrap();
        let list = dir.path().join("rels.txt");
        fs::write(&list, "In database: app\n  (oid=16390) public.names_lower\n").unwrap();
        fs::write(dir.path().join("update.sql"), "x\n".repeat(MAX_ITEMS + 2)).unwrap();
        let output = [
            step("Checking data type usage", "ok"),
            step("Checking for objects affected by Unicode update", "warning"),
            format!("They are in the file:\n    {}\n", list.display()),
            step("Creating dump of global objects", "ok"),
            step("Checking for extension updates", "notice"),
            "\nThe file\n    update.sql\nhelps.\n\nUpgrade Complete\n-----\nAdvice.\n".into(),
        ];
        let found = warnings(&output.concat(), dir.path());
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].ends_with("file: [In database: app, (oid=16390) public.names_lower]"));
        assert!(found[1].ends_with("x, and 2 more, which the agent's log lists] helps."));
    }

    #[test]
    fn the_reason_of_a_failure_comes_first() {
        let dir = tempfile::tempdir().unwrap();
        let output = step("Adding \".old\" suffix to old global/pg_control", "ok")
            + "\nIf you want to start the old cluster, you will need to remove\n\
               the \".old\" suffix from /d/global/pg_control.old.\n\
               Linking user relation files\nerror while creating link\nFailure, exiting\n";
        let own = "Linking user relation files error while creating link";
        assert_eq!(explain_failure(&output, dir.path(), None), own);
        let log = "LOG:  invalid record length at 0/1\nPANIC:  no space\n";
        fs::write(dir.path().join("server.log"), log).unwrap();
        let reason = explain_failure(&output, dir.path(), Some(dir.path()));
        assert_eq!(reason, format!("no space; {own}"));
    }

    #[test]
    fn a_refused_line_is_named_without_its_secret() {
        let dir = tempfile::tempdir().unwrap();
        let (hba, log) = (dir.path().join("hba"), dir.path().join("server.log"));
        let rules = "hostssl all all ::1/128 trust\nhost all a ::/0 radius radiussecrets=\"x y\"\n";
        fs::write(&hba, rules).unwrap();
        let file = hba.display();
        let entry = |(message, number): (&str, u32)| {
            format!("LOG:  {message}\nCONTEXT:  line {number} of configuration file \"{file}\"\n")
        };
        let entries = [
            ("could not open file \"x\"", 3),
            ("skipping missing authentication file \"x\"", 3),
            ("hostssl record cannot match because SSL is disabled", 1),
            ("invalid authentication method", 2),
        ];
        fs::write(&log, entries.map(entry).concat()).unwrap();
        let expected =
            format!("line 2 of {file} (host all a ::/0 radius): invalid authentication method");
        assert_eq!(refused_lines(&log), [expected]);
    }
}

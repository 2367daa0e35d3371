//! Compares two outputs to the letter, but for what differs between two clusters and for what is meant to differ.

use super::programs::Output;
use hathi_test_support::Cluster;
use std::collections::BTreeSet;

/// How our output differs from patronictl's on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    /// Another exit code where patronictl prints this text.
    ExitCode { said: &'static str, theirs: i32, ours: i32 },
    /// A line with this text that patronictl does not print.
    Line(&'static str),
    /// Other text.
    Text { theirs: &'static str, ours: &'static str },
    /// A table whose cells lack this text, so that a column is narrower.
    Omitted(&'static str),
    /// Names that patronictl lists in the order of a Python set, after this text and up to `]`.
    Sorted { after: &'static str },
    /// Another end of the line on stderr that begins with this text.
    End { of: &'static str },
    /// One line for each failure where patronictl prints this text on stderr, with all that its libraries say.
    Failure { said: &'static str },
    /// A call that is refused with this text, whatever patronictl makes of it.
    Refusal(&'static str),
    /// Other words for a wrong command line. The exit code is 2 for both.
    Usage,
}

/// The differences that are intended, by their names in docs/patroni.md#differences. The test fails if one does not occur.
pub const INTENDED: &[(&str, Difference)] = {
    use Difference::{End, ExitCode, Failure, Line, Omitted, Refusal, Sorted, Text, Usage};
    &[
        ("usage", Usage),
        ("available-stores", End { of: "Available implementations: " }),
        ("order-of-names", Sorted { after: "Which member do you want to reinitialize [" }),
        (
            "failed-demotion",
            Text {
                theirs: "Failed to demote scripted cluster: Failed to demote",
                ours: "Failed to demote",
            },
        ),
        ("exit-status", ExitCode { said: "Failed: ", theirs: 0, ours: 1 }),
        ("exit-status", ExitCode { said: "Switchover failed, details: ", theirs: 0, ours: 1 }),
        ("exit-status", ExitCode { said: "Failover failed, details: ", theirs: 0, ours: 1 }),
        // A member ends the connection after the request, because it misses a certificate.
        (
            "exit-status",
            ExitCode { said: "Traceback (most recent call last):", theirs: 1, ours: 3 },
        ),
        ("exit-status", ExitCode { said: "\tERROR, SQLSTATE: 22012", theirs: 0, ours: 1 }),
        (
            "exit-status",
            ExitCode { said: "\tERROR, SQLSTATE: connection failed", theirs: 0, ours: 1 },
        ),
        ("exit-status", ExitCode { said: "\tNo connection ", theirs: 0, ours: 1 }),
        ("one-line-errors", Failure { said: "Traceback (most recent call last):" }),
        ("one-line-errors", Failure { said: "Max retries exceeded with url" }),
        ("one-line-errors", Line("Error: member ")),
        ("one-line-errors", Line("Error: cluster ")),
        ("explained-refusal", Line("  the server is not older than that")),
        ("explained-refusal", Line(": its tags forbid it to lead")),
        ("tsv-line-break", Text { theirs: "100->200\nshared", ours: "100->200, shared" }),
        (
            "query-values",
            Text {
                theirs: "0000-00-00 00:00:00\tERROR, SQLSTATE: the last operation didn't produce records (command \
                         status: CREATE TABLE)",
                ours: "CREATE TABLE",
            },
        ),
        ("query-values", Text { theirs: "True\t[1, 2]\tNone\tx", ours: "t\t{1,2}\t\tx" }),
        ("query-values", Line("the second result")),
        ("query-values", Refusal("invalid value 'html' for '--format")),
        (
            "unconfirmed-pause",
            Text {
                theirs: "Success: cluster management is paused",
                ours: "a, b, c members didn't recognized pause state after 11 seconds",
            },
        ),
        (
            "unconfirmed-pause",
            ExitCode { said: "Success: cluster management is paused", theirs: 0, ours: 1 },
        ),
        // After the unconfirmed pause, which replaces the whole line.
        (
            "pause-names-group",
            Text {
                theirs: "management is paused\n",
                ours: "management is paused in group 1 only\n",
            },
        ),
        (
            "pause-names-group",
            Text {
                theirs: "Error: Cluster is already paused",
                ours: "Error: group 10: Cluster is already paused",
            },
        ),
        ("edit-config-warning", Line(" - WARNING - no_such_key: unknown key, ignored")),
        // The end of the request, and the cluster as it is then.
        ("scheduled-switchover", Line(" Switchover scheduled\n")),
        ("scheduled-switchover", Line(" Switchover scheduled at: ")),
        ("scheduled-switchover", Line("                    from: a\n")),
        ("scheduled-switchover", Line("                      to: b\n")),
        (
            "forms-of-time",
            Text {
                theirs: "(e.g. ISO 8601)\n",
                ours: "(e.g. ISO 8601): YYYY-MM-DDTHH:MM[:SS][+HH:MM], HH:MM, tomorrow HH:MM, in 2 hours, or now\n",
            },
        ),
        ("selected-members", Line(" is left out: it is not a member of ")),
        (
            "selected-members",
            Line("No member is reinitialized: with --force they have to be named"),
        ),
        ("selected-members", Line("No parameter waits for a restart on these members")),
        ("ambiguous-member", Refusal(" each have a member ")),
        (
            "yaml-lines",
            Text {
                theirs: "'max_connections: 100->200\n\n    shared_preload_libraries: ->pg_stat_statements,auto_explain,pg_cron'",
                ours: r#""max_connections: 100->200\nshared_preload_libraries: ->pg_stat_statements,auto_explain,pg_cron""#,
            },
        ),
        ("time-without-writes", Line(" ms without writes (")),
        ("outdated-record", Line(" does not answer; its record may be out of date: ")),
        ("history-reason", Omitted(" (no recovery target specified)")),
        ("survival-line", Line(" The cluster ")),
        ("survival-line", Line(" A dead primary stops writes ")),
    ]
};

/// Returns what differs and is not intended, and adds the numbers of the differences that are.
pub fn compare(theirs: &Output, ours: &Output, found: &mut BTreeSet<usize>) -> Result<(), String> {
    let mut expected = theirs.clone();
    let mut shown = ours.clone();
    for (number, (_, intended)) in INTENDED.iter().enumerate() {
        if intended.settle(theirs, ours, &mut expected, &mut shown) {
            found.insert(number);
        }
    }
    if expected == shown { Ok(()) } else { Err(difference(&expected, &shown)) }
}

impl Difference {
    /// Returns whether the outputs differ in this way, and takes the difference out of what is still compared.
    fn settle(
        self,
        theirs: &Output,
        ours: &Output,
        expected: &mut Output,
        shown: &mut Output,
    ) -> bool {
        let is_said_by = |output: &Output, text: &str| {
            output.stdout.contains(text) || output.stderr.contains(text)
        };
        match self {
            Self::ExitCode { said, theirs: from, ours: to } => {
                let applies = is_said_by(theirs, said) && (theirs.code, ours.code) == (from, to);
                if applies {
                    expected.code = to;
                }
                applies
            }
            Self::Line(text) if !is_said_by(theirs, text) => {
                let before = (shown.stdout.len(), shown.stderr.len());
                for stream in [&mut shown.stdout, &mut shown.stderr] {
                    stream.retain_lines(|line| !line.contains(text));
                }
                before != (shown.stdout.len(), shown.stderr.len())
            }
            Self::Line(_) => false,
            Self::Text { theirs: from, ours: to } => {
                let applies = is_said_by(theirs, from) && !is_said_by(ours, from);
                if applies {
                    expected.stdout = expected.stdout.replace(from, to);
                    expected.stderr = expected.stderr.replace(from, to);
                }
                applies
            }
            Self::Omitted(text) => {
                let applies = theirs.stdout.contains(text) && !ours.stdout.contains(text);
                if applies {
                    expected.stdout = without_padding(&expected.stdout.replace(text, ""));
                    shown.stdout = without_padding(&shown.stdout);
                }
                applies
            }
            Self::Sorted { after } => {
                let Some(sorted) = sort_names(&expected.stdout, after) else { return false };
                expected.stdout = sorted;
                true
            }
            Self::End { of: text } => {
                let applies = is_said_by(theirs, text) && is_said_by(ours, text);
                if applies {
                    for stream in [&mut expected.stderr, &mut shown.stderr] {
                        stream.retain_lines(|line| !line.starts_with(text));
                    }
                }
                applies
            }
            Self::Failure { said } => {
                let applies = theirs.stderr.contains(said) && !ours.stderr.is_empty();
                if applies {
                    expected.stderr = String::new();
                    shown.stderr.retain_lines(|line| !is_plain_failure(line));
                }
                applies
            }
            Self::Refusal(text) => {
                let applies = ours.stderr.contains(text) && !is_said_by(theirs, text);
                if applies {
                    expected.clone_from(shown);
                }
                applies
            }
            Self::Usage => {
                let applies = (theirs.code, ours.code) == (2, 2) && !ours.stderr.is_empty();
                if applies {
                    (expected.stderr, shown.stderr) = (String::new(), String::new());
                }
                applies
            }
        }
    }
}

trait RetainLines {
    fn retain_lines(&mut self, keep: impl Fn(&str) -> bool);
}

impl RetainLines for String {
    fn retain_lines(&mut self, keep: impl Fn(&str) -> bool) {
        *self = self.split_inclusive('\n').filter(|line| keep(line)).collect();
    }
}

/// Shortens each run of spaces or dashes in a table to one.
fn without_padding(table: &str) -> String {
    let mut characters: Vec<char> = table.chars().collect();
    characters.dedup_by(|one, other| one == other && " -".contains(*one));
    characters.into_iter().collect()
}

fn is_plain_failure(line: &str) -> bool {
    line.starts_with("Error: ") || line.contains(" - WARNING - ")
}

/// `None`: there are no names after this text.
fn sort_names(text: &str, after: &str) -> Option<String> {
    let from = text.find(after)? + after.len();
    let to = from + text[from..].find(']')?;
    let mut names: Vec<&str> = text[from..to].split(", ").collect();
    names.sort_unstable();
    Some(format!("{}{}{}", &text[..from], names.join(", "), &text[to..]))
}

fn difference(expected: &Output, shown: &Output) -> String {
    let mut text = String::new();
    if expected.code != shown.code {
        text += &format!("  exit code {}, not {}\n", shown.code, expected.code);
    }
    for (name, expected, shown) in
        [("stdout", &expected.stdout, &shown.stdout), ("stderr", &expected.stderr, &shown.stderr)]
    {
        if expected != shown {
            text += &format!("  {name} of patronictl:\n{expected}\n  {name} of hathi:\n{shown}\n");
        }
    }
    text
}

/// Replaces what two clusters in the same state do not share: times, positions in the WAL, the system identifier and
/// ports. Widths stay.
pub fn without_accidents(cluster: &Cluster, output: &Output) -> Output {
    let text = |text: &str| {
        let mut text = steady(&without_numbers(text));
        for (i, node) in cluster.nodes.iter().enumerate() {
            for (port, name) in [(node.pg_port, "PG00"), (node.rest_port, "REST")] {
                text = text.replace(&port.to_string(), &format!("{name}{i}"));
            }
        }
        text.replace(&cluster.dir().display().to_string(), "DIR")
    };
    // Only a slow machine gives the leader time to tell what it waits for.
    let lines = output.stderr.split_inclusive('\n');
    let stderr: String = lines.filter(|line| !line.contains("the leader still serves")).collect();
    Output { code: output.code, stdout: text(&output.stdout), stderr: text(&stderr) }
}

/// Writes zeros in place of the digits of times, LSNs, and numbers of at least eight digits.
fn without_numbers(text: &str) -> String {
    let is_part = |c: char| c.is_ascii_hexdigit() || "-:.,/T+".contains(c);
    let mut out = String::with_capacity(text.len());
    for word in text.split_inclusive(|c| !is_part(c)) {
        let core = word.trim_matches(|c: char| !c.is_ascii_hexdigit());
        let digits = core.chars().filter(char::is_ascii_digit).count();
        let has_two = |separator| core.matches(separator).count() >= 2;
        let is_time = digits >= 6 && (has_two(':') || has_two('-'));
        let is_hex = |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_hexdigit());
        let is_lsn = core.split_once('/').is_some_and(|(high, low)| is_hex(high) && is_hex(low));
        let is_large = digits >= 8 && digits == core.len();
        out.extend(word.chars().map(|c| match c {
            '0'..='9' if is_time || is_lsn || is_large => '0',
            'A'..='F' if is_lsn => '0',
            _ => c,
        }));
    }
    out
}

/// Leaves out what depends on the moment: the lines of a wait, and the members' states in the table after a change of
/// the leader.
fn steady(text: &str) -> String {
    let mut out = String::new();
    let mut lines = text.split_inclusive('\n');
    while let Some(line) = lines.next() {
        if line.contains(" cluster is unlocked: ") {
            continue;
        }
        out += line;
        if line.contains("Successfully ") || line.contains(" cluster is successfully ") {
            let title = lines.next().and_then(|line| line.split_once(" (")).map(|(title, _)| title);
            out += title.unwrap_or("nothing follows");
            break;
        }
    }
    out
}

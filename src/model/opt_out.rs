//! Stored settings that opt out of synchronous commit, and the statements that repair them.

use crate::problem::{Problem, ProblemKind};

/// The number of settings that the problem names at a time.
const MAX_NAMED: usize = 20;

/// A place where `synchronous_commit` is `local` or `off`. Names are quoted for SQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OptOut {
    /// `postgresql.auto.conf` of this server.
    AlterSystem,
    /// Its worker confirms to the publisher what no standby has.
    Subscription { name: String, database: String },
    /// A default for new sessions. `None`: all roles, or all databases.
    Sessions { role: Option<String>, database: Option<String> },
}

impl OptOut {
    /// Returns the setting in words, and the statement that repairs it.
    fn describe(&self) -> (String, String) {
        let reset = |object: &str| format!("`ALTER {object} RESET synchronous_commit`");
        match self {
            Self::AlterSystem => (
                "the server (by ALTER SYSTEM)".to_owned(),
                format!("{} and `SELECT pg_reload_conf()`", reset("SYSTEM")),
            ),
            Self::Subscription { name, database } => (
                format!("the subscription {name} of the database {database}"),
                format!(
                    "`ALTER SUBSCRIPTION {name} SET (synchronous_commit = on)` in the database {database}"
                ),
            ),
            Self::Sessions { role: Some(role), database: Some(database) } => (
                format!("the role {role} in the database {database}"),
                reset(&format!("ROLE {role} IN DATABASE {database}")),
            ),
            Self::Sessions { role: Some(role), database: None } => {
                (format!("the role {role}"), reset(&format!("ROLE {role}")))
            }
            Self::Sessions { role: None, database: Some(database) } => {
                (format!("the database {database}"), reset(&format!("DATABASE {database}")))
            }
            Self::Sessions { role: None, database: None } => {
                ("all roles".to_owned(), reset("ROLE ALL"))
            }
        }
    }
}

/// Returns the problem that names these settings; `None`: there are none.
pub fn problem(opt_outs: &[OptOut]) -> Option<Problem> {
    if opt_outs.is_empty() {
        return None;
    }
    let (mut places, statements): (Vec<String>, Vec<String>) =
        opt_outs.iter().take(MAX_NAMED).map(OptOut::describe).unzip();
    if opt_outs.len() > MAX_NAMED {
        places.push(format!("and {} more", opt_outs.len() - MAX_NAMED));
    }
    let kind = ProblemKind::AsynchronousCommit;
    let what = format!(
        "a failover may lose commits, because synchronous_commit is local or off for {}",
        places.join(", ")
    );
    let mut advice = format!("on this member, run {}", statements.join(", "));
    if opt_outs.iter().any(|it| matches!(it, OptOut::Sessions { .. })) {
        advice = format!("{advice}; {}", kind.advice());
    }
    // The owner of a database chooses its name, and must not be able to forge a line of the log.
    let [what, advice] = [what, advice].map(|text| text.replace(char::is_control, "?"));
    Some(Problem::with_advice(kind, &what, &advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The statements run in tests/e2e/blackbox/asynchronous_commits.rs.
    #[test]
    fn a_long_list_and_an_odd_name_make_one_short_line() {
        assert_eq!(problem(&[]), None);
        let odd = OptOut::Sessions { role: None, database: Some("\"a\nb\"".into()) };
        let Problem { what, advice, .. } = problem(&vec![odd; MAX_NAMED + 3]).unwrap();
        assert!(what.ends_with("the database \"a?b\", and 3 more"), "{what}");
        assert_eq!(advice.matches("`ALTER DATABASE \"a?b\" RESET").count(), MAX_NAMED, "{advice}");
    }
}

//! Runs SQL on a member.
//!
//! ```text
//!  DCS ─► members with the role ─► StatementSession ─► results ─► json_values ─► Table
//! ```

mod array_text;
mod json_values;

use crate::connection::{Cluster, Context, MemberLogin};
use crate::operations::selection::{self, RoleFilter};
use crate::outcome::{CtlError, Outcome};
use crate::output::{Column, Format, Table};
use hathi_config::Address;
use hathi_dcs::{Deadline, Member};
use hathi_pgclient::client_parameters::{ClientParameters, ClientTarget, GivenLogin};
use hathi_pgclient::conninfo::ServerAddress;
use hathi_pgclient::session::SqlError;
use hathi_pgclient::statements::{StatementResult, StatementSession, StatementsAnswer};
use hathi_process::owner;
use serde_json::{Value, json};
use std::time::Duration;

/// Time limit of a login, in milliseconds.
const CONNECT_MS: u64 = 5_000;

/// `query`
#[derive(Clone, Debug, clap::Args)]
pub struct QueryArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
    /// Output format
    #[arg(long, value_enum, default_value = "tsv")]
    format: Format,
    /// Read the SQL from this file
    #[arg(short = 'f', long, value_name = "FILE")]
    pub(super) file: Option<std::path::PathBuf>,
    /// The SQL
    #[arg(short = 'c', long, value_name = "SQL")]
    command: Option<String>,
    /// Ask for the password
    #[arg(long)]
    password: bool,
    /// Name of the database user
    #[arg(short = 'U', long)]
    username: Option<String>,
    /// Name of the database
    #[arg(short = 'd', long)]
    dbname: Option<String>,
    /// Only members with this role
    #[arg(short = 'r', long, value_enum)]
    role: Option<RoleFilter>,
    /// Name of the member
    #[arg(short = 'm', long)]
    member: Option<String>,
    /// What separates the columns of tsv
    #[arg(long, default_value = "\t")]
    delimiter: String,
    /// Text in place of null in tsv and tables
    #[arg(long, default_value = "", value_name = "TEXT")]
    null: String,
    /// Show it again every 2 seconds
    #[arg(short = 'W')]
    refresh: bool,
    /// Show it again every so many seconds
    #[arg(short = 'w', long, value_name = "SECONDS")]
    watch: Option<f64>,
}

/// Runs the command.
pub async fn run(context: &Context<'_>, arguments: &QueryArguments) -> Result<Outcome, CtlError> {
    if arguments.role.is_some() && arguments.member.is_some() {
        return Err(CtlError::refused("--role and --member are mutually exclusive options"));
    }
    let pause = match (arguments.watch, arguments.refresh) {
        (Some(seconds), _) if seconds.is_finite() => Some(seconds.clamp(0.1, 86_400.0)),
        (Some(_), _) => return Err(CtlError::Usage("--watch: seconds are expected".into())),
        (None, refresh) => refresh.then_some(2.0),
    };
    if pause.is_some() && context.console.is_json() {
        return Err(CtlError::Usage("--json prints one result: leave out -w and -W".into()));
    }
    let sql = read_sql(arguments).await?;
    let parameters = ClientParameters::read(&context.environment).map_err(CtlError::refused)?;
    let password =
        if arguments.password { Some(context.console.ask_hidden("Password").await?) } else { None };
    let login = GivenLogin {
        user: arguments.username.clone(),
        password,
        dbname: arguments.dbname.clone(),
        fallback_application_name: "Patroni ctl".to_owned(),
    };
    let cluster = super::connect(context, arguments.cluster_name.as_deref()).await?;
    let user = login.user.as_deref().or(parameters.value("user"));
    let of_member = MemberLogin::load(context, &cluster).filter(|it| it.is_for(user));
    let query = Query { context, arguments, cluster, parameters, login, of_member, sql };
    let Some(pause) = pause else { return query.run_once().await };
    loop {
        // The next round may find the cluster in a better state.
        if let Err(error) = query.run_once().await {
            context.console.print_notice(format!("Error: {error}"));
        }
        tokio::time::sleep(Duration::from_secs_f64(pause)).await;
    }
}

/// Returns the SQL of `--command` or `--file`.
async fn read_sql(arguments: &QueryArguments) -> Result<String, CtlError> {
    let file = match (&arguments.command, &arguments.file) {
        (Some(_), Some(_)) => {
            let text = "--file and --command are mutually exclusive options";
            return Err(CtlError::refused(text));
        }
        (None, None) => {
            let text = "You need to specify either --command or --file";
            return Err(CtlError::refused(text));
        }
        (Some(sql), None) => return Ok(sql.clone()),
        (None, Some(file)) => file.clone(),
    };
    let label = file.display().to_string();
    // stdin may keep the thread waiting, but not Ctrl-C.
    let read = hathi_tasks::spawn_blocking(move || owner::text(&owner::read_argument(&file)?));
    let read = read.await.unwrap_or_else(|why| Err(std::io::Error::other(why)));
    read.map_err(|why| {
        CtlError::Usage(format!("Invalid value for '--file' / '-f': '{label}': {why}"))
    })
}

/// Why there is no answer to show.
enum NoAnswer {
    /// No member has the role, or none of them is as the DCS says.
    NoMember,
    /// The last member that was tried took no connection.
    NotConnected {
        member: String,
        server_address: String,
        /// The server in libpq's words: `"10.0.0.1", port 5432`.
        server: String,
        has_password: bool,
        error: SqlError,
    },
    /// The connection broke while the statements ran.
    Broken { member: String, server_address: String, error: SqlError },
}

/// One call of the command.
struct Query<'a> {
    context: &'a Context<'a>,
    arguments: &'a QueryArguments,
    cluster: Cluster,
    parameters: ClientParameters,
    login: GivenLogin,
    of_member: Option<MemberLogin>,
    sql: String,
}

impl Query<'_> {
    /// Reads the cluster, runs the SQL on the member that has the role now, and shows the results.
    async fn run_once(&self) -> Result<Outcome, CtlError> {
        let groups = self.cluster.load_groups().await?;
        let (role, name) = (self.arguments.role, self.arguments.member.as_deref());
        let candidates = selection::candidates(&groups, role, name)?;
        let console = self.context.console;
        match self.run_on_member(&candidates).await {
            Ok((member, server_address, answer)) => {
                console.set_json_field("member", member.as_str());
                self.print_results(&answer);
                let Some(error) = answer.error else { return Ok(Outcome::Done) };
                self.print_error(&format!("ERROR, SQLSTATE: {}", error.code));
                let more = [error.detail, error.hint].into_iter().flatten();
                let text = more.fold(error.message, |text, more| format!("{text}; {more}"));
                console.print_notice(format!(
                    "Error: member {member} ({server_address}): {text} ({})",
                    error.code
                ));
                Ok(Outcome::Failed)
            }
            Err(NoAnswer::NoMember) => {
                let target = match (&self.arguments.member, self.arguments.role) {
                    (Some(member), _) => format!(" to member {member}"),
                    (None, Some(role)) => format!(" to role '{}'", role.name()),
                    (None, None) => String::new(),
                };
                self.print_error(&format!("No connection{target} is available"));
                let label = match (&self.arguments.member, self.arguments.role) {
                    (Some(member), _) => format!("member {member}"),
                    (None, Some(role)) => format!("member with role '{}'", role.name()),
                    (None, None) => "leader".to_owned(),
                };
                let name = &self.cluster.name;
                console.print_notice(format!(
                    "Error: cluster {name} has no {label} that takes queries"
                ));
                Ok(Outcome::Failed)
            }
            Err(NoAnswer::NotConnected { member, server_address, server, has_password, error }) => {
                let text = match &error {
                    SqlError::Server { message, .. } | SqlError::Rejecting(message) => {
                        format!("FATAL:  {message}")
                    }
                    other => other.to_string(),
                };
                self.print_error(&format!(
                    "ERROR, SQLSTATE: connection failed: connection to server at {server} failed: {text}"
                ));
                // The other errors name the server's reason, or tell that no server answered.
                let may_need_one = !has_password && matches!(error, SqlError::Other(_));
                let hint = if may_need_one {
                    "; no password is known: set PGPASSWORD, write it to ~/.pgpass, or use --password"
                } else {
                    ""
                };
                console.print_notice(format!(
                    "Error: member {member} ({server_address}): {error}{hint}"
                ));
                Ok(Outcome::Failed)
            }
            Err(NoAnswer::Broken { member, server_address, error }) => {
                self.print_error(&format!("ERROR, SQLSTATE: {error}"));
                console.print_notice(format!(
                    "Error: member {member} ({server_address}): {error}; whether the statements took effect is not known"
                ));
                Ok(Outcome::Unknown)
            }
        }
    }

    /// Returns the member that answered, its address, and the answer.
    async fn run_on_member(
        &self,
        candidates: &[&Member],
    ) -> Result<(String, String, StatementsAnswer), NoAnswer> {
        let mut failure = NoAnswer::NoMember;
        for member in candidates {
            let name = member.name.to_string();
            let url = member.data.conn_url.as_deref();
            let Some(address) = url.and_then(ServerAddress::from_url) else { continue };
            let (targets, warnings) = self.parameters.targets(&address, &self.login);
            for warning in warnings {
                self.context.console.warn(warning);
            }
            // The member's login comes second, so that one that works without a password keeps its user.
            let mut second = targets.first().and_then(|first| self.lent_target(first, &address));
            let (mut targets, mut is_refused) = (targets.into_iter(), false);
            while let Some(target) = targets.next().or_else(|| second.take_if(|_| is_refused)) {
                let (host, port) = (&target.connect.host, target.connect.port);
                let server_address = Address { host: host.clone(), port }.to_string();
                let mut session = match self.connect(&target).await {
                    Ok(Some(session)) => session,
                    Ok(None) => continue,
                    Err(error) => {
                        is_refused = matches!(error, SqlError::Other(_) | SqlError::Server { .. });
                        let has_password = target.connect.login.password.is_some();
                        let (member, server) = (name.clone(), format!("\"{host}\", port {port}"));
                        failure = NoAnswer::NotConnected {
                            member,
                            server_address,
                            server,
                            has_password,
                            error,
                        };
                        continue;
                    }
                };
                let answer = session.run(&self.sql).await.map_err(|error| NoAnswer::Broken {
                    member: name.clone(),
                    server_address: server_address.clone(),
                    error,
                })?;
                session.close().await;
                return Ok((name, server_address, answer));
            }
        }
        Err(failure)
    }

    /// Returns the login of this machine's member in place of one that has no password.
    fn lent_target(&self, first: &ClientTarget, server: &ServerAddress) -> Option<ClientTarget> {
        let login = self.of_member.as_ref().filter(|_| first.connect.login.password.is_none());
        let mut connect = login?.target(server)?;
        let dbname = self.login.dbname.as_deref().or(self.parameters.value("dbname"));
        connect.dbname = dbname.map_or(connect.dbname, str::to_owned);
        connect.options.clone_from(&first.connect.options);
        Some(ClientTarget { connect, session: first.session.clone() })
    }

    /// Connects. `None`: the server is not in recovery, or is, against what its role says.
    async fn connect(&self, target: &ClientTarget) -> Result<Option<StatementSession>, SqlError> {
        let by = Deadline::in_ms(CONNECT_MS);
        let mut session = StatementSession::open(target, by).await?;
        let is_standby = match self.arguments.role {
            None | Some(RoleFilter::Any | RoleFilter::Leader) => return Ok(Some(session)),
            Some(RoleFilter::Primary) => "f",
            Some(RoleFilter::StandbyLeader | RoleFilter::Replica | RoleFilter::Standby) => "t",
        };
        let answer = session.run("SELECT pg_catalog.pg_is_in_recovery()");
        let answer = match tokio::time::timeout(by.left(), answer).await {
            Ok(answer) => answer?,
            Err(_) => return Err(SqlError::TimedOut { waited_ms: CONNECT_MS }),
        };
        let value = answer.results.first().and_then(|result| result.rows.first()?.first()?.clone());
        if value.as_deref() == Some(is_standby) {
            return Ok(Some(session));
        }
        session.close().await;
        Ok(None)
    }

    fn print_results(&self, answer: &StatementsAnswer) {
        let console = self.context.console;
        for notice in &answer.notices {
            console.print_notice(format!("{}:  {}", notice.severity, notice.message));
        }
        for result in &answer.results {
            match self.table(result) {
                Some(table) => table.print(console, self.arguments.format),
                None => console.print_line(&result.command_tag),
            }
        }
        console.set_json_field("results", answer.results.iter().map(document).collect::<Vec<_>>());
    }

    /// Returns a result as a table; `None` for a command tag that is shown as it is.
    fn table(&self, result: &StatementResult) -> Option<Table> {
        let is_text = matches!(self.arguments.format, Format::Pretty | Format::Tsv);
        let delimiter = Some(self.arguments.delimiter.clone());
        let Some(columns) = &result.columns else {
            // A reader of JSON or YAML gets a document in any case.
            let rows = vec![vec![result.command_tag.clone().into()]];
            let columns = vec![Column::left("command_tag")];
            return (!is_text).then_some(Table { title: None, columns, rows, delimiter });
        };
        let shown = |text: &str| match self.arguments.format {
            Format::Tsv => escape(text, &self.arguments.delimiter),
            _ => text.to_owned(),
        };
        let value = |type_oid: u32, text: &Option<String>| match text {
            None if is_text => self.arguments.null.as_str().into(),
            None => Value::Null,
            Some(text) if is_text => shown(text).into(),
            Some(text) => json_values::value(type_oid, text),
        };
        let row = |row: &Vec<Option<String>>| {
            columns.iter().zip(row).map(|(column, text)| value(column.type_oid, text)).collect()
        };
        Some(Table {
            title: None,
            columns: columns.iter().map(|column| Column::left(shown(&column.name))).collect(),
            rows: result.rows.iter().map(row).collect(),
            delimiter,
        })
    }

    /// Prints the time and an error in place of a result, as `patronictl` does. JSON and YAML have no place for it.
    fn print_error(&self, text: &str) {
        let console = self.context.console;
        let time = chrono::Local::now().format("%Y-%m-%d %H:%M:%S").to_string();
        match self.arguments.format {
            Format::Tsv => console.print_line(format!("{time}{}{text}", self.arguments.delimiter)),
            Format::Pretty => {
                let columns = vec![Column::left("Field 1"), Column::left("Field 2")];
                let rows = vec![vec![time.into(), text.into()]];
                Table { title: None, columns, rows, delimiter: None }
                    .print(console, Format::Pretty);
            }
            Format::Json | Format::JsonFull | Format::Yaml | Format::Yml => {}
        }
    }
}

/// Escapes what would end a value or a line early, as the text format of `COPY` does.
fn escape(text: &str, delimiter: &str) -> String {
    let escape = |c: char| match c {
        '\t' | '\n' | '\r' | '\\' => c.escape_default().to_string(),
        c if delimiter.starts_with(c) && !c.is_control() => format!("\\{c}"),
        c => c.to_string(),
    };
    text.chars().map(escape).collect()
}

/// A result in the document of `--json`.
fn document(result: &StatementResult) -> Value {
    let columns = result.columns.as_deref().unwrap_or_default();
    let names = columns.iter().map(
        |column| json!({ "name": column.name, "type": json_values::type_name(column.type_oid) }),
    );
    let row = |row: &Vec<Option<String>>| -> Value {
        let cells = columns.iter().zip(row);
        let value = |text: &String, type_oid| json_values::value(type_oid, text);
        cells.map(|(column, text)| text.as_ref().map(|text| value(text, column.type_oid))).collect()
    };
    json!({
        "command_tag": result.command_tag,
        "columns": names.collect::<Vec<_>>(),
        "rows": result.rows.iter().map(row).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn different_values_stay_different() {
        assert_eq!(super::escape("a\tb\r\n\\n, ä;", "\t"), r"a\tb\r\n\\n, ä;");
        assert_eq!(super::escape("a;b", ";"), r"a\;b");
    }
}

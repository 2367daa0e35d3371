//! Reads from a running server what a configuration for it has to contain.
//!
//! A session shows its own values of the parameters: those of its role, its database and its connection. A
//! configuration needs the server's. So they come from the settings, the configuration files and the command line
//! together.

use hathi_dcs::Deadline;
use hathi_pgclient::Login;
use hathi_pgclient::conninfo::Conninfo;
use hathi_pgclient::session::{Session, SqlError};
use hathi_postgres_formats::postmaster_opts::parse_options;
use hathi_postgres_server::sql::remote::decode_hex;
use hathi_postgres_settings::FORCED_PARAMETERS;
use hathi_process::PidFile;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tokio_postgres::SimpleQueryRow;

/// A server as it runs now.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RunningServer {
    pub major: u32,
    pub pid: i32,
    pub is_standby: bool,
    pub data_dir: PathBuf,
    pub config_file: PathBuf,
    pub hba_file: PathBuf,
    pub ident_file: PathBuf,
    /// Directory of the running program.
    pub bin_dir: PathBuf,
    /// `host1,host2`; empty: only sockets.
    pub listen_addresses: String,
    pub port: u16,
    /// Empty: it has no name.
    pub cluster_name: String,
    /// pg_rewind can work on the data directory.
    pub can_be_rewound: bool,
    /// The programs are built with TLS.
    pub supports_tls: bool,
    /// Every parameter that is set for the whole server, and those that the members of a cluster share. The values are
    /// those in force.
    pub parameters: BTreeMap<String, String>,
    pub of_alter_system: Vec<String>,
    /// Values in the files that are not in force: they wait for a restart, or the server refuses them.
    pub waiting: BTreeMap<String, String>,
    /// The configuration files that were changed after the server read them last.
    pub unread_files: Vec<String>,
    /// The rules of pg_hba.conf and the mappings of pg_ident.conf, without comments.
    pub pg_hba: Vec<String>,
    pub pg_ident: Vec<String>,
    /// Name and type (`physical`, `logical`) of each replication slot.
    pub slots: Vec<(String, String)>,
    /// Roles that may replicate and are no superusers.
    pub replication_roles: Vec<String>,
    /// The login with which this standby streams.
    #[serde(skip)]
    pub upstream_login: Option<Login>,
}

/// Answers whether the session is a superuser's. Any user may ask this.
const LOGIN_QUERY: &str =
    "SELECT current_setting('is_superuser') AS is_superuser, session_user AS login";

/// The files may be missing, and may have comments that are not in the server's encoding. So they are read as bytes.
const SERVER: &str = "SELECT current_setting('server_version_num') AS version, \
     pg_is_in_recovery() AS is_standby, \
     current_setting('data_checksums') AS data_checksums, \
     (SELECT setting FROM pg_config() WHERE name = 'BINDIR') AS bin_dir, \
     pg_read_file('postmaster.pid') AS pid_file, \
     pg_read_file('postmaster.opts') AS options, \
     encode(pg_read_binary_file(current_setting('hba_file'), 0, 10000000, true), 'hex') AS pg_hba, \
     encode(pg_read_binary_file(current_setting('ident_file'), 0, 10000000, true), 'hex') AS pg_ident";

const SETTINGS: &str = "SELECT name, current_setting(name) AS shown, source FROM pg_settings";

const FILES: &str =
    "SELECT lower(name) AS name, setting, error, sourcefile FROM pg_file_settings ORDER BY seqno";

/// The time of a change has no fractions of a second, so a reload in the same second counts as a later one.
const UNREAD_FILES: &str = "SELECT file FROM (SELECT sourcefile AS file FROM pg_file_settings \
     UNION SELECT current_setting('hba_file') UNION SELECT current_setting('ident_file')) files \
     WHERE (pg_stat_file(file, true)).modification > pg_conf_load_time() ORDER BY 1";

const SLOTS: &str = "SELECT slot_name AS name, slot_type AS kind FROM pg_replication_slots WHERE NOT temporary ORDER BY 1";

const REPLICATION_ROLES: &str = "SELECT rolname AS name FROM pg_roles \
     WHERE rolreplication AND rolcanlogin AND NOT rolsuper ORDER BY 1";

impl RunningServer {
    /// True if the server has loaded Citus, which has to be its first library.
    pub fn loads_citus(&self) -> bool {
        let libraries = self.parameters.get("shared_preload_libraries");
        let first = libraries.and_then(|list| list.split(',').next()).unwrap_or_default();
        Path::new(first.trim().trim_matches('"')).file_stem().is_some_and(|name| name == "citus")
    }

    /// Reads everything over a session of a superuser. Changes nothing.
    ///
    /// # Errors
    /// The user is no superuser, or a query failed.
    pub async fn read(session: &Session, by: Deadline) -> Result<Self, SqlError> {
        let login_row = session.row(LOGIN_QUERY, by).await?;
        if text(&login_row, "is_superuser") != "on" {
            let login = text(&login_row, "login");
            return Err(SqlError::Other(format!("{login} is not a superuser; name one")));
        }
        let server = session.row(SERVER, by).await?;
        let options = options(&text(&server, "options"));
        let (in_files, settings) = read_settings(session, by).await?;
        let rules_of = |name: &str| {
            let rules = rules(&unhex(&text(&server, name)));
            let is_changed = rules.iter().any(|rule| rule.contains(char::REPLACEMENT_CHARACTER));
            if is_changed { Err(not_utf8(&format!("{name}.conf: a name"))) } else { Ok(rules) }
        };
        let names = |rows: Vec<SimpleQueryRow>| rows.iter().map(|row| text(row, "name")).collect();
        let slots = session.rows(SLOTS, by).await?;
        let roles = session.rows(REPLICATION_ROLES, by).await?;
        let unread = session.rows(UNREAD_FILES, by).await?;
        let session_value = |name: &str| {
            let matching = settings.iter().find(|setting| setting.name == name);
            matching.map(|setting| setting.session_value.clone()).unwrap_or_default()
        };
        let pid_file = PidFile::parse(&text(&server, "pid_file"));
        let is_standby = text(&server, "is_standby") == "t";
        let has_checksums = text(&server, "data_checksums") == "on";
        Ok(Self {
            major: text(&server, "version").parse::<u32>().unwrap_or_default() / 10_000,
            pid: pid_file.map(|file| file.pid).unwrap_or_default(),
            is_standby,
            data_dir: session_value("data_directory").into(),
            config_file: session_value("config_file").into(),
            hba_file: session_value("hba_file").into(),
            ident_file: session_value("ident_file").into(),
            bin_dir: text(&server, "bin_dir").into(),
            listen_addresses: session_value("listen_addresses"),
            port: session_value("port").parse().unwrap_or_default(),
            cluster_name: session_value("cluster_name"),
            can_be_rewound: has_checksums || session_value("wal_log_hints") == "on",
            supports_tls: !session_value("ssl_library").is_empty(),
            of_alter_system: of_alter_system(&in_files),
            waiting: waiting(&in_files),
            unread_files: unread.iter().map(|row| text(row, "file")).collect(),
            pg_hba: rules_of("pg_hba")?,
            pg_ident: rules_of("pg_ident")?,
            slots: slots.iter().map(|row| (text(row, "name"), text(row, "kind"))).collect(),
            replication_roles: names(roles),
            upstream_login: login_of(&session_value("primary_conninfo")).filter(|_| is_standby),
            parameters: parameters(&settings, &in_files, &options),
        })
    }
}

/// Returns the entries of the files, and the values of the session.
async fn read_settings(
    session: &Session,
    by: Deadline,
) -> Result<(Vec<FileSetting>, Vec<SessionSetting>), SqlError> {
    // A value is the bytes of its file, whatever the encoding of the database.
    session.run("SET client_encoding = 'SQL_ASCII'", by).await?;
    let (in_files, settings) = (session.rows(FILES, by).await?, session.rows(SETTINGS, by).await?);
    session.run("RESET client_encoding", by).await?;
    if let Some(row) = in_files.iter().find(|row| row.try_get("setting").is_err()) {
        return Err(not_utf8(&format!(
            "{}: the value of {}",
            text(row, "sourcefile"),
            text(row, "name")
        )));
    }
    let in_files: Vec<FileSetting> = in_files
        .iter()
        .map(|row| FileSetting {
            name: text(row, "name"),
            value: text(row, "setting"),
            is_refused: !text(row, "error").is_empty(),
            file: text(row, "sourcefile"),
        })
        .collect();
    let settings: Vec<SessionSetting> = settings
        .iter()
        .map(|row| SessionSetting {
            name: text(row, "name"),
            session_value: text(row, "shown"),
            source: text(row, "source"),
        })
        .collect();
    Ok((in_files, settings))
}

fn not_utf8(place: &str) -> SqlError {
    SqlError::Other(format!(
        "{place} is not UTF-8, which the agent's configuration cannot hold; save the file as UTF-8, and reload PostgreSQL"
    ))
}

fn text(row: &SimpleQueryRow, name: &str) -> String {
    row.try_get(name).ok().flatten().unwrap_or_default().to_owned()
}

/// A parameter as the session shows it.
struct SessionSetting {
    name: String,
    session_value: String,
    /// What set this value, in the words of `pg_settings`.
    source: String,
}

impl SessionSetting {
    /// Returns the server's own value; `None`: the default, or a value that the server computed.
    fn of_server(&self, configured: Option<&String>) -> Option<String> {
        match self.source.as_str() {
            "default" | "override" => None,
            // Before PostgreSQL 14 the limit of the operating system counted as a variable.
            "environment variable" if self.name == "max_stack_depth" => None,
            "configuration file" | "command line" | "environment variable" => {
                // A session shows the values of its own socket, and `(disabled)` for a command that is not used.
                let is_hidden = self.name.starts_with("tcp_") || self.session_value == "(disabled)";
                let session_value = (!is_hidden).then(|| self.session_value.clone());
                session_value.or_else(|| configured.cloned())
            }
            // A value of the role, the database or the connection hides the server's.
            _ => configured.cloned(),
        }
    }
}

/// One row of `pg_file_settings`.
struct FileSetting {
    /// In lower case.
    name: String,
    value: String,
    is_refused: bool,
    file: String,
}

/// Returns the last value of each name in the files, whether or not the server accepts it.
fn last_values(in_files: &[FileSetting]) -> BTreeMap<&str, &FileSetting> {
    let with_name = in_files.iter().filter(|setting| !setting.name.is_empty());
    with_name.map(|setting| (setting.name.as_str(), setting)).collect()
}

fn waiting(in_files: &[FileSetting]) -> BTreeMap<String, String> {
    let refused = last_values(in_files).into_iter().filter(|(_, setting)| setting.is_refused);
    refused.map(|(name, setting)| (name.to_owned(), setting.value.clone())).collect()
}

fn of_alter_system(in_files: &[FileSetting]) -> Vec<String> {
    let last = last_values(in_files).into_iter();
    let ours = last.filter(|(_, setting)| setting.file.ends_with("/postgresql.auto.conf"));
    ours.map(|(name, _)| name.to_owned()).collect()
}

/// Returns the server's own values, and those that the members of a cluster share.
fn parameters(
    settings: &[SessionSetting],
    in_files: &[FileSetting],
    options: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let accepted = in_files.iter().filter(|setting| !setting.is_refused);
    let mut configured: BTreeMap<String, String> =
        accepted.map(|setting| (setting.name.clone(), setting.value.clone())).collect();
    configured.extend(options.clone());
    let mut values = BTreeMap::new();
    for setting in settings {
        let configured = configured.remove(&setting.name.to_lowercase());
        // The agent sets these also if they have their defaults.
        let is_shared =
            FORCED_PARAMETERS.contains(&setting.name.as_str()) || setting.name == "wal_keep_size";
        let shared = || is_shared.then(|| setting.session_value.clone());
        if let Some(value) = setting.of_server(configured.as_ref()).or_else(shared) {
            values.insert(setting.name.clone(), value);
        }
    }
    // Parameters of extensions, and of applications, which no library has declared.
    values.extend(configured.into_iter().filter(|(name, _)| name.contains('.')));
    values
}

/// Returns the parameters on the postmaster's command line.
fn options(text: &str) -> BTreeMap<String, String> {
    let pairs = parse_options(text);
    let pairs = pairs.iter().filter_map(|option| option.split_once('='));
    pairs.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect()
}

/// Returns the lines of pg_hba.conf or pg_ident.conf that are no comments. A backslash at the end of a line continues
/// it.
fn rules(text: &str) -> Vec<String> {
    let whole = text.replace("\r\n", "\n").replace("\\\n", "");
    let lines = whole.lines().map(|line| match line.split_once('#') {
        Some((rule, comment))
            if comment.contains(char::REPLACEMENT_CHARACTER)
                && rule.matches('"').count() % 2 == 0 =>
        {
            rule.trim()
        }
        _ => line.trim(),
    });
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let one_blank = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    // A quoted name may contain several blanks.
    lines.map(|line| if line.contains('"') { line.to_owned() } else { one_blank(line) }).collect()
}

/// Decodes what `encode(…, 'hex')` wrote. Bytes that are no UTF-8 are replaced.
fn unhex(digits: &str) -> String {
    String::from_utf8_lossy(&decode_hex(digits).unwrap_or_default()).into_owned()
}

/// Returns user and password of a `primary_conninfo`.
fn login_of(conninfo: &str) -> Option<Login> {
    let Conninfo(mut values) = Conninfo::parse(conninfo)?;
    let username = Some(values.remove("user")?);
    let password = values.remove("password");
    Some(Login { username, password, other_passwords: Vec::new(), options: BTreeMap::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(name: &str, session_value: &str, source: &str) -> SessionSetting {
        SessionSetting {
            name: name.into(),
            session_value: session_value.into(),
            source: source.into(),
        }
    }

    fn in_file(name: &str, value: &str) -> FileSetting {
        let file = "/etc/pg/postgresql.conf".to_owned();
        FileSetting { name: name.into(), value: value.into(), is_refused: false, file }
    }

    /// What the session hides is found, and what the server computes is left out.
    #[test]
    fn the_values_are_the_servers() {
        let settings = [
            session("work_mem", "99MB", "user"),
            session("search_path", "pg_catalog", "client"),
            session("statement_timeout", "0", "client"),
            session("maintenance_work_mem", "70MB", "command line"),
            session("TimeZone", "Asia/Kolkata", "configuration file"),
            session("tcp_keepalives_idle", "0", "configuration file"),
            session("archive_command", "(disabled)", "configuration file"),
            session("wal_buffers", "4MB", "override"),
            session("max_stack_depth", "2MB", "environment variable"),
            session("max_connections", "100", "default"),
            session("fsync", "on", "default"),
        ];
        let in_files = [
            in_file("work_mem", "3MB"),
            in_file("work_mem", "4MB"),
            in_file("timezone", "Asia/Kolkata"),
            in_file("tcp_keepalives_idle", "40"),
            in_file("archive_command", "push %p"),
            in_file("shop.region", "north"),
            FileSetting { is_refused: true, ..in_file("max_connections", "200") },
        ];
        let options = options("/bin/postgres \"-D\" \"/d\" \"-c\" \"maintenance_work_mem=70MB\"\n");
        let found = parameters(&settings, &in_files, &options);
        let expected = [
            ("TimeZone", "Asia/Kolkata"),
            ("archive_command", "push %p"),
            ("maintenance_work_mem", "70MB"),
            ("max_connections", "100"),
            ("shop.region", "north"),
            ("tcp_keepalives_idle", "40"),
            ("work_mem", "4MB"),
        ];
        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(found, BTreeMap::from(expected));
        assert_eq!(waiting(&in_files), BTreeMap::from([("max_connections".into(), "200".into())]));
    }

    #[test]
    fn entries_of_alter_system_are_known() {
        let auto = FileSetting {
            file: "/data/postgresql.auto.conf".into(),
            ..in_file("checkpoint_timeout", "7min")
        };
        assert_eq!(of_alter_system(&[in_file("work_mem", "4MB"), auto]), ["checkpoint_timeout"]);
    }

    /// No rule is lost, also if it has several lines.
    #[test]
    fn rules_are_whole_lines() {
        let text = "# first\n\nlocal   all\tall peer\r\nhost \"a  b\" all all md5\n  host sales,\\\nstock ann samenet md5 # a\n\
                    include_dir rules\n\t# x \\\n still a comment\n@all";
        let expected = [
            "local all all peer",
            "host \"a  b\" all all md5",
            "host sales,stock ann samenet md5 # a",
            "include_dir rules",
            "@all",
        ];
        assert_eq!(rules(text), expected);
        assert_eq!(unhex("6cc3a4ff"), "lä\u{fffd}");
    }

    #[test]
    fn the_login_of_a_standby_is_read() {
        let login = login_of("host=a user=rep password='x y'").unwrap();
        assert_eq!(
            (login.username.as_deref(), login.password.as_deref()),
            (Some("rep"), Some("x y"))
        );
        assert_eq!(login_of("host=a"), None);
        assert_eq!(login_of(""), None);
    }
}

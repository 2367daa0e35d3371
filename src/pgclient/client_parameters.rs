//! The connection parameters of an operator, from where libpq takes them: what is given, then a service, then the
//! `PG*` variables, then the defaults; and passwords from the password file.

use crate::Login;
use crate::conninfo::{Conninfo, ServerAddress};
use crate::session::{ConnectTarget, operating_system_user};
use hathi_config::Environment;
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Each variable and its parameter.
const VARIABLES: [(&str, &str); 21] = [
    ("PGHOST", "host"),
    ("PGPORT", "port"),
    ("PGDATABASE", "dbname"),
    ("PGUSER", "user"),
    ("PGPASSWORD", "password"),
    ("PGPASSFILE", "passfile"),
    ("PGOPTIONS", "options"),
    ("PGAPPNAME", "application_name"),
    ("PGSSLMODE", "sslmode"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLKEY", "sslkey"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGSSLNEGOTIATION", "sslnegotiation"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGREQUIREAUTH", "require_auth"),
    ("PGGSSENCMODE", "gssencmode"),
    ("PGDATESTYLE", "datestyle"),
    ("PGTZ", "timezone"),
    ("PGGEQO", "geqo"),
];

/// Parameters that only make a connection safer, and the values that change nothing. To ignore another value would
/// be less safe than the operator believes.
const NOT_SUPPORTED: [(&str, &[&str]); 2] =
    [("require_auth", &[]), ("gssencmode", &["disable", "prefer"])];

/// Parameters that choose and verify the server's and the client's certificate.
const TLS_PARAMETERS: [&str; 8] = [
    "sslmode",
    "sslcert",
    "sslkey",
    "sslpassword",
    "sslrootcert",
    "sslcrl",
    "sslcrldir",
    "channel_binding",
];
/// Parameters that the server itself reads at the login.
const SESSION_PARAMETERS: [&str; 4] = ["application_name", "datestyle", "timezone", "geqo"];

/// Directories of the system's service file, besides `PGSYSCONFDIR`: those of Debian and of Red Hat.
const SERVICE_DIRECTORIES: [&str; 2] = ["/etc/postgresql-common", "/etc/sysconfig/pgsql"];

/// Where and how the session of an operator connects.
#[derive(Clone, Debug)]
pub struct ClientTarget {
    pub connect: ConnectTarget,
    /// Parameters of the session, such as `application_name`.
    pub session: Vec<(&'static str, String)>,
}

/// What the operator gave on the command line.
#[derive(Clone, Default)]
pub struct GivenLogin {
    pub user: Option<String>,
    pub password: Option<String>,
    pub dbname: Option<String>,
    /// The application's name, unless a variable or a service has one.
    pub fallback_application_name: String,
}

/// The parameters of this user's connections, read once.
pub struct ClientParameters {
    values: BTreeMap<String, String>,
    passfile: Option<PathBuf>,
}

impl ClientParameters {
    /// Reads the variables and the service.
    ///
    /// # Errors
    /// A service without a definition, or a parameter that is not supported here and makes connections safer.
    pub fn read(environment: &Environment) -> Result<Self, String> {
        Self::read_with(environment, &Conninfo::default())
    }

    /// As [`ClientParameters::read`], with the parameters of a connection string, which come before all others.
    ///
    /// # Errors
    /// As there.
    pub fn read_with(environment: &Environment, conninfo: &Conninfo) -> Result<Self, String> {
        let env_value = |name: &str| environment.get(name).filter(|value| !value.is_empty());
        let file_or_own = |named: Option<&String>, own: &str| {
            named.map(PathBuf::from).or_else(|| Some(Path::new(env_value("HOME")?).join(own)))
        };
        let mut values: BTreeMap<String, String> = VARIABLES
            .iter()
            .filter_map(|(variable, key)| Some(((*key).to_owned(), env_value(variable)?.clone())))
            .collect();
        if let Some(service) = conninfo.0.get("service").or_else(|| env_value("PGSERVICE")) {
            let user_file = file_or_own(env_value("PGSERVICEFILE"), ".pg_service.conf");
            let directories = env_value("PGSYSCONFDIR").map(String::as_str).into_iter();
            let directories = directories.chain(SERVICE_DIRECTORIES);
            let system_files =
                directories.map(|directory| Path::new(directory).join("pg_service.conf"));
            let texts = user_file.into_iter().chain(system_files).map(std::fs::read);
            let definition = texts
                .flatten()
                .find_map(|text| read_service(&String::from_utf8_lossy(&text), service));
            let definition = definition.ok_or_else(|| {
                format!("PGSERVICE: the definition of service {service:?} is not found")
            })?;
            values.extend(definition);
        }
        values.extend(conninfo.0.clone());
        for (key, harmless) in NOT_SUPPORTED {
            if let Some(value) = values.get(key).filter(|value| !harmless.contains(&value.as_str()))
            {
                return Err(format!(
                    "{key}={value} of your environment, service or connection string is not supported here: unset it"
                ));
            }
        }
        let passfile = file_or_own(values.get("passfile"), ".pgpass");
        Ok(Self { values, passfile })
    }

    /// Returns a parameter by libpq's name.
    pub fn value(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(String::as_str)
    }

    /// Returns a target for each host of a server. The second result are warnings about the password file.
    pub fn targets(
        &self,
        address: &ServerAddress,
        command_line: &GivenLogin,
    ) -> (Vec<ClientTarget>, Vec<String>) {
        let value = |key: &str| self.values.get(key).cloned();
        let user = command_line.user.clone().or_else(|| value("user"));
        let user = user.unwrap_or_else(operating_system_user);
        let dbname = command_line.dbname.clone().or_else(|| value("dbname"));
        let dbname = dbname.unwrap_or_else(|| user.clone());
        let password = command_line.password.clone().or_else(|| value("password"));
        let options =
            TLS_PARAMETERS.iter().filter_map(|key| Some(((*key).to_owned(), value(key)?)));
        let login = Login {
            username: Some(user.clone()),
            password,
            options: options.collect(),
            ..Login::default()
        };
        let session = SESSION_PARAMETERS.iter().filter_map(|key| {
            let fallback = command_line.fallback_application_name.clone();
            let default = (*key == "application_name").then_some(fallback);
            Some((*key, value(key).or(default)?))
        });
        let session: Vec<_> = session.collect();
        let mut warnings = Vec::new();
        let address = ServerAddress { dbname: dbname.clone(), ..address.clone() };
        let targets = ConnectTarget::remote(&address, &login, 0).into_iter().map(|mut connect| {
            connect.options = value("options").unwrap_or_default();
            if connect.login.password.is_none()
                && let Some(passfile) = &self.passfile
            {
                let port = connect.port.to_string();
                let target = [connect.host.as_str(), &port, &dbname, &user];
                match read_passfile(passfile, target) {
                    Ok(password) => connect.login.password = password,
                    Err(warning) => warnings.push(warning),
                }
            }
            ClientTarget { connect, session: session.clone() }
        });
        (targets.collect(), warnings)
    }
}

/// Returns the parameters of one service: the lines `name=value` below `[service]`.
fn read_service(text: &str, service: &str) -> Option<BTreeMap<String, String>> {
    let header = format!("[{service}]");
    let mut lines = text.lines().map(str::trim).skip_while(|line| *line != header);
    lines.next()?;
    let section = lines.take_while(|line| !line.starts_with('['));
    let pairs =
        section.filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
    Some(pairs.map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned())).collect())
}

/// Returns the password for host, port, database and user. libpq's rules: the first line that matches counts, and a
/// file that others may read does not.
///
/// # Errors
/// A warning: the file exists and is not used.
fn read_passfile(path: &Path, target: [&str; 4]) -> Result<Option<String>, String> {
    let Ok(metadata) = std::fs::metadata(path) else { return Ok(None) };
    let file = path.display();
    if !metadata.is_file() {
        return Err(format!("password file {file} is not a regular file, and is not used"));
    }
    if metadata.permissions().mode() & 0o077 != 0 {
        return Err(format!(
            "password file {file} is not used, because others may read it: chmod 600 {file}"
        ));
    }
    let text =
        std::fs::read(path).map_err(|why| format!("password file {file} cannot be read: {why}"))?;
    let text = String::from_utf8_lossy(&text);
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    Ok(lines.map(split_fields).find_map(|fields| {
        let [host, port, dbname, user, password, ..] = fields.as_slice() else { return None };
        let line_fields = [host, port, dbname, user];
        let is_socket = target[0].starts_with('/');
        let is_match =
            line_fields.iter().zip(target).enumerate().all(|(index, (field, target))| {
                field.is_any
                    || field.text == target
                    || index == 0 && is_socket && field.text == "localhost"
            });
        is_match.then(|| password.text.clone())
    }))
}

/// A field of a line in the password file.
#[derive(Default)]
struct PassfileField {
    text: String,
    /// The field is a bare `*`.
    is_any: bool,
}

/// Splits a line at its colons. A backslash takes the next character as it is.
fn split_fields(line: &str) -> Vec<PassfileField> {
    let mut fields = vec![PassfileField::default()];
    let mut is_escaped = false;
    for c in line.chars() {
        if c == '\\' && !is_escaped {
            is_escaped = true;
            continue;
        }
        if c == ':' && !is_escaped {
            fields.push(PassfileField::default());
            continue;
        }
        if let Some(field) = fields.last_mut() {
            field.is_any = c == '*' && !is_escaped && field.text.is_empty();
            field.text.push(c);
        }
        is_escaped = false;
    }
    fields
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conninfo::passfile;

    fn address() -> ServerAddress {
        ServerAddress { host: "10.0.0.1".into(), port: "5433".into(), dbname: "postgres".into() }
    }

    fn parameters(variables: &[(&str, &str)]) -> Result<ClientParameters, String> {
        let variables = variables.iter();
        let variables = variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        ClientParameters::read(&variables.collect())
    }

    fn private(directory: &Path, name: &str, text: &str) -> String {
        let path = directory.join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        path.display().to_string()
    }

    #[test]
    fn the_command_line_comes_before_the_variables() {
        let plain = GivenLogin::default();
        let section =
            parameters(&[("PGUSER", "ann"), ("PGPASSWORD", "x"), ("PGSSLMODE", "require")]);
        let section = section.unwrap();
        let (targets, _) = section.targets(&address(), &plain);
        let connect = &targets[0].connect;
        assert_eq!((connect.host.as_str(), connect.port), ("10.0.0.1", 5433));
        assert_eq!(connect.dbname, "ann", "libpq's default is the user's name");
        assert_eq!(connect.login.password.as_deref(), Some("x"));
        assert_eq!(connect.login.options["sslmode"], "require");

        let given = GivenLogin {
            user: Some("bob".into()),
            dbname: Some("shop".into()),
            password: Some("y".into()),
            fallback_application_name: "Patroni ctl".into(),
        };
        let (targets, _) = section.targets(&address(), &given);
        let connect = &targets[0].connect;
        assert_eq!(connect.login.username.as_deref(), Some("bob"));
        assert_eq!(
            (connect.dbname.as_str(), connect.login.password.as_deref()),
            ("shop", Some("y"))
        );
        assert_eq!(targets[0].session, [("application_name", "Patroni ctl".to_owned())]);
        let named = parameters(&[("PGAPPNAME", "mine"), ("PGTZ", "UTC")]).unwrap();
        let session = named.targets(&address(), &given).0.remove(0).session;
        assert_eq!(session, [("application_name", "mine".into()), ("timezone", "UTC".into())]);

        let nobody = parameters(&[("PGUSER", "")]).unwrap().targets(&address(), &plain).0.remove(0);
        assert_eq!(nobody.connect.login.username, Some(operating_system_user()));
    }

    #[test]
    fn a_service_comes_before_the_variables() {
        let directory = tempfile::tempdir().unwrap();
        let text =
            "# mine\n[other]\nuser=x\n\n[shop]\nuser = ann\ndbname=shop\n# no=1\n[last]\nuser=z\n";
        let file = private(directory.path(), "services", text);
        let env_value = |service| {
            parameters(&[("PGSERVICEFILE", &file), ("PGSERVICE", service), ("PGUSER", "bob")])
        };
        let shop =
            env_value("shop").unwrap().targets(&address(), &GivenLogin::default()).0.remove(0);
        assert_eq!(shop.connect.login.username.as_deref(), Some("ann"));
        assert_eq!(shop.connect.dbname, "shop");
        assert!(env_value("nowhere").is_err());
    }

    #[test]
    fn a_connection_string_comes_first() {
        let directory = tempfile::tempdir().unwrap();
        let file = private(directory.path(), "services", "[shop]\nuser=ann\nhost=db1\nport=1\n");
        let variables = [("PGSERVICEFILE", file.as_str()), ("PGUSER", "bob"), ("PGDATABASE", "x")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let dsn = Conninfo::from_dsn("service=shop port=2").unwrap();
        let read = ClientParameters::read_with(&variables.into(), &dsn).unwrap();
        let metadata = ["user", "host", "port", "dbname"].map(|key| read.value(key));
        assert_eq!(metadata, [Some("ann"), Some("db1"), Some("2"), Some("x")]);
    }

    #[test]
    fn passwords_come_from_the_password_file() {
        let directory = tempfile::tempdir().unwrap();
        let text = "# 10.0.0.1:5433:a:ann:no\n10.0.0.1:1:*:*:no\n10.0.0.1:5433:b:ann:for b\n*:*:*:ann:p\\:\\\\q\n";
        let file = private(directory.path(), "pass", text);
        let password = |user: &str, dbname: &str| {
            let section = parameters(&[("PGPASSFILE", &file), ("PGUSER", user)]).unwrap();
            let given = GivenLogin { dbname: Some(dbname.to_owned()), ..GivenLogin::default() };
            let (mut targets, warnings) = section.targets(&address(), &given);
            (targets.remove(0).connect.login.password, warnings.len())
        };
        assert_eq!(password("ann", "b"), (Some("for b".into()), 0));
        assert_eq!(password("ann", "c"), (Some("p:\\q".into()), 0));
        assert_eq!(password("bob", "b"), (None, 0));
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert_eq!(password("ann", "b"), (None, 1), "others may read it");
    }

    /// What the agent writes for PostgreSQL's tools reads back.
    #[test]
    fn the_agents_own_password_file_is_understood() {
        let directory = tempfile::tempdir().unwrap();
        let login = Login {
            username: Some("a:b".into()),
            password: Some("\\x:*".into()),
            ..Login::default()
        };
        let address = ServerAddress { host: "::1".into(), ..address() };
        let text = passfile(&address, &login).unwrap();
        let file = private(directory.path(), "pass", &text);
        let metadata = read_passfile(Path::new(&file), ["::1", "5433", "any", "a:b"]);
        assert_eq!(metadata, Ok(Some("\\x:*".to_owned())));
    }

    #[test]
    fn a_safer_connection_is_not_promised_in_vain() {
        assert!(parameters(&[("PGREQUIREAUTH", "scram-sha-256")]).is_err());
        assert!(parameters(&[("PGGSSENCMODE", "require")]).is_err());
        assert!(
            parameters(&[("PGCHANNELBINDING", "require"), ("PGGSSENCMODE", "disable")]).is_ok()
        );
    }
}

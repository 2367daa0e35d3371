//! The steps of a take-over that read or change the server. Each runs in a process of its own as the owner of the data,
//! so root opens none of the server's files and runs none of its programs.

use crate::cli::environment;
use crate::cli::generate_config::connection::{self, MissingPassword};
use anyhow::{Context, anyhow, ensure};
use hathi_ctl::console::escape_controls;
use hathi_dcs::Deadline;
use hathi_pgclient::Login;
use hathi_pgclient::session::Session;
use hathi_postgres::RunningServer;
use hathi_postgres::adopt::{self, FirstConfiguration};
use hathi_postgres::settings::postgresql_conf::is_generated;
use hathi_process::PidFile;
use hathi_process::directory_lock::DirectoryLock;
use hathi_process::owner::{User, become_user};
use hathi_secret::NodeFile;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Time limit for the statements of one step, in milliseconds.
const STATEMENTS_LIMIT_MS: u64 = 60_000;
/// The `PATH` that systemd gives to a service.
pub const SERVICE_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Finds a rule with which the server would not start again.
const BROKEN_RULE: &str =
    "SELECT error FROM pg_hba_file_rules WHERE error IS NOT NULL AND type IS NULL LIMIT 1";

/// How the operator logs in to a server.
#[derive(Clone, Serialize, Deserialize)]
pub struct Access {
    pub data_dir: PathBuf,
    /// `None`: none is needed, or libpq's variables and files have it.
    pub password: Option<String>,
}

/// One piece of work, with the type of its answer.
#[derive(Serialize, Deserialize)]
pub enum Step {
    /// `Option<PathBuf>`: the data directory of a server that has one of these socket locks, and no agent.
    Find(Vec<PathBuf>),
    /// [`RunningServer`]
    Read(Access),
    /// `bool`: the server has the replication user of this configuration.
    IsMember { access: Access, configuration: String },
    /// `Option<String>`: the secret of this file, if an earlier take-over of this server has written it.
    EarlierSecret { file: PathBuf, data_dir: PathBuf },
    /// `()`: creates the users of this configuration, and the directory of a new embedded store.
    Prepare { access: Access, configuration: String, store: Option<PathBuf> },
    /// `()`: see [`adopt::restart`].
    Restart { server: Box<RunningServer>, new: FirstConfiguration, log: PathBuf },
}

impl Step {
    /// Runs the step as `user`, or else as the present user.
    ///
    /// # Errors
    /// One line for the operator.
    pub fn run<T: DeserializeOwned>(&self, user: Option<&User>) -> anyhow::Result<T> {
        self.run_by(Command::new("/proc/self/exe"), user)
    }

    /// As [`Self::run`], with a command that starts this program.
    pub fn run_by<T: DeserializeOwned>(
        &self,
        mut command: Command,
        user: Option<&User>,
    ) -> anyhow::Result<T> {
        if user.is_some() {
            let is_kept = |name: &str| ["LANG", "PGUSER", "PGPASSWORD"].contains(&name);
            command.env_clear().envs(environment().into_iter().filter(|(name, _)| is_kept(name)));
            command.env("PATH", SERVICE_PATH);
        }
        command.args(["init", "--take-over-step"]).current_dir("/");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let request = serde_json::to_vec(&(user.map(|user| user.uid), self))?;
        let mut child = command.spawn().context("hathi cannot be started")?;
        // If this fails, the process has ended, and its status is reported below.
        let _ = child.stdin.take().map(|mut input| input.write_all(&request));
        let output = child.wait_with_output()?;
        let answer: Result<T, (String, bool)> = serde_json::from_slice(&output.stdout)
            .map_err(|_| anyhow!("a step of the take-over gave no answer ({})", output.status))?;
        answer.map_err(|(why, needs_password)| {
            let why = escape_controls(&why).replace('\n', " ");
            if needs_password {
                anyhow::Error::msg(MissingPassword(why))
            } else {
                anyhow::Error::msg(why)
            }
        })
    }

    async fn perform(self) -> anyhow::Result<Value> {
        let by = Deadline::in_ms(STATEMENTS_LIMIT_MS);
        Ok(match self {
            Self::Find(locks) => json!(locks.iter().find_map(|lock| unmanaged_server(lock))),
            Self::Read(access) => serde_json::to_value(read(&access, by).await?)?,
            Self::IsMember { access, configuration } => {
                let [_, replication, _] = logins(&configuration)?;
                json!(adopt::has_user(&log_in(&access).await?, &replication, by).await?)
            }
            Self::EarlierSecret { file, data_dir } => {
                let is_same = |file: &NodeFile| {
                    file.document["postgresql"]["data_dir"].as_str() == data_dir.to_str()
                };
                json!(
                    NodeFile::read(&file)
                        .ok()
                        .filter(is_same)
                        .map(|file| file.secret.text(&file.cluster))
                )
            }
            Self::Prepare { access, configuration, store } => {
                let session = log_in(&access).await?;
                adopt::create_users(&session, &logins(&configuration)?, by).await?;
                // Shortens the stop. If it takes long, the stop does the rest.
                let _ = session.run("CHECKPOINT", by).await;
                if let Some(store) = store {
                    // An interrupted run may have left it empty.
                    let _ = std::fs::remove_dir(&store);
                    if !store.exists() {
                        hathi_stores::prepare_first_member(&store, None)
                            .with_context(|| store.display().to_string())?;
                    }
                }
                Value::Null
            }
            Self::Restart { server, new, log } => {
                adopt::restart(&server, &new, &log).map_err(anyhow::Error::msg)?;
                Value::Null
            }
        })
    }
}

/// Performs the step that the standard input describes, and prints the answer. The process must have one thread only.
///
/// # Errors
/// The request cannot be read, or the user cannot be changed.
pub fn serve() -> anyhow::Result<()> {
    let (uid, step): (Option<u32>, Step) = serde_json::from_reader(std::io::stdin())?;
    // The programs of the server get no terminal of root's, and a terminal that closes interrupts no restart.
    rustix::process::setsid()?;
    if let Some(uid) = uid {
        // SAFETY: `init` has started no thread yet.
        unsafe { become_user(User::by_id(uid)) }?;
    }
    ensure!(!rustix::process::geteuid().is_root(), "this step does not run as root");
    let runtime = crate::cli::runtime()?;
    let answer = runtime.block_on(step.perform());
    let answer = answer.map_err(|why| (format!("{why:#}"), why.is::<MissingPassword>()));
    Ok(writeln!(std::io::stdout(), "{}", serde_json::to_string(&answer)?)?)
}

/// Every user may create a file in /tmp, so only a lock of this user counts.
fn unmanaged_server(lock: &Path) -> Option<PathBuf> {
    let is_own = lock.symlink_metadata().ok()?.uid() == rustix::process::geteuid().as_raw();
    let text = is_own.then(|| std::fs::read_to_string(lock).ok())??;
    let data_dir = PathBuf::from(text.lines().nth(1)?);
    let has_lock = hathi_process::find(&data_dir)?.pid == PidFile::parse(&text)?.pid;
    (has_lock && !has_agent(&data_dir, &data_dir)).then_some(data_dir)
}

/// True if an agent has written the files in `config_dir`. A standby that was copied by hand has such files too, so there
/// the agent must also run.
fn has_agent(data_dir: &Path, config_dir: &Path) -> bool {
    let is_agents = |name: &str| {
        std::fs::read(config_dir.join(name))
            .is_ok_and(|text| is_generated(&String::from_utf8_lossy(&text)))
    };
    (is_agents("postgresql.conf") || is_agents("pg_hba.conf"))
        && (!data_dir.join("standby.signal").exists() || DirectoryLock::acquire(data_dir).is_err())
}

async fn log_in(access: &Access) -> anyhow::Result<Session> {
    let data_dir = &access.data_dir;
    let file = hathi_process::find(data_dir).and_then(|_| PidFile::read(data_dir));
    let file = file.with_context(|| {
        format!(
            "no PostgreSQL of the user {} runs in {}; start it, or name its data directory",
            hathi_pgclient::session::operating_system_user(),
            data_dir.display()
        )
    })?;
    let host = match (file.socket_directory.as_str(), file.listen_address.as_str()) {
        ("", "*" | "0.0.0.0" | "::") => "localhost",
        ("", address) => address,
        (socket, _) => socket,
    };
    let mut variables = environment();
    variables.retain(|name, _| !["PGSERVICE", "PGHOSTADDR", "PGDATABASE"].contains(&name.as_str()));
    variables.insert("PGHOST".to_owned(), host.to_owned());
    variables.insert("PGPORT".to_owned(), file.port.to_string());
    variables.extend(access.password.clone().map(|password| ("PGPASSWORD".to_owned(), password)));
    Ok(connection::open(None, &variables).await?.session)
}

async fn read(access: &Access, by: Deadline) -> anyhow::Result<RunningServer> {
    let shown = access.data_dir.display();
    let managed = || {
        format!(
            "an agent of hathi or Patroni manages the PostgreSQL in {shown} already; use its configuration file"
        )
    };
    ensure!(!has_agent(&access.data_dir, &access.data_dir), managed());
    let session = log_in(access).await?;
    let server = RunningServer::read(&session, by).await?;
    let config_dir = server.config_file.parent().unwrap_or(&server.data_dir);
    ensure!(!has_agent(&server.data_dir, config_dir), managed());
    ensure!(
        hathi_process::find(&access.data_dir).is_some_and(|process| process.pid == server.pid),
        "another server than that in {shown} answers on its socket"
    );
    let broken = session.rows(BROKEN_RULE, by).await?;
    if let Some(why) = broken.first().and_then(|row| row.get(0)) {
        anyhow::bail!(
            "{}: {why}; correct that, because PostgreSQL would not start again",
            server.hba_file.display()
        );
    }
    Ok(server)
}

/// Returns the superuser, the replication user and the rewind user of a configuration.
fn logins(configuration: &str) -> anyhow::Result<[Login; 3]> {
    let document = super::parse(configuration)?;
    Ok(["superuser", "replication", "rewind"].map(|user| {
        let text = |key: &str| {
            document["postgresql"]["authentication"][user][key].as_str().map(str::to_owned)
        };
        Login { username: text("username"), password: text("password"), ..Login::default() }
    }))
}

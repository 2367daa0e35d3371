//! `hathi init --database`: the application's database, its owner, and a file with their connection string.
//!
//! A new cluster creates both at its first start, from `bootstrap.database`. In one that runs, this command does. The
//! password of a role that exists is never changed, because an application may use it.

use super::InitArgs;
use super::balancer::cluster::{Cluster, deadline};
use super::plan::{NodePlan, TlsFiles};
use super::report::WRITE;
use crate::cli::{configuration_file, installation};
use anyhow::{Context, ensure};
use hathi_ctl::node_files;
use hathi_dcs::Deadline;
use hathi_pgclient::conninfo::Conninfo;
use hathi_pgclient::session::{ConnectTarget, Session};
use hathi_postgres::missing_for_database;
use hathi_process::owner;
use hathi_secret::{ClusterSecret, NodeFile};
use serde_json::Value;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Time limit in milliseconds for a primary after `--start`, and for the copy of `template1`.
const LIMIT_MS: u64 = 120_000;
/// Names that PostgreSQL, PgBouncer or the agents have taken.
const RESERVED: [&str; 8] = [
    "postgres",
    "template0",
    "template1",
    "public",
    "none",
    "pgbouncer",
    "replicator",
    "rewind_user",
];

/// Accepts names that need no quotes in a URI or a path, and that SQL does not fold.
pub fn check_option(args: &InitArgs) -> anyhow::Result<()> {
    let Some(name) = args.database.as_deref() else { return Ok(()) };
    let is_plain = name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_' | '-'));
    ensure!(
        is_plain && name.len() <= 63 && name.starts_with(|c: char| c.is_ascii_lowercase()),
        "--database: {name:?} cannot be used; take up to 63 small letters, digits, _ and -, beginning with a letter"
    );
    ensure!(
        !RESERVED.contains(&name) && !["pg_", "hathi_"].iter().any(|it| name.starts_with(it)),
        "--database: the name {name} is reserved; choose another one"
    );
    // Alone, the option must not found the cluster `main` beside the one that was meant.
    let is_alone = args.cluster.is_none()
        && args.file.is_none()
        && args.address.is_none()
        && args.join.is_none();
    let clusters = Vec::from_iter(
        node_files::list(Path::new(node_files::DIRECTORY))
            .iter()
            .map(|it| node_files::cluster_of(it)),
    );
    ensure!(
        !is_alone
            || clusters.is_empty()
            || super::converge::is_set_up(&args.file_of(&args.cluster()?)?),
        "--database: name the cluster with --cluster; this machine has {}",
        clusters.join(", ")
    );
    Ok(())
}

pub fn first_password(secret: &ClusterSecret, name: &str) -> String {
    secret.password(&format!("database {name}"))
}

fn string_file(file: &Path, name: &str) -> PathBuf {
    file.with_extension(format!("{name}.url"))
}

/// Follows the option on the node with this `file`. A new node has a `plan`.
pub async fn run(args: &InitArgs, file: &Path, plan: Option<&NodePlan<'_>>) -> anyhow::Result<()> {
    let Some(name) = &args.database else { return Ok(()) };
    let node = NodeFile::read(file)?;
    let first = &node.document["bootstrap"];
    let is_permitted = first["permit_file"].as_str().is_some_and(|it| Path::new(it).exists());
    if is_permitted && first["database"]["name"] == **name {
        let saved = || owner::read_to_string(&string_file(file, name)).ok();
        let tls = TlsFiles::beside(file);
        let planned = plan.map(|it| it.connection_string(name, it.has_tls.then_some(&tls), &[]));
        if let Some(uri) = planned.or_else(saved) {
            if args.join.is_some() {
                args.report.print_line(format!(
                    "\nThe member that creates the cluster makes the database. If one of them lacks --database, run `hathi init --yes --database {name}` afterwards."
                ));
            }
            return save(args, file, name, &uri, first["database"]["password"].as_str());
        }
    }
    if plan.is_some_and(|it| !it.starts_service) {
        args.report.print_line(format!(
            "\nFor the database {name} and its connection string, run this command again when the node runs."
        ));
        return Ok(());
    }
    let by = Deadline::in_ms(if args.start || plan.is_some() { LIMIT_MS } else { 0 });
    let ask = async || {
        let cluster = Cluster::ask(NodeFile::read(file)?, String::new()).await?;
        Session::open(&target(&cluster)?, deadline()).await?.close(deadline()).await;
        anyhow::Ok(cluster)
    };
    let cluster = loop {
        match ask().await {
            Err(_) if !by.left().is_zero() && !args.report.dry_run => {
                tokio::time::sleep(Duration::from_millis(500)).await
            }
            cluster => break cluster.context("--database")?,
        }
    };
    converge(args, file, &cluster, &ask_for_string(file)?).await
}

/// Returns the string of `hathi ctl dsn`, whose warnings reach the operator.
fn ask_for_string(file: &Path) -> anyhow::Result<String> {
    let mut command = Command::new("/proc/self/exe");
    command.args(["ctl", "-c"]).arg(file).args(["dsn", "--driver", "libpq", "--json"]);
    let output = command.stderr(Stdio::inherit()).output().context("hathi ctl dsn")?;
    let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let uri = answer["dsn"].as_str().map(str::to_owned);
    uri.with_context(|| {
        format!("--database: the cluster has no connection string: {}", answer["error"])
    })
}

/// Returns the superuser's login at the primary.
fn target(cluster: &Cluster) -> anyhow::Result<ConnectTarget> {
    let mut target = cluster.target(cluster.primary()?, "postgres");
    // A server that was taken over has kept its certificate, and proves itself by knowing the password.
    if cluster.node.document["postgresql"]["authentication"]["superuser"]["sslmode"] == "require" {
        let options = ["sslmode", "channel_binding"].map(|key| (key.into(), "require".into()));
        target.login.options = options.into();
    }
    Ok(target)
}

/// Fails where [`converge`] would refuse, and changes nothing.
pub async fn check(args: &InitArgs, cluster: &Cluster) -> anyhow::Result<()> {
    let Some(name) = &args.database else { return Ok(()) };
    let session = Session::open(&target(cluster)?, deadline()).await.context("--database")?;
    missing_for_database(&session, name, None, deadline()).await.context("--database")?;
    session.close(deadline()).await;
    Ok(())
}

/// Creates what is missing in a cluster that runs, which clients reach with `uri`, and saves the string beside `file`.
pub async fn converge(
    args: &InitArgs,
    file: &Path,
    cluster: &Cluster,
    uri: &str,
) -> anyhow::Result<()> {
    let Some(name) = &args.database else { return Ok(()) };
    let (mut target, by) = (target(cluster)?, Deadline::in_ms(LIMIT_MS));
    let derived = first_password(&cluster.node.secret, name);
    let session = Session::open(&target, deadline()).await.context("--database")?;
    let missing = missing_for_database(&session, name, Some(&derived), by).await;
    let [role, database] = missing.context("--database")?;
    for (kind, statement) in [("role", &role), ("database", &database)] {
        let Some(statement) = statement else { continue };
        if !args.report.dry_run {
            session.run(statement, by).await.context("--database")?;
        }
        args.report.change(("Created", "create"), format!("the {kind} {name}."), || Ok(()))?;
    }
    session.close(deadline()).await;
    if role.is_some() && args.report.dry_run {
        return Ok(());
    }
    // A new secret leaves the role its password, so the files may know better.
    let saved = owner::read_to_string(&string_file(file, name)).unwrap_or_default();
    let saved = Conninfo::from_dsn(saved.trim()).and_then(|mut it| it.0.remove("password"));
    let first = cluster.node.document["bootstrap"]["database"]["password"].as_str();
    (target.login.username, target.dbname) = (Some(name.clone()), name.clone());
    let saved = saved.filter(|_| role.is_none());
    let mut known = vec![saved.as_deref(), Some(&derived), first];
    known.dedup();
    for password in known.into_iter().flatten() {
        match Session::open(&target.with_password(password), deadline()).await {
            Ok(session) => {
                session.close(deadline()).await;
                return save(args, file, name, uri, Some(password));
            }
            Err(why) if why.is_wrong_password() => {}
            Err(why) => {
                args.report
                    .print_line(format!("warning: {name} cannot log in from here: {why}; check postgresql.pg_hba for your clients"));
                return save(args, file, name, uri, Some(password));
            }
        }
    }
    save(args, file, name, uri, None)
}

/// Writes the owner's connection string, and prints it. Only a terminal gets the password; other output may end in a log.
fn save(
    args: &InitArgs,
    file: &Path,
    name: &str,
    uri: &str,
    password: Option<&str>,
) -> anyhow::Result<()> {
    let (report, path) = (&args.report, string_file(file, name));
    let string = |password| hathi_ctl::with_owner(uri.trim(), name, password);
    let text = format!("{}\n", string(password));
    if owner::read_to_string(&path).ok().as_ref() != Some(&text) {
        let user = installation::run_as().ok().flatten().map(|it| (it.uid, it.gid));
        let write = || configuration_file::write(&path, &text, true, user);
        report.change(WRITE, format!("{}.", path.display()), write)?;
    }
    report.set_json_field("database_file", path.to_string_lossy().into());
    let is_shown = std::io::stdout().is_terminal() && !report.json;
    let remark = match password {
        None => format!("add the password of {name}, which is not known here"),
        Some(_) => format!("{} has it with the password", path.display()),
    };
    let shown = string(password.filter(|_| is_shown));
    report.print_line(format!("\nThe application connects with this string; {remark}:\n  {shown}"));
    Ok(())
}

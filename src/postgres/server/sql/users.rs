//! The database users of a new cluster.

use hathi_dcs::Deadline;
use hathi_model::effects::PgError;
use hathi_pgclient::Login;
use hathi_pgclient::session::{Session, SqlError, identifier, literal};
use hathi_postgres_settings::PostgresSettings;

const OPERATION: &str = "creating the users";

/// Keeps passwords out of the server's log, and synchronous standbys out of the way. Each group of Citus changes its
/// own roles.
pub const QUIET_SESSION: &str = "SET log_statement TO none; SET log_min_duration_statement TO -1; \
 SET log_min_error_statement TO log; SET pg_stat_statements.track_utility TO off; \
 SET pgaudit.log TO none; SET synchronous_commit TO local; SET default_transaction_read_only TO off; \
 SET citus.enable_alter_role_propagation TO off";

/// Creates the superuser, if both name and password are configured.
pub async fn create_superuser(settings: &PostgresSettings, by: Deadline) -> Result<(), PgError> {
    let login = &settings.superuser;
    if login.username.is_none() || login.password.is_none() {
        return Ok(());
    }
    let work = async {
        let session = quiet_session(settings, by).await?;
        create_or_alter(&session, login, "SUPERUSER", by).await
    };
    work.await.map_err(|why| PgError::failed(OPERATION, why))
}

pub async fn create_other_users(settings: &PostgresSettings, by: Deadline) -> Result<(), PgError> {
    let work = async {
        let session = quiet_session(settings, by).await?;
        if settings.replication.username.is_some() {
            create_or_alter(&session, &settings.replication, "REPLICATION", by).await?;
        }
        let Some(rewind) = &settings.rewind else { return Ok(()) };
        if rewind.username == settings.superuser.username {
            return Ok(());
        }
        create_rewind_user(&session, rewind, by).await
    };
    work.await.map_err(|why: SqlError| PgError::failed(OPERATION, why))
}

/// Creates the database of `bootstrap.database`, and its owner.
pub async fn create_database(settings: &PostgresSettings, by: Deadline) -> Result<(), SqlError> {
    let Some((name, password)) = &settings.bootstrap.database else { return Ok(()) };
    let session = quiet_session(settings, by).await?;
    let password = password.as_ref().map(|it| it.expose());
    for statement in missing_for_database(&session, name, password, by).await?.iter().flatten() {
        session.run(statement, by).await?;
    }
    Ok(())
}

/// Returns the statements that create a role, and a database of the same name that it owns; `None` for what exists.
/// Other callers wait until the session has ended.
///
/// # Errors
/// The database belongs to another role, or the server does not answer.
pub async fn missing_for_database(
    session: &Session,
    name: &str,
    password: Option<&str>,
    by: Deadline,
) -> Result<[Option<String>; 2], SqlError> {
    let (text, word) = (literal(name), identifier(name));
    session
        .run(&format!("SELECT pg_advisory_lock(hashtext('hathi'), hashtext({text}))"), by)
        .await?;
    let sql = format!(
        "SELECT (SELECT oid FROM pg_roles WHERE rolname = {text}), \
         (SELECT pg_get_userbyid(datdba) FROM pg_database WHERE datname = {text})"
    );
    let row = session.row(&sql, by).await?;
    if let Some(owner) = row.get(1).filter(|owner| *owner != name) {
        return Err(SqlError::Other(format!(
            "the database {name} exists, and belongs to {owner:?}; choose another name, or change its owner"
        )));
    }
    // The server gets only a hash, so no log has the password.
    let hash = password.map(|it| postgres_protocol::password::scram_sha_256(it.as_bytes()));
    let hash = hash.map_or("NULL".to_owned(), |it| literal(&it));
    Ok([
        row.get(0).is_none().then(|| format!("CREATE ROLE {word} LOGIN PASSWORD {hash}")),
        row.get(1).is_none().then(|| format!("CREATE DATABASE {word} OWNER {word}")),
    ])
}

/// Creates a user that may call the functions that pg_rewind needs, and nothing else.
pub async fn create_rewind_user(
    session: &Session,
    rewind: &Login,
    by: Deadline,
) -> Result<(), SqlError> {
    create_or_alter(session, rewind, "", by).await?;
    let Some(name) = &rewind.username else { return Ok(()) };
    for function in [
        "pg_ls_dir(text, boolean, boolean)",
        "pg_stat_file(text, boolean)",
        "pg_read_binary_file(text)",
        "pg_read_binary_file(text, bigint, bigint, boolean)",
    ] {
        let name = identifier(name);
        let sql = format!("GRANT EXECUTE ON FUNCTION pg_catalog.{function} TO {name}");
        session.run(&sql, by).await?;
    }
    Ok(())
}

/// The users that are set up at the end of a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentUsers {
    /// A bootstrap creates the others after its script.
    Superuser,
    All,
}

/// Sets up the users in a restored backup, which may have other passwords and other names.
pub async fn set_users(
    session: &Session,
    settings: &PostgresSettings,
    users: AgentUsers,
    by: Deadline,
) -> Result<(), SqlError> {
    session.run(QUIET_SESSION, by).await?;
    if users == AgentUsers::All {
        create_or_alter(session, &settings.replication, "REPLICATION", by).await?;
        if let Some(rewind) = &settings.rewind {
            create_or_alter(session, rewind, "", by).await?;
        }
    }
    create_or_alter(session, &settings.superuser, "SUPERUSER", by).await
}

/// Opens a session as superuser whose statements are not logged.
pub(crate) async fn quiet_session(
    settings: &PostgresSettings,
    by: Deadline,
) -> Result<Session, SqlError> {
    let session = Session::open(&settings.local_target(0), by).await?;
    session.run(QUIET_SESSION, by).await?;
    Ok(session)
}

pub async fn create_or_alter(
    session: &Session,
    login: &Login,
    attributes: &str,
    by: Deadline,
) -> Result<(), SqlError> {
    let Some(name) = &login.username else { return Ok(()) };
    let sql = format!(
        "SELECT rolvaliduntil <= now(), rolconnlimit = 0, rolpassword ~ '^SCRAM' FROM pg_authid WHERE rolname = {}",
        literal(name)
    );
    let known = session.rows(&sql, by).await?;
    let verb = if known.is_empty() { "CREATE" } else { "ALTER" };
    let mut sql = format!("{verb} ROLE {} WITH LOGIN {attributes}", identifier(name));
    // A restored backup may contain these limits, which would keep the agent out.
    let locks = [("VALID UNTIL", "'infinity'"), ("CONNECTION LIMIT", "-1")];
    for (at, (what, open)) in locks.into_iter().enumerate() {
        if known.first().is_some_and(|row| row.get(at) == Some("t")) {
            tracing::warn!(
                "the user {name} of the agent could not log in because of its {what}: it is {open} from now on"
            );
            sql.push_str(&format!(" {what} {open}"));
        }
    }
    if let Some(password) = &login.password {
        sql.push_str(&format!(" PASSWORD {}", literal(password)));
    }
    // The members' rules may demand SCRAM of a server that stores other passwords for MD5.
    if known.first().is_some_and(|row| row.get(2) == Some("t")) {
        sql.insert_str(0, "SET LOCAL password_encryption TO 'scram-sha-256'; ");
    }
    session.run(&sql, by).await
}

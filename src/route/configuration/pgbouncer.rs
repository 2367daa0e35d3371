//! The configuration of PgBouncer.

use super::{Cluster, Listener};
use crate::settings::PgbouncerSettings;
use std::net::SocketAddr;
use std::path::Path;

/// The settings that each configuration has.
const POOLING: &str = "\
;; A pause waits for the end of each transaction. With `session` it would wait for clients to disconnect, and a
;; switchover would break their connections.
pool_mode = transaction
;; The next client must not inherit a role, a setting or a prepared statement.
server_reset_query_always = 1
max_client_conn = 1000
default_pool_size = 20
;; JDBC sends it.
ignore_startup_parameters = extra_float_digits

;; After a refused connection PgBouncer lets all clients wait for so long, in seconds. The default is 15.
server_login_retry = 0.1
;; Servers that are gone without a word are noticed within these seconds. Do not add tcp_user_timeout, which also
;; disconnects a healthy client that reads slowly. `hathi route` ends the transactions that wait for a dead machine.
server_connect_timeout = 2
tcp_keepidle = 5
tcp_keepintvl = 1
tcp_keepcnt = 5
";
/// The columns of `pg_authid` that PgBouncer reads for a login.
pub const AUTH_COLUMNS: &str = "rolname, rolpassword, rolcanlogin, rolvaliduntil";

/// Returns the file of one PgBouncer of `hathi init --balancer`. The directory `files` has those of [`access_rules`] and
/// [`user_list`], and with TLS its certificate.
pub fn for_listener(
    listener: &Listener,
    address: SocketAddr,
    databases: &Path,
    files: &Path,
    keeps_prepared_statements: bool,
) -> String {
    let prepared = if keeps_prepared_statements { "max_prepared_statements = 200\n" } else { "" };
    let (host, port) = (address.ip(), address.port());
    let [sockets, databases, files] = [&listener.sockets, databases, files].map(Path::display);
    let tls = listener.authority.as_ref().map(|authority| {
        format!(
            "client_tls_sslmode = require\nclient_tls_cert_file = {files}/{CERTIFICATE}\nclient_tls_key_file = {files}/{CERTIFICATE}\n\
             server_tls_sslmode = verify-ca\nserver_tls_ca_file = {}\n",
            authority.display()
        )
    });
    format!(
        "\
[databases]
%include {databases}

[pgbouncer]
listen_addr = {host}
listen_port = {port}
unix_socket_dir = {sockets}
admin_users = pgbouncer
log_connections = 0
log_disconnections = 0
log_stats = 0

auth_type = hba
auth_hba_file = {files}/{ACCESS_RULES}
auth_file = {files}/{USER_LIST}
;; Each login asks the server, so a new role or password counts at once. The databases name the role for that.
auth_query = SELECT rolname, rolpassword FROM pg_catalog.pg_authid WHERE rolname = $1 AND rolcanlogin AND (rolvaliduntil < now()) IS NOT TRUE
{}
{prepared}{POOLING}",
        tls.unwrap_or_default()
    )
}

pub const ACCESS_RULES: &str = "pg_hba.conf";
pub const USER_LIST: &str = "userlist.txt";
pub const CERTIFICATE: &str = "server.pem";

/// The members see only the address of this machine, so PgBouncer has to check that of a client. `md5` also accepts SCRAM.
pub fn access_rules(listener: &Listener) -> String {
    listener.networks.iter().map(|network| format!("host all all {network} md5\n")).collect()
}

pub fn user_list(user: &str, password: &str) -> String {
    format!("\"{user}\" \"{password}\"\n")
}

/// Returns the whole file.
pub(super) fn configuration(cluster: &Cluster) -> String {
    let configured = cluster.settings.as_ref().and_then(|settings| settings.pgbouncer.clone());
    let PgbouncerSettings { admin, databases_file, .. } = configured.unwrap_or_default();
    let socket_dir = if admin.host.starts_with('/') { &admin.host } else { "/var/run/postgresql" };
    let (scope, port, user) = (&cluster.scope, admin.port, &admin.user);
    let (file, databases) =
        (cluster.router_file_comment(";;", "pgbouncer"), databases_file.display());
    let tls = tls_settings(cluster);
    format!(
        "\
;; PgBouncer for the PostgreSQL cluster {scope}.
;;
;; `hathi route` beside it points the databases at the server that accepts writes, and lets clients wait during a
;; switchover. Start it first: it writes the file that is included below.
{file}
[databases]
%include {databases}

[pgbouncer]
listen_addr = *
listen_port = {port}
unix_socket_dir = {socket_dir}

;; Users and their passwords: https://www.pgbouncer.org/config.html#authentication-file-format
auth_type = scram-sha-256
auth_file = /etc/pgbouncer/userlist.txt
;; `hathi route` works as this user. On the Unix socket it needs no password if it runs as the same OS user.
admin_users = {user}

{tls}

{POOLING}"
    )
}

/// Returns the lines for TLS. A cluster whose REST API has TLS is taken to have it in PostgreSQL too, as after `hathi init`.
fn tls_settings(cluster: &Cluster) -> String {
    const VERIFY: &str = "To verify them: verify-ca, with server_tls_ca_file.";
    if !cluster.members.iter().any(|member| member.api.is_https()) {
        return format!(
            ";; TLS to the servers that offer it. {VERIFY}\nserver_tls_sslmode = prefer"
        );
    }
    let servers = match &cluster.ctl.cacert {
        Some(file) => {
            format!("server_tls_sslmode = verify-ca\nserver_tls_ca_file = {}", file.display())
        }
        None => format!(";; The servers need it too. {VERIFY}\nserver_tls_sslmode = require"),
    };
    format!(
        "\
;; The cluster has TLS, so the clients need it here too. PgBouncer does not start until it has a certificate.
client_tls_sslmode = require
client_tls_cert_file = /etc/pgbouncer/server.crt
client_tls_key_file = /etc/pgbouncer/server.key
{servers}"
    )
}

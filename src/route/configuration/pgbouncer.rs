//! The configuration of PgBouncer.

use super::Cluster;
use crate::settings::PgbouncerSettings;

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

;; A pause waits for the end of each transaction. With `session` it would wait for clients to disconnect, and a
;; switchover would break their connections.
pool_mode = transaction
max_client_conn = 1000
default_pool_size = 20

;; After a refused connection PgBouncer lets all clients wait for so long, in seconds. The default is 15.
server_login_retry = 0.1
;; Servers that are gone without a word are noticed within these seconds. Do not add tcp_user_timeout, which also
;; disconnects a healthy client that reads slowly. `hathi route` ends the transactions that wait for a dead machine.
server_connect_timeout = 2
tcp_keepidle = 5
tcp_keepintvl = 1
tcp_keepcnt = 5
"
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

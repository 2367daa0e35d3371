//! The configuration of PgBouncer. (CTL-511)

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

;; TLS to the servers that offer it. To verify them: verify-ca, with server_tls_ca_file.
server_tls_sslmode = prefer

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

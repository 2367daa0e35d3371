//! The configuration of HAProxy.

use super::{Cluster, Listener, Member};
use crate::haproxy::server_name;
use crate::settings::{LAGGING_SUFFIX, LagLimit, RuntimeSocket};
use std::fmt::Write;
use std::net::IpAddr;

/// Servers without an address, which the router gives to members that join later.
const SPARE_SERVERS: u32 = 3;
/// Their number in a file that names no member.
const MAX_MEMBERS: u32 = 32;
/// The name of the runtime socket in [`Listener::sockets`].
pub const RUNTIME_SOCKET: &str = "admin.sock";

/// The time limits and the rhythm of the checks, for each configuration of HAProxy that hathi writes. A silent agent
/// gets more than the 10 s for which its replacement may keep a check waiting.
pub const HAPROXY_TIMING: &str = concat!(
    "    # A new connection that finds no server, or one that refuses it, is tried again every 100 ms for 10 s, so that a\n",
    "    # client sees no error in a switchover. For servers that are more than 30 ms away take a longer `timeout connect`.\n",
    "    retries 100\n",
    "    option redispatch 1\n",
    "    timeout connect 100ms\n",
    "    # A connection to a database may be idle for long. The keepalives find clients and servers that are gone.\n",
    "    timeout client 24h\n",
    "    timeout server 24h\n",
    "    option clitcpka\n",
    "    option srvtcpka\n",
    "    # A check has the time of `inter`. Do not add `timeout check`: the TLS handshake would get only `timeout connect`.\n",
    "    # Twelve refusals follow each other within a second, but twelve checks without an answer take twelve seconds.\n",
    "    # So the sessions outlast an agent that is busy or is being replaced.\n",
    "    default-server inter 1s fastinter 50ms downinter 500ms fall 12 rise 1\n",
);

/// Returns the whole file.
pub(super) fn configuration(cluster: &Cluster) -> String {
    let settings = cluster.settings.as_ref().and_then(|settings| settings.haproxy.as_ref());
    let socket = settings.and_then(|haproxy| haproxy.sockets.first()).map_or_else(
        || "/run/haproxy/admin.sock mode 660".to_owned(),
        |socket| match socket {
            RuntimeSocket::Unix(path) => format!("{} mode 660", path.display()),
            RuntimeSocket::Tcp(address) => address.to_string(),
        },
    );
    let name = |configured: Option<&String>, default: &str| {
        configured.cloned().unwrap_or(default.to_owned())
    };
    let writes = name(settings.and_then(|haproxy| haproxy.writes.as_ref()), "writes");
    let reads = name(settings.and_then(|haproxy| haproxy.reads.as_ref()), "reads");
    let (scope, file) = (&cluster.scope, cluster.router_file_comment("#", "haproxy"));
    let names = cluster.members.iter().filter(|member| !has_address(member));
    let resolvers = if names.count() > 0 { RESOLVERS } else { "" };
    let mut servers = server_lines(cluster);
    // New members usually have the ports of the others.
    if let Some(model) = cluster.members.first() {
        servers += &spare_servers(SPARE_SERVERS, model.server.port, &check_options(cluster, model));
    }
    let limit = cluster.settings.as_ref().map(|settings| settings.replicas).unwrap_or_default();
    let sections = sections([(&writes, "*:5000"), (&reads, "*:5001")], &servers, limit);
    format!(
        "\
# HAProxy for the PostgreSQL cluster {scope}: port 5000 leads to the server that accepts writes, port 5001 to
# those that only read. Check this file with `haproxy -c -f FILE`.
#
# HAProxy asks the REST API of each member what it is. `hathi route` beside it tells it of each change at once.
{file}
global
    user haproxy
    group haproxy
    log /dev/log local0 notice
{}{resolvers}
{sections}",
        global_lines(&socket)
    )
}

/// Returns the file of `hathi init --balancer`. It names no member, so HAProxy keeps running when they change.
pub fn for_listener(listener: &Listener) -> String {
    let Listener { writes, reads, networks, authority, sockets } = listener;
    let tls = authority
        .as_ref()
        .map(|file| format!(" check-ssl verify required ca-file {}", file.display()));
    // The router sets both ports.
    let servers =
        spare_servers(MAX_MEMBERS, 5432, &format!("check port 8008{}", tls.unwrap_or_default()));
    let admitted =
        String::from_iter(networks.iter().map(|it| format!("\n    acl admitted src {it}")));
    // The members see only the address of this machine.
    let bind =
        |address| format!("{address}{admitted}\n    tcp-request connection reject unless admitted");
    format!(
        "global\n{}\n{}",
        global_lines(&format!("{}/{RUNTIME_SOCKET} mode 600", sockets.display())),
        sections(
            [("writes", &bind(writes)), ("reads", &bind(reads))],
            &servers,
            LagLimit::default()
        )
    )
}

fn global_lines(socket: &str) -> String {
    format!(
        "    # `hathi route` sends its commands here, and needs the level admin for them.
    stats socket {socket} level admin
    stats timeout 1h
    # Each server counts as up until its first check.
    max-spread-checks 100ms
"
    )
}

/// Takes the name and the address of the section for writes, and of that for reads.
fn sections(
    [(writes, for_writes), (reads, for_reads)]: [(&str, &str); 2],
    servers: &str,
    limit: LagLimit,
) -> String {
    let (lag, rise) = (limit.maximum, (limit.return_after_ms / 500).max(1));
    let lagging = format!("{reads}{LAGGING_SUFFIX}");
    format!(
        "\
defaults
    mode tcp
    log global
{HAPROXY_TIMING}
listen {writes}
    bind {for_writes}
    default-server on-marked-down shutdown-sessions
    option httpchk OPTIONS /primary
    http-check expect status 200
{servers}    # Refuses the clients, who are then tried again, while no server accepts writes.
    server none 127.0.0.1:1 backup

listen {reads}
    bind {for_reads}
    balance leastconn
    # A replica that lags more gets no new clients, until {rise} checks in a row have found it close again.
    option httpchk OPTIONS /replica?lag={lag}
    http-check expect status 200
    default-server fastinter 500ms fall 3 rise {rise}
    # Old rows are better than none, and so are those of the primary.
    use_backend {lagging} if {{ nbsrv({reads}) eq 0 }} {{ nbsrv({lagging}) gt 0 }}
    use_backend {writes} if {{ nbsrv({reads}) eq 0 }}
{servers}
backend {lagging}
    balance leastconn
    option httpchk OPTIONS /replica
    http-check expect status 200
{servers}"
    )
}

/// For servers with a name: it may lead to another address later, and may be unknown while HAProxy starts.
const RESOLVERS: &str = "
resolvers system
    parse-resolv-conf
    hold valid 1s
";

/// Returns the lines of the members, which are the same in all sections.
fn server_lines(cluster: &Cluster) -> String {
    let mut lines = String::new();
    for member in &cluster.members {
        let server = &member.server;
        let host = match server.host.parse::<IpAddr>() {
            Ok(IpAddr::V6(address)) => format!("[{address}]"),
            Ok(IpAddr::V4(_)) | Err(_) => server.host.clone(),
        };
        let resolved =
            if has_address(member) { "" } else { " resolvers system init-addr last,libc,none" };
        let (name, port, check) =
            (server_name(&server.name), server.port, check_options(cluster, member));
        let _ = writeln!(lines, "    server {name} {host}:{port} {check}{resolved}");
    }
    lines
}

fn spare_servers(count: u32, port: u16, check: &str) -> String {
    format!(
        "    # `hathi route` gives these to members that have no server.\n    \
         server-template spare 1-{count} 0.0.0.0:{port} {check} disabled\n"
    )
}

fn has_address(member: &Member) -> bool {
    member.server.host.parse::<IpAddr>().is_ok()
}

/// Returns how HAProxy reaches the REST API of a member.
fn check_options(cluster: &Cluster, member: &Member) -> String {
    let port = member.api.port();
    if !member.api.is_https() {
        return format!("check port {port}");
    }
    let trust = match &cluster.ctl.cacert {
        Some(file) => format!("verify required ca-file {}", file.display()),
        None => "verify none".to_owned(),
    };
    // HAProxy wants the certificate and its key in one file.
    let certificate = cluster.ctl.certfile.as_ref();
    let certificate =
        certificate.map_or_else(String::new, |file| format!(" crt {}", file.display()));
    format!("check port {port} check-ssl {trust}{certificate}")
}

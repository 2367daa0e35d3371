//! `hathi route --config`: whole configurations of HAProxy and PgBouncer for a cluster, made from what its members
//! answer.

pub mod haproxy;
pub mod pgbouncer;

pub use haproxy::HAPROXY_TIMING;

use super::api_url::ApiUrl;
use super::cluster_status::Server;
use super::report::{listed_members, server_of};
use super::settings::{self, RouterSettings};
use hathi_config::{ConfigError, Ctl, Environment, to_flow_yaml};
use hathi_dcs::Deadline;
use hathi_rest::client::{ClientSettings, HttpClient, SettingsError};
use hathi_rest::cluster::ClusterDocument;
use hathi_rest::traffic::ListedMember;
use http::StatusCode;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT_MS: u64 = 5_000;

/// The programs whose configuration can be printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Balancer {
    Haproxy,
    Pgbouncer,
}

/// Where the balancer of `hathi init --balancer` listens, and for whom.
#[derive(Debug)]
pub struct Listener {
    pub writes: SocketAddr,
    pub reads: SocketAddr,
    /// Those of the clients that it admits.
    pub networks: BTreeSet<IpNet>,
    /// The authority of the members' certificates; `None` without TLS.
    pub authority: Option<PathBuf>,
    /// The directory of its Unix sockets.
    pub sockets: PathBuf,
}

/// Reason why there is no configuration: one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum PrintError {
    #[error("{0}: this is neither a file nor the host:port of a member's REST API")]
    Source(String),
    #[error(transparent)]
    Configuration(#[from] ConfigError),
    #[error(transparent)]
    Client(#[from] SettingsError),
    /// No member gave a usable answer; one reason for each.
    #[error("no member reports the members of the cluster: {0}")]
    NoAnswer(String),
}

/// What a configuration is made of.
#[derive(Clone, Debug, PartialEq)]
struct Cluster {
    scope: String,
    /// The members that have PostgreSQL and a REST API, by name. Never empty.
    members: Vec<Member>,
    /// The router's settings, if the operator named its file.
    settings: Option<RouterSettings>,
    /// How the members were asked: as that file says, and with the authorities of `--cacert`.
    ctl: Ctl,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Member {
    server: Server,
    api: ApiUrl,
}

/// Returns the configuration. `source`: the router's file, or the address of a member's REST API. `cacert`: the
/// authorities of the members' certificates; with them, an address without a scheme is https.
///
/// # Errors
/// See [`PrintError`].
pub async fn print(
    balancer: Balancer,
    source: &str,
    cacert: Option<&Path>,
    environment: &Environment,
) -> Result<String, PrintError> {
    let file = Path::new(source);
    let (settings, members) = if file.is_file() {
        let (settings, _) = settings::load(file, environment)?;
        let members = settings.members.clone();
        (Some(settings), members)
    } else {
        let scheme = if cacert.is_some() && !source.contains("://") { "https://" } else { "" };
        let url = ApiUrl::parse(&format!("{scheme}{source}")).filter(|_| !source.starts_with('/'));
        (None, vec![url.ok_or_else(|| PrintError::Source(source.to_owned()))?])
    };
    let mut ctl = settings.as_ref().map(|settings| settings.ctl.clone()).unwrap_or_default();
    // The balancer has another working directory.
    ctl.cacert = cacert.or(ctl.cacert.as_deref()).and_then(|file| std::path::absolute(file).ok());
    let cluster = fetch_cluster(settings, ctl, &members).await?;
    Ok(match balancer {
        Balancer::Haproxy => haproxy::configuration(&cluster),
        Balancer::Pgbouncer => pgbouncer::configuration(&cluster),
    })
}

/// Asks one member after the other what the cluster consists of.
async fn fetch_cluster(
    settings: Option<RouterSettings>,
    ctl: Ctl,
    urls: &[ApiUrl],
) -> Result<Cluster, PrintError> {
    let client = HttpClient::new(&ClientSettings::for_tool(&ctl, false, CONNECT_TIMEOUT))?;
    let mut reasons = Vec::new();
    for url in urls {
        let url = url.with_path("cluster");
        match client.get(&url, Deadline::in_ms(RESPONSE_TIMEOUT_MS)).await {
            Ok(response) if response.status == StatusCode::OK => {
                match parse_members(&response.body) {
                    Ok((scope, members)) => return Ok(Cluster { scope, members, settings, ctl }),
                    Err(why) => reasons.push(format!("{url}: {why}")),
                }
            }
            Ok(response) => reasons.push(format!("{url}: {}", response.status)),
            Err(why) => reasons.push(why.to_string()),
        }
    }
    if ctl.cacert.is_none() {
        reasons.push("if the members use TLS, name their authority with --cacert".to_owned());
    }
    Err(PrintError::NoAnswer(reasons.join("; ")))
}

/// Reads the answer to `GET /cluster`: the cluster's name, and its members.
fn parse_members(body: &[u8]) -> Result<(String, Vec<Member>), String> {
    let document: ClusterDocument = serde_json::from_slice(body)
        .map_err(|why| format!("the answer is not understood: {why}"))?;
    let to_member = |member: &ListedMember| {
        Some(Member { server: server_of(member)?, api: ApiUrl::parse(member.api_url.as_deref()?)? })
    };
    let scope = document.scope.clone().ok_or("the answer is not understood: it has no scope")?;
    if scope.contains(char::is_control) {
        return Err(format!("{scope:?} is not a name of a cluster"));
    }
    let mut members: Vec<Member> = listed_members(&document).iter().filter_map(to_member).collect();
    members.sort();
    if members.is_empty() {
        Err("the cluster has no members yet".to_owned())
    } else {
        Ok((scope, members))
    }
}

impl Cluster {
    /// Returns the router's file for this cluster as comments; nothing if the operator has that file already.
    fn router_file_comment(&self, comment: &str, balancer: &str) -> String {
        if self.settings.is_some() {
            return String::new();
        }
        let urls = self.members.iter().map(|member| member.api.short_form());
        let (scope, urls) =
            (to_flow_yaml(&self.scope.as_str().into()), to_flow_yaml(&urls.collect()));
        let authorities = self.ctl.cacert.as_ref().map_or_else(String::new, |file| {
            format!(
                "{comment}   ctl: {{cacert: {}}}\n",
                to_flow_yaml(&file.to_string_lossy().into())
            )
        });
        format!(
            "{comment} The file of `hathi route`:\n\
             {comment}\n\
             {comment}   scope: {scope}\n\
             {comment}   members: {urls}\n\
             {authorities}\
             {comment}   {balancer}: {{}}\n"
        )
    }
}

#[cfg(test)]
#[path = "configuration_test.rs"]
mod tests;

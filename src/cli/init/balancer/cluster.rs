//! What the set-up of a balancer or of a database asks of the cluster, and changes in it.

use crate::cli::init::Report;
use anyhow::{Context, bail, ensure};
use hathi_config::{Address, BasicAuth, Ctl, Secret};
use hathi_dcs::Deadline;
use hathi_pgclient::Login;
use hathi_pgclient::session::{ConnectTarget, SESSION_OPTIONS, Session, SqlError};
use hathi_rest::client::{ClientSettings, HttpClient};
use hathi_rest::cluster::ClusterDocument;
use hathi_route::api_url::ApiUrl;
use hathi_secret::{Authority, NodeFile};
use http::{Method, StatusCode};
use ipnet::IpNet;
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::Write;
use std::net::IpAddr;
use std::time::Duration;
use tempfile::NamedTempFile;

/// Time limits in milliseconds: for one answer, and for the start of the balancer.
const ANSWER_LIMIT_MS: u64 = 10_000;
const START_LIMIT_MS: u64 = 30_000;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A cluster that runs.
pub struct Cluster {
    /// The file of one member.
    pub node: NodeFile,
    /// See [`NodeFile::chain`].
    pub chain: String,
    pub authority: Authority,
    /// The REST APIs of the members.
    pub members: BTreeSet<ApiUrl>,
    /// The dynamic configuration.
    pub settings: Value,
    primary: Option<Address>,
    api: ApiUrl,
    client: HttpClient,
    authority_file: NamedTempFile,
}

/// Returns the deadline for one answer.
pub fn deadline() -> Deadline {
    Deadline::in_ms(ANSWER_LIMIT_MS)
}

fn text<'a>(node: &'a NodeFile, pointer: &str) -> &'a str {
    node.document.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

impl Cluster {
    pub async fn ask(node: NodeFile, chain: String) -> anyhow::Result<Self> {
        let authority = Authority::derive(&node.secret, &node.cluster)?;
        let mut authority_file = NamedTempFile::new().context("a temporary file")?;
        authority_file.write_all(authority.certificate()?.as_bytes())?;
        let [username, password] = api_login(&node).map(str::to_owned);
        let ctl = Ctl {
            authentication: Some(BasicAuth { username, password: Secret::new(password) }),
            cacert: Some(authority_file.path().to_owned()),
            ..Ctl::default()
        };
        let client =
            HttpClient::new(&ClientSettings::for_tool(&ctl, false, Duration::from_secs(3)))?;
        let scheme = if node.tls_files().is_some() { "https" } else { "http" };
        let api = ApiUrl::parse(&format!("{scheme}://{}", text(&node, "/restapi/connect_address")));
        let api = api.context("the member's file has no restapi.connect_address")?;
        let (members, settings, primary) = Default::default();
        let mut cluster = Self {
            node,
            chain,
            authority,
            members,
            settings,
            primary,
            api,
            client,
            authority_file,
        };
        let failed = "this needs a member that runs, with the certificates of `hathi init`";
        let listed = cluster.request(Method::GET, "cluster", None).await.context(failed)?;
        let listed: ClusterDocument = serde_json::from_value(listed).context(failed)?;
        cluster.settings = cluster.request(Method::GET, "config", None).await.context(failed)?;
        cluster.members =
            listed.members.iter().filter_map(|it| ApiUrl::parse(it.api_url.as_deref()?)).collect();
        let primary = listed.members.into_iter().find(|member| member.role == "leader");
        cluster.primary = primary.and_then(|it| Some(Address { host: it.host?, port: it.port? }));
        Ok(cluster)
    }

    async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Value> {
        let url = self.api.with_path(path);
        let by = deadline();
        let mut answer = self.client.send(method.clone(), &url, body, by).await?;
        // Another machine has changed the configuration at the same time, and nothing was stored.
        while answer.status == StatusCode::CONFLICT && !by.left().is_zero() {
            tokio::time::sleep(POLL_INTERVAL).await;
            answer = self.client.send(method.clone(), &url, body, deadline()).await?;
        }
        let text = String::from_utf8_lossy(&answer.body);
        let first_line =
            hathi_ctl::console::escape_controls(text.lines().next().unwrap_or_default());
        ensure!(answer.status.is_success(), "{url}: {} {first_line}", answer.status);
        serde_json::from_str(&text).context(url)
    }

    pub fn has_tls(&self) -> bool {
        self.node.tls_files().is_some()
    }

    /// Returns the networks from which each role may log in with a password. A balancer hides the address of a client
    /// from the members, so it must admit no others.
    pub fn client_networks(&self) -> impl Iterator<Item = IpNet> + use<> {
        client_networks(self.rules()).into_iter()
    }

    fn rules(&self) -> &[Value] {
        let mut lists = [&self.node.document, &self.settings].into_iter();
        lists.find_map(|it| it["postgresql"]["pg_hba"].as_array()).map_or(&[], Vec::as_slice)
    }

    /// Refuses a machine that logs in without a password. HAProxy would pass that right on to its clients.
    pub fn check_untrusted(&self, address: IpAddr) -> anyhow::Result<()> {
        let rule = trusting_rule(self.rules(), address);
        rule.map_or(Ok(()), |rule| {
            bail!("--balancer: the rule {rule:?} of postgresql.pg_hba would admit all clients of HAProxy without a password; change it, or take pgbouncer")
        })
    }

    /// Merges these keys into the dynamic configuration, unless it has them.
    pub async fn change(&self, report: &Report, keys: Value) -> anyhow::Result<()> {
        let mut balancers = keys["balancers"].as_object().into_iter().flatten();
        if balancers.all(|(host, port)| self.settings["balancers"][host] == *port)
            && keys["router_pause_timeout"].is_null()
        {
            return Ok(());
        }
        if !report.dry_run {
            self.request(Method::PATCH, "config", Some(&keys)).await?;
        }
        report
            .change(("Stored", "store"), format!("{keys} in the dynamic configuration."), || Ok(()))
    }

    /// Returns the superuser's login at a server.
    pub fn target(&self, server: &Address, dbname: &str) -> ConnectTarget {
        let [username, password] = ["username", "password"].map(|key| {
            Some(
                text(&self.node, &format!("/postgresql/authentication/superuser/{key}")).to_owned(),
            )
        });
        let authority = self.authority_file.path().display().to_string();
        let tls = [("sslmode", "verify-full".to_owned()), ("sslrootcert", authority)];
        let options =
            tls.into_iter().filter(|_| self.has_tls()).map(|(key, value)| (key.to_owned(), value));
        ConnectTarget {
            host: server.host.clone(),
            port: server.port,
            dbname: dbname.to_owned(),
            login: Login { username, password, options: options.collect(), ..Login::default() },
            // Its commits must outlast a failover.
            options: format!(
                "{SESSION_OPTIONS} -c synchronous_commit=on -c default_transaction_read_only=off"
            ),
        }
    }

    pub fn primary(&self) -> anyhow::Result<&Address> {
        self.primary.as_ref().context("the cluster has no primary; run this again when it has one, and in a standby cluster after its promotion")
    }

    pub async fn open(&self, dbname: &str) -> anyhow::Result<Session> {
        let primary = self.primary()?;
        let session = Session::open(&self.target(primary, dbname), deadline()).await;
        session.or_else(|why| bail!("{primary}: {why}; the balancer's machine must be able to log in, so check postgresql.pg_hba"))
    }

    /// Checks that this machine can log in.
    pub async fn check_primary(&self) -> anyhow::Result<()> {
        self.open("postgres").await?.close(deadline()).await;
        Ok(())
    }

    /// Waits until a client that verifies the certificate reaches a primary at this address.
    pub async fn await_balancer(&self, writes: &Address) -> anyhow::Result<()> {
        let target = ConnectTarget { options: String::new(), ..self.target(writes, "postgres") };
        let by = Deadline::in_ms(START_LIMIT_MS);
        let attempt = async || {
            let session = Session::open(&target, by).await?;
            let row = session.row("SELECT pg_catalog.pg_is_in_recovery()", by).await?;
            session.close(by).await;
            if row.get(0) == Some("f") {
                Ok(())
            } else {
                Err(SqlError::Other("a standby answers".to_owned()))
            }
        };
        loop {
            match attempt().await {
                Err(_) if by.left() > Duration::from_secs(1) => {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                result => return Ok(result?),
            }
        }
    }
}

/// Returns the user and the password of the REST API.
pub fn api_login(node: &NodeFile) -> [&str; 2] {
    ["username", "password"].map(|key| text(node, &format!("/restapi/authentication/{key}")))
}

/// A name in place of a network may stand for any address.
fn trusting_rule(rules: &[Value], address: IpAddr) -> Option<&str> {
    rules.iter().filter_map(Value::as_str).find(|line| {
        let words = Vec::from_iter(line.split_whitespace());
        let [kind, _, _, network, rest @ ..] = &words[..] else { return false };
        kind.starts_with("host")
            && rest.iter().any(|word| ["trust", "ident"].contains(word))
            && network.parse::<IpNet>().ok().is_none_or(|it| it.contains(&address))
    })
}

/// A line that follows one with another method may not apply to all of its network.
fn client_networks(rules: &[Value]) -> Vec<IpNet> {
    let rules =
        rules.iter().filter_map(Value::as_str).map(|line| Vec::from_iter(line.split_whitespace()));
    let remote = rules.filter(|words| words.first().is_some_and(|it| it.starts_with("host")));
    let by_password =
        remote.take_while(|words| matches!(words[..], [_, _, _, _, "scram-sha-256" | "md5"]));
    let networks = |words: Vec<&str>| match words[..] {
        ["host" | "hostssl", "all", "all", "all", _] => vec!["0.0.0.0/0".parse(), "::/0".parse()],
        ["host" | "hostssl", "all", "all", network, _] => vec![network.parse::<IpNet>()],
        _ => Vec::new(),
    };
    by_password.flat_map(networks).flatten().map(|network| network.trunc()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_needs_no_password_is_found() {
        for (rule, is_found) in [
            ("host all all 10.0.0.0/25 trust", true),
            ("host shop app samenet ident map=a", true),
            ("host all all 127.0.0.1/32 trust", false),
            ("host all all 10.0.0.0/25 md5", false),
            ("local all all trust", false),
        ] {
            assert_eq!(
                trusting_rule(&[rule.into()], [10, 0, 0, 4].into()).is_some(),
                is_found,
                "{rule}"
            );
        }
    }

    #[test]
    fn a_balancer_admits_no_network_that_the_members_restrict() {
        let rules = [
            "local all all peer",
            "hostssl all all 10.1.0.7/16 scram-sha-256",
            "host shop app 10.2.0.0/16 scram-sha-256",
            "host all all fd00::/64 md5",
            "host all all 10.3.0.9/32 reject",
            "host all all 10.3.0.0/16 md5",
        ];
        let found = client_networks(&rules.map(Value::from));
        assert_eq!(
            Vec::from_iter(found.iter().map(IpNet::to_string)),
            ["10.1.0.0/16", "fd00::/64"]
        );
    }
}

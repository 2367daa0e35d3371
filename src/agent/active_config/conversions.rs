//! Derives the settings of the HA loop, which combine the local file with the dynamic document.

use super::lease_limits::LeaseLimits;
use hathi_config::{self as config, Local};
use hathi_dcs::AgentId;
use hathi_model::ha_settings::HaSettings;
use hathi_model::settings::{ConfigSource, RemotePrimary};

/// Returns the settings of the HA loop for this configuration.
pub fn ha_settings(
    local: &Local,
    settings: &config::Settings,
    leases: LeaseLimits,
    config_source: ConfigSource,
    agent: Option<AgentId>,
) -> HaSettings {
    let (section, database) = (&settings.postgresql, &settings.postgresql.database);
    HaSettings {
        me: local.name.clone(),
        agent,
        former_agents: Vec::new(),
        member_records_stay: matches!(local.dcs, config::DcsSection::Kubernetes(_)),
        scope: local.scope.scope().to_owned(),
        is_citus_group: local.citus.is_some(),
        site: local.site.clone(),
        floating_address: local.floating_address,
        timing: leases.timing(settings),
        short_ttl: leases.is_short_ttl_possible(local, settings),
        cluster: settings.cluster.clone(),
        config_source,
        may_bootstrap: local
            .bootstrap
            .as_ref()
            .is_some_and(|section| section.method != config::BootstrapMethod::Never),
        copies_without_leader: section.replica_methods.values().any(|method| method.no_leader),
        remove_data_directory_on_rewind_failure: section.remove_data_directory_on_rewind_failure,
        remove_data_directory_on_diverged_timelines: section
            .remove_data_directory_on_diverged_timelines,
        tags: local.tags.published.clone(),
        nofailover: local.tags.nofailover,
        failover_priority: local.tags.failover_priority,
        replicatefrom: local.tags.replicatefrom.clone(),
        nostream: local.tags.nostream,
        conn_url: postgres_url(&local.postgresql.connect_address, database),
        api_url: local.api_url(),
        proxy_url: local
            .postgresql
            .proxy_address
            .as_ref()
            .map(|address| postgres_url(address, database)),
        nosync: local.tags.nosync,
        sync_priority: local.tags.sync_priority,
        standby_cluster: settings
            .standby_cluster
            .as_ref()
            .map(|remote| remote_primary(remote, database)),
        may_copy_for_rewind: section.may_copy_for_rewind,
        reinitialize_without_wal: section.reinitialize_without_wal,
        is_changing_passwords: (local.restapi.previous_password.iter())
            .zip(&local.restapi.authentication)
            .any(|(previous, login)| *previous != login.password),
    }
}

/// Returns the address of a PostgreSQL as member records have it.
fn postgres_url(address: &config::Address, database: &str) -> String {
    format!("postgres://{address}/{database}")
}

/// Returns the address at which other members reach PostgreSQL now. A changed `postgresql.listen` is in force only after
/// the next start, so until then the `host` that was published last stays. `in_force` has the addresses and the port of a
/// server that runs.
pub(super) fn url_in_force(
    local: &Local,
    database: &str,
    in_force: Option<(String, u16)>,
    host: &mut String,
) -> String {
    let (listen, connect) = (&local.postgresql.listen, &local.postgresql.connect_address);
    let (hosts, port) = in_force.unzip();
    if hosts.is_none_or(|hosts| hosts == listen.hosts_text()) {
        host.clone_from(&connect.host);
    }
    // If `connect_address` has another port, a proxy forwards the connections.
    let port = port.filter(|_| connect.port == listen.port).unwrap_or(connect.port);
    postgres_url(&config::Address { host: host.clone(), port }, database)
}

pub(super) fn remote_primary(remote: &config::StandbyCluster, database: &str) -> RemotePrimary {
    let port = remote.port.unwrap_or(5432);
    let conn_url = remote.host.as_ref().map(|hosts| {
        let each = hosts.split(',').map(str::trim).filter(|host| !host.is_empty());
        let each: Vec<_> = each.map(|host| format!("{}:{port}", escape_host(host))).collect();
        format!("postgres://{}/{database}", each.join(","))
    });
    RemotePrimary { conn_url }
}

/// Escapes a host for a URL: an IPv6 address in brackets, a socket directory without slashes.
fn escape_host(host: &str) -> String {
    let bracketed = host.starts_with('[') || !host.contains(':');
    let host = host.replace('%', "%25").replace('/', "%2F").replace('@', "%40").replace('?', "%3F");
    if bracketed { host } else { format!("[{host}]") }
}

#[cfg(test)]
mod tests {
    use super::super::tests::local;
    use super::*;
    use serde_json::Map;

    /// Several hosts share the port; every kind of host fits into a URL.
    #[test]
    fn the_remote_member_has_a_url() {
        for (hosts, url) in [
            ("10.0.0.1", Some("postgres://10.0.0.1:5433/app")),
            ("a, b", Some("postgres://a:5433,b:5433/app")),
            ("::1", Some("postgres://[::1]:5433/app")),
            ("/var/run/pg", Some("postgres://%2Fvar%2Frun%2Fpg:5433/app")),
            ("", None),
        ] {
            let remote = config::StandbyCluster {
                host: Some(hosts.to_owned()).filter(|hosts| !hosts.is_empty()),
                port: Some(5433),
                ..config::StandbyCluster::default()
            };
            assert_eq!(remote_primary(&remote, "app").conn_url.as_deref(), url, "{hosts}");
        }
    }

    #[test]
    fn a_new_address_is_published_when_it_is_in_force() {
        let mut local = local();
        let configured = local.postgresql.listen.hosts_text();
        for (in_force, connect, expected) in [
            (None, 5432, "127.0.0.1:5432"),
            (Some((&*configured, 5432)), 5432, "127.0.0.1:5432"),
            (Some((&*configured, 5433)), 5432, "127.0.0.1:5433"),
            (Some((&*configured, 5433)), 6432, "127.0.0.1:6432"),
            (Some(("10.0.0.9", 5432)), 5432, "former:5432"),
        ] {
            local.postgresql.connect_address.port = connect;
            let listen = in_force.map(|(hosts, port)| (hosts.to_owned(), port));
            let url = url_in_force(&local, "app", listen, &mut "former".to_owned());
            assert_eq!(url, format!("postgres://{expected}/app"), "{in_force:?} {connect}");
        }
    }

    #[test]
    fn the_member_publishes_its_urls() {
        let mut node = local();
        let (mut settings, _) = config::effective(&node, &Map::new());
        let urls = |node: &Local, settings: &config::Settings| {
            let leases = LeaseLimits { short: false, shortest: 20, longest: None };
            let for_loop = ha_settings(node, settings, leases, ConfigSource::Read, None);
            (for_loop.conn_url, for_loop.proxy_url)
        };
        assert_eq!(urls(&node, &settings), ("postgres://127.0.0.1:5432/postgres".into(), None));
        let mut proxy = node.postgresql.connect_address.clone();
        proxy.port = 6432;
        node.postgresql.proxy_address = Some(proxy);
        settings.postgresql.database = "app".into();
        let proxied = Some("postgres://127.0.0.1:6432/app".into());
        assert_eq!(urls(&node, &settings), ("postgres://127.0.0.1:5432/app".into(), proxied));
    }
}

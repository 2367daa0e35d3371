//! Reads from the agents whether a cluster is ready for a fast failover, and what they have done.

use crate::cluster::Cluster;

/// Returns the line of a metric of one node that has `label`. An empty label matches any line.
async fn series(cluster: &Cluster, node: usize, name: &str, label: &str) -> Result<String, String> {
    let page = cluster.get(node, "/metrics").await?.body;
    let start = format!("{name}{{");
    let line = page.lines().find(|line| line.starts_with(&start) && line.contains(label));
    line.map(str::to_owned).ok_or_else(|| format!("{} has no {name}", cluster.nodes[node].name))
}

/// Returns the value of such a line.
///
/// # Errors
/// The agent does not answer, or has no such line.
pub async fn metric(
    cluster: &Cluster,
    node: usize,
    name: &str,
    label: &str,
) -> Result<f64, String> {
    let line = series(cluster, node, name, label).await?;
    let value = line.rsplit(' ').next().and_then(|text| text.parse::<f64>().ok());
    value.ok_or(line)
}

/// Checks that the standbys may take over: one in priority mode, and all in quorum mode. Returns the leader.
///
/// # Errors
/// What is still missing.
pub async fn looks_protected(cluster: &Cluster) -> Result<usize, String> {
    let others = cluster.nodes.len() - 1;
    let leader = cluster.looks_healthy(others).await?;
    let view = cluster.get(leader, "/cluster").await?.json();
    let members = view["members"].as_array().cloned().unwrap_or_default();
    let count = |role: &str| members.iter().filter(|member| member["role"] == role).count();
    let is_protected = count("sync_standby") > 0 || count("quorum_standby") == others;
    if is_protected { Ok(leader) } else { Err(view.to_string()) }
}

/// Checks also that every member finds the cluster armed. Returns the leader.
///
/// # Errors
/// What is still missing, or the line with the obstacle.
pub async fn looks_armed(cluster: &Cluster) -> Result<usize, String> {
    for node in 0..cluster.nodes.len() {
        let line = series(cluster, node, "hathi_fast_failover_armed", "").await?;
        if !line.ends_with(" 1") {
            return Err(line);
        }
    }
    looks_protected(cluster).await
}

/// Checks that the cluster is as ready for the loss of its primary as its dynamic configuration can make it. Returns
/// the leader.
///
/// # Errors
/// What is still missing.
pub async fn looks_ready(cluster: &Cluster) -> Result<usize, String> {
    let config = cluster.get(cluster.leader().await?, "/config").await?.json();
    let is_on = |key: &str| config.get(key).is_some_and(|it| *it != false && *it != "off");
    match (is_on("synchronous_mode"), is_on("fast_failover")) {
        (true, true) => looks_armed(cluster).await,
        (true, false) => looks_protected(cluster).await,
        (false, _) => cluster.looks_healthy(cluster.nodes.len() - 1).await,
    }
}

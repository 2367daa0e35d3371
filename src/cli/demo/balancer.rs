//! `hathi demo --haproxy`: HAProxy with `hathi route` beside it, so that clients have one port for writes.

use crate::cli::demo::layout::{ClusterLayout, SCOPE};
use crate::cli::demo::program::logged_command;
use anyhow::Context;
use hathi_route::configuration::HAPROXY_TIMING;
use serde_json::json;
use std::path::{Path, PathBuf};
use tokio::process::{Child, Command};

/// Program, directory and port of HAProxy.
#[derive(Debug)]
pub struct BalancerPlan {
    pub program: PathBuf,
    pub dir: PathBuf,
    /// The port of 127.0.0.1 that leads to the primary.
    pub port: u16,
}

/// Finds HAProxy. Debian installs it outside of an ordinary user's PATH.
///
/// # Errors
/// HAProxy is not installed.
pub fn find_haproxy() -> anyhow::Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut files =
        std::env::split_paths(&path).chain(["/usr/sbin".into()]).map(|dir| dir.join("haproxy"));
    files
        .find(|file| file.is_file())
        .context("--haproxy: no haproxy in the PATH or in /usr/sbin; install the package haproxy")
}

/// The processes of the router and of HAProxy. They are not started again, so that their loss can be tried.
pub struct Balancer([Child; 2]);

impl Balancer {
    /// Writes both configurations, and starts both programs.
    ///
    /// # Errors
    /// A file cannot be written, or a program does not start. Nothing runs then.
    pub fn start(layout: &ClusterLayout, plan: &BalancerPlan) -> anyhow::Result<Self> {
        let start = |program: &Path, option: &str, name: &str, text: String| {
            let file = plan.dir.join(name);
            layout.write_private(&file, &text)?;
            let command = logged_command(program, &file.with_extension("log"))?;
            let child = Command::from(command)
                .arg(option)
                .arg(&file)
                .current_dir(&plan.dir)
                .kill_on_drop(true)
                .spawn();
            child.with_context(|| format!("{} cannot be started", program.display()))
        };
        let members: Vec<_> =
            layout.nodes.iter().map(|node| format!("127.0.0.1:{}", node.rest_port)).collect();
        let haproxy = json!({"socket": plan.dir.join(SOCKET), "writes": "writes"});
        let router = json!({"scope": SCOPE, "members": members, "haproxy": haproxy});
        Ok(Self([
            start(&layout.program, "route", "route.yml", format!("{router:#}\n"))?,
            start(&plan.program, "-f", "haproxy.cfg", configuration(layout, plan.port))?,
        ]))
    }

    /// Kills both programs, which keep no data.
    pub async fn stop(self) {
        for mut child in self.0 {
            // An error means that the process has ended before.
            let _ = child.kill().await;
        }
    }
}

/// HAProxy's runtime socket, in its working directory.
const SOCKET: &str = "admin.sock";

/// Returns the part of `hathi route --config haproxy` that serves writes, on loopback and without the rights of root.
fn configuration(layout: &ClusterLayout, port: u16) -> String {
    let servers: String = layout
        .nodes
        .iter()
        .map(|node| {
            format!(
                "    server {} 127.0.0.1:{} check port {}\n",
                node.name, node.pg_port, node.rest_port
            )
        })
        .collect();
    format!(
        "\
global
    maxconn 200
    max-spread-checks 100ms
    stats socket unix@{SOCKET} mode 600 level admin

listen writes
    bind 127.0.0.1:{port}
    option httpchk OPTIONS /primary
{HAPROXY_TIMING}    default-server on-marked-down shutdown-sessions
{servers}    server none 127.0.0.1:1 backup
"
    )
}

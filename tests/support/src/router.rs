//! The program `hathi route` beside a balancer.

use crate::network::Machine;
use crate::process::{Process, tail};
use crate::{Cluster, osuser, rest, yaml};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A running router. Dropping it kills it.
pub struct Router {
    pub process: Process,
    program: PathBuf,
    file: PathBuf,
    machine: Option<Arc<Machine>>,
}

impl Router {
    /// Starts a router for this cluster. `balancers`: its sections.
    pub fn start(cluster: &Cluster, balancers: &Value) -> Self {
        Self::start_on(None, cluster, balancers)
    }

    /// Starts a router on `machine`.
    pub fn start_on(machine: Option<Arc<Machine>>, cluster: &Cluster, balancers: &Value) -> Self {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let authority = cluster.nodes[0].authority();
        let scheme = if authority.is_some() { "https://" } else { "" };
        let members: Vec<String> =
            cluster.nodes.iter().map(|node| format!("{scheme}{}", node.rest())).collect();
        let mut settings = json!({"scope": yaml::SCOPE, "members": members});
        if let Some(authority) = authority {
            let login = json!({"username": rest::USER, "password": rest::PASSWORD});
            settings["ctl"] = json!({"cacert": authority, "authentication": login});
        }
        yaml::merge(&mut settings, balancers);
        let name = format!("route{}.yml", COUNT.fetch_add(1, Ordering::Relaxed));
        let file = cluster.dir().join(name);
        std::fs::write(&file, settings.to_string()).expect("a file can be written");
        osuser::give(&file);
        let program = cluster.hathi().to_owned();
        let process = Self::spawn(machine.as_deref(), &program, &file);
        Self { process, program, file, machine }
    }

    fn spawn(machine: Option<&Machine>, program: &Path, file: &Path) -> Process {
        let mut command = Command::new(program);
        command.arg("route").arg(file);
        Process::start_on(machine, command, &file.with_extension("log"))
    }

    /// Kills the router, as `kill -9` does, and starts it again.
    pub fn restart(&mut self) {
        self.process.kill();
        self.process = Self::spawn(self.machine.as_deref(), &self.program, &self.file);
    }

    /// The last lines of its log.
    pub fn log(&self) -> String {
        tail(self.process.log(), 60)
    }
}

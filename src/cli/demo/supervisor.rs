//! Starts the demo's agents, restarts agents that were killed, and stops all of them in order.

use crate::cli::demo::layout::{ClusterLayout, NodePlan};
use crate::cli::demo::program::logged_command;
use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

/// Time before an agent is restarted, like systemd's RestartSec.
const RESTART_DELAY: Duration = Duration::from_secs(3);
/// Time limit for a regular stop, in which PostgreSQL writes a checkpoint. After it the processes
/// are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(40);

#[derive(Debug)]
enum AgentProcess {
    Running(Child),
    /// Ended without being asked to; it is restarted at `until`.
    Down {
        until: Instant,
    },
}

#[derive(Debug)]
struct SupervisedAgent {
    node: NodePlan,
    state: AgentProcess,
}

/// What a key does to the primary.
#[derive(Clone, Copy, Debug)]
pub enum Failure {
    /// The agent and PostgreSQL end at once, as with their machine.
    Death,
    /// PostgreSQL keeps its connections, and answers nothing.
    Hang,
}

/// The agents of all nodes.
#[derive(Debug)]
pub struct Supervisor {
    agents: Vec<SupervisedAgent>,
    program: PathBuf,
}

impl Supervisor {
    /// Starts one agent per node.
    ///
    /// # Errors
    /// One agent did not start. The others are killed again.
    pub fn start(layout: &ClusterLayout) -> anyhow::Result<Self> {
        let mut supervisor = Self { agents: Vec::new(), program: layout.program.clone() };
        for node in &layout.nodes {
            match spawn_agent(&layout.program, node) {
                Ok(child) => {
                    supervisor.agents.push(SupervisedAgent {
                        node: node.clone(),
                        state: AgentProcess::Running(child),
                    });
                }
                Err(e) => {
                    supervisor.agents.iter_mut().for_each(SupervisedAgent::kill);
                    layout.clean_up(false);
                    return Err(e);
                }
            }
        }
        Ok(supervisor)
    }

    /// Returns the pid of a node's agent, if it runs.
    pub fn pid(&self, node: &str) -> Option<u32> {
        self.agents.iter().find(|a| a.node.name == node).and_then(|a| match &a.state {
            AgentProcess::Running(child) => Some(child.id()),
            AgentProcess::Down { .. } => None,
        })
    }

    /// Makes a node fail. Nobody needs to repair it: a dead agent is started again, and an agent kills a server that
    /// hangs.
    pub fn strike(&self, node: &NodePlan, failure: Failure) {
        match failure {
            Failure::Death => {
                self.pid(&node.name).into_iter().for_each(|pid| signal(pid, Signal::KILL));
                signal_server(node, Signal::KILL);
            }
            Failure::Hang => signal_server(node, Signal::STOP),
        }
    }

    /// Detects agents that ended, and restarts those whose waiting time is over. Returns a line per change.
    pub fn restart_ended(&mut self) -> Vec<String> {
        let mut changes = Vec::new();
        for agent in &mut self.agents {
            let node = &agent.node.name;
            match &mut agent.state {
                AgentProcess::Running(child) => {
                    if let Ok(Some(status)) = child.try_wait() {
                        let (how, delay) = (describe_exit(status), RESTART_DELAY.as_secs());
                        changes.push(format!(
                            "{node}: the agent ended ({how}); started again in {delay} s"
                        ));
                        agent.state = AgentProcess::Down { until: Instant::now() + RESTART_DELAY };
                    }
                }
                AgentProcess::Down { until } if *until <= Instant::now() => {
                    match spawn_agent(&self.program, &agent.node) {
                        Ok(child) => {
                            changes
                                .push(format!("{node}: the agent runs again, pid {}", child.id()));
                            agent.state = AgentProcess::Running(child);
                        }
                        Err(e) => {
                            changes.push(format!("{node}: the agent did not start: {e:#}"));
                            *until = Instant::now() + RESTART_DELAY;
                        }
                    }
                }
                AgentProcess::Down { .. } => {}
            }
        }
        changes
    }

    /// SIGTERM to every agent, which stops its PostgreSQL and ends; whatever is left after
    /// [`STOP_TIMEOUT`], PostgreSQL included, is killed.
    ///
    /// # Errors
    /// Names the nodes that had to be killed.
    pub async fn stop(&mut self, layout: &ClusterLayout) -> anyhow::Result<()> {
        for agent in &self.agents {
            signal_server(&agent.node, Signal::CONT);
            if let AgentProcess::Running(child) = &agent.state {
                signal(child.id(), Signal::CONT);
                signal(child.id(), Signal::TERM);
            }
        }
        let started = Instant::now();
        while self.agents.iter_mut().any(SupervisedAgent::is_running)
            && started.elapsed() < STOP_TIMEOUT
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let mut killed_nodes = Vec::new();
        for agent in &mut self.agents {
            if agent.is_running() {
                killed_nodes.push(agent.node.name.clone());
            }
            agent.kill();
        }
        // An agent that was down, or had to be killed, may have left its PostgreSQL.
        let postmasters = || layout.nodes.iter().filter_map(NodePlan::postmaster);
        postmasters().for_each(|pid| signal(pid, Signal::QUIT));
        let started = Instant::now();
        while postmasters().next().is_some() {
            if started.elapsed() > Duration::from_secs(10) {
                postmasters().for_each(|pid| signal(pid, Signal::KILL));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let names = killed_nodes.join(", ");
        ensure!(killed_nodes.is_empty(), "{names}: still running after {STOP_TIMEOUT:?}, killed");
        Ok(())
    }
}

impl SupervisedAgent {
    fn is_running(&mut self) -> bool {
        match &mut self.state {
            AgentProcess::Running(child) => matches!(child.try_wait(), Ok(None)),
            AgentProcess::Down { .. } => false,
        }
    }

    fn kill(&mut self) {
        if let AgentProcess::Running(child) = &mut self.state {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn spawn_agent(program: &Path, node: &NodePlan) -> anyhow::Result<Child> {
    logged_command(program, &node.log())?
        .arg(node.file())
        .current_dir(&node.dir)
        .spawn()
        .with_context(|| format!("{} cannot be started", program.display()))
}

fn signal(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        // A process that is gone already needs no signal.
        let _ = kill_process(pid, signal);
    }
}

/// Signals the postmaster of a node, and each of its children.
fn signal_server(node: &NodePlan, which: Signal) {
    let Some(postmaster) = node.postmaster() else { return };
    // A stopped postmaster starts no further child, and keeps the others as its own.
    signal(postmaster, Signal::STOP);
    let children = hathi_process::children(postmaster.cast_signed());
    children.into_iter().for_each(|child| hathi_process::kill(child, which));
    signal(postmaster, which);
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(number)) => format!("killed by signal {number}"),
        (None, None) => "ended".to_owned(),
    }
}

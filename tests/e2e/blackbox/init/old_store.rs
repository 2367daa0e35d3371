//! The embedded store of a cluster from `hathi init` comes back from a backup, and then not at all.

use super::{CTL, Machines};
use hathi_test_support::process::Process;
use hathi_test_support::wait;
use rustix::process::Signal;
use serde_json::Value;

const STORE: &str = "hathi-orders.raft";

impl Machines {
    fn on_all(&self, line: &str) {
        (0..3).for_each(|n| drop(self.run(n, line, "").unwrap()));
    }

    fn start_all(&self) -> Vec<Process> {
        let start =
            |n| Process::start(self.shell(n, "hathi hathi-orders.yml"), &self.home(n).join("log"));
        (0..3).map(start).collect()
    }

    fn status(&self, n: usize) -> Result<Value, String> {
        let url = format!("https://127.0.0.{}:{}/patroni", n + 1, self.api_port);
        let text = self.run(n, &format!("curl -sS --cacert hathi-orders.ca.crt {url}"), "")?;
        serde_json::from_str(&text).map_err(|why| why.to_string())
    }

    /// Waits until both standbys stream on this timeline. Returns the primary and its status.
    async fn whole_on(&self, timeline: u64) -> (usize, Value) {
        let probe = || async {
            let all = (0..3).map(|n| self.status(n)).collect::<Result<Vec<_>, _>>()?;
            let list = self.run(0, &format!("{CTL} list"), "")?;
            let primary = all.iter().position(|status| status["role"] == "primary");
            let is_whole = all.iter().all(|status| status["timeline"] == timeline)
                && list.matches("| streaming").count() == 2
                && list.contains(" Fast failover: on, armed\n");
            primary.filter(|_| is_whole).map(|n| (n, all[n].clone())).ok_or(list)
        };
        wait::until("one primary and two standbys", probe).await.unwrap()
    }

    async fn problem(&self, n: usize, kind: &str) -> String {
        let probe = || async {
            let status = self.status(n)?;
            let mut problems = status["problems"].as_array().into_iter().flatten();
            let what = problems.find(|it| it["kind"] == kind).and_then(|it| it["what"].as_str());
            what.map(str::to_owned).ok_or_else(|| status.to_string())
        };
        wait::until(kind, probe).await.unwrap()
    }
}

async fn end_all(agents: Vec<Process>, signal: Signal) {
    agents.iter().for_each(|agent| agent.signal(signal));
    for agent in agents {
        let agent = std::cell::RefCell::new(agent);
        let has_ended = || async { agent.borrow_mut().ended().ok_or_else(|| "it runs".to_owned()) };
        wait::until("the end of an agent", has_ended).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_store_stops_no_primary_and_lost_volumes_create_no_cluster() {
    let machines = Machines::new();
    let agents = machines.make_cluster("\n").await;
    let (first, _) = machines.whole_on(1).await;
    machines.on_all(&format!("cp -a {STORE} backup"));
    let name = machines.status((first + 1) % 3).unwrap()["patroni"]["name"].clone();
    let switchover = format!("{CTL} switchover --force --candidate {}", name.as_str().unwrap());
    machines.run(0, &switchover, "").unwrap();
    let (second, before) = machines.whole_on(2).await;
    assert_ne!(first, second);

    // PostgreSQL runs on, and the new agents have only their disks to remember with.
    end_all(agents, Signal::KILL).await;
    machines.on_all(&format!("sh -c 'rm -r {STORE} && mv backup {STORE}'"));
    let agents = machines.start_all();
    let what = machines.problem(second, "dcs_outdated").await;
    assert!(what.contains("only up to timeline 1"), "{what}");
    let (primary, after) = machines.whole_on(2).await;
    assert_eq!(
        (primary, &after["postmaster_start_time"]),
        (second, &before["postmaster_start_time"])
    );

    end_all(agents, Signal::TERM).await;
    machines.on_all(&format!("rm -r {STORE} hathi-orders hathi-orders_cluster.seen"));
    let _agents = machines.start_all();
    let mut what = String::new();
    for n in 0..3 {
        what = machines.problem(n, "no_data").await;
        assert!(!machines.home(n).join("hathi-orders").exists());
    }
    machines.run(2, what.split_once("run: ").unwrap().1, "").unwrap();
    let (primary, new) = machines.whole_on(1).await;
    assert_eq!(primary, 2);
    assert_ne!(new["database_system_identifier"], before["database_system_identifier"]);
    assert!(!machines.home(2).join("hathi-orders_cluster.create").exists());
}

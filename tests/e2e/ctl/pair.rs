//! Two clusters that live the same life, one for each program.

use super::absent;
use super::comparison::{INTENDED, compare, without_accidents};
use super::programs::{self, Output, Patronictl};
use super::records;
use super::scripted_members::{Reply, ScriptedMembers};
use hathi_test_support::{Agent, Cluster, ClusterOptions, Store};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::time::Instant;

/// One step in the life of both clusters. In its texts, ETCD is the address of the DCS, and DIR the directory of the
/// cluster, which is the home directory of the programs.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Runs both programs with the file of a node, these arguments, and closed stdin.
    Call(&'static str),
    /// The same with these answers on stdin.
    Answered(&'static str, &'static str),
    /// Runs both programs without a file, but with these variables.
    With(&'static [(&'static str, &'static str)], &'static str),
    /// Writes a file into the directory of the cluster.
    File(&'static str, &'static str),
    /// Writes a record into the DCS, such as `demo/leader`.
    Record(&'static str, &'static str),
    /// Tells the scripted members what they answer, each reply once.
    Replies(&'static [Reply]),
    /// Waits until `GET /cluster` has this text so many times. Each member publishes in its own cycle.
    Until(&'static str, usize),
    /// Waits until `GET /cluster` has this text no longer.
    Gone(&'static str),
}

/// One call of both programs.
#[derive(Clone, Copy)]
struct Call {
    line: &'static str,
    answers: &'static str,
    /// `None`: with the file of a node.
    variables: Option<&'static [(&'static str, &'static str)]>,
}

/// Both programs, and what was found so far.
pub struct Pair<'a> {
    patronictl: Patronictl,
    /// Patronictl's, ours.
    clusters: &'a [Cluster; 2],
    /// Members that a table scripts; `None`: it is about the live ones.
    scripted: Option<[ScriptedMembers; 2]>,
    /// What differs and should not.
    wrong: Vec<String>,
    /// Numbers of the intended differences that were seen.
    intended: BTreeSet<usize>,
}

impl<'a> Pair<'a> {
    /// Starts patronictl for these clusters: its own, and ours.
    pub fn of(clusters: &'a [Cluster; 2]) -> Self {
        let patronictl = Patronictl::start(&clusters[0]);
        let (wrong, intended) = (Vec::new(), BTreeSet::new());
        Self { patronictl, clusters, scripted: None, wrong, intended }
    }

    /// Writes the records of an absent cluster for both.
    pub async fn write_absent(&self) {
        for cluster in self.clusters {
            absent::write_records(cluster).await;
        }
    }

    /// Writes a cluster whose records tell the opposite of the truth: its leader is the second node, which is a standby.
    pub async fn write_misplaced(&self) {
        for cluster in self.clusters {
            records::write(cluster, "misplaced/leader", &json!("a")).await;
            for (member, role, node) in [("a", "primary", 1), ("b", "replica", 0)] {
                let record = records::of_node(&cluster.nodes[node], role);
                records::write(cluster, &format!("misplaced/members/{member}"), &record).await;
            }
        }
    }

    /// Starts the members of a cluster, or of a group such as `demo/1`, for both. Those of an earlier cluster end.
    pub async fn script_members(&mut self, name: &str) {
        let [first, second] = self.clusters;
        let started =
            tokio::join!(ScriptedMembers::start(first, name), ScriptedMembers::start(second, name));
        self.scripted = Some(started.into());
    }

    /// Starts the members of the cluster `secure`, which speak TLS.
    pub async fn script_members_with_tls(&mut self) {
        let [first, second] = self.clusters;
        let start = |cluster| ScriptedMembers::start_with_tls(cluster, "secure");
        let started = tokio::join!(start(first), start(second));
        self.scripted = Some(started.into());
    }

    /// Ends the scripted members, whose records stay.
    pub fn end_scripted_members(&mut self) {
        self.scripted = None;
    }

    /// Leaves only the second node to take over from the first one.
    pub async fn keep_third_from_leading(&self) {
        let [first, second] = self.clusters;
        let tags = json!({"nofailover": true});
        tokio::join!(first.tag(2, &tags), second.tag(2, &tags));
    }

    /// Goes through a table about the live members, which are at rest before each call. What two clusters cannot share
    /// is not compared.
    pub async fn run(&mut self, what: &str, steps: &[Step]) {
        self.go_through(what, steps, true, false).await;
    }

    /// Goes through a table about clusters of which only the records exist, or scripted members.
    pub async fn run_on_records(&mut self, what: &str, steps: &[Step]) {
        self.go_through(what, steps, false, false).await;
    }

    /// Does the same, and compares to the letter.
    pub async fn run_exactly(&mut self, what: &str, steps: &[Step]) {
        self.go_through(what, steps, false, true).await;
    }

    async fn go_through(&mut self, what: &str, steps: &[Step], is_live: bool, exactly: bool) {
        let started = Instant::now();
        for step in steps {
            let call = match *step {
                Step::Call(line) => Call { line, answers: "", variables: None },
                Step::Answered(line, answers) => Call { line, answers, variables: None },
                Step::With(variables, line) => {
                    Call { line, answers: "", variables: Some(variables) }
                }
                Step::File(path, text) => {
                    self.write_file(path, text);
                    continue;
                }
                Step::Record(key, text) => {
                    for cluster in self.clusters {
                        records::write(cluster, key, &json!(text)).await;
                    }
                    continue;
                }
                Step::Replies(replies) => {
                    self.scripted.iter().flatten().for_each(|members| members.reply(replies));
                    continue;
                }
                Step::Until(text, times) => {
                    self.await_text(text, times).await;
                    continue;
                }
                Step::Gone(text) => {
                    self.await_text(text, 0).await;
                    continue;
                }
            };
            if is_live {
                for cluster in self.clusters {
                    cluster.wait("a cluster at rest", || at_rest(cluster)).await;
                }
            }
            self.call(call, exactly).await;
        }
        eprintln!("{what}: {:.1} s", started.elapsed().as_secs_f64());
    }

    async fn call(&mut self, call: Call, exactly: bool) {
        let (theirs, ours) = self.both(call).await;
        let [first, second] = self.clusters;
        let (theirs, ours) = if exactly {
            (theirs, ours)
        } else {
            (without_accidents(first, &theirs), without_accidents(second, &ours))
        };
        let mut difference = compare(&theirs, &ours, &mut self.intended).err().unwrap_or_default();
        if let Some([first, second]) = &self.scripted {
            let (theirs, mut ours) = (first.take_requests(), second.take_requests());
            // Before a pause, hathi ctl finds out whether the member answers.
            ours.retain(|request| request.line != "GET /config");
            if theirs != ours {
                difference +=
                    &format!("  requests of patronictl: {theirs:#?}\n  of hathi: {ours:#?}\n");
            }
        }
        if !difference.is_empty() {
            let Call { line, answers, variables } = call;
            // At once, because a later wait may fail.
            eprintln!("--- patronictl {line}, answers {answers:?}, {variables:?}:\n{difference}");
            self.wrong.push(format!("patronictl {line}"));
        }
    }

    async fn both(&mut self, call: Call) -> (Output, Output) {
        let [first, second] = self.clusters;
        let arguments = |cluster: &Cluster| {
            let mut arguments = match call.variables {
                None => programs::file_of_node(cluster),
                Some(_) => Vec::new(),
            };
            let line = shell_words::split(&filled(cluster, call.line)).expect("a command line");
            arguments.extend(line);
            arguments
        };
        let variables = |cluster: &Cluster| -> Vec<(&'static str, String)> {
            let given = call.variables.unwrap_or_default().iter();
            given.map(|(name, value)| (*name, filled(cluster, value))).collect()
        };
        let (theirs, their_variables) = (arguments(first), variables(first));
        let (ours, our_variables) = (arguments(second), variables(second));
        tokio::join!(
            self.patronictl.call(first, &theirs, &their_variables, call.answers),
            programs::ours_without_file(second, &ours, &our_variables, call.answers)
        )
    }

    fn write_file(&self, path: &str, text: &str) {
        for cluster in self.clusters {
            let file = cluster.dir().join(path);
            let directory = file.parent().expect("a directory");
            std::fs::create_dir_all(directory).expect("a directory");
            std::fs::write(&file, filled(cluster, text)).expect("a file");
        }
    }

    async fn await_text(&self, text: &str, times: usize) {
        for cluster in self.clusters {
            let what = format!("/cluster with {text} {times} times");
            cluster
                .wait(&what, || async {
                    let shown = cluster.get(0, "/cluster").await?.body;
                    if shown.matches(text).count() == times { Ok(()) } else { Err(shown) }
                })
                .await;
        }
    }

    /// Fails if anything was wrong, or if an intended difference did not occur in any table.
    pub fn finish(mut self, other: Self) {
        self.intended.extend(other.intended);
        self.wrong.extend(other.wrong);
        let mut wrong = self.wrong;
        for (number, (rule, difference)) in INTENDED.iter().enumerate() {
            if !self.intended.contains(&number) {
                wrong.push(format!("{rule}: {difference:?} did not occur"));
            }
        }
        assert!(wrong.is_empty(), "{} are wrong, see above: {}", wrong.len(), wrong.join("; "));
    }
}

/// Fills in what differs between the clusters.
fn filled(cluster: &Cluster, text: &str) -> String {
    let etcd = cluster.etcd.as_ref().expect("an etcd").hosts();
    text.replace("ETCD", &etcd).replace("DIR", &cluster.dir().display().to_string())
}

/// Starts two equal clusters. The first node leads, and the third one runs Patroni.
pub async fn start_clusters() -> [Cluster; 2] {
    tokio::join!(cluster(), cluster()).into()
}

async fn cluster() -> Cluster {
    let store = Store::Etcd { members: 1 };
    let mut options =
        ClusterOptions::new(Agent::Hathi, store, crate::hathi()).with_patronis_defaults();
    // Short cycles: a member's record tells of a change at its next one.
    options.dcs = json!({"loop_wait": 1});
    let mut cluster = Cluster::prepare(options).await;
    write_editor(&cluster);
    cluster.start_agent(0);
    cluster.wait("the first leader", || cluster.leader()).await;
    cluster.nodes[2].agent = Agent::Patroni;
    for i in [1, 2] {
        cluster.start_agent(i);
    }
    cluster.healthy().await;
    cluster
}

/// Writes an editor that changes the ttl.
fn write_editor(cluster: &Cluster) {
    let file = programs::editor(cluster);
    std::fs::write(&file, "#!/bin/sh\nsed -i 's/^ttl: .*/ttl: 22/' \"$1\"\n").expect("an editor");
    let mode = std::fs::Permissions::from_mode(0o755);
    std::fs::set_permissions(&file, mode).expect("an executable editor");
}

/// Checks that the records of all members tell of one leader with which the others have caught up.
pub async fn at_rest(cluster: &Cluster) -> Result<(), String> {
    let view = cluster.get(0, "/cluster").await?.json();
    let members = view["members"].as_array().cloned().unwrap_or_default();
    let leads =
        |member: &Value| member["role"].as_str().is_some_and(|role| role.ends_with("leader"));
    let has_caught_up = |member: &Value| {
        let lags = [&member["receive_lag"], &member["replay_lag"]];
        member["state"] == "streaming" && lags.into_iter().all(|lag| lag == 0)
    };
    let (leaders, others): (Vec<_>, Vec<_>) = members.iter().partition(|member| leads(member));
    // Just after a promotion all records may still agree on the former timeline.
    let leader = leaders.first().ok_or_else(|| view.to_string())?;
    let leader = cluster.nodes.iter().position(|node| leader["name"] == node.name.as_str());
    let status = cluster.get(leader.expect("a member of this cluster"), "/patroni").await?.json();
    let is_one_timeline = members.iter().all(|member| member["timeline"] == status["timeline"]);
    let is_at_rest = leaders.len() == 1
        && leaders
            .iter()
            .all(|member| member["state"] != "starting" && member["state"] != "stopped")
        && members.len() == cluster.nodes.len()
        && others.iter().all(|member| has_caught_up(member))
        && is_one_timeline;
    if is_at_rest { Ok(()) } else { Err(view.to_string()) }
}

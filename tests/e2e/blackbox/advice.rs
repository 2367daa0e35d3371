//! The advice of the problems, followed on a real cluster. src/cli/advice_test.rs puts all advice through the parser.

use crate::network::network_test::NetworkTest;
use crate::shared::{Expected, steps};
use hathi_model::advice::complete;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_test_support::yaml;
use std::collections::BTreeSet;

/// Returns the commands of `hathi ctl` in the usual advice of all kinds of problem of this member.
fn advised_commands(member: &str) -> BTreeSet<String> {
    let page = std::fs::read_to_string(crate::checkout().join("docs/problems.md")).expect("a page");
    let names = page.lines().filter_map(|line| line.strip_prefix("## `")?.strip_suffix('`'));
    let mut commands = BTreeSet::new();
    for kind in names.filter_map(ProblemKind::parse) {
        let mut problem = Problem::new(kind, "");
        complete(&mut problem, yaml::SCOPE, &member.into(), None);
        let found = problem.advice.split('`').filter_map(|it| it.strip_prefix("hathi ctl "));
        commands.extend(
            found.map(|it| it.replace("NAME", member).replace("TIME", "2020-01-01T00:00Z")),
        );
    }
    commands
}

async fn force_stores_no_mistake(test: &mut NetworkTest) -> Expected {
    let cluster = &test.cluster;
    let change = "edit-config --force -s loop_wait=much";
    let (code, said) = cluster.run_ctl(0, change).await;
    assert!(code == 1 && said.contains("--yes-i-am-aware stores it"), "{said}");
    assert!(!cluster.run_ctl(0, "show-config").await.1.contains("much"));
    let (code, said) = cluster.run_ctl(0, &format!("{change} --yes-i-am-aware")).await;
    assert!(code == 0 && said.contains("Configuration changed"), "{said}");
    Expected::CALM
}

/// Each command does its work, or gets as far as its question, or says that its problem is absent here.
async fn each_advised_command_runs(test: &mut NetworkTest) -> Expected {
    let (cluster, standby) = (&test.cluster, test.replica());
    let commands = advised_commands(&cluster.nodes[standby].name);
    assert!(commands.len() > 8, "{commands:?}");
    for words in commands {
        let (code, said) = cluster.run_ctl(standby, &words).await;
        let expected = match words.split(' ').next() {
            Some("accept-loss") => "is no logical slot",
            Some("backup") => "backup",
            Some("restore") => "can restore no time before",
            _ => "Aborted!",
        };
        assert!(code == 0 || code == 1 && said.contains(expected), "{words}: {code}: {said}");
    }
    Expected::CALM
}

steps! {
    quick: force_stores_no_mistake;
    full: each_advised_command_runs;
}

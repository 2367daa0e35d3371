//! The commands of `hathi ctl` beside those of the real patronictl 4.1.6. Each program has a live cluster of its own,
//! and both clusters live the same life: after each call both programs must have printed the same and ended alike.
//! What a live cluster does only by chance, records and scripted members show in the same DCS. What patronictl has no
//! counterpart for, or waits for without end, has tests of its own: time limits, views in a terminal, the other ways to a
//! cluster.
//!
//! ```text
//!  a table of calls ─► patronictl ─► cluster 1 ─► stdout, stderr, exit code ─┐
//!          └─────────► hathi ctl ──► cluster 2 ─► stdout, stderr, exit code ─┴► equal, but for `comparison::INTENDED`
//! ```

mod absent;
pub mod comparison;
mod embedded;
mod explain_and_doctor;
mod groups;
mod pair;
mod programs;
mod records;
mod rolling_restart;
mod scripted_calls;
mod scripted_members;
mod terminal;
mod terminal_views;
mod time_limits;
mod watched_query;

use pair::{Pair, Step};

/// Commands that only read, on a healthy cluster.
const READING: &[Step] = &[
    Step::Call("list"),
    Step::Call("list hathi-test no-such-cluster"),
    Step::Call("list --extended"),
    Step::Call("list --timestamp"),
    Step::Call("list -f tsv"),
    Step::Call("list -ef json"),
    Step::Call("list --format=yaml"),
    Step::Call("list -f yml no-such-cluster"),
    Step::Call("-d etcd3://ETCD/service list hathi-test"),
    Step::Call("--dcs-url etcd3://ETCD/elsewhere list hathi-test"),
    Step::Call("--dcs no-such-store://ETCD list hathi-test"),
    Step::Call("-c /no-such-file list"),
    Step::Call("topology"),
    Step::Call("topology no-such-cluster"),
    Step::Call("dsn"),
    Step::Call("dsn hathi-test -r replica"),
    Step::Call("dsn --role standby-leader"),
    Step::Call("dsn -m node3"),
    Step::Call("dsn -m node3 -r any"),
    Step::Call("history"),
    Step::Call("history no-such-cluster -f json"),
    Step::Call("show-config"),
    Step::Call("show-config no-such-cluster"),
    Step::Call("version"),
    Step::Call("version hathi-test"),
    Step::Call("version hathi-test node3 nobody node1"),
    // The command line itself.
    Step::Call("no-such-command"),
    Step::Call("list -f xml"),
    Step::Call("list --no-such-option"),
    Step::Call("reload"),
    Step::Call("dsn -r master"),
    Step::Call("flush hathi-test everything"),
];

/// The leader of the cluster `misplaced` is a standby, and its replica the primary.
const QUERIES: &[Step] = &[
    Step::Call("query"),
    Step::Call("query -c 'SELECT 1 AS one, 2 AS two'"),
    Step::Call("query hathi-test -c 'SELECT 1 AS one, NULL AS none' --format json"),
    Step::Call("query -c 'SELECT 1 AS one, NULL AS none' --format yaml"),
    Step::Call("query -c 'SELECT 1 AS one' --format pretty"),
    Step::Call("query -c 'SELECT 1 AS one, 2 AS two' --delimiter ;"),
    Step::Call("query -c 'SELECT true, ARRAY[1, 2], NULL, $$x$$'"),
    Step::Call("query -c 'SELECT 1 WHERE false'"),
    Step::Call("query -r replica -c 'SELECT 3'"),
    Step::Call("query -m node2 -c 'SELECT 4' -U postgres -d template1"),
    Step::Call("query -m nobody -c 'SELECT 5'"),
    Step::Call("query -r standby-leader -c 'SELECT 5'"),
    Step::Call("query -r any -m node2 -c 'SELECT 5'"),
    Step::Call("query -c 'CREATE TABLE made (by int)'"),
    Step::Call("query -c 'SELECT 1/0'"),
    Step::Call("query -c 'SELECT 1' -d no_such_database"),
    Step::Answered("query -f -", "SELECT 6"),
    Step::Call(
        r#"query -c "SELECT 'the first result'; SELECT 'the second result' AS \"the second result\"""#,
    ),
    Step::Call("query -c 'SELECT 7' --format html"),
    Step::Call("query misplaced -c 'SELECT 8'"),
    Step::Call("query misplaced -r any -c 'SELECT 8'"),
    Step::Call("query misplaced -r primary -c 'SELECT 8'"),
    Step::Call("query misplaced -r replica -c 'SELECT 8'"),
];

/// Questions, refusals, and answers that stop a command. Nothing is changed.
const REFUSED: &[Step] = &[
    Step::Call("switchover"),
    Step::Answered("switchover", "node2\n"),
    Step::Answered("switchover", "\nnode1\n"),
    Step::Answered("switchover", "\nnobody\n"),
    Step::Answered("switchover", "\nnode2\nsoon\n"),
    Step::Answered("switchover", "\nnode2\n\nn\n"),
    Step::Answered("switchover", "\n\n2131-01-01T10:00+00:00\nn\n"),
    Step::Call("switchover --force --leader node9 --primary node2"),
    Step::Call("switchover --force --candidate nobody"),
    Step::Call("switchover no-such-cluster --force"),
    Step::Answered("failover", "\n"),
    Step::Call("failover --force"),
    Step::Call("failover --candidate node1"),
    Step::Answered("failover --candidate node2", "maybe\nn\n"),
    Step::Answered("restart hathi-test", "\nn\n"),
    Step::Answered("restart hathi-test node3 node2", "2131-01-01T10:00+00:00\nn\n"),
    Step::Answered("restart hathi-test node3 nobody", "\nn\n"),
    Step::Answered("restart hathi-test node3", "\ny\nten\n"),
    Step::Call("restart hathi-test nobody --force"),
    Step::Call("restart hathi-test node2 -r leader --force"),
    Step::Call("restart no-such-cluster --force"),
    Step::Call("restart hathi-test --force --pg-version 9.5.2"),
    Step::Call("restart hathi-test --force --pending"),
    Step::Answered("reload hathi-test", "n\n"),
    Step::Answered("reinit hathi-test", "node1\n"),
    Step::Answered("reinit hathi-test", "node2\nn\n"),
    Step::Call("reinit hathi-test --force"),
    Step::Call("reinit hathi-test node1 --force"),
    Step::Answered("flush hathi-test restart", "n\n"),
    Step::Answered("remove hathi-test", "other\n"),
    Step::Answered("remove hathi-test", "hathi-test\nyes\n"),
    Step::Answered("remove hathi-test -f json", "hathi-test\nYes I am aware\nnode2\n"),
    Step::Call("demote-cluster --primary-slot-name s"),
    Step::Answered("demote-cluster --host 127.0.0.1 --port 1", "n\n"),
    Step::Call("promote-cluster --force"),
];

const CONFIGURATION: &[Step] = &[
    Step::Call("pause"),
    Step::Call("pause"),
    Step::Call("list"),
    Step::Call("list -f json"),
    Step::Call("switchover --force"),
    Step::Call("switchover --force --scheduled 2131-01-01T10:00+00:00"),
    Step::Call("restart hathi-test --force --scheduled 2131-01-01T10:00+00:00"),
    Step::Call("resume --wait"),
    Step::Call("resume"),
    Step::Answered("edit-config -s ttl=25 -p work_mem=5MB", "n\n"),
    Step::Call("edit-config -s ttl=20"),
    Step::Call("edit-config -s ttl"),
    Step::Call("edit-config no-such-cluster -s ttl=25"),
    Step::Answered("edit-config -s ttl=25 -p work_mem=5MB -s no_such_key.a=010", "y\n"),
    Step::Call("show-config"),
    Step::Call("edit-config -q --force -s no_such_key=null -s ttl=20"),
    Step::Answered("edit-config --apply -", "ttl: 30"),
    Step::Answered(
        "edit-config --apply - --force",
        "{ttl: 30, postgresql: {parameters: {work_mem: null}}}",
    ),
    Step::Answered("edit-config --apply - --force", "ttl: ["),
    // The editor writes another ttl.
    Step::Answered("edit-config", "y\n"),
    Step::Call("show-config"),
];

const RESTARTS_AND_SCHEDULES: &[Step] = &[
    Step::Call("reload hathi-test --force"),
    // The leader restarts first. With a parameter that a standby must match, such as max_connections, Patroni's member
    // might shut its server down before its turn.
    Step::Call("edit-config -q --force -p max_files_per_process=900"),
    Step::Until("pending_restart_reason", 3),
    Step::Call("list"),
    Step::Call("topology"),
    Step::Call("restart hathi-test --force --pending"),
    Step::Gone("pending_restart"),
    Step::Answered("restart hathi-test node2", "\ny\n\n"),
    Step::Call("restart hathi-test --any -r leader --force --timeout 30"),
    Step::Call("restart hathi-test node2 --force --scheduled 2131-01-01T10:00+00:00"),
    Step::Until("scheduled_restart", 1),
    Step::Call("list"),
    Step::Call("list -f json"),
    Step::Answered("restart hathi-test node2 --scheduled 2131-01-01T10:00+00:00", "y\n\n"),
    Step::Answered("flush hathi-test restart", "y\n"),
    Step::Gone("scheduled_restart"),
    Step::Call("switchover --force --candidate node2 --scheduled 2131-01-01T10:00+00:00"),
    Step::Call("list"),
    Step::Call("flush hathi-test switchover"),
    Step::Call("flush hathi-test switchover"),
];

/// The width of each time is compared. The third node runs Patroni.
const CHANGES_OF_THE_LEADER: &[Step] = &[
    Step::Answered("switchover", "\nnode3\n\ny\n"),
    Step::Call("topology"),
    Step::Answered("failover", "node2\ny\n"),
    Step::Call("switchover --force --leader node2 --candidate node1 --scheduled now"),
    Step::Call("history"),
    Step::Call("reinit hathi-test node2 --force --wait"),
];

/// Only the second node may take over.
const STANDBY_CLUSTER: &[Step] = &[
    Step::Call("demote-cluster --restore-command false --force"),
    Step::Call("list"),
    Step::Call("dsn -r standby-leader"),
    Step::Answered("switchover", "\nnode1\n\nn\n"),
    Step::Call("promote-cluster --force"),
    Step::Call("list"),
];

/// The tables of this file and of scripted_calls.rs name what they prove.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_prints_what_patronictl_prints() {
    let clusters = pair::start_clusters().await;
    let mut pair = Pair::of(&clusters);
    let ((), scripted, ()) = tokio::join!(
        calls_without_time_limit(&mut pair),
        scripted_calls::run(&clusters),
        watched_query::follows_the_leader(&clusters[1])
    );
    // Alone, because members have to notice some of these changes within two seconds.
    pair.run("configuration", CONFIGURATION).await;
    pair.run("restarts and schedules", RESTARTS_AND_SCHEDULES).await;
    pair.run("changes of the leader", CHANGES_OF_THE_LEADER).await;
    pair.keep_third_from_leading().await;
    pair.run("standby cluster", STANDBY_CLUSTER).await;
    pair.finish(scripted);
}

async fn calls_without_time_limit(pair: &mut Pair<'_>) {
    pair.run("reading", READING).await;
    pair.write_misplaced().await;
    pair.run("queries", QUERIES).await;
    pair.run("refused", REFUSED).await;
}

//! Calls for which no live cluster is needed: where the configuration comes from, and what both programs make of members
//! that refuse, do not answer, or have certificates.

use super::pair::{Pair, Step};
use hathi_test_support::Cluster;

/// Files, variables and options. The title of each table names the source of its scope.
const SOURCES: &[Step] = &[
    Step::With(&[], "list"),
    Step::With(&[], "list no-such-cluster"),
    Step::With(&[("PATRONI_SCOPE", "by-variable"), ("PATRONI_ETCD3_HOSTS", "ETCD")], "list"),
    Step::With(&[("PATRONI_CONFIGURATION", "{scope: by-text, etcd3: {hosts: 'ETCD'}}")], "list"),
    Step::File(".config/patroni/patronictl.yaml", "{scope: of-the-user, etcd3: {hosts: 'ETCD'}}"),
    Step::File("named.yaml", "{scope: by-name, etcd3: {hosts: 'ETCD'}}"),
    Step::File("files/1.yml", "{scope: of-the-first-file, etcd3: {hosts: 'ETCD'}}"),
    Step::File("files/2.yaml", "scope: of-the-second-file"),
    Step::File("files/3.txt", "scope: of-no-configuration"),
    Step::File("no-scope.yaml", "etcd3: {hosts: 'ETCD'}"),
    Step::With(&[], "list"),
    Step::With(&[("PATRONI_SCOPE", "by-variable")], "list"),
    Step::With(&[("PATRONICTL_CONFIG_FILE", "DIR/named.yaml")], "list"),
    Step::With(&[("PATRONICTL_CONFIG_FILE", "DIR/named.yaml")], "--config-file DIR/files list"),
    Step::With(&[("PATRONICTL_CONFIG_FILE", "DIR/no-such-file")], "list"),
    Step::With(&[("DCS_URL", "etcd3://ETCD/elsewhere")], "list hathi-test"),
    Step::With(&[("PATRONICTL_CONFIG_FILE", "DIR/no-scope.yaml")], "list"),
    Step::With(&[("PATRONICTL_CONFIG_FILE", "DIR/no-scope.yaml"), ("LOGLEVEL", "ERROR")], "list"),
    Step::With(
        &[
            ("PATRONICTL_CONFIG_FILE", "DIR/no-scope.yaml"),
            ("LOGLEVEL", "ERROR"),
            ("PATRONI_LOGLEVEL", "CRITICAL"),
            ("PATRONI_LOG_LEVEL", "WARNING"),
        ],
        "list",
    ),
    // The scope of the file is no default for these.
    Step::With(&[], "remove"),
    Step::With(&[], "restart"),
    Step::With(&[], "reload"),
    Step::With(&[], "reinit"),
    Step::With(&[], "flush restart"),
];

/// The group that each command takes. The file names group 1, whose members are scripted; groups 0 and 10 are records
/// only.
const GROUPS: &[Step] = &[
    Step::File("citus.yaml", "{etcd3: {hosts: 'ETCD'}, citus: {group: 1, database: app}}"),
    Step::Record("demo/0/initialize", "7277694203142172900"),
    Step::Record("demo/0/config", r#"{"loop_wait": 1}"#),
    Step::Record("demo/0/leader", "c0"),
    Step::Record(
        "demo/0/members/c0",
        r#"{"conn_url": "postgres://127.0.0.10:1/postgres", "state": "running", "role": "primary", "timeline": 1}"#,
    ),
    Step::Record("demo/10/initialize", "7277694203142172910"),
    Step::Record("demo/10/config", r#"{"loop_wait": 1, "pause": true}"#),
    Step::Record("demo/10/leader", "c"),
    Step::Record(
        "demo/10/members/c",
        r#"{"conn_url": "postgres://127.0.0.20:1/postgres", "state": "running", "role": "primary", "timeline": 1}"#,
    ),
    Step::Call("-c DIR/citus.yaml show-config demo"),
    Step::Call("-c DIR/citus.yaml show-config demo --group 0"),
    Step::Call("-c DIR/citus.yaml pause demo"),
    Step::Call("-c DIR/citus.yaml pause demo --group 10"),
    Step::Call("-c DIR/citus.yaml dsn demo"),
    Step::Call("-c DIR/citus.yaml dsn demo -r replica"),
    Step::Call("-c DIR/citus.yaml dsn demo -m c"),
    Step::Call("-c DIR/citus.yaml dsn demo -m c --group 10"),
    Step::Replies(&[("b", "POST /reload", 202, "reload scheduled")]),
    Step::Call("-c DIR/citus.yaml reload demo b --force"),
    Step::Call("-c DIR/citus.yaml reload demo b --group 0 --force"),
    Step::Answered("-c DIR/citus.yaml reload demo -r leader", "n\n"),
    Step::Call("-c DIR/citus.yaml restart demo b --force"),
    Step::Call("restart demo c --group 1 --force"),
    Step::Call("-c DIR/citus.yaml reinit demo b --force"),
    Step::Call("-c DIR/citus.yaml flush demo b restart --force"),
    Step::Replies(&[("a", "GET /patroni", 200, r#"{"patroni": {"version": "4.1.5"}}"#)]),
    Step::Call("-c DIR/citus.yaml version demo a"),
    Step::Call("-c DIR/citus.yaml switchover demo --force"),
    Step::Answered("-c DIR/citus.yaml switchover demo", "one\n1\n\nb\n\nn\n"),
    Step::Replies(&[("a", "POST /failover", 412, "failover is not possible")]),
    Step::Call("failover demo --group 1 --candidate c --force"),
    Step::Call("-c DIR/citus.yaml remove demo"),
];

/// On the records that `GROUPS` has written.
const TABLES_OF_GROUPS: &[Step] = &[
    Step::Call("-c DIR/citus.yaml list demo"),
    Step::Call("-c DIR/citus.yaml list demo -f tsv"),
    Step::Call("-c DIR/citus.yaml list demo -f json"),
    Step::Call("-c DIR/citus.yaml list demo -f yaml"),
    Step::Call("-c DIR/citus.yaml topology demo"),
    Step::Call("-c DIR/citus.yaml list demo --group 0"),
    Step::Call("-c DIR/citus.yaml list no-such-cluster"),
    Step::Call("list demo --group 10"),
    Step::Call("list demo --group 1 -f json"),
    Step::Call("list demo --group 7"),
];

/// What both programs make of each answer of a member. Their requests are compared, too.
const REPLIES: &[Step] = &[
    Step::Call("dsn scripted -m b"),
    Step::Replies(&[
        ("a", "POST /reload", 202, "reload scheduled"),
        ("b", "POST /reload", 200, "nothing changed"),
        ("c", "POST /reload", 503, "not now"),
    ]),
    Step::Call("reload scripted --force"),
    Step::With(
        &[
            ("PATRONI_RESTAPI_USERNAME", "of-the-api"),
            ("PATRONI_RESTAPI_PASSWORD", "secret"),
            ("PATRONI_CTL_USERNAME", "of-the-tool"),
            ("PATRONI_CTL_PASSWORD", "secret"),
        ],
        "reload scripted a --force",
    ),
    Step::With(
        &[("PATRONI_RESTAPI_USERNAME", "of-the-api"), ("PATRONI_RESTAPI_PASSWORD", "secret")],
        "reload scripted a --force",
    ),
    Step::Replies(&[
        ("b", "POST /restart", 409, "busy"),
        ("c", "POST /restart", 503, "restart failed"),
    ]),
    Step::Call("restart scripted --force --pg-version 17.4 --timeout 5s"),
    Step::Replies(&[
        ("b", "POST /restart", 202, "restart scheduled"),
        ("c", "DELETE /restart", 503, "no"),
        ("c", "POST /restart", 202, "restart scheduled"),
    ]),
    Step::Call("restart scripted --force --pending --scheduled 2131-01-01T10:00+00:00 -r replica"),
    Step::Replies(&[("b", "POST /reinitialize", 503, "restart already in progress")]),
    Step::Answered("reinit scripted b --from-leader", "y\ny\n"),
    Step::Replies(&[("b", "POST /reinitialize", 503, "restart already in progress")]),
    Step::Answered("reinit scripted b", "y\nn\n"),
    Step::Replies(&[("c", "DELETE /restart", 503, "no")]),
    Step::Call("flush scripted restart --force"),
    Step::Record(
        "scripted/failover",
        r#"{"leader": "a", "member": "b", "scheduled_at": "2131-01-01T10:00:00+00:00"}"#,
    ),
    Step::Replies(&[
        ("a", "DELETE /switchover", 503, "not now"),
        ("b", "DELETE /switchover", 404, "no switchover is scheduled"),
    ]),
    Step::Call("flush scripted switchover"),
    Step::Record("scripted/failover", "{}"),
    Step::Replies(&[("a", "PATCH /config", 403, "no")]),
    Step::Call("pause scripted"),
    Step::Replies(&[("a", "PATCH /config", 403, "no")]),
    Step::Call("demote-cluster scripted --host 10.0.0.9 --force"),
    // The members take the request, and their records never tell of the pause.
    Step::Call("pause scripted --wait"),
    Step::Replies(&[("a", "POST /switchover", 200, "Successfully failed over to \"b\"")]),
    Step::Call("switchover scripted --force"),
    Step::Replies(&[("a", "POST /failover", 412, "failover is not possible")]),
    Step::Call("failover scripted --candidate c --force"),
    Step::Replies(&[
        (
            "a",
            "GET /patroni",
            200,
            r#"{"patroni": {"version": "4.1.5"}, "server_version": 170004}"#,
        ),
        ("c", "GET /patroni", 200, r#"{"patroni": {"version": "4.0.7"}}"#),
    ]),
    Step::Call("version scripted a c"),
];

/// The editor fails, or there is none.
const EDITORS: &[Step] = &[
    Step::With(&[("EDITOR", "/bin/false")], "edit-config scripted"),
    Step::With(&[("EDITOR", "/bin/true")], "edit-config scripted"),
    Step::With(&[("EDITOR", "/bin/true")], "edit-config scripted --quiet"),
    Step::With(&[("EDITOR", ""), ("PATH", "DIR/nowhere")], "edit-config scripted"),
];

/// The certificate of `b` does not name its address, and `c` and `d` want one of their clients, too.
const CERTIFICATES: &[Step] = &[
    Step::Call("reload secure a --force"),
    Step::Call("-k reload secure a --force"),
    Step::With(&[("PATRONI_CTL_INSECURE", "on")], "reload secure a --force"),
    Step::With(&[("PATRONI_RESTAPI_CAFILE", "DIR/tls/ca.crt")], "reload secure a --force"),
    Step::With(&[("PATRONI_CTL_CACERT", "DIR/tls/ca.crt")], "reload secure a --force"),
    Step::With(&[("PATRONI_CTL_CACERT", "DIR/tls/ca.crt")], "reload secure b --force"),
    Step::With(&[("PATRONI_CTL_CACERT", "DIR/tls/ca.crt")], "reload secure c --force"),
    Step::With(KNOWN_CLIENT, "reload secure c --force"),
    Step::With(KNOWN_CLIENT, "reload secure d --force"),
    Step::With(KNOWN_CLIENT, "--insecure reload secure d --force"),
    // With a certificate of its own, a client checks the authority of the members in any case.
    Step::With(
        &[
            ("PATRONI_CTL_CERTFILE", "DIR/tls/leaf.crt"),
            ("PATRONI_CTL_KEYFILE", "DIR/tls/leaf.key"),
        ],
        "--insecure reload secure c --force",
    ),
];

const KNOWN_CLIENT: &[(&str, &str)] = &[
    ("PATRONI_CTL_CACERT", "DIR/tls/ca.crt"),
    ("PATRONI_CTL_CERTFILE", "DIR/tls/leaf.crt"),
    ("PATRONI_CTL_KEYFILE", "DIR/tls/locked.key"),
    ("PATRONI_CTL_KEYFILE_PASSWORD", "open"),
];

/// No member of the cluster answers, and the DCS gets the same request from both programs.
const REQUEST_IN_THE_DCS: &[Step] = &[
    Step::Call("switchover scripted --force --candidate b --scheduled 2131-01-01T10:00+00:00"),
    Step::Call("list scripted"),
];

/// All that a table can show.
const TABLES: &[Step] = &[
    Step::Call("list absent"),
    Step::Call("list absent -f tsv"),
    Step::Call("list absent -f json"),
    Step::Call("list absent -f yaml"),
    Step::Call("topology absent"),
    Step::Call("history absent"),
    Step::Call("history absent -f json"),
    Step::Call("history absent -f yaml"),
    Step::Call("history absent -f tsv"),
    Step::Call("show-config absent"),
    Step::Call("dsn absent -m c"),
];

/// Members that do not answer.
const ABSENT_MEMBERS: &[Step] = &[
    Step::Answered("switchover absent", "\nc\n"),
    Step::Answered("failover absent --candidate d", "n\n"),
    Step::Answered("restart absent --pending", "\nn\n"),
    Step::Call("reload absent b --force"),
    Step::Call("restart absent b --force"),
    Step::Call("resume absent"),
    Step::Call("flush absent switchover"),
    Step::Call("list absent"),
    Step::Answered("remove absent", "absent\nYes I am aware\na\n"),
    Step::Call("list absent"),
    Step::Call("show-config absent"),
];

/// Goes through all tables.
pub async fn run(clusters: &[Cluster; 2]) -> Pair<'_> {
    let mut pair = Pair::of(clusters);
    pair.run_on_records("sources of the configuration", SOURCES).await;
    pair.script_members("demo/1").await;
    pair.run_on_records("groups", GROUPS).await;
    pair.script_members("scripted").await;
    pair.run_on_records("replies", REPLIES).await;
    pair.run_on_records("editors", EDITORS).await;
    pair.script_members_with_tls().await;
    pair.run_on_records("certificates", CERTIFICATES).await;
    pair.end_scripted_members();
    pair.run_on_records("a request in the DCS", REQUEST_IN_THE_DCS).await;
    pair.run_exactly("tables of groups", TABLES_OF_GROUPS).await;
    pair.write_absent().await;
    pair.run_exactly("tables", TABLES).await;
    pair.run_on_records("absent members", ABSENT_MEMBERS).await;
    pair
}

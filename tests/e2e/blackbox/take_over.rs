//! Takes over servers that no agent started: with `hathi init`, and with a file from `hathi generate-config`.
//! how_to/set_up.rs types docs/take-over.md.

use hathi_test_support::certs::Certs;
use hathi_test_support::process::{Process, tail};
use hathi_test_support::{Etcd, EtcdVersion, leftovers, osuser, ports, program, wait, yaml};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// What an operator types to make a cluster of two with `generate-config`.
const BY_HAND: [&str; 11] = [
    "hathi generate-config /var/lib/postgresql/main.yml",
    "mv /var/lib/postgresql/main.yml /etc/hathi/main.yml",
    "psql -d postgres -c \"CREATE ROLE replicator LOGIN REPLICATION PASSWORD 'change-me'\"",
    "$EDITOR /etc/hathi/main.yml",
    "hathi validate-config /etc/hathi/main.yml",
    "hathi /etc/hathi/main.yml",
    "hathi ctl wait leader",
    "hathi ctl list",
    "hathi ctl restart main --force",
    "$EDITOR /etc/hathi/main.yml",
    "hathi /etc/hathi/main.yml",
];

const PASSWORD: &str = "dummy-super";
/// A superuser without settings of its own, unlike `postgres` here.
const OBSERVER: &str = "observer";

/// Every setting, also those that no library has declared.
/// The agent has a default of its own for `recovery_init_sync_method`, which only a start reads.
const SETTINGS: &str = "SELECT name || ' = ' || coalesce(setting, '') FROM pg_settings WHERE context <> 'internal' \
     AND name <> 'recovery_init_sync_method' \
     UNION ALL SELECT 'shop.region = ' || current_setting('shop.region') ORDER BY 1";
const RULES: &str = "SELECT type, database, user_name, address, netmask, auth_method, options \
     FROM pg_hba_file_rules ORDER BY line_number";
const MAPPINGS: &str =
    "SELECT map_name, sys_name, pg_username FROM pg_ident_file_mappings ORDER BY 1, 2, 3";
const POSTMASTER: &str =
    "SELECT split_part(pg_read_file('postmaster.pid'), E'\\n', 1), pg_postmaster_start_time()";

/// A machine with the program, on which servers run.
struct Machine {
    dir: tempfile::TempDir,
    _owner: leftovers::Owner,
    agents: Vec<Process>,
}

/// A PostgreSQL that was started by hand.
struct Server {
    data: PathBuf,
    port: u16,
}

impl Machine {
    fn new() -> Self {
        leftovers::clean("hathi-take-over-");
        let dir = osuser::server_dir("hathi-take-over-");
        let owner = leftovers::Owner::of(dir.path()).expect("the lock of the run's directory");
        program::copy(Path::new(crate::hathi()), dir.path());
        Self { dir, _owner: owner, agents: Vec::new() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A command of an operator who works on this server.
    fn command(&self, line: &str, server: &Server) -> Command {
        let mut command = Command::new("sh");
        let path = format!("{}:{}:/usr/bin:/bin", self.dir.path().display(), yaml::bin_dir());
        command.arg("-c").arg(line).env_clear().env("PATH", path).env("LANG", "C.UTF-8");
        command.env("HOME", self.dir.path()).env("HATHI_TEST_DIR", self.dir.path());
        command.env("PGHOST", self.dir.path()).env("PGPORT", server.port.to_string());
        command.env("PGUSER", "postgres").env("PGPASSWORD", PASSWORD).current_dir(self.dir.path());
        command.env("EDITOR", format!("sed -i -f {}", self.path("edits").display()));
        osuser::as_server(&mut command).stdin(Stdio::null());
        command
    }

    fn output(&self, line: &str, server: &Server) -> Output {
        self.command(line, server).output().unwrap_or_else(|why| panic!("{line}: {why}"))
    }

    /// Runs a command that has to succeed, and returns what it prints.
    fn run(&self, line: &str, server: &Server) -> String {
        let output = self.output(line, server);
        let said = String::from_utf8_lossy(&output.stderr);
        let logs = self.agents.iter().map(|agent| tail(agent.log(), 20)).collect::<Vec<_>>();
        assert!(output.status.success(), "{line}: {}\n{said}\n{}", output.status, logs.join("\n"));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Runs SQL as a superuser, and returns the rows.
    fn sql(&self, server: &Server, sql: &str) -> String {
        let file = self.path("statement.sql");
        std::fs::write(&file, sql).expect("a file can be written");
        let line = format!(
            "psql -XAtq -v ON_ERROR_STOP=1 -d postgres -U {OBSERVER} -f {}",
            file.display()
        );
        self.run(&line, server)
    }

    /// Makes a server with these lines in its postgresql.conf, and starts it.
    fn server(&self, name: &str, settings: &str) -> Server {
        let server = Server { data: self.path(name), port: ports::free_port() };
        std::fs::write(self.path("password"), PASSWORD).expect("a file can be written");
        let data = server.data.display();
        self.run(
            &format!("initdb -D {data} -k -N -A scram-sha-256 -U postgres --pwfile=password"),
            &server,
        );
        let common = format!(
            "port = {}\nunix_socket_directories = '{}'\nfsync = off\nshared_buffers = 16MB\n\
             wal_keep_size = 64MB\n",
            server.port,
            self.dir.path().display()
        );
        let file = server.data.join("postgresql.conf");
        let text = std::fs::read_to_string(&file).expect("the file of initdb");
        std::fs::write(&file, text + &common + settings).expect("a file can be written");
        server
    }

    /// Starts it as a service does: a password in its environment would be that of its WAL receiver, too.
    fn start(&self, server: &Server, config_file: &Path, options: &str) {
        let (data, config) = (server.data.display(), config_file.display());
        let log = self.path("server.log");
        self.run(
            &format!(
                "env -u PGPASSWORD pg_ctl -D {data} -w -t 120 -l {} -o '-c config_file={config} {options}' start",
                log.display()
            ),
            server,
        );
    }

    /// Makes the superuser that looks at settings.
    fn add_observer(&self, server: &Server) {
        let sql = format!("CREATE ROLE {OBSERVER} SUPERUSER LOGIN PASSWORD '{PASSWORD}'");
        self.run(&format!("psql -Xq -d postgres -c \"{sql}\""), server);
    }

    /// Starts an agent as a service does. Each has a home directory of its own.
    fn start_agent(&mut self, line: &str, server: &Server) {
        let name = line.rsplit('/').next().unwrap_or(line);
        let home = self.path(&format!("home-{name}"));
        std::fs::create_dir_all(&home).expect("a directory can be made");
        osuser::give(&home);
        let mut command = self.command(&format!("exec {line}"), server);
        for variable in ["PGHOST", "PGPORT", "PGUSER", "PGPASSWORD"] {
            command.env_remove(variable);
        }
        command.env("HOME", home);
        self.agents.push(Process::start(command, &self.path(&format!("{name}.log"))));
    }

    /// Waits until this command prints the text.
    async fn shows(&self, line: &str, server: &Server, text: &str) -> String {
        let what = format!("{text:?} from {line}");
        let found = wait::until(&what, || async {
            let output = self.output(line, server);
            let said = String::from_utf8_lossy(&output.stdout).into_owned();
            if said.contains(text) { Ok(said) } else { Err(said) }
        });
        found.await.unwrap_or_else(|why| panic!("{why}\n{}", self.logs()))
    }

    fn logs(&self) -> String {
        self.agents.iter().map(|agent| tail(agent.log(), 40)).collect::<Vec<_>>().join("\n---\n")
    }

    /// Writes what `$EDITOR` does with a file: commands of sed.
    fn prepare_edits(&self, edits: &[String]) {
        std::fs::write(self.path("edits"), edits.join("\n")).expect("a file can be written");
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.agents.clear();
        leftovers::end_processes(self.dir.path());
    }
}

/// Returns a command for a machine whose nodes have their files in `place`.
fn here(typed: &str, place: &Path, node: u32) -> String {
    typed
        .replace("hathi ctl ", "hathi ctl -c /etc/hathi/main.yml ")
        .replace("/etc/hathi/main.yml", &format!("{}/node{node}.yml", place.display()))
        .replace("/var/lib/postgresql", &place.display().to_string())
}

/// Replaces the first match in each line.
fn edit(old: impl Display, new: impl Display) -> String {
    format!("s#{old}#{new}#")
}

/// A server with its configuration elsewhere, an include directory, ALTER SYSTEM, a socket alone, SCRAM, TLS, an ident
/// map, a role with settings of its own and a slot without a reader is led by an agent: the same process, with every
/// setting as before. It keeps them when the agent starts it again, and a standby follows.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_generated_file_keeps_every_setting() {
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    let mut machine = Machine::new();
    let certs = Certs::own_authority(machine.dir.path());
    let settings = format!(
        "cluster_name = 'main'\nlisten_addresses = ''\nssl = on\nssl_cert_file = '{}'\nssl_key_file = '{}'\n\
         include_dir = 'conf.d'\nshop.region = 'north'\nmax_connections = 41\ntcp_keepalives_idle = 44\n",
        certs.cert.display(),
        certs.key.display()
    );
    let server = machine.server("data", &settings);
    // As Debian places them.
    let etc = machine.path("etc");
    machine.run(&format!("mkdir -p {0}/conf.d && mv data/*.conf {0}", etc.display()), &server);
    machine.run(&format!("mv {}/postgresql.auto.conf data", etc.display()), &server);
    let places = format!(
        "work_mem = 4097kB\ndata_directory = '{}'\nhba_file = '{1}/pg_hba.conf'\nident_file = '{1}/pg_ident.conf'\n",
        server.data.display(),
        etc.display()
    );
    std::fs::write(etc.join("conf.d/local.conf"), places).expect("a file can be written");
    machine.run("echo 'local all clerk peer map=staff' >> etc/pg_hba.conf", &server);
    machine.run("echo 'staff ann clerk' >> etc/pg_ident.conf", &server);
    machine.start(&server, &etc.join("postgresql.conf"), "-c maintenance_work_mem=70MB");
    machine.add_observer(&server);
    machine.sql(&server, "ALTER SYSTEM SET checkpoint_timeout = '7min'");
    machine.sql(&server, "ALTER ROLE postgres SET work_mem = '99MB'");
    machine.sql(&server, "SELECT pg_create_physical_replication_slot('reports', true)");
    machine.sql(&server, "SELECT pg_reload_conf()");
    wait::until("the reload", || async {
        let value = machine.sql(&server, "SHOW checkpoint_timeout");
        if value == "7min" { Ok(()) } else { Err(value) }
    })
    .await
    .expect("it reloads");
    let look = |machine: &Machine| {
        [SETTINGS, RULES, MAPPINGS].map(|sql| machine.sql(&server, sql)).join("\n\n")
    };
    let before = (machine.sql(&server, POSTMASTER), look(&machine));
    let loaded = machine.sql(&server, "SELECT pg_conf_load_time()");

    let host = "127.0.0.1";
    let (rest, second_rest, second_port) =
        (ports::free_port(), ports::free_port(), ports::free_port());
    let place = machine.path("hathi.d");
    let mut reached = Vec::new();
    let mut node = 0;
    for documented in BY_HAND {
        // The work on each machine begins with its file.
        let is_edit = documented.contains("EDITOR");
        node += u32::from(is_edit);
        let line = here(documented, &place, node.max(1));
        match (is_edit, node) {
            (true, 1) => {
                let port = server.port;
                let store = format!("etcd3: {{hosts: \"{}\"}}", etcd.hosts());
                machine.prepare_edits(&[
                    format!("/^raft:/,/^  password:/c\\{store}"),
                    edit("^name: .*", "name: node1"),
                    edit("'\\#FIXME'", "change-me"),
                    edit("listen: .*:8008'*$", format!("listen: {host}:{rest}")),
                    edit("connect_address: .*:8008'*$", format!("connect_address: {host}:{rest}")),
                    edit(format!("listen: ':{port}'"), format!("listen: {host}:{port}")),
                    edit(
                        format!("connect_address: .*:{port}'*$"),
                        format!("connect_address: {host}:{port}"),
                    ),
                ]);
            }
            (true, 2) => {
                machine.run("cp hathi.d/node1.yml hathi.d/node2.yml", &server);
                machine.prepare_edits(&[
                    edit("^name: .*", "name: node2"),
                    edit(format!("{host}:{rest}"), format!("{host}:{second_rest}")),
                    edit(format!("{host}:{}", server.port), format!("{host}:{second_port}")),
                    edit("/data$", "/data2"),
                    edit("/etc$", "/etc2"),
                ]);
            }
            _ => {}
        }
        if line.starts_with("hathi /") {
            machine.start_agent(&line, &server);
        } else if documented.ends_with(" list") {
            // An agent needs a moment to become the leader.
            machine.shows(&line, &server, "Leader").await;
        } else {
            machine.run(&line, &server);
        }
        if documented.ends_with(" list") {
            wait::until("the configuration of the agent", || async {
                let now = machine.sql(&server, "SELECT pg_conf_load_time()");
                if now == loaded { Err(now) } else { Ok(()) }
            })
            .await
            .unwrap_or_else(|why| panic!("{why}\n{}", machine.logs()));
            let after = (machine.sql(&server, POSTMASTER), look(&machine));
            assert_eq!(after, before, "{}", machine.logs());
            reached.push("taken over");
        } else if documented.contains(" restart ") {
            assert_ne!(machine.sql(&server, POSTMASTER), before.0);
            let opened =
                before.1.replace("listen_addresses = \n", &format!("listen_addresses = {host}\n"));
            assert_eq!(look(&machine), opened, "{}", machine.logs());
            reached.push("restarted");
        }
    }
    let streams =
        "psql -XAtq -d postgres -c 'SELECT application_name, state FROM pg_stat_replication'";
    machine.shows(streams, &server, "node2|streaming").await;
    let second = Server { data: machine.path("data2"), port: second_port };
    assert_eq!(machine.sql(&second, "SELECT current_setting('shop.region')"), "north");
    assert_eq!(
        machine
            .sql(&server, "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'reports'"),
        "1"
    );
    assert_eq!(reached, ["taken over", "restarted"]);
}

/// Whoever starts an agent too early, or under the name of another cluster, reads one line, and the server goes on. In
/// the right order the standby is taken over, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn mistakes_cost_no_server() {
    let etcd = Etcd::start(EtcdVersion::V35, 1).await;
    let mut machine = Machine::new();
    let primary = machine.server("primary", "cluster_name = 'orders'\n");
    machine.start(&primary, &primary.data.join("postgresql.conf"), "");
    machine.add_observer(&primary);
    machine.sql(&primary, "CREATE ROLE replicator LOGIN REPLICATION PASSWORD 'dummy-repl'");
    let standby = Server { data: machine.path("standby"), port: ports::free_port() };
    let dsn = format!("host=127.0.0.1 port={} user=replicator password=dummy-repl", primary.port);
    machine.run(&format!("pg_basebackup -D standby -R -c fast -d '{dsn}'"), &primary);
    // One recovery setting stands in the file that the agent replaces, and the others in the one of ALTER SYSTEM.
    machine.run("echo \"restore_command = 'false'\" >> standby/postgresql.conf", &primary);
    let port = format!("-p {}", standby.port);
    machine.start(&standby, &standby.data.join("postgresql.conf"), &port);
    let other = machine.server("other", "cluster_name = 'orders'\n");
    machine.start(&other, &other.data.join("postgresql.conf"), "");
    machine.add_observer(&other);

    for (name, server) in [("primary", &primary), ("standby", &standby), ("other", &other)] {
        let rest = format!("127.0.0.1:{}", ports::free_port());
        let variables = [
            ("NAME", name.to_owned()),
            ("ETCD3_HOSTS", etcd.hosts()),
            ("RESTAPI_LISTEN", rest.clone()),
            ("RESTAPI_CONNECT_ADDRESS", rest),
            ("POSTGRESQL_CONNECT_ADDRESS", format!("127.0.0.1:{}", server.port)),
            ("REPLICATION_PASSWORD", "dummy-repl".to_owned()),
        ];
        let variables = variables.map(|(name, value)| format!("PATRONI_{name}={value}")).join(" ");
        machine.run(&format!("{variables} hathi --generate-config {name}.yml"), server);
    }
    let receiver = "psql -XAtq -d postgres -c 'SELECT status FROM pg_stat_wal_receiver'";
    machine.shows(receiver, &standby, "streaming").await;
    let look = |machine: &Machine| {
        let processes = [&primary, &standby, &other].map(|server| machine.sql(server, POSTMASTER));
        (processes, machine.sql(&other, "SELECT name, setting FROM pg_settings ORDER BY 1"))
    };
    let before = look(&machine);
    let upstream = machine.sql(&standby, "SHOW primary_conninfo");

    refused(&mut machine, "standby", &standby, "start the agent of its primary first").await;
    assert_eq!(machine.sql(&standby, "SHOW primary_conninfo"), upstream, "{}", machine.logs());
    machine.shows(receiver, &standby, "streaming").await;
    machine.start_agent("hathi primary.yml", &primary);
    machine.shows("hathi ctl -c primary.yml list", &primary, "Leader").await;
    refused(&mut machine, "other", &other, "hathi ctl remove orders").await;
    machine.start_agent("hathi standby.yml", &standby);
    let streams =
        "psql -XAtq -d postgres -c 'SELECT application_name, state FROM pg_stat_replication'";
    machine.shows(streams, &primary, "standby|streaming").await;
    assert_eq!(look(&machine), before, "{}", machine.logs());
}

/// In another encoding a comment does no harm, and a value is refused and not changed.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_value_in_latin1_is_refused() {
    let machine = Machine::new();
    let server = machine.server("data", "");
    machine.start(&server, &server.data.join("postgresql.conf"), "");
    machine.add_observer(&server);
    machine.run(r"printf 'local all nobody reject # K\366ln\n' >> data/pg_hba.conf", &server);
    machine.run(
        "hathi generate-config good.yml && grep -q 'local all nobody reject$' good.yml",
        &server,
    );
    machine.run(r#"printf "shop.city = 'K\366ln'\n" >> data/postgresql.conf"#, &server);
    let refusal = "hathi generate-config bad.yml 2>&1 | grep -q 'value of shop.city is not UTF-8'";
    machine.run(&format!("{refusal} && ! test -e bad.yml"), &server);
}

/// No member knows the authority of the server's own certificate. Its signature is of the kind that hides its hash. The
/// exchange needs SCRAM, also after a restore of a server whose default is MD5.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_server_with_its_own_certificate_proves_itself_by_the_password() {
    let mut machine = Machine::new();
    let server = machine.server("data", "ssl = on\npassword_encryption = md5\n");
    let certify = "openssl req -x509 -nodes -subj /CN=shop -keyout data/server.key -out data/server.crt -newkey";
    machine.run(&format!("{certify} ed25519"), &server);
    machine.start(&server, &server.data.join("postgresql.conf"), "");
    let take_over = format!(
        "hathi init --yes --take-over --address 127.0.0.1 --others 127.0.0.2 --postgres-port {} --api-port {} --raft-port {}",
        server.port,
        ports::free_port(),
        ports::free_port()
    );
    let refusal = machine.run(&format!("! {take_over} 2>&1"), &server);
    assert!(refusal.contains("signed with RSA or ECDSA"), "{refusal}");
    machine.run(&format!("{certify} rsa:2048 -sha384 -sigopt rsa_padding_mode:pss"), &server);
    let said = machine.run(&take_over, &server);
    machine.start_agent("hathi hathi-main.yml", &server);
    let ctl = "hathi ctl -c hathi-main.yml";
    machine.shows(&format!("{ctl} list"), &server, "Leader").await;
    let join = said.lines().find(|line| line.contains("hathi init --join")).expect("a command");
    let secret = "sed -n 's/^# secret: //p' hathi-main.yml";
    machine.run(&format!("mkdir two; {secret} | {join} --directory two"), &server);
    machine.start_agent("hathi two/hathi-main.yml", &server);
    machine.shows(&format!("{ctl} list"), &server, "Quorum Standby").await;
    let receiver = "SELECT conninfo FROM pg_stat_wal_receiver WHERE status = 'streaming'";
    let on = |host| format!("psql -XAt -h {host} -d postgres -c \"{receiver}\"");
    machine.shows(&on("127.0.0.2"), &server, "channel_binding=require").await;
    machine.run(&format!("{ctl} switchover --force"), &server);
    machine.shows(&on("127.0.0.1"), &server, "channel_binding=require").await;
    machine.run(&format!("mkdir backups; {ctl} backup --force --repository $PWD/backups"), &server);
    machine.run(&format!("{ctl} restore --force"), &server);
    machine.shows(&format!("{ctl} list"), &server, "Quorum Standby").await;
    assert_eq!(machine.run("psql -XAt -d postgres -c 'SHOW ssl_cert_file'", &server), "server.crt");
}

/// Starts an agent that has to end with this text in its last line.
async fn refused(machine: &mut Machine, name: &str, server: &Server, text: &str) {
    machine.start_agent(&format!("hathi {name}.yml"), server);
    let Some(mut agent) = machine.agents.pop() else { panic!("it was started") };
    let (status, log) = tokio::task::spawn_blocking(move || {
        let status = agent.ended();
        (status, tail(agent.log(), 20))
    })
    .await
    .expect("the waiting thread");
    assert_eq!(status.and_then(|status| status.code()), Some(1), "{log}");
    assert!(log.lines().last().is_some_and(|line| line.contains(text)), "{log}");
}

mod quick {
    use super::*;

    /// A server with settings, a password and rules of its own becomes a cluster with TLS and quorum commit, after some
    /// attempts that must leave it alone.
    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn init_makes_a_cluster_of_a_server() {
        let mut machine = Machine::new();
        let server = machine.server("data", "shop.region = 'north'\n");
        machine.start(
            &server,
            &server.data.join("postgresql.conf"),
            "-c maintenance_work_mem=70MB",
        );
        machine.add_observer(&server);
        machine.sql(&server, "ALTER SYSTEM SET work_mem = '5MB'; SELECT pg_reload_conf()");
        machine.shows("psql -XAt -d postgres -c 'SHOW work_mem'", &server, "5MB").await;
        let init = format!(
            "hathi init --yes --address 127.0.0.1 --others 127.0.0.2 --postgres-port {} --api-port {} --raft-port {}",
            server.port,
            ports::free_port(),
            ports::free_port()
        );
        let refuses = |machine: &Machine, line: &str, words: &str| {
            let before = machine.sql(&server, POSTMASTER);
            let output = machine.output(line, &server);
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(
                !output.status.success() && said.lines().count() == 1 && said.contains(words),
                "{line}: {said}"
            );
            assert_eq!(machine.sql(&server, POSTMASTER), before);
        };
        refuses(&machine, &init, "add --take-over");
        refuses(&machine, &format!("{init} --take-over=none"), "no PostgreSQL");
        let take_over = format!("{init} --take-over");
        machine.run("cp data/pg_hba.conf rules; echo 'host all' >>data/pg_hba.conf", &server);
        refuses(&machine, &take_over, "would not start again");
        machine.run("cp rules data/pg_hba.conf", &server);
        assert!(!machine.path("hathi-main.yml").exists());
        assert_eq!(
            machine.sql(&server, "SELECT count(*) FROM pg_roles WHERE rolname ~ '^hathi'"),
            "0"
        );

        let secret = "sed -n 's/^# secret: //p' hathi-main.yml";
        machine.run(&take_over, &server);
        let first_secret = machine.run(secret, &server);
        let said = machine.run(&take_over, &server);
        assert_eq!(machine.run(secret, &server), first_secret);
        assert!(said.contains(&format!("@127.0.0.1:{0},127.0.0.2:{0}/", server.port)), "{said}");
        let restarted = machine.sql(&server, POSTMASTER);
        machine.start_agent("hathi hathi-main.yml", &server);
        let list = "hathi ctl -c hathi-main.yml list";
        machine.shows(list, &server, "Leader").await;
        machine.shows("cat data/pg_hba.conf", &server, "Do not edit").await;
        assert!(machine.run(&format!("{init} --take-over=data"), &server).contains("unchanged"));
        refuses(&machine, &format!("{init} --take-over=data --cluster other"), "manages");

        let join = said.lines().find(|line| line.contains("hathi init --join")).expect("a command");
        machine.run(&format!("mkdir two; {secret} | {join} --directory two"), &server);
        machine.start_agent("hathi two/hathi-main.yml", &server);
        let shown = machine.shows(list, &server, "Quorum Standby").await;
        assert!(!shown.contains("Pending restart"), "{shown}");
        assert_eq!(machine.sql(&server, POSTMASTER), restarted);
        assert_eq!(
            machine.sql(
                &server,
                "SELECT ssl FROM pg_stat_replication JOIN pg_stat_ssl USING (pid) LIMIT 1"
            ),
            "t"
        );
        let settings = "SELECT string_agg(current_setting(name), ' ') \
                    FROM unnest('{shop.region,work_mem,maintenance_work_mem,wal_log_hints}'::text[]) name";
        // The old password, without TLS.
        for host in ["127.0.0.1", "127.0.0.2"] {
            let line =
                format!("PGSSLMODE=disable psql -XAt -h {host} -d postgres -c \"{settings}\"");
            machine.shows(&line, &server, "north 5MB 70MB on").await;
        }
    }
}

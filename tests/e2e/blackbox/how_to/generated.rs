//! Runs each file and connection string that hathi proposes against a cluster with the defaults of `hathi init`.

use super::machines::Machines;
use super::set_up::cluster_with_balancers;
use hathi_tasks::join_all;

/// Writes in one session until an error ends it, and then connects again. The argument is the connection string.
const WRITER: &str = r#"while true; do
    psql -XAtq "$1" <<'SQL'
INSERT INTO orders VALUES (1) RETURNING 'row on ' || host(inet_server_addr()) \watch 0.2
SQL
    echo the session has ended
    sleep 0.2
done
"#;

/// One way from a client to the primary.
struct Client {
    name: &'static str,
    machine: usize,
    /// The connection string.
    target: String,
}

impl Client {
    /// Returns the clients of both balancers, of the string that `hathi init` printed, and of that of the book.
    async fn all(machines: &Machines) -> [Self; 4] {
        machines.write(4, "/mnt/writer.sh", WRITER).await;
        let uri = |text: &str| {
            let mut words = text.split(['\'', '\n']);
            words.find(|word| word.starts_with("postgresql://")).unwrap().to_owned()
        };
        let book = uri(include_str!("../../../../docs/clients.md"));
        let tls = "sslmode=verify-full sslrootcert=main.ca.crt";
        [
            ("haproxy", 4, format!("host=db.example.org port=5000 user=postgres {tls}")),
            ("pgbouncer", 5, "host=localhost port=6432 user=postgres".to_owned()),
            ("init", 4, uri(&machines.run(4, "cat /mnt/init.txt").await)),
            ("book", 4, book.replace("/app?", "/postgres?user=postgres&")),
        ]
        .map(|(name, machine, target)| Self { name, machine, target })
    }

    /// Starts to write, and waits for the first row.
    async fn start(&self, machines: &Machines) {
        let Self { name, machine, target } = self;
        let start = format!("touch {name}.log; bash /mnt/writer.sh '{target}' &>>{name}.log &");
        machines.run(*machine, &start).await;
        self.writes_on(machines, "10.0.0.1").await;
    }

    /// Waits for another row on a server that fits this pattern. Returns how many sessions have ended so far.
    async fn writes_on(&self, machines: &Machines, server: &str) -> usize {
        let Self { name, machine, .. } = self;
        let old = machines.run(*machine, &format!("wc -l <{name}.log")).await;
        let rows = format!("sed '1,{}d' {name}.log", old.trim().parse::<usize>().unwrap() + 1);
        machines.shows(*machine, &format!("{rows} | grep 'row on {server}'"), "row").await;
        let log = machines.run(*machine, &format!("uniq {name}.log")).await;
        log.matches("the session has ended").count()
    }
}

/// Without a remedy a client waits far longer for the dead machine than this test.
#[tokio::test(flavor = "multi_thread")]
async fn slow_peers_stay_and_a_dead_machine_is_left() {
    let machines = cluster_with_balancers().await;
    let clients = Client::all(&machines).await;
    let slow_table = "CREATE TABLE slow (line text); \
        CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(9); RETURN NULL; END'; \
        CREATE TRIGGER pause BEFORE INSERT ON slow EXECUTE FUNCTION pause()";
    machines.sql(1, slow_table).await;
    join_all(clients.iter().map(|client| client.start(&machines))).await;

    // 30 MB are more than the buffers of the sockets hold.
    let result = "COPY (SELECT repeat('x', 1000) FROM generate_series(1, 30000)) TO STDOUT";
    for Client { name, machine, target } in &clients {
        let read = format!("psql '{target}' -c \"{result}\" | (sleep 18; wc -l)");
        let write =
            format!("seq -f %01000g 30000 | psql '{target}' -c 'COPY slow FROM STDIN WHERE false'");
        let (read, written) =
            tokio::join!(machines.run(*machine, &read), machines.run(*machine, &write));
        assert_eq!((read.trim(), written.trim()), ("30000", "COPY 0"), "{name}");
    }

    machines.shows(2, "hathi ctl list", "Fast failover: on, armed").await;
    join_all(clients.iter().map(|client| client.writes_on(&machines, "10.0.0.1"))).await;
    machines.cut_power(1).await;
    join_all(clients.iter().map(|client| client.writes_on(&machines, "10.0.0.[23]"))).await;
}

mod exclusive {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn sessions_outlast_a_replacement_and_a_stall() {
        let machines = cluster_with_balancers().await;
        let clients = Client::all(&machines).await;
        join_all(clients.iter().map(|client| client.start(&machines))).await;
        let ended =
            || join_all(clients.iter().map(|client| client.writes_on(&machines, "10.0.0.1")));
        let before = ended().await;
        machines.run(4, "runuser -u haproxy -- test -w /run/haproxy/admin.sock").await;
        for event in [
            "systemctl kill --kill-who=main -s USR2 hathi@main",
            "kill -STOP $(cat /run/main.pid); sleep 3; kill -CONT $(cat /run/main.pid)",
        ] {
            machines.run(1, event).await;
            machines.shows(1, "hathi ctl health", "db1 leads, 2 standbys stream").await;
            let after = ended().await;
            let logs = machines.run(1, "tail -n 30 /mnt/db1.log /mnt/db4.log").await;
            assert_eq!(after, before, "{event}\n{logs}");
        }
    }
}

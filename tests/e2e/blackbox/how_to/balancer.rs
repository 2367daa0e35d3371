//! `hathi init --balancer`, on a member and on an application's machine.

use super::machines::Machines;
use super::steps;
use crate::blackbox::book::Runbook;

const STATE: &str = "find /etc/hathi /etc/systemd/system -type f -exec md5sum {} + | sort";

/// Returns a line that prints the server behind a port, and whether it is a standby. It verifies the certificate.
fn ask(host: usize, port: u16) -> String {
    format!(
        "PGPASSWORD=dummy psql 'host=10.0.0.{host} port={port} user=app dbname=shop sslmode=verify-full sslrootcert=/mnt/main.ca.crt' \
         -XAtc 'SELECT inet_server_addr(), pg_is_in_recovery()'"
    )
}

async fn refuses(machines: &Machines, n: usize, line: &str, words: &str) {
    let before = machines.run(n, STATE).await;
    let said = machines.run(n, &format!("{line} </mnt/secret # exit status 1")).await;
    assert!(said.contains(words) && said.lines().count() == 1, "{said}");
    assert_eq!(machines.run(n, STATE).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_option_gives_one_address() {
    let mut machines = Machines::with_cluster("").await;
    (4..=5).for_each(|n| machines.boot(n));
    refuses(&machines, 4, "hathi init --balancer haproxy", "name a member with --join").await;
    refuses(
        &machines,
        4,
        "hathi init --balancer haproxy --join 10.0.0.1 --address 10.0.0.7",
        "cannot listen",
    )
    .await;
    refuses(&machines, 2, "hathi init --balancer haproxy --balancer-port 5431", "port 5432").await;

    machines.sql(1, "CREATE DATABASE archive").await;
    machines.sql(1, "ALTER DATABASE archive SET default_transaction_read_only = on").await;

    let mut page = Runbook::shared("clients.md");
    let [on_member, on_application, dsn] = steps(&mut page, "HAProxy or PgBouncer");
    machines.type_block(2, &on_member.with("apt install", "hash")).await;
    machines.type_block(4, &on_application.with("apt install", "hash")).await;
    machines.type_block(1, &dsn).await;
    for (n, line) in [
        (2, "hathi init --balancer haproxy"),
        (4, "hathi init --balancer pgbouncer --join 10.0.0.3"),
    ] {
        let said = machines.run(n, &format!("{line} --json </mnt/secret")).await;
        assert!(said.contains("\"changed\":false"), "{said}");
    }

    // On an application's machine, the string leads through its PgBouncer.
    machines
        .run(4, "hathi init --balancer pgbouncer --join 10.0.0.3 --database billing </mnt/secret")
        .await;
    let string = "$(grep @10.0.0.4:5000/ /etc/hathi/main.billing.url)";
    machines.run(4, &format!("psql -w \"{string}\" -c 'CREATE TABLE bills ()'")).await;

    // Neither balancer has heard of the role, the database, or the member that joins.
    machines.sql(1, "CREATE ROLE app LOGIN PASSWORD 'dummy'").await;
    machines.sql(1, "CREATE DATABASE shop").await;
    machines.run(1, "cp /etc/hathi/main.ca.crt /mnt/").await;
    for host in [2, 4] {
        machines.shows(5, &ask(host, 5000), "10.0.0.1|f").await;
        machines.shows(5, &ask(host, 5001), "|t").await;
    }
    machines
        .run(5, "hathi init --yes --start --join 10.0.0.1 --database billing </mnt/secret")
        .await;
    machines.run(5, "psql -w \"$(cat /etc/hathi/main.billing.url)\" -c 'TABLE bills'").await;
    machines.shows(1, "hathi ctl list | grep -c 'Quorum Standby'", "3").await;
    machines.run(1, "hathi ctl switchover --candidate db5 --force").await;
    for host in [2, 4] {
        machines.shows(3, &ask(host, 5000), "10.0.0.5|f").await;
    }
    // The pool has one connection, which the second client gets too.
    let set = format!("{} -c 'SET work_mem = 77'; {0} -c 'SHOW work_mem'", ask(4, 5000));
    assert!(machines.run(3, &set).await.ends_with("4MB\n"));
    let password = machines.configuration(1).await["restapi"]["authentication"]["password"].clone();
    machines.run(4, &format!("grep -r {password} /etc/hathi # exit status 1")).await;
    let console = ask(4, 5000).replace("dbname=shop", "dbname=pgbouncer");
    machines.run(3, &format!("timeout 60 env {console} # exit status 2")).await;
    machines.sql(5, "ALTER ROLE app PASSWORD 'other'").await;
    machines.shows(3, &format!("{} # exit status 2", ask(4, 5000)), "authentication failed").await;
    machines.sql(5, "ALTER ROLE app PASSWORD 'dummy'").await;

    // The members admit the machines of both balancers, but not this client.
    machines.run(3, "ip address add 10.0.1.3/24 dev eth0; for n in 2 4; do ip route add 10.0.0.$n dev eth0 src 10.0.1.3; done").await;
    for host in [2, 4] {
        machines.run(host, "ip route add 10.0.1.0/24 dev eth0").await;
        machines.run(3, &format!("exec 3<>/dev/tcp/10.0.0.{host}/5000")).await;
        machines.run(3, &format!("{} # exit status 2", ask(host, 5000))).await;
    }
    machines.run(3, "ip address del 10.0.1.3/24 dev eth0").await;

    machines
        .run(4, "hathi init --balancer haproxy --balancer-port 5001 --join 10.0.0.1 </mnt/secret")
        .await;
    machines.shows(3, &ask(4, 5001), "10.0.0.5|f").await;
    machines
        .has(5, "SELECT count(*) FROM pg_roles WHERE rolname ~ '^hathi_' AND rolcanlogin", "0")
        .await;
    refuses(&machines, 4, "hathi init --balancer none", "name a member with --join").await;
    machines.run(2, "hathi init --balancer none").await;
    assert_eq!(machines.run(2, "ls /etc/hathi /etc/systemd/system | grep -c 'balancer\\|hathi-main' # exit status 1").await, "0\n");
    machines
        .shows(1, "hathi ctl dsn --driver pgjdbc --role replica", "postgresql://10.0.0.4:5002/")
        .await;
}

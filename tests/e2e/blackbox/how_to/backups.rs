//! `backup.repository` with the real tools and a real S3 server: the pages of the book, and repositories that are damaged.

use super::machines::Machines;
use super::{ALL, steps};
use crate::blackbox::book::Runbook;
use hathi_test_support::etcd::cache_dir;

const DIRECTORY: &str = "/var/lib/pgbackrest";
const BUCKET: &str = "'s3://bucket/pg?endpoint=https://s3.test:9000'";
/// The pgBackRest of Debian 12 knows no later version.
const INIT: &str = "hathi init --bin-dir /usr/lib/postgresql/15/bin";
const VERIFY: &str = "hathi ctl backup --verify";
const LIST: &str = "hathi ctl backup --list";
const COUNT: &str = "SELECT count(*) FROM orders";

impl Machines {
    /// Runs a command that must fail with these words.
    pub(super) async fn refuses(&self, n: usize, line: &str, words: &str) {
        let said = self.run(n, &format!("{line} # exit status 1")).await;
        assert!(said.lines().last().unwrap().contains(words), "{line}: {said}");
    }

    pub(super) async fn refuses_init(&self, n: usize, options: &str, words: &str) {
        self.refuses(n, &format!("{INIT} --yes --address 10.0.0.{n} {options}"), words).await;
        assert_eq!(self.run(n, "find /etc/hathi /var/lib/postgresql -name '*main*'").await, "");
    }

    /// Inserts a row, and returns the name of its segment when that is archived.
    pub(super) async fn archive_row(&self, n: usize) -> String {
        self.sql(n, "INSERT INTO orders VALUES (8)").await;
        let switch = "su - postgres -c 'psql -Atc \"SELECT pg_walfile_name(pg_switch_wal() - 1)\"'";
        let segment = self.run(n, switch).await.trim().to_owned();
        self.has(n, &format!("SELECT last_archived_wal >= '{segment}' FROM pg_stat_archiver"), "t")
            .await;
        segment
    }

    /// Returns a time in a later second than the end of the last backup.
    pub(super) async fn moment(&self, n: usize) -> String {
        self.run(n, "sleep 1; date -u +%FT%T.%6N+00:00").await.trim().to_owned()
    }

    pub(super) async fn with_one_node() -> Self {
        let mut machines = Self::new();
        machines.boot(1);
        machines.run(1, &format!("{INIT} --yes --address 10.0.0.1 --backup {DIRECTORY}")).await;
        machines
            .edit(1, "{bootstrap: {dcs: {loop_wait: 2}}, backup: {verify_schedule: never}}")
            .await;
        machines.run(1, "systemctl start hathi@main").await;
        machines.shows(1, "hathi ctl backup --list", "succeeded").await;
        machines.sql(1, "CREATE TABLE orders AS SELECT 7 AS n").await;
        machines
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_cluster_is_rebuilt() {
    let mut machines = Machines::with_one_node().await;
    machines.run(1, "hathi ctl edit-config --force -p work_mem=7MB -p max_connections=120").await;
    machines.has(1, "SHOW work_mem", "7MB").await;
    for line in [
        "cp /etc/hathi/main.ca.crt /mnt/first.crt; hathi ctl rotate-secret --force",
        "sed -n 's/^# secret: //p' /etc/hathi/main.yml >/mnt/secret",
        "hathi ctl edit-config --force -s balancers.lb=5000",
        "hathi renew-certificate /etc/hathi/main.yml --hosts db.example.org",
    ] {
        machines.run(1, line).await;
    }
    machines.shows(1, "cat /var/lib/postgresql/hathi-main/hathi.clients", "db.example.org").await;
    machines.run(1, "hathi ctl backup").await;
    machines.run(1, &format!("ls -d {DIRECTORY}/backup/main/*F_*I")).await;
    machines.archive_row(1).await;
    machines.destroy(1);

    (4..=6).for_each(|n| machines.boot(n));
    let mut page = Runbook::shared("backups.md");
    let [restore, join, check] = steps(&mut page, "Rebuild a lost cluster");
    machines.run(4, "cp /mnt/secret .").await;
    let said = machines.type_block(4, &restore.with("hathi init", &format!("env {INIT}"))).await;
    let warnings = Vec::from_iter(said.lines().filter(|line| line.starts_with("warning: ")));
    assert!(matches!(warnings[..], [only] if only.contains("a balancer at lb")), "{said}");
    let client = "openssl s_client -starttls postgres -connect 10.0.0.9:5432 -CAfile /mnt/first.crt \
                  -verify_hostname db.example.org";
    machines.shows(5, client, "Verification: OK").await;
    machines.has(4, COUNT, "2").await;
    machines.shows(4, "hathi ctl show-config", "work_mem: 7MB").await;
    machines.has(4, "SHOW max_connections", "120").await;
    for n in [5, 6] {
        machines.type_block(n, &join.with("10.0.0.5", &format!("10.0.0.{n}"))).await;
    }
    machines.has(5, COUNT, "2").await;
    machines.run(5, "grep 'created using repository' /mnt/db5.log").await;
    machines.type_block(4, &check).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_a_restore_and_a_copy() {
    let mut machines = Machines::with_cluster("").await;
    machines
        .refuses(2, "hathi ctl backup --repository /tmp --force", "mount the same storage")
        .await;
    let mut page = Runbook::shared("backups.md");
    for heading in ["Turn backups on", "Verify a backup", "See what can be restored"] {
        machines.follow(&mut page, heading, &[2]).await;
    }
    machines.sql(1, "CREATE TABLE later ()").await;
    let moment = machines.moment(1).await;
    machines.sql(1, "DROP TABLE orders").await;
    let dropped = machines.moment(1).await;
    let [restore, check, list, delete] = steps(&mut page, "Restore the cluster");
    machines.type_block(2, &restore.with("2026-08-01T12:00:00+00:00", &moment)).await;
    machines.shows(2, "hathi ctl backup --list | grep 'restore or upgrade'", "succeeded").await;
    machines.type_block(2, &check).await;
    machines.has(2, COUNT, "1").await;
    // That time is on the timeline that the restore has ended.
    assert_eq!(machines.ask_copy(3, &dropped, "SELECT to_regclass('orders') IS NULL").await, "t");
    machines.type_block(1, &list).await;
    for n in ALL {
        machines.type_block(n, &delete).await;
    }

    let starts = machines.server_starts().await;
    machines.follow(&mut Runbook::shared("members.md"), "Rebuild a standby", &[1]).await;
    machines.has(3, "TABLE orders", "7").await;
    assert_ne!(machines.server_starts().await[2], starts[2]);

    for statement in [
        "CREATE SUBSCRIPTION feed CONNECTION 'port=1' PUBLICATION p WITH (connect = false); ALTER SUBSCRIPTION feed ENABLE",
        "CREATE SCHEMA cron; CREATE TABLE cron.job AS SELECT 4 AS jobid, true AS active",
        "ALTER SYSTEM SET archive_mode = on",
    ] {
        machines.sql(1, statement).await;
    }
    machines.run(1, "hathi ctl backup").await;
    machines.boot(6);
    let [copy] = steps(&mut page, "Restore a copy beside the cluster");
    let said = machines.type_block(6, &copy.with("hathi init", INIT)).await;
    assert!(said.contains("subscription feed") && said.contains("jobid IN (4)"), "{said}");
    let outside =
        "SELECT subenabled, active, current_setting('archive_mode') FROM pg_subscription, cron.job";
    machines.has(6, outside, "f|f|off").await;
    machines.shows(6, "hathi ctl show-config", "10.0.0.0/24").await;

    machines.sql(1, "INSERT INTO orders VALUES (8)").await;
    machines.run(2, "hathi ctl restore --again --force").await;
    machines.has(3, COUNT, "2").await;
    machines.has(1, outside, "f|f|on").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_in_a_repository_is_found() {
    let mut machines = Machines::with_one_node().await;
    let starts = machines.run(1, "head -3 /var/lib/postgresql/hathi-main/postmaster.pid").await;
    machines.boot(2);
    machines.run(2, "mkdir /tmp/closed /tmp/full; mount -t tmpfs -o size=1M none /tmp/full").await;
    let copy = format!("--from-backup {DIRECTORY} --purpose copy");
    for (options, words) in [
        ("--backup /nowhere", "cannot be read"),
        ("--backup /tmp/closed", "cannot write"),
        ("--backup /tmp/full", "too full"),
        ("--backup /var/lib/pgbackrest", "another cluster"),
        ("--from-backup /tmp --purpose copy", "has no backups"),
        ("--from-backup /var/lib/pgbackrest --purpose rebuild", "original still answers"),
        ("--from-backup /var/lib/pgbackrest", "add --purpose"),
        (&format!("{copy} --backup {DIRECTORY}"), "another cluster"),
        (&format!("{copy} --time 2020-01-01T00:00+00:00"), "no time before"),
    ] {
        machines.refuses_init(2, options, words).await;
    }

    let segment = machines.archive_row(1).await;
    machines.archive_row(1).await;
    let file = format!("$(find {DIRECTORY} -name '{segment}-*')");
    // Neither a file that is closed for a moment nor a record whose end is not archived yet is damage.
    machines.run(1, &format!("chmod 0 {file}")).await;
    machines.refuses(1, VERIFY, "cannot be fetched").await;
    machines.run(1, &format!("chmod 640 {file}")).await;
    machines.sql(1, "SELECT pg_logical_emit_message(true, 'long', repeat('x', 50000000))").await;
    let is_archived = "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
    machines.has(1, is_archived, "0").await;
    machines.run(1, VERIFY).await;
    assert!(!machines.run(1, LIST).await.contains("found damaged"));
    machines.run(1, &format!("cp {file} /tmp/intact; truncate -s 100 {file}")).await;
    let moment = machines.moment(1).await;
    machines.archive_row(1).await;
    machines.refuses_init(2, &copy, "cannot be fetched or is damaged").await;
    machines.refuses(1, VERIFY, "cannot be fetched or is damaged").await;
    // The damage starts a backup, and is still known after that has been verified.
    let repairs = format!("{LIST} | grep -c 'gap in the archive.*succeeded'");
    machines.shows(1, &repairs, "1").await;
    machines.run(1, VERIFY).await;
    let damaged = format!("has {segment}, which a verification has found damaged");
    assert!(machines.run(1, LIST).await.contains(&damaged));
    machines.refuses(1, &format!("hathi ctl restore --force --time {moment}"), &damaged).await;
    machines.refuses_init(2, &format!("{copy} --time {moment}"), &damaged).await;
    machines.run(1, &format!("sleep 1; cat /tmp/intact >{file}")).await;
    assert!(!machines.run(1, LIST).await.contains("and then"));

    let segment = machines.archive_row(1).await;
    machines.archive_row(1).await;
    machines.run(1, &format!("find {DIRECTORY} -name '{segment}-*' -delete")).await;
    machines.shows(1, LIST, &format!("then lacks {segment}")).await;
    for command in ["hathi ctl restore --force", VERIFY] {
        machines.refuses(1, command, &format!("lacks {segment}")).await;
    }
    machines.shows(1, &repairs, "2").await;

    machines.run(1, &format!("truncate -s 1000 {DIRECTORY}/backup/main/latest/bundle/1")).await;
    machines.refuses(1, VERIFY, "the restore has failed").await;
    assert!(machines.run(1, LIST).await.contains("damaged backups that are left out: 1"));
    machines.shows(1, &format!("{LIST} | grep -c 'first backup.*succeeded'"), "2").await;
    machines.run(1, "hathi ctl backup; install -d -o postgres /tmp/space").await;
    machines.sql(1, "CREATE TABLESPACE space LOCATION '/tmp/space'").await;
    machines.sql(1, "ALTER TABLE orders SET TABLESPACE space; CREATE INDEX ON orders (n)").await;
    machines.archive_row(1).await;
    machines.refuses(1, VERIFY, "a tablespace is newer").await;
    let beside = "--yes --address 10.0.0.1 --cluster copy --postgres-port 5433 --api-port 8009 --raft-port 2223";
    machines.refuses(1, &format!("{INIT} {beside} {copy}"), "has tablespaces").await;
    machines
        .run(1, "hathi ctl backup; mkdir /tmp/small; mount -t tmpfs -o size=50M none /tmp/small")
        .await;
    for (keys, words) in [
        ("verify_directory: /tmp/small", "make room"),
        (
            "verify_directory: null, verify_query: 'SELECT count(*) = 3 FROM orders'",
            "not returned true",
        ),
        ("verify_query: 'SELECT count(*) = 7 FROM orders'", "its restore took"),
    ] {
        machines.edit(1, &format!("backup: {{{keys}}}")).await;
        let said = machines
            .run(1, &format!("systemctl reload hathi@main; {VERIFY} # exit status 0, 1"))
            .await;
        assert!(said.contains(words), "{said}");
    }
    machines.shows(1, "hathi ctl health", "its restore took").await;

    // The index is in ascending order, and the catalog now says the opposite.
    machines
        .sql(1, "UPDATE pg_index SET indoption = '1' WHERE indrelid = 'orders'::regclass")
        .await;
    machines.archive_row(1).await;
    machines.refuses(1, VERIFY, "pg_amcheck has failed").await;
    machines.shows(1, "hathi ctl health # exit status 1", "verification").await;
    machines.run(1, &format!("cd {DIRECTORY}/archive/main/15-1; mkdir 0000000900000000; touch $_/${{_}}00000001; hathi ctl backup")).await;
    machines.shows(1, "curl -sk https://10.0.0.1:8008/patroni", "written timeline 9").await;
    machines.shows(1, "! ls -d /var/lib/postgresql/*verification*", "").await;
    assert_eq!(
        machines.run(1, "head -3 /var/lib/postgresql/hathi-main/postmaster.pid").await,
        starts
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_or_marked_backup_does_not_count() {
    let mut machines = Machines::with_one_node().await;
    machines.run(1, "hathi ctl backup").await;
    machines.run(1, &format!("rm {DIRECTORY}/backup/main/2*F/backup.manifest")).await;
    assert!(machines.run(1, LIST).await.contains("can restore nothing"));
    // A new agent lists the repository at once. It repeats a backup that the old one has just begun for that reason.
    machines.run(1, "systemctl kill --kill-who=main -s USR2 hathi@main").await;
    machines.shows(1, &format!("{LIST} | grep -cE '(first backup|retry).*succeeded'"), "2").await;

    machines.sql(1, "CREATE TABLE later AS SELECT 1").await;
    machines.sql(1, "CHECKPOINT").await;
    let path = "su - postgres -c \"psql -Atc \\\"SELECT pg_relation_filepath('later')\\\"\"";
    let file = machines.run(1, path).await.trim().to_owned();
    let place = format!("of=/var/lib/postgresql/hathi-main/{file} bs=1 seek=4000 conv=notrunc");
    machines.run(1, &format!("echo damage | dd {place}")).await;
    machines.refuses(1, "hathi ctl backup", &file).await;
    machines.shows(1, "hathi ctl health # exit status 1", "has a damaged page").await;
    // The copy gets the table from the WAL.
    machines.boot(2);
    let copy = format!("--from-backup {DIRECTORY} --purpose copy");
    machines.run(2, &format!("{INIT} --yes --start --address 10.0.0.2 {copy}")).await;
    machines.has(2, "TABLE later", "1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_work_with_the_settings_of_a_real_server() {
    let mut machines = Machines::with_one_node().await;
    machines.run(1, "install -d -o postgres /tmp/second").await;
    machines
        .write(
            1,
            "/etc/pgbackrest.conf",
            "[global]\nrepo2-path=/tmp/second\nrepo2-retention-full=2\n",
        )
        .await;
    machines.run(1, &format!("hathi ctl backup --repository {DIRECTORY} --force")).await;
    // The asynchronous archiver holds this lock.
    machines
        .run(1, "su postgres -c 'flock /tmp/pgbackrest/main-archive.lock hathi ctl backup'")
        .await;
    let second = machines.run(1, "cd /tmp/second; echo archive/* backup/* backup/main/2*").await;
    assert!(
        second.starts_with("archive/main backup/main ") && second.matches("/2").count() == 1,
        "{second}"
    );
    assert!(second.trim_end().ends_with('F'), "{second}");

    for statement in [
        "CREATE EXTENSION amcheck VERSION '1.2'",
        "CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE division_by_zero; END'",
        "CREATE EVENT TRIGGER guard ON ddl_command_start EXECUTE FUNCTION refuse(); ALTER EVENT TRIGGER guard ENABLE ALWAYS",
        "ALTER DATABASE template1 SET idle_session_timeout = 10",
    ] {
        machines.sql(1, statement).await;
    }
    machines.run(1, &format!("hathi ctl backup && {VERIFY}")).await;

    // The name of the only backup's first segment fits each size.
    machines.boot(2);
    let tool = "pgbackrest --stanza=main --repo1-path=/tmp/large --pg1-path=/tmp/old";
    let script = format!(
        "set -e; cd /tmp; PATH=/usr/lib/postgresql/15/bin:$PATH; initdb -N --no-locale --wal-segsize=32 old\n\
         pg_resetwal -l 00000001000000000000007F old; echo \"archive_command = '{tool} archive-push %p'\" >>old/postgresql.conf\n\
         pg_ctl -w -D old -l log -o --archive_mode=on start; {tool} stanza-create; {tool} --start-fast backup\n\
         psql -c 'CREATE TABLE orders AS SELECT 7'; pg_ctl -w -D old stop\n\
         ls large/archive/main/15-1/*/000000010000000100000000.*.backup\n"
    );
    machines.write(2, "/tmp/script", &script).await;
    machines.run(2, "su postgres -c 'sh /tmp/script'").await;
    let copy = "--from-backup /tmp/large --purpose copy";
    machines.run(2, &format!("{INIT} --yes --start --address 10.0.0.2 {copy}")).await;
    machines.has(2, COUNT, "1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_that_hangs_is_named_and_cancelled() {
    let machines = Machines::with_one_node().await;
    machines.refuses(1, "hathi ctl backup --cancel", "no backup").await;
    machines.edit(1, "backup: {repository: null, command: sleep 9876, schedule: '@daily'}").await;
    machines.run(1, "systemctl reload hathi@main; hathi ctl backup &>/dev/null &").await;
    machines.shows(1, "ps -C sleep -o args", "9876").await;
    assert!(machines.run(1, "hathi ctl restart main --force").await.contains("taking a backup"));
    machines.run(1, "hathi ctl backup --cancel").await;
    assert!(!machines.run(1, "ps -eo args").await.contains("sleep 9876"));
    machines.shows(1, "hathi ctl backup --list", "has cancelled it").await;
}

/// Starts MinIO on db6, and gives the other machines the page's credentials. `newest`: their tools are not Debian's.
async fn machines_with_s3(newest: bool) -> Machines {
    let (mut machines, cache) = (Machines::new(), cache_dir().display().to_string());
    [1, 2, 3, 4, 6].into_iter().for_each(|n| machines.boot(n));
    let server = format!(
        "mkdir -p /mnt/s3/bucket /mnt/tls; openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=s3.test \
         -addext subjectAltName=DNS:s3.test -keyout /mnt/tls/private.key -out /mnt/tls/public.crt 2>/dev/null; \
         MINIO_ROOT_USER=ACCESS-KEY MINIO_ROOT_PASSWORD=SECRET-KEY MINIO_BROWSER=off MINIO_UPDATE=off \
         {cache}/minio/bin/minio server -S /mnt/tls /mnt/s3 &>/mnt/db6.log &"
    );
    machines.run(6, &server).await;
    let page = Runbook::shared("backups.md");
    for n in 1..=4 {
        machines.run(n, "echo 10.0.0.6 s3.test >>/etc/hosts; mkdir ~postgres/.aws").await;
        for (file, heading, key) in [
            ("/etc/pgbackrest.conf", "Use an S3 bucket", "repo1-storage-ca-file"),
            ("~postgres/.aws/credentials", "With Barman", "ca_bundle"),
        ] {
            machines
                .write(
                    n,
                    file,
                    &format!("{}{key}=/mnt/tls/public.crt\n", page.example(heading, "ini")),
                )
                .await;
        }
        if newest {
            machines.run(n, &format!("ls {cache}/pgbackrest/usr/bin/* {cache}/barman-newest/bin/barman* | xargs ln -st /usr/local/bin")).await;
        }
    }
    machines.shows(1, "curl -fsk https://s3.test:9000/minio/health/cluster", "").await;
    machines
}

/// Goes through the life of a cluster, which the newest tools also take through a major upgrade.
async fn live_on_s3(tool: &str, newest: bool) -> Machines {
    let mut machines = machines_with_s3(newest).await;
    machines
        .refuses_init(
            1,
            &format!("--backup-tool {tool} --backup {}", BUCKET.replace("9000", "9")),
            "cannot be read",
        )
        .await;
    machines.make_cluster(&format!("--backup {BUCKET} --backup-tool {tool}")).await;
    let mut init = INIT.to_owned();
    if newest {
        machines.run(1, "hathi ctl backup").await;
        let before = machines.moment(1).await;
        machines.run(1, "hathi ctl upgrade --to 17 --force").await;
        let version = machines.ask_copy(2, &before, "SHOW server_version_num").await;
        assert!(version.starts_with("15"), "{version}");
        init = init.replace("15", "17");
    }
    machines.run(1, "hathi ctl backup").await;
    machines.archive_row(1).await;

    // With each request to the repository a promotion would wait for a minute or more.
    machines.shows(1, "hathi ctl health", "survives 1 failure").await;
    machines.run(6, "nft 'add table ip f; add chain ip f in { type filter hook input priority 0; policy drop; }'").await;
    machines.destroy(1);
    let leader = machines.shows(2, "hathi ctl list | grep 'db[23].*Leader.*running'", "").await;
    let leader = if leader.contains("db2") { 2 } else { 3 };
    machines.has(leader, "SELECT pg_is_in_recovery()", "f").await;
    machines.sql(leader, "INSERT INTO orders VALUES (9)").await;
    machines.run(6, "nft flush ruleset").await;
    let moment = machines.moment(2).await;
    machines.archive_row(leader).await;
    machines.run(2, "hathi ctl backup --verify").await;
    assert_eq!(machines.ask_copy(5 - leader, &moment, COUNT).await, "3");

    (2..=3).for_each(|n| machines.destroy(n));
    let from =
        format!("--from-backup {BUCKET} --backup-tool {tool} --purpose rebuild --time {moment}");
    machines.run(4, &format!("{init} --yes --start --address 10.0.0.4 {from}")).await;
    machines.has(4, COUNT, "3").await;
    machines.shows(4, "hathi ctl backup --list", "succeeded").await;
    machines.sql(4, "INSERT INTO orders VALUES (10)").await;
    machines.run(4, "hathi ctl restore --force").await;
    machines.has(4, COUNT, "4").await;
    machines
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_with_debians_pgbackrest() {
    let machines = live_on_s3("pgbackrest", false).await;
    machines.run(4, "hathi ctl backup; sed -i s/PASSPHRASE/other/ /etc/pgbackrest.conf").await;
    machines.refuses(4, "hathi ctl backup --verify", "cannot be read").await;
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn s3_with_debians_barman() {
        let machines = live_on_s3("barman", false).await;
        machines.run(4, "hathi ctl backup").await;
        let segment = machines.archive_row(4).await;
        machines.archive_row(4).await;
        let script = format!(
            "import boto3\ns3 = boto3.client('s3', endpoint_url='https://s3.test:9000')\n\
             s3.put_object(Bucket='bucket', Key='pg/main-15/wals/{segment:.16}/{segment}.gz', Body=b'damage')\n"
        );
        machines.write(4, "/tmp/damage.py", &script).await;
        machines.run(4, "su - postgres -c '/usr/bin/python3 /tmp/damage.py'").await;
        machines.refuses(4, VERIFY, "cannot be fetched or is damaged").await;
        assert!(
            machines.run(4, LIST).await.contains(&format!("has {segment}, which a verification"))
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn s3_with_the_newest_pgbackrest() {
        live_on_s3("pgbackrest", true).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn s3_with_the_newest_barman() {
        live_on_s3("barman", true).await;
    }
}

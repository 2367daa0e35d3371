//! `hathi ctl with-backup`: its page, its refusals, and each way in which it can end.

use super::machines::Machines;
use super::steps;
use crate::blackbox::book::Runbook;

const WITH: &str = "hathi ctl with-backup";
/// Succeeds if there is no file and no process of a copy.
const IS_CLEAN: &str = "! { ls /var/lib/postgresql; ps -eo args; ls -l /proc/[0-9]*/cwd || true; } 2>&1 | grep 'temporary-[c]opy\\|sleep 987[6]'";

impl Machines {
    /// Returns the result of a query at some time.
    pub(super) async fn ask_copy(&self, n: usize, time: &str, query: &str) -> String {
        let said = self.run(n, &format!("{WITH} --time {time} psql -XAtc \"{query}\"")).await;
        said.lines().last().unwrap().to_owned()
    }

    /// Runs the command with these arguments, which it must refuse in one line.
    async fn refuses_at_once(&self, arguments: &str, words: &str) {
        let said = self.run(1, &format!("{WITH} {arguments} # exit status 1, 2")).await;
        assert!(said.contains(words) && said.lines().count() == 1, "{arguments}: {said}");
        self.run(1, IS_CLEAN).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_harmless_and_bad_input_is_refused() {
    let machines = Machines::with_one_node().await;
    machines.sql(1, "CREATE SUBSCRIPTION feed CONNECTION 'port=1' PUBLICATION p WITH (connect = false); ALTER SUBSCRIPTION feed ENABLE").await;
    machines.sql(1, "INSERT INTO orders VALUES (9)").await;
    let quiet = machines.moment(1).await;
    machines.sql(1, "CHECKPOINT").await;
    machines.archive_row(1).await;
    // The default program reads the standard input. Neither variable may lead it to the running server.
    let script = "DELETE FROM orders; SELECT pg_switch_wal() IS NULL; \\pset format unaligned \\\\ \
                  SELECT current_setting('archive_mode'), current_setting('listen_addresses'), \
                  current_setting('max_worker_processes'), subenabled, pid FROM pg_subscription, pg_stat_subscription";
    let variables = "PGHOSTADDR=127.0.0.1 PGSERVICE=live";
    machines.write(1, "script", script).await;
    let said = machines.run(1, &format!("{variables} {WITH} <script")).await;
    assert!(said.contains("DELETE 3\n") && said.contains("\noff||0|t|\n"), "{said}");
    machines.has(1, "SELECT count(*) FROM orders", "3").await;
    machines.run(1, "! find /var/lib/pgbackrest | grep 00000002.history").await;
    assert_eq!(machines.ask_copy(1, &quiet, "SELECT sum(n) FROM orders").await, "16");
    let modes = "stat -Lc \"%U %a\" $PGHOST /var/lib/postgresql/*-copy.*; exit 7";
    let said = machines.run(1, &format!("{WITH} sh -c '{modes}' 2>log # exit status 7")).await;
    assert_eq!(said, "postgres 700\npostgres 700\n");

    // No commit follows this time.
    machines.sql(1, "INSERT INTO orders VALUES (1)").await;
    let quiet = machines.moment(1).await;
    machines.sql(1, "SELECT pg_switch_wal()").await;
    // A command that has to wait for the archive would commit something itself.
    let waiting = "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
    machines.has(1, waiting, "0").await;
    let sum = format!("{WITH} --time {quiet} psql -XAtc 'SELECT sum(n) FROM orders'");
    let said = machines.shows(1, &sum, "\n25\n").await;
    assert!(said.contains("no commit after that time"), "{said}");

    // The WAL of this time is not archived yet.
    machines.sql(1, "INSERT INTO orders VALUES (5)").await;
    let now = "--time $(sleep 2; date -u +%FT%T.%6N+00:00)";
    let said =
        machines.run(1, &format!("{WITH} {now} psql -XAtc 'SELECT sum(n) FROM orders'")).await;
    assert!(said.ends_with("\n30\n"), "{said}");

    machines.run(1, "install -m 700 /bin/true own").await;
    for (arguments, words) in [
        ("--time noon", "not a valid time"),
        ("--time 2999-01-01", "not in the past"),
        ("--time 2020-01-01", "can restore no time before"),
        ("--backup none", "has no complete backup none"),
        ("--cluster other", "needs the file of a member of other"),
        ("pg_dumb", "is no program"),
        ("./own", "is no program that the user postgres can run"),
    ] {
        machines.refuses_at_once(arguments, words).await;
    }

    // The running server no longer has the tablespace, whose place must not get the copy's files.
    machines.run(1, "install -d -o postgres /tmp/space").await;
    for statement in [
        "CREATE TABLESPACE space LOCATION '/tmp/space'",
        "CREATE TABLE spaced TABLESPACE space AS SELECT 1",
        "DROP TABLE spaced",
        "DROP TABLESPACE space",
    ] {
        machines.sql(1, statement).await;
    }
    let segment = machines.archive_row(1).await;
    machines.refuses(1, &format!("{WITH} true"), "a tablespace is newer").await;
    machines.refuses(1, "hathi ctl backup --verify", "take a backup first").await;
    machines.shows(1, "ls /var/lib/postgresql | grep -c verification || true", "0").await;
    assert_eq!(machines.run(1, &format!("find /tmp/space -type f; {IS_CLEAN}")).await, "");

    machines.run(1, "mkdir /tmp/small; mount -t tmpfs -o size=50M none /tmp/small").await;
    machines.edit(1, "backup: {verify_directory: /tmp/small}").await;
    machines.refuses_at_once("true", "make room").await;
    assert_eq!(machines.run(1, "ls /tmp/small").await, "");
    machines.archive_row(1).await;
    machines.run(1, &format!("find /var/lib/pgbackrest -name '{segment}-*' -delete")).await;
    machines.refuses_at_once("true", &format!("the archive lacks {segment}")).await;
    machines.edit(1, "backup: null").await;
    machines.refuses_at_once("true", "backup.repository").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_end_leaves_a_copy_behind() {
    let machines = Machines::with_one_node().await;
    machines.archive_row(1).await;
    let start = "head -3 /var/lib/postgresql/hathi-main/postmaster.pid";
    let started = machines.run(1, start).await;
    // The tool hangs after the action that this file names.
    let tool = "#!/bin/sh\n/usr/bin/pgbackrest \"$@\" || exit\n\
                case \"$*\" in *temporary-copy*\" $(cat /tmp/hang)\"*) sleep 9876;; esac\n";
    machines.write(1, "/usr/local/bin/pgbackrest", tool).await;
    machines.run(1, "chmod 755 /usr/local/bin/pgbackrest").await;
    let begin = async |action: &str| {
        // The command gets a group of its own, as at a terminal.
        let job = format!("setsid {WITH} sleep 9876 & echo $! >pid; wait $!; echo $? >status");
        let line =
            format!("echo {action} >/tmp/hang; rm -f status; setsid -f bash -c '{job}' &>log");
        machines.run(1, &line).await;
        machines.shows(1, "ps -C sleep -o args", "9876").await;
    };
    for action in ["restore", "archive-get", "nothing"] {
        for (kill, status) in [("INT -", None), ("TERM ", Some("143")), ("KILL -", Some("137"))] {
            begin(action).await;
            if (action, status) == ("restore", None) {
                machines.shows(1, "cat log", "% of").await;
            }
            machines.run(1, &format!("kill -s {}$(cat pid)", kill.replace(' ', " -- "))).await;
            let ended = machines.shows(1, "cat status", "\n").await;
            assert!(status.map_or(ended != "0\n", |it| ended.trim() == it), "{kill}: {ended}");
            machines.shows(1, IS_CLEAN, "").await;
        }
    }

    // A copy in use outlasts another one. Without its cleaner, as after a power cut, the next one deletes it.
    begin("nothing").await;
    machines.run(1, &format!("{WITH} true; ls /var/lib/postgresql/*-copy.*/data/base")).await;
    let cleaner = "$(ps -o pid=,comm= --ppid $(cat pid) | awk '$2 == \"sh\" {print $1}')";
    machines.run(1, &format!("kill -KILL {cleaner} $(cat pid)")).await;
    machines.shows(1, "cat status; ls -d /var/lib/postgresql/*-copy.*", "137").await;
    machines.run(1, &format!("{WITH} true")).await;
    machines.shows(1, IS_CLEAN, "").await;
    assert_eq!(machines.run(1, start).await, started);

    let left = "/var/lib/postgresql/hathi-temporary-copy.left";
    machines.run(1, &format!("install -d -o postgres {left} {left}/data")).await;
    machines.run(1, "systemctl kill --kill-who=main -s USR2 hathi@main").await;
    machines.shows(1, IS_CLEAN, "").await;
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dropped_table_comes_back() {
        let machines = Machines::with_one_node().await;
        let in_shop = async |statement: &str| {
            machines.run(1, &format!("su - postgres -c \"psql -XAtc '{statement}' shop\"")).await
        };
        machines.sql(1, "CREATE DATABASE shop").await;
        in_shop("CREATE TABLE orders (n int PRIMARY KEY); INSERT INTO orders VALUES (1), (2)")
            .await;
        let moment = machines.moment(1).await;
        in_shop("INSERT INTO orders VALUES (4); DROP TABLE orders").await;
        machines.archive_row(1).await;

        let mut page = Runbook::shared("backups.md");
        let [dump, load] = steps(&mut page, "Get one table back");
        let said = machines.type_block(1, &dump.with("2026-08-01T12:00:00+00:00", &moment)).await;
        assert!(said.contains("The last commit that was replayed is of"), "{said}");
        machines.run(1, IS_CLEAN).await;
        machines.type_block(1, &load).await;
        assert_eq!(in_shop("TABLE orders").await, "1\n2\n");
    }
}

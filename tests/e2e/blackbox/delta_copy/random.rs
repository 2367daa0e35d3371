//! Random statements, with stops, kills and changes of the leader at random moments.
//!
//! `DELTA_ROUNDS` and `DELTA_SEED` choose the run; `DELTA_MAJOR` chooses the version. `scripts/test --long` runs
//! hundreds of rounds.

use super::{DeltaCluster, STAGE, major_or};
use serde_json::json;
use std::hash::{DefaultHasher, Hash, Hasher};

/// Numbers that follow from a seed.
struct Dice(DefaultHasher);

impl Dice {
    fn below(&mut self, end: u64) -> u64 {
        end.hash(&mut self.0);
        self.0.finish() % end
    }

    fn statements(&mut self) -> String {
        (0..=self.below(12)).map(|_| self.statement()).collect::<Vec<_>>().join("\n")
    }

    fn statement(&mut self) -> String {
        let (table, rows, width) =
            (format!("t{}", self.below(4)), self.below(6000) + 1, self.below(150));
        let kind = if self.below(6) == 0 { "UNLOGGED" } else { "" };
        let method = ["btree", "hash", "brin"][self.below(3) as usize];
        let strategy = ["wal_log", "file_copy"][self.below(2) as usize];
        let change = match self.below(20) {
            0..=2 => format!("COPY {table} (n) FROM PROGRAM 'seq {rows}'"),
            3..=5 => format!("DELETE FROM {table} WHERE n > {rows}\nVACUUM {table}"),
            6..=8 => {
                format!("UPDATE {table} SET filler = repeat('u', {width}) WHERE n % {rows} < 9")
            }
            9 => format!("TRUNCATE {table}"),
            10 => format!("DROP TABLE {table}"),
            11 => format!("VACUUM FULL {table}"),
            12 => {
                format!("CREATE INDEX IF NOT EXISTS {table}_{method} ON {table} USING {method} (n)")
            }
            13 => format!("ALTER TABLE {table} ADD IF NOT EXISTS c{width} int DEFAULT {rows}"),
            14 => format!("SELECT lo_from_bytea(0, convert_to(repeat('o', {rows}), 'UTF8'))"),
            15 => "SELECT lo_unlink(oid) FROM pg_largeobject_metadata\nVACUUM pg_largeobject"
                .to_owned(),
            16 => {
                format!("DROP DATABASE IF EXISTS other\nCREATE DATABASE other STRATEGY {strategy}")
            }
            17 => format!("BEGIN; DELETE FROM {table}; ROLLBACK"),
            _ => "CHECKPOINT".to_owned(),
        };
        format!(
            "CREATE {kind} TABLE IF NOT EXISTS {table} AS \
             SELECT n, repeat('x', {width}) AS filler FROM generate_series(1, 4000) n\n{change}"
        )
    }
}

/// Whatever happened, the member ends equal to the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_always_ends_equal_to_the_leader_on_18() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect(name));
    let (rounds, seed) = (number("DELTA_ROUNDS").unwrap_or(4), number("DELTA_SEED").unwrap_or(1));
    let major = major_or(18);
    let mut dice = Dice(DefaultHasher::new());
    seed.hash(&mut dice.0);
    let mut it = DeltaCluster::asynchronous_trio(major, json!({})).await;
    let impatient = json!({"primary_start_timeout": 0, "maximum_lag_on_failover": 1_u64 << 40});
    assert_eq!(
        it.cluster.send(0, "PATCH", "/config", impatient).await.expect("an answer").status,
        200
    );
    for round in 0..rounds {
        let absent = (it.leader + 1 + dice.below(2) as usize) % 3;
        let (is_killed, moment, change) = (dice.below(2) == 0, dice.below(8), dice.below(6));
        println!(
            "seed {seed}, PostgreSQL {major}, round {round}: member {absent}, killed {is_killed}, moment {moment}, change {change}"
        );
        it.run(&dice.statements()).await;
        if is_killed {
            it.cluster.kill_node(absent);
        } else {
            it.cluster.stop_agent(absent).await;
        }
        it.run(&dice.statements()).await;
        if matches!(change, 0 | 2) {
            it.replace_leader(absent, change == 2).await;
            it.run(&dice.statements()).await;
        }
        it.start_late(absent).await;
        it.run(&dice.statements()).await;
        let signs = ["manifest", "backup/base", "backup/backup_manifest", "proved", "pruned"];
        for sign in [moment, dice.below(15)].iter().filter_map(|at| signs.get(*at as usize)) {
            if matches!(change, 0 | 2) && it.was_promoted_at_a_page_boundary().await {
                break;
            }
            it.kill_when(absent, |data| data.join(STAGE).join(sign).exists());
            it.cluster.start_agent(absent);
        }
        if matches!(change, 1 | 3) {
            it.replace_leader(absent, change == 3).await;
        }
        let has_gap = change < 4 && it.was_promoted_at_a_page_boundary().await;
        if has_gap {
            // PostgreSQL's summaries leave out the header of that page (tests/upstream/incremental-after-switch.sh).
            // The test does what the member's log asks of the operator.
            it.order(absent, "/reinitialize", json!({"force": true})).await;
        }
        it.run(&dice.statements()).await;
        it.compare(absent).await;
        let log = it.log(absent);
        // The next leader may still have the WAL, and after a crash the copy may be ahead of it.
        assert!(log.contains("delta copy from") || matches!(change, 1 | 3) || has_gap, "{log}");
        assert!(!log.contains("full copy done") || change == 3 || has_gap, "{log}");
        log.lines().filter(|line| line.contains("REPAIRED")).for_each(|line| println!("{line}"));
    }
}

impl DeltaCluster {
    /// True if the leader's timeline begins at the first byte of a page, by chance or after a switch of the segment.
    async fn was_promoted_at_a_page_boundary(&self) -> bool {
        let sql = r"SELECT (substring(history FROM '\t(\S+)\t[^\t]*$')::pg_lsn - '0/0') % wal_block_size = 0
            FROM pg_control_init(), pg_read_file('pg_wal/' || left(pg_walfile_name(pg_current_wal_lsn()), 8) || '.history') history";
        self.value(self.leader, sql).await == "t"
    }

    async fn replace_leader(&mut self, absent: usize, by_crash: bool) {
        let (old, next) = (self.leader, 3 - absent - self.leader);
        if by_crash {
            self.catch_up(next).await;
            self.cluster.kill_postmaster(old);
            self.leader = self.cluster.another_leader(old).await;
        } else {
            self.switch_over(next).await;
        }
        self.catch_up(old).await;
    }
}

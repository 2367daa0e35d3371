//! Compares this standby with the leader.
//!
//! ```text
//!  leader    profile ─► its hash in the record ─┐            ┌─ GET /profile, which reads the leader's server again
//!  standby   profile ─► its hash ───────────────┴─ unequal? ─┴─► differences ─► problem, fitness
//! ```
//! The last result holds while there is no leader, because that is when it is needed.

use super::{Check, Delay, Outcome, Parts, Schedule};
use crate::active_config::ActiveConfig;
use hathi_api::Snapshot;
use hathi_dcs::{Deadline, Member, MemberName, State, boottime};
use hathi_model::ports::Configuration;
use hathi_model::problem::Problem;
use hathi_model::profile::{self, Difference, Harm, MISSING, PRESENT, Profile};
use hathi_postgres::LocalPostgres;
use hathi_postgres::data_dir::agent_files::DIFFERENCES_FILE;
use hathi_postgres::data_dir::atomic_files::replace_if_changed;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// Number of `loop_wait`s between two reads, and the same after a failure or while there is a problem.
const ROUTINE_CYCLES: u64 = 30;
const RETRY_CYCLES: u64 = 3;
/// Times in milliseconds: the limit of one read, and the time that a change or a failover has to reach all members.
const READ_LIMIT_MS: u64 = 6_000;
const SETTLE_MS: u64 = 2_000;

/// Returns what the agent adds to the profile of its server.
fn own_values(configuration: &ActiveConfig) -> BTreeMap<String, String> {
    let backup = if configuration.backup_section().is_some() { PRESENT } else { MISSING };
    let address = configuration.settings().floating_address.map(|it| it.to_string());
    let values = [("backup", backup), ("floating_address", address.as_deref().unwrap_or(MISSING))];
    values.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

/// Reads the profile of this member.
///
/// # Errors
/// Why it is unknown.
pub async fn read_profile(
    postgres: &LocalPostgres,
    configuration: &ActiveConfig,
    is_thorough: bool,
) -> Result<Profile, String> {
    let by = Deadline::in_ms(READ_LIMIT_MS);
    let read = postgres.profiler.read(own_values(configuration), is_thorough, by).await;
    read.map_err(|why| why.to_string())
}

/// All whose change makes a comparison due.
#[derive(Default, PartialEq)]
struct Inputs {
    leader: Option<MemberName>,
    /// The hash of another member that leads, and whether it waits for a restart.
    of_leader: Option<(Option<u32>, bool)>,
    own_hash: Option<u32>,
    loaded_at: Option<String>,
    own_values: BTreeMap<String, String>,
    intended: Vec<String>,
}

impl Inputs {
    fn of(parts: &Parts, snapshot: &Snapshot) -> Self {
        let other = leader(snapshot).filter(|it| it.name != snapshot.settings.me);
        Self {
            leader: leader(snapshot).map(|it| it.name.clone()),
            of_leader: other.map(|it| (it.data.profile, it.data.pending_restart)),
            own_hash: parts.postgres.profiler.hash(),
            loaded_at: parts.postgres.monitor.loaded_at(),
            own_values: own_values(&parts.configuration),
            intended: snapshot.settings.intended_differences.clone(),
        }
    }
}

fn leader(snapshot: &Snapshot) -> Option<&Member> {
    snapshot.last_view.as_ref()?.leader_member()
}

#[derive(Default)]
pub(super) struct Comparison {
    file: PathBuf,
    inputs: Inputs,
    /// The last leader, and the differences from it that have an effect.
    result: Option<(MemberName, Vec<Difference>)>,
    /// Runs from the first sight of a new difference until it is seen again.
    delay: Delay,
    has_failed: bool,
}

impl Comparison {
    /// Reports what an earlier agent has saved, before the first election. Blocks on the disk.
    pub(super) fn resume(parts: &Parts) -> Self {
        let file = parts.postgres.settings().data_dir.join(DIFFERENCES_FILE);
        let result = serde_json::from_slice(&std::fs::read(&file).unwrap_or_default()).ok();
        let comparison = Self { file, result, ..Self::default() };
        let intended = &parts.configuration.settings().intended_differences;
        parts.findings.report(Self::NAME, Vec::from_iter(comparison.problem(intended)));
        comparison
    }

    fn problem(&self, intended: &[String]) -> Option<Problem> {
        let (leader, differences) = self.result.as_ref()?;
        profile::problem(leader, differences, intended)
    }

    /// Reads this member's profile, and forgets the differences that have been repaired here. That needs no leader.
    async fn read_own(&mut self, parts: &Parts, is_thorough: bool) -> Result<Profile, String> {
        let own = read_profile(&parts.postgres, &parts.configuration, is_thorough).await?;
        self.inputs.own_hash = parts.postgres.profiler.hash();
        if let Some((_, differences)) = &mut self.result {
            differences.retain(|it| own.values.get(&it.name) != Some(&it.leader));
        }
        Ok(own)
    }

    /// Reads this member's profile, and the leader's if the result may have changed.
    async fn compare(
        &mut self,
        parts: &Parts,
        leader: &Member,
        before: &Inputs,
    ) -> Result<(), String> {
        let needs_recheck = self.delay.0.is_some()
            || self.has_failed
            || self.problem(&self.inputs.intended).is_some()
            || (&before.leader, before.of_leader) != (&self.inputs.leader, self.inputs.of_leader);
        let own = self.read_own(parts, needs_recheck).await?;
        if self.inputs.of_leader.is_none() || self.inputs.own_hash == leader.data.profile {
            self.record(leader, Vec::new());
        } else if needs_recheck || self.inputs.own_hash != before.own_hash {
            let theirs =
                parts.peers.profile(&leader.data, Deadline::in_ms(2 * READ_LIMIT_MS)).await?;
            self.record(leader, profile::compare(&theirs, &own));
        }
        Ok(())
    }

    /// Takes over the differences of one comparison. A new one counts when it has lasted, unless it would corrupt data.
    fn record(&mut self, leader: &Member, mut found: Vec<Difference>) {
        // In a rolling restart the leader is the last to get a new value.
        found.retain(|it| !leader.data.pending_restart_reason.contains_key(&it.name));
        found.retain(|it| it.harm.is_some() || it.is_leaders_fault());
        let known = self.result.take().map(|(_, known)| known).unwrap_or_default();
        let counts =
            |it: &Difference| is_corrupting(it) || known.iter().any(|old| old.name == it.name);
        if self.delay.has_passed(!found.iter().all(counts), boottime(), SETTLE_MS) {
            self.delay = Delay::default();
        } else {
            found.retain(counts);
        }
        self.result = Some((leader.name.clone(), found));
    }

    /// Saves the differences that would corrupt data. They keep this member from leading, and the next agent may find
    /// no leader to compare with.
    async fn save(&self) {
        let (file, mut result) = (self.file.clone(), self.result.clone());
        result.iter_mut().for_each(|(_, differences)| differences.retain(is_corrupting));
        let write = move || match result.filter(|(_, differences)| !differences.is_empty()) {
            Some(result) => {
                replace_if_changed(&file, &serde_json::to_vec(&result)?, 0o600).map(drop)
            }
            None if file.exists() => std::fs::remove_file(&file),
            None => Ok(()),
        };
        if let Ok(Err(why)) = hathi_tasks::spawn_blocking(write).await {
            tracing::warn!("{}: {why}; the next comparison tries again", self.file.display());
        }
    }
}

fn is_corrupting(difference: &Difference) -> bool {
    difference.harm == Some(Harm::Corruption)
}

impl Check for Comparison {
    const NAME: &'static str = "difference";
    const IS_POSTPONABLE: bool = true;

    fn schedule(&mut self, parts: &Parts, snapshot: &Snapshot) -> Schedule {
        let (pg, loop_wait_ms) = (&snapshot.postgres, snapshot.settings.timing.loop_wait_ms());
        if pg.state != State::Running || pg.details.is_none() || snapshot.status.task.is_some() {
            Schedule::Hold
        } else if Inputs::of(parts, snapshot) != self.inputs || self.delay.0.is_some() {
            Schedule::Timer(SETTLE_MS)
        } else if self.has_failed || self.problem(&self.inputs.intended).is_some() {
            Schedule::After(RETRY_CYCLES * loop_wait_ms)
        } else {
            Schedule::After(ROUTINE_CYCLES * loop_wait_ms)
        }
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        let before = std::mem::replace(&mut self.inputs, Inputs::of(parts, snapshot));
        let publish = |hash| snapshot.check_results.change(&parts.events, |it| it.profile = hash);
        let is_leader = |it: &Member| it.name == snapshot.settings.me;
        // A leader differs from no other, and Patroni does not tell its profile.
        if let Some(leader) = leader(snapshot).filter(|it| is_leader(it) || it.data.agent.is_none())
        {
            self.result = None;
            publish(self.inputs.own_hash.filter(|_| is_leader(leader)));
        }
        // This much needs no answer of any server.
        parts.findings.report(Self::NAME, Vec::from_iter(self.problem(&self.inputs.intended)));
        let is_led_by_patroni = leader(snapshot).is_some_and(|it| it.data.agent.is_none());
        let leader = leader(snapshot).filter(|it| is_leader(it) || it.data.profile.is_some());
        if let Some(leader) = leader {
            if before.leader != self.inputs.leader && before.own_hash.is_some() {
                // No login competes with the first commits of a new primary.
                tokio::time::sleep(Duration::from_millis(SETTLE_MS)).await;
            }
            let compared = self.compare(parts, leader, &before).await;
            if let (Err(why), false) = (&compared, self.has_failed) {
                tracing::info!("this member's profile cannot be compared now: {why}");
            }
            self.has_failed = compared.is_err();
            if self.delay.0.is_none() || self.has_failed {
                publish(self.inputs.own_hash.filter(|_| !self.has_failed));
            }
        } else if is_led_by_patroni || self.problem(&self.inputs.intended).is_some() {
            // The read also finds the values that PostgreSQL refuses.
            self.has_failed = self.read_own(parts, !is_led_by_patroni).await.is_err();
        }
        self.delay.0.take_if(|_| self.has_failed || leader.is_none());
        self.save().await;
        (!self.has_failed || leader.is_none())
            .then(|| Vec::from_iter(self.problem(&self.inputs.intended)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{MemberData, Unfit};

    #[test]
    fn a_change_that_has_not_reached_all_members_is_no_problem() {
        let pending = r#"{"pending_restart_reason":{"x":{"old_value":"a","new_value":"b"}}}"#;
        for (record, harm, expected) in [
            ("{}", Harm::Logins, [None, Some(Unfit::Difference), Some(Unfit::Difference)]),
            ("{}", Harm::Corruption, [Some(Unfit::Collation); 3]),
            (pending, Harm::Writes, [None; 3]),
        ] {
            let [name, leader, member] = ["x", "a", "b"].map(String::from);
            let found = Difference { name, leader, member, is_altered: false, harm: Some(harm) };
            let leader = Member { name: "a".into(), data: MemberData::parse(record) };
            let mut check = Comparison::default();
            for expected in expected {
                check.record(&leader, vec![found.clone()]);
                assert_eq!(check.problem(&[]).and_then(|it| it.unfit), expected, "{harm:?}");
                check.delay.0 = check.delay.0.map(|since| since.minus(SETTLE_MS));
            }
        }
    }
}

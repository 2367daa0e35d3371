//! Asks the members for their slots, subscriptions and archive: for the plan of a restore or an upgrade, and afterwards
//! until the cluster is as safe as before. The agents report them, because the command may have no login to PostgreSQL.

use crate::connection::ClusterChanges;
use crate::model::consumers::{self, DataChange};
use crate::model::protection::{Attempts, Expectation, Shortfall};
use crate::model::{dynamic_settings, schedule};
use crate::operations::driver::Driver;
use crate::operations::wait::Wait;
use crate::outcome::{CtlError, Outcome};
use hathi_dcs::{ClusterView, MemberName};
use hathi_model::operation::OperationRecord;
use serde_json::json;
use std::time::Duration;
use tokio::time::Instant;

/// Time for the answer of a member, beyond one `loop_wait`.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
/// Time after which a missing protection is reported. The time in which a standby is copied or starts does not count.
const PROTECTION_LIMIT: Duration = Duration::from_secs(60);
/// Time after which a wait without a limit tells how to leave it.
const HINT_DELAY: Duration = Duration::from_secs(20);
/// The pause between two looks at the cluster grows from the first to the second.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// The exit code if the data are replaced, and the cluster is less safe than before.
const UNPROTECTED_EXIT_CODE: u8 = 3;

impl Driver<'_> {
    /// Asks the members for new reports, and returns the record when they have answered or the time is up.
    pub async fn survey<R: OperationRecord>(&self, id: &str) -> Result<(R, ClusterView), CtlError> {
        let asked = self.update(id, |record: &mut R, view| {
            record.replication_mut().ask(view);
            Ok(())
        });
        asked.await?;
        let began = Instant::now();
        let awaited = |record: &R, view: &ClusterView| {
            let loop_wait = Duration::from_millis(dynamic_settings::timing(view).loop_wait_ms());
            let is_awaited = record.replication().asked.iter().any(|it| view.member(it).is_some());
            (is_awaited && began.elapsed() < loop_wait + ANSWER_LIMIT).then(String::new)
        };
        self.wait(id, awaited).await
    }

    /// Prints what will become of each slot, subscription and receiver that the members have reported.
    pub fn print_consequences<R: OperationRecord>(
        &self,
        record: &R,
        change: DataChange,
        view: &ClusterView,
    ) {
        crate::plan::warn_of_backup(self.console, view, &view.members);
        let reports = record.replication().answers();
        let mut lines = consumers::consequences(change, &reports, view);
        lines.extend(consumers::unknown_members(&reports, view));
        consumers::section(lines).iter().for_each(|line| self.console.print_line(line));
    }

    /// Ends an operation that is done: waits until the cluster is as safe as before, and prints `result` as a success,
    /// or with what is missing. The outcome is then unknown, because a failure would mean that the old data are back.
    /// `result`: a clause such as "cluster main runs PostgreSQL 17".
    pub async fn conclude<R: OperationRecord>(
        &self,
        id: &str,
        change: DataChange,
        held_back: Option<&MemberName>,
        result: &str,
    ) -> Result<Outcome, CtlError> {
        let (record, view) = self.wait(id, |_: &R, _| None).await?;
        let survey = record.replication();
        let mut missing = Vec::new();
        if let Some(before) = survey.before.as_ref().filter(|_| !survey.is_confirmed) {
            missing = self
                .wait_for_protection::<R>(id, &Expectation { before, change, held_back })
                .await?;
        }
        let console = self.console;
        let outcome = if missing.is_empty() {
            console.print_line(format!("Success: {result}"));
            Outcome::Done
        } else {
            console.print_line(format!("Warning: {result}, but is not as safe as before:"));
            missing
                .iter()
                .for_each(|it| console.print_line(format!("  {}: {}", it.what, it.advice)));
            let command = R::KIND.name();
            console.print_line(format!(
                "The agents go on trying, and `hathi ctl {command}` waits again."
            ));
            let clauses: Vec<&str> = missing.iter().map(|it| it.what.as_str()).collect();
            console.set_json_field("missing", json!(clauses));
            Outcome::Finding(UNPROTECTED_EXIT_CODE)
        };
        if let Some(before) = &survey.before {
            let lines = consumers::consequences(change, &before.reports, &view);
            consumers::section(lines).iter().for_each(|line| console.print_line(line));
        }
        Ok(outcome)
    }

    /// Prints what is missing until nothing is, or the time is up. Returns what is missing then.
    async fn wait_for_protection<R: OperationRecord>(
        &self,
        id: &str,
        expectation: &Expectation<'_>,
    ) -> Result<Vec<Shortfall>, CtlError> {
        let (mut pause, mut at_work_since) = (FIRST_PAUSE, None::<Instant>);
        let (mut attempts, mut hint_at) = (Attempts::new(), Some(Instant::now() + HINT_DELAY));
        let mut changes = ClusterChanges::of([&self.cluster]);
        let look = async |wait: &mut Wait| {
            let began = Instant::now();
            // The time in which a standby is at work does not count.
            wait.limit += at_work_since.map_or(Duration::ZERO, |since| began - since);
            let is_over = wait.is_over();
            let (record, view) = self.wait(id, |_: &R, _| None).await?;
            if record.replication().before.as_ref() != Some(expectation.before) {
                return Err(CtlError::refused("the upgrade was rolled back meanwhile"));
            }
            let mut missing = expectation.missing_standbys(&view);
            let is_at_work = expectation.is_standby_at_work(&view, &mut attempts);
            // Each question wakes all members, and a copy may take hours.
            if !is_at_work || missing.is_empty() {
                missing = self.ask_for_shortfalls::<R>(id, expectation).await;
            }
            if missing.is_empty() {
                let confirmed = self.update(id, |record: &mut R, _| {
                    let survey = record.replication_mut();
                    // A rollback may have begun meanwhile.
                    survey.is_confirmed |= survey.before.as_ref() == Some(expectation.before);
                    survey.asked.clear();
                    survey.reports.clear();
                    Ok(())
                });
                // Without the note a later command only looks again.
                let _ = confirmed.await;
            }
            if missing.is_empty() || is_over {
                return Ok(Some(missing));
            }
            let line = missing.iter().map(|it| it.what.as_str()).collect::<Vec<_>>().join("; ");
            wait.print_progress(self.console, &format!("waiting: {line}"));
            if hint_at.take_if(|at| is_at_work && *at <= began).is_some() {
                self.console.print_line(format!(
                    "{} waiting: a copy or a start has no time limit. Ctrl-C is safe: the agents go on, and `hathi ctl {}` waits again",
                    schedule::message_timestamp(),
                    R::KIND.name()
                ));
            }
            (wait.interval, pause) = if is_at_work {
                // The store shows the end of a copy or a start, and the rest follows within moments.
                changes.next(Instant::now() + LONGEST_PAUSE).await;
                (Duration::ZERO, FIRST_PAUSE)
            } else {
                (pause, (pause * 2).min(LONGEST_PAUSE))
            };
            at_work_since = is_at_work.then_some(began);
            Ok(None)
        };
        Wait::every(FIRST_PAUSE).at_most(PROTECTION_LIMIT).until(look).await
    }

    async fn ask_for_shortfalls<R: OperationRecord>(
        &self,
        id: &str,
        expectation: &Expectation<'_>,
    ) -> Vec<Shortfall> {
        match self.survey::<R>(id).await {
            Ok((record, view)) => {
                let mut missing = expectation.missing_standbys(&view);
                let reports = record.replication().answers();
                missing.extend(expectation.missing_slots_and_archive(&reports, &view));
                missing.dedup();
                missing
            }
            Err(error) => {
                let what = format!("the members were not asked ({error})");
                vec![Shortfall { what, advice: "see `hathi ctl health`" }]
            }
        }
    }
}

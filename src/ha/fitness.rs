//! Finds what this member is fit for. Its own election, its record and its REST API all ask here.
//!
//! A reason that only the election knew would let the other members wait for a candidate that never comes.
//! `hathi_dcs::Fitness` has the one table of what follows from each reason.

use crate::loop_state::LoopState;
use crate::rules::config_source;
use hathi_dcs::{Fitness, Unfit};
use hathi_model::ha_settings::HaSettings;
use hathi_model::observation::Observation;
use hathi_model::ports::Ports;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_model::testing::mutation::{Mutation, is_mutated};

/// A reason why this member may not take the leader lock.
pub struct Exclusion {
    pub reason: Unfit,
    /// A clause for the operator.
    pub evidence: String,
}

/// The result of [`assess`].
pub struct Assessment {
    pub exclusions: Vec<Exclusion>,
    /// The value for the other members, which read the tags themselves.
    pub published: Fitness,
}

impl Assessment {
    /// Returns the problem `cannot_lead`. What a failover overrules has its own problem, and a tag is the operator's
    /// wish.
    pub fn problem(&self) -> Option<Problem> {
        let is_wanted = self.exclusions.iter().all(|it| it.reason != Unfit::Nofailover);
        let fault = self
            .exclusions
            .iter()
            .find(|it| is_wanted && self.published.overruled().has(it.reason))?;
        Some(Problem::new(ProblemKind::CannotLead, &fault.evidence))
    }
}

/// True if a write to the data directory has taken longer than the operator allows.
pub fn is_disk_dead(settings: &HaSettings, stalls_ms: u64) -> bool {
    settings.primary_disk_timeout_ms > 0 && stalls_ms >= settings.primary_disk_timeout_ms
}

/// Collects all reasons against this member. It waits for nothing.
pub fn assess(
    ports: &Ports,
    state: &LoopState,
    settings: &HaSettings,
    pg: &Observation,
) -> Assessment {
    let mut exclusions = Vec::new();
    let mut exclude = |reason, evidence| exclusions.push(Exclusion { reason, evidence });
    if let Some(why) = ports.fence.failure_reason() {
        exclude(Unfit::Guard, format!("PostgreSQL could not be fenced here: {why}"));
    }
    if let Some(why) = ports.watchdog.failure_reason()
        && !is_mutated(Mutation::UnwatchedRaces)
    {
        let why = format!("the watchdog is required and does not work: {why}");
        exclude(Unfit::Watchdog, why);
    }
    if is_disk_dead(settings, pg.disk_stalls_ms) {
        let why = format!("a write to my disk has not ended for {} ms", pg.disk_stalls_ms);
        exclude(Unfit::DiskTimeout, why);
    }
    if let Some((view, _)) = &state.view
        && let Some(why) = config_source::unknown_reason(settings, view)
    {
        exclude(Unfit::Configuration, why.into());
    }
    if let Some(why) = &state.gate.ineligible {
        exclude(Unfit::Ineligible, why.clone());
    }
    if let Err(reason) = state.detach.health.fitness.to_lead() {
        exclude(reason, format!("this member {}", reason.describe()));
    }
    if settings.nofailover && !is_mutated(Mutation::NofailoverRaces) {
        exclude(Unfit::Nofailover, "I am tagged nofailover".into());
    }
    // A standby that begins to stream during a cycle can seem to have lost WAL, because the view is younger than its
    // position.
    let is_certain = state.gate.was_ineligible
        || state.gate.is_diverged()
        || pg.storage.missing_tablespace.is_some();
    let reasons = exclusions.iter().map(|it| it.reason);
    let published = (state.detach.health.fitness)
        .with(reasons.filter(|reason| is_certain || *reason != Unfit::Ineligible))
        .with(pg.admits_no_session().then_some(Unfit::Sessions))
        .without(Unfit::Nofailover);
    Assessment { exclusions, published }
}

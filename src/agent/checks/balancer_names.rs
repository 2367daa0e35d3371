//! Adds the hosts of the cluster's balancers to this member's certificate. HAProxy passes it on to its clients.

use super::{Check, Outcome, Parts, Schedule};
use hathi_api::Snapshot;
use hathi_model::ha_settings::HaSettings;
use hathi_model::problem::{Problem, ProblemKind};
use hathi_secret::NodeFile;
use std::sync::Arc;

/// Time in milliseconds after which a failure is tried again.
const RETRY_MS: u64 = 10_000;

#[derive(Default)]
pub(super) struct BalancerNames {
    /// Those of the last run. Each reload makes new ones.
    settings: Option<Arc<HaSettings>>,
    has_failed: bool,
}

impl Check for BalancerNames {
    const NAME: &'static str = "balancer_names";

    fn schedule(&mut self, parts: &Parts, snapshot: &Snapshot) -> Schedule {
        let Self { settings, has_failed } = self;
        if snapshot.settings.balancers.is_empty() || parts.file.is_none() {
            Schedule::Off
        } else if !settings.as_ref().is_some_and(|it| Arc::ptr_eq(it, &snapshot.settings)) {
            Schedule::After(0)
        } else if *has_failed {
            Schedule::After(RETRY_MS)
        } else {
            Schedule::Hold
        }
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        self.settings = Some(snapshot.settings.clone());
        let (path, hosts) =
            (parts.file.clone()?, Vec::from_iter(snapshot.settings.balancers.keys().cloned()));
        let add = hathi_tasks::spawn_blocking(move || match NodeFile::read(&path) {
            // A rotation replaces the certificate itself, and ends with a reload.
            Ok(file) if file.rotation().is_none() => file.add_hosts(&hosts).map_err(|why| why.0),
            // Without the secret, the certificate is the operator's.
            _ => Ok(false),
        });
        let result = match add.await.ok()? {
            Ok(true) => {
                tracing::info!("the certificate now has the names of the balancers");
                parts.configuration.reload().await
            }
            result => result.map(drop),
        };
        self.has_failed = result.is_err();
        let problem = |why| {
            Problem::new(
                ProblemKind::Certificate,
                &format!("the certificate lacks the name of a balancer: {why}"),
            )
        };
        Some(Vec::from_iter(result.err().map(problem)))
    }
}

//! The results of the checks that the agent runs beside the HA loop. Each cycle takes a copy when it begins.

use crate::events::Events;
use hathi_model::event::Event;
use hathi_model::health::HealthFindings;
use parking_lot::Mutex;

/// What the checks, the cycles and the REST API share.
#[derive(Debug, Default)]
pub struct CheckResults(Mutex<HealthFindings>);

impl CheckResults {
    /// Changes the results, and starts the cycle that publishes a change.
    pub fn change(&self, events: &Events, change: impl FnOnce(&mut HealthFindings)) {
        let mut results = self.0.lock();
        let before = results.clone();
        change(&mut results);
        if *results != before {
            events.post(Event::Poke("a check of the cluster's health"));
        }
    }

    pub fn get(&self) -> HealthFindings {
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::effect::Effects;
    use crate::tests::harness::Scenario;
    use hathi_model::peers::PeerFindings;

    #[test]
    fn the_findings_for_the_forecasts_are_published() {
        let (results, (events, mut queue)) = (CheckResults::default(), Events::new());
        for is_change in [true, false] {
            results.change(&events, |health| {
                health.silent_members = vec!["dead".into()];
                health.fitness = hathi_dcs::Unfit::Wraparound.into();
            });
            assert_eq!(queue.try_recv().is_ok(), is_change);
        }
        let mut scene = Scenario::leader().remember(|state| state.detach.health = results.get());
        let came = scene.cycle();
        assert!(came.done.publishes("\"dead\"") && came.done.publishes("wraparound"), "{came:?}");
    }

    #[test]
    fn the_findings_about_other_members_are_published() {
        let (results, (events, mut queue)) = (CheckResults::default(), Events::new());
        let found = PeerFindings {
            unreachable: vec!["cut".into()],
            round_trips: [("far".into(), 150)].into(),
        };
        let none = PeerFindings::default();
        for (findings, is_change) in
            [(&none, false), (&found, true), (&found, false), (&none, true)]
        {
            results.change(&events, |health| health.peers = findings.clone());
            assert_eq!(queue.try_recv().is_ok(), is_change);
            let mut scene =
                Scenario::replica().remember(|state| state.detach.health = results.get());
            let came = scene.cycle();
            for name in ["\"cut\"", "\"far\""] {
                assert_eq!(came.done.publishes(name), *findings == found, "{came:?}");
            }
        }
    }
}

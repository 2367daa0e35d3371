//! Tells what would happen if members or sites were lost: `explain --if-lost`. Pure functions.

use crate::model::cluster_health::{
    describe_uncompared, explain_asynchronous_commits, uncompared_candidates,
};
use crate::model::dynamic_settings;
use hathi_dcs::{ClusterView, MemberName};
use hathi_ha::survival::{Forecast, forecast, is_store_counted, machines};
use hathi_rest::survival::STORE_NOT_COUNTED;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// One case, and its result.
#[derive(Debug)]
pub struct Loss {
    lost: Vec<MemberName>,
    forecast: Forecast,
    is_standby_cluster: bool,
    omits_store: bool,
    /// Why synchronous replication does not protect every commit.
    loss_reason: Option<&'static str>,
    /// The possible successors that have not been compared with the leader.
    unknown: Vec<String>,
}

impl Loss {
    /// Asks the rules of the election. A name is that of a machine, or else that of a site.
    ///
    /// # Errors
    /// A sentence about the first name that is neither.
    pub fn of(view: &ClusterView, names: &[String]) -> Result<Self, String> {
        let machines = machines(view);
        let mut lost = BTreeSet::new();
        for name in names.iter().map(|name| name.trim()) {
            if let Some(machine) = machines.iter().find(|machine| machine.as_str() == name) {
                lost.insert(machine.clone());
                continue;
            }
            let of_site = view.members.iter().filter(|it| it.data.site.as_deref() == Some(name));
            let of_site: Vec<MemberName> = of_site.map(|member| member.name.clone()).collect();
            if of_site.is_empty() {
                return Err(describe_unknown(view, &machines, name));
            }
            lost.extend(of_site);
        }
        let lost: Vec<MemberName> = lost.into_iter().collect();
        let forecast = forecast(view, &lost);
        let unknown = uncompared_candidates(view, &forecast);
        Ok(Self {
            forecast,
            unknown,
            lost,
            is_standby_cluster: dynamic_settings::is_standby_cluster(view),
            omits_store: !is_store_counted(view),
            loss_reason: explain_asynchronous_commits(view),
        })
    }

    /// Returns the result, and for an outage the advice.
    pub fn lines(&self) -> Vec<String> {
        let names: Vec<&str> = self.lost.iter().map(MemberName::as_str).collect();
        let result = self.forecast.describe(self.is_standby_cluster);
        let mut lines = vec![format!("Without {}: {result}", names.join(", "))];
        if let Forecast::Failover { may_lose_commits: true, .. } = self.forecast {
            lines.extend(self.loss_reason.map(|reason| format!("  {reason}")));
        }
        if let Forecast::Outage(cause) = &self.forecast {
            lines.push(format!("  {}", cause.advice()));
        } else if self.omits_store {
            lines.push(format!("  {STORE_NOT_COUNTED}"));
        }
        lines.extend(describe_uncompared(&self.unknown).map(|line| format!("  {line}")));
        lines
    }

    /// Returns a warning if the forecast counts on members that do not answer.
    pub fn doubt(&self, silent: &[String]) -> Option<String> {
        let is_counted_on = |name: &&str| !self.lost.contains(&MemberName::from(*name));
        let names: Vec<&str> = silent.iter().map(String::as_str).filter(is_counted_on).collect();
        (!names.is_empty() && !matches!(self.forecast, Forecast::Outage(_)))
            .then(|| format!("This may no longer be true: no answer from {}", names.join(", ")))
    }

    /// Returns the field `if_lost` of `--json`.
    pub fn document(&self) -> Value {
        let lost = &self.lost;
        match &self.forecast {
            Forecast::LeaderStays { leader, commits_wait } => json!({
                "lost": lost, "result": "leader_stays", "leaders": [leader], "commits_wait": commits_wait,
            }),
            Forecast::Failover { candidates, may_lose_commits, at_once } => json!({
                "lost": lost, "result": "failover", "leaders": candidates,
                "may_lose_commits": may_lose_commits, "at_once": at_once, "unknown": self.unknown,
            }),
            Forecast::Outage(cause) => json!({
                "lost": lost, "result": "outage", "leaders": [],
                "cause": cause.describe(true), "advice": cause.advice(),
            }),
        }
    }
}

fn describe_unknown(view: &ClusterView, machines: &[MemberName], name: &str) -> String {
    let sites: BTreeSet<&str> =
        view.members.iter().filter_map(|member| member.data.site.as_deref()).collect();
    let known: Vec<&str> = machines.iter().map(MemberName::as_str).chain(sites).collect();
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    format!("{name:?} is no member, witness or site of the cluster, which has {known}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_health::tests::complete_cluster;

    #[test]
    fn a_silent_member_puts_a_forecast_in_doubt() {
        let view = complete_cluster(&[]);
        let loss = Loss::of(&view, &["p2".to_owned()]).unwrap();
        assert_eq!(loss.doubt(&["p2".to_owned()]), None);
        assert!(loss.doubt(&["p1".to_owned()]).unwrap().ends_with("no answer from p1"));
    }

    #[test]
    fn a_synchronous_cluster_says_why_it_may_lose_commits() {
        for (commits, words) in [
            (json!("all"), "without lost commits"),
            (json!("partial"), "may be lost\n  some commits have not waited"),
            (json!("off"), "may be lost\n  synchronous_commit is local or off"),
            (json!(null), "may be lost\n  the leader has not published"),
        ] {
            let view = complete_cluster(&[
                ("config", Some(json!({"synchronous_mode": true}))),
                ("sync", Some(json!({"leader": "p1", "sync_standby": "p2"}))),
                ("status", Some(json!({"optime": 5, "synchronous_commits": commits}))),
            ]);
            let text = Loss::of(&view, &["p1".to_owned()]).unwrap().lines().join("\n");
            assert!(text.contains(words), "{text}");
        }
    }

    fn loss(names: &[&str]) -> Result<Loss, String> {
        let mut view = complete_cluster(&[]);
        for (member, site) in view.members.iter_mut().zip(["east", "east", "west"]) {
            member.data.site = Some(site.to_owned());
        }
        Loss::of(&view, &names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn a_loss_of_members_or_sites_has_a_forecast() {
        for (names, lost, result, leaders) in [
            (vec!["p2"], json!(["p2"]), "leader_stays", json!(["p1"])),
            (vec!["p2", "p1"], json!(["p1", "p2"]), "failover", json!(["p3"])),
            (vec!["east", "p1"], json!(["p1", "p2"]), "failover", json!(["p3"])),
            (vec!["east", "west"], json!(["p1", "p2", "p3"]), "outage", json!([])),
        ] {
            let document = loss(&names).unwrap().document();
            let actual = (&document["lost"], &document["result"], &document["leaders"]);
            assert_eq!(actual, (&lost, &json!(result), &leaders), "{names:?}");
        }
        let east = loss(&["east"]).unwrap();
        assert_eq!(
            east.lines(),
            [
                "Without p1, p2: p3 would lead after the lease, and commits may be lost",
                "  failures of the store are not counted",
            ]
        );
        assert_eq!(
            loss(&["p1", "north"]).unwrap_err(),
            "\"north\" is no member, witness or site of the cluster, which has p1, p2, p3, east, west"
        );
    }
}

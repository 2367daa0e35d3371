//! Sites: what the place of a member changes in an election, and in the choice of synchronous standbys. Pure functions.

use hathi_dcs::{ClusterView, Failover};
use hathi_model::settings::CrossSiteMode;

/// The sites that an election prefers among members with the same WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SitePreference {
    /// The site of the last leader.
    current: Option<String>,
    /// The site that an operator asked for.
    requested: Option<String>,
}

impl SitePreference {
    /// Returns the preference of an election that follows this request, or none.
    pub fn of(view: &ClusterView, request: Option<&Failover>) -> Self {
        let requested = request.and_then(|request| request.site.clone());
        Self { current: view.status.current_site.clone(), requested }
    }

    /// True if an operator has asked for a site.
    pub fn is_requested(&self) -> bool {
        self.requested.is_some()
    }

    /// Returns the rank of a member in this site; the highest goes first.
    ///
    /// A member without a site is never above another one. It may run Patroni 4.1, which compares only priorities, and
    /// each of the two would wait for the other.
    pub fn rank(&self, site: Option<&str>) -> u8 {
        let Some(site) = site else { return 0 };
        let is_current = self.current.as_deref() == Some(site);
        match self.requested.as_deref() {
            None => u8::from(is_current),
            Some(requested) if requested == site => 2,
            // The operator wanted the leader to leave the current site.
            Some(_) => u8::from(!is_current),
        }
    }
}

/// What a primary makes of the site of a standby. The first goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StandbyPlace {
    Preferred,
    /// It is chosen only if the preferred standbys are too few.
    Reserve,
    /// The same, after all standbys that have a site.
    Unknown,
    Excluded,
}

/// Judges the site of a standby for a primary.
pub fn place_standby(
    mode: CrossSiteMode,
    primary: Option<&str>,
    standby: Option<&str>,
) -> StandbyPlace {
    use CrossSiteMode::{Any, Balanced, LocalOnly, PreferLocal, PreferRemote, RemoteOnly};
    let Some(primary) = primary else { return StandbyPlace::Preferred };
    let is_local = standby.map(|standby| standby == primary);
    match (mode, is_local) {
        (Any, _)
        | (Balanced, Some(_))
        | (LocalOnly | PreferLocal, Some(true))
        | (RemoteOnly | PreferRemote, Some(false)) => StandbyPlace::Preferred,
        (PreferLocal | PreferRemote, Some(_)) => StandbyPlace::Reserve,
        (PreferLocal | PreferRemote | Balanced, None) => StandbyPlace::Unknown,
        (LocalOnly | RemoteOnly, _) => StandbyPlace::Excluded,
    }
}

/// Orders standbys by their sites, and leaves out the excluded ones. Otherwise their order is kept.
pub fn order_standbys<'a, T>(
    mode: CrossSiteMode,
    primary: Option<&str>,
    standbys: Vec<(T, Option<&'a str>)>,
) -> Vec<(T, StandbyPlace)> {
    let takes_turns = mode == CrossSiteMode::Balanced && primary.is_some();
    let mut seen: Vec<Option<&'a str>> = Vec::new();
    let mut placed = Vec::new();
    for (standby, site) in standbys {
        // In each round every other site gives one standby, and then the primary's.
        let round = seen.iter().filter(|other| **other == site).count();
        seen.push(site);
        let turn = takes_turns.then_some((round, site == primary));
        placed.push((standby, place_standby(mode, primary, site), turn));
    }
    placed.retain(|(_, place, _)| *place != StandbyPlace::Excluded);
    placed.sort_by_key(|(_, place, turn)| (*place, *turn));
    placed.into_iter().map(|(standby, place, _)| (standby, place)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_requested_site_goes_first_and_the_old_one_last() {
        for (current, requested, expected) in [
            (None, None, [0, 0, 0, 0]),
            (Some("a"), None, [1, 0, 0, 0]),
            (Some("a"), Some("b"), [0, 2, 1, 0]),
            (Some("a"), Some("a"), [2, 1, 1, 0]),
            (None, Some("b"), [1, 2, 1, 0]),
        ] {
            let preference = SitePreference {
                current: current.map(str::to_owned),
                requested: requested.map(str::to_owned),
            };
            let ranks = [Some("a"), Some("b"), Some("c"), None].map(|site| preference.rank(site));
            assert_eq!(ranks, expected, "{preference:?}");
        }
    }

    #[test]
    fn each_mode_orders_the_standbys() {
        // The letter is the site, and the primary is in `a`.
        let order = |mode, primary| {
            let names = ["a1", "-1", "b1", "b2", "a2", "c1"];
            let standbys = names.map(|name| (name, Some(&name[..1]).filter(|site| *site != "-")));
            let ordered = order_standbys(mode, primary, standbys.into());
            ordered.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(" ")
        };
        for (mode, expected) in [
            (CrossSiteMode::Any, "a1 -1 b1 b2 a2 c1"),
            (CrossSiteMode::LocalOnly, "a1 a2"),
            (CrossSiteMode::RemoteOnly, "b1 b2 c1"),
            (CrossSiteMode::PreferLocal, "a1 a2 b1 b2 c1 -1"),
            (CrossSiteMode::PreferRemote, "b1 b2 c1 a1 a2 -1"),
            (CrossSiteMode::Balanced, "b1 c1 a1 b2 a2 -1"),
        ] {
            assert_eq!(order(mode, Some("a")), expected, "{mode:?}");
            assert_eq!(order(mode, None), "a1 -1 b1 b2 a2 c1", "{mode:?} without a site");
        }
    }
}

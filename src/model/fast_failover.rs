//! Fast failover: its modes, and whether a cluster is armed for it.
//!
//! Each member writes into its record what keeps itself from taking part. The rest follows from the view, so that
//! agents and operators' tools come to the same result.

use crate::cluster_settings::ClusterSettings;
use crate::settings::{FastFailoverMode, SynchronousMode};
use hathi_dcs::{ClusterView, Member, MemberData, MemberName};
use std::fmt;

/// Number of rounds in `fast_failover_timeout`. A request between two members has the time of one round.
pub const ROUNDS: u64 = 5;

/// Rounds without a commit after which the cluster acts, whatever has stopped the commits.
pub const STALL_ROUNDS: u64 = 3 * ROUNDS;

/// The fewest rounds of silence after which a primary that is cut off stops.
pub const STEP_DOWN_ROUNDS: u64 = 2 * ROUNDS;

/// The length in milliseconds beyond which round trips do not lengthen a round.
const LONGEST_ROUND_MS: u64 = 1_000;

/// Returns the length of a round in milliseconds. It holds two and a half round trips, because the primary has three
/// rounds to rewrite its lock, for which the embedded store needs up to six round trips.
pub fn round_length_ms(timeout_ms: u64, round_trip_ms: u64) -> u64 {
    (round_trip_ms.saturating_mul(5) / 2).min(LONGEST_ROUND_MS).max(timeout_ms / ROUNDS)
}

/// True if this round trip asks for a longer round than the timeout gives.
pub fn is_distant(timeout_ms: u64, round_trip_ms: u64) -> bool {
    round_trip_ms.saturating_mul(5) / 2 > timeout_ms / ROUNDS
}

/// Returns the time without a commit after which the cluster acts, in milliseconds. `None`: it keeps Patroni's times,
/// as it does while a member does not take part. The other obstacles do not count, because each election has some.
pub fn stall_limit_ms(settings: &ClusterSettings, view: &ClusterView) -> Option<u64> {
    let applies = settings.fast_failover == FastFailoverMode::On
        && settings.synchronous.mode != SynchronousMode::Off
        && view.members.iter().all(|member| member.data.fast_failover.is_some());
    let round_trip_ms = longest_round_trip_ms(view, None);
    applies
        .then(|| STALL_ROUNDS * round_length_ms(settings.fast_failover_timeout_ms, round_trip_ms))
}

/// Returns the longest published round trip between two members of `/sync`, or zero. Each member reads the same
/// records, so all have the same rounds. `own`: a record that is newer than the view.
pub fn longest_round_trip_ms(view: &ClusterView, own: Option<(&MemberName, &MemberData)>) -> u64 {
    let is_named = |name: &MemberName| view.sync.as_ref().is_some_and(|it| it.value.names(name));
    let mut longest_ms = 0;
    for member in view.members.iter().filter(|member| is_named(&member.name)) {
        let data = own.filter(|(name, _)| **name == member.name).map_or(&member.data, |it| it.1);
        let to_named = data.round_trips.iter().filter(|(name, _)| is_named(name));
        longest_ms = to_named.map(|(_, ms)| *ms).fold(longest_ms, u64::max);
    }
    longest_ms
}

/// Declares the obstacles. A row has the variant, its name in member records and metrics, and its description.
macro_rules! obstacles {
    ($($variant:ident = $name:literal, $description:literal,)+) => {
        /// A condition under which the lease decides, although `fast_failover` is not off.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Obstacle { $($variant,)+ }

        impl Obstacle {
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            fn describe(self) -> &'static str {
                match self { $(Self::$variant => $description,)+ }
            }

            /// A name that a later version wrote counts as [`Obstacle::Member`].
            fn from_name(name: &str) -> Self {
                match name { $($name => Self::$variant,)+ _ => Self::Member }
            }
        }
    };
}

obstacles! {
    Pause = "pause", "the cluster is paused",
    StandbyCluster = "standby_cluster", "a standby cluster has no commits to fence",
    Asynchronous = "asynchronous", "synchronous_mode is off",
    SynchronousCommit = "synchronous_commit", "synchronous_commit is local or off on the primary, or for some of its writers",
    RaceBackoff = "race_backoff", "primary_race_backoff is set",
    RecentFailover = "recent_failover", "the last primary was one of several that were lost in a row",
    NoHeartbeats = "no_heartbeats", "the heartbeats of a member have ended",
    PingRefused = "ping_refused", "the primary's REST API refuses the pings of a standby",
    Member = "member", "does not take part: it runs Patroni, or has not applied the setting",
    NoPrimary = "no_primary", "the cluster has no leader",
    Switchover = "switchover", "an operator's failover is under way",
    NoSynchronousStandby = "no_synchronous_standby", "too few synchronous standbys are there",
    RoundTrip = "round_trip", "the standbys do not reach each other quickly enough",
}

/// Why a cluster is not armed. It is displayed as a clause without a full stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotArmed {
    pub obstacle: Obstacle,
    /// The member that is meant by [`Obstacle::Member`].
    pub member: Option<MemberName>,
}

impl fmt::Display for NotArmed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(member) = &self.member {
            write!(f, "{member} ")?;
        }
        f.write_str(self.obstacle.describe())
    }
}

/// Checks whether the standbys would revoke the lock of a silent primary, whatever the mode is. Returns the primary.
///
/// # Errors
/// The first obstacle. The lease decides then.
pub fn check_armed(view: &ClusterView) -> Result<&Member, NotArmed> {
    let primary = check_watched(view)?;
    let timeout_ms = ClusterSettings::stored(view).fast_failover_timeout_ms;
    let round_ms = round_length_ms(timeout_ms, longest_round_trip_ms(view, None));
    let is_slow = |round_trip_ms: u64| round_trip_ms.saturating_mul(5) / 2 > round_ms;
    // One standby is enough, if a blocking set answers it within a round. A distant member thus disarms nothing.
    let can_revoke = |standby: &Member| {
        let answers = |voter: &MemberName| {
            let is_voter = |name: &MemberName| name.as_str().eq_ignore_ascii_case(voter.as_str());
            view.members.iter().any(|member| is_voter(&member.name))
                && !standby.data.round_trips.iter().any(|(name, ms)| is_voter(name) && is_slow(*ms))
                && !standby.data.unreachable_members.iter().any(is_voter)
        };
        view.sync.as_ref().is_some_and(|record| record.value.is_blocking_set(answers))
    };
    if view.members.iter().filter(|member| member.name != primary.name).any(can_revoke) {
        Ok(primary)
    } else {
        Err(NotArmed { obstacle: Obstacle::RoundTrip, member: None })
    }
}

/// Checks whether the standbys watch the primary, and may revoke its lock. Returns the primary. Round trips are no
/// obstacle here: an attempt costs nothing, and a measurement may be out of date.
///
/// # Errors
/// The first obstacle.
pub fn check_watched(view: &ClusterView) -> Result<&Member, NotArmed> {
    let refuse = |obstacle| Err(NotArmed { obstacle, member: None });
    // The members may not have seen a change of `/config` yet.
    let stored = ClusterSettings::stored(view);
    if stored.pause || stored.pause_is_unclear {
        return refuse(Obstacle::Pause);
    }
    for member in &view.members {
        let obstacle = match &member.data.fast_failover {
            Some(record) => record.obstacle.as_deref().map(Obstacle::from_name),
            None => Some(Obstacle::Member),
        };
        if let Some(obstacle) = obstacle {
            return Err(NotArmed {
                obstacle,
                member: (obstacle == Obstacle::Member).then(|| member.name.clone()),
            });
        }
    }
    // A winner is watched from the moment at which it has taken `/sync` over, which is before its promotion.
    let Some(primary) = view.leader_member() else { return refuse(Obstacle::NoPrimary) };
    // The member that a failover names is promoted without a detachment, so only the end of the lease fences for it.
    let request = view.pending_failover().map(|request| &request.value);
    if request.is_some_and(|it| it.scheduled_at.is_none() && it.leader.is_none()) {
        return refuse(Obstacle::Switchover);
    }
    let record = view.sync.as_ref().map(|stored| &stored.value);
    let has_blocking_set = record
        .filter(|record| record.leader.as_ref() == Some(&primary.name))
        .is_some_and(|record| {
            record.is_blocking_set(|voter| {
                view.members.iter().any(|it| it.name.as_str().eq_ignore_ascii_case(voter.as_str()))
            })
        });
    if has_blocking_set { Ok(primary) } else { refuse(Obstacle::NoSynchronousStandby) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};

    fn view(changes: &[(&str, Option<&str>)]) -> ClusterView {
        let mut keys = std::collections::BTreeMap::from([
            ("leader", Some("a")),
            ("sync", Some(r#"{"leader":"a","quorum":1,"sync_standby":"b,c"}"#)),
            ("members/a", Some(r#"{"role":"primary","fast_failover":{}}"#)),
            ("members/b", Some(r#"{"fast_failover":{}}"#)),
            ("members/c", Some(r#"{"fast_failover":{}}"#)),
        ]);
        keys.extend(changes.iter().copied());
        let mut builder = ViewBuilder::default();
        for (key, value) in keys.into_iter().filter_map(|(key, value)| Some((key, value?))) {
            builder.put(key, value, Version(1));
        }
        builder.build()
    }

    fn verdict(changes: &[(&str, Option<&str>)]) -> Result<String, String> {
        check_armed(&view(changes))
            .map(|it| it.name.to_string())
            .map_err(|why| format!("{}: {why}", why.obstacle.as_str()))
    }

    #[test]
    fn a_round_follows_the_round_trips_within_sync() {
        for (what, member, record, timeout_ms, expected) in [
            ("all are near", "members/b", "{}", 1_000, 200),
            ("80 ms fit", "members/b", r#"{"round_trips":{"a":80}}"#, 1_000, 200),
            ("the longest counts", "members/b", r#"{"round_trips":{"a":150,"c":300}}"#, 1_000, 750),
            ("from the primary", "members/a", r#"{"round_trips":{"c":150}}"#, 1_000, 375),
            ("the upper limit", "members/b", r#"{"round_trips":{"c":900}}"#, 1_000, 1_000),
            ("a longer timeout", "members/b", r#"{"round_trips":{"c":900}}"#, 10_000, 2_000),
            ("to a member without a vote", "members/b", r#"{"round_trips":{"d":300}}"#, 1_000, 200),
            ("from such a member", "members/d", r#"{"round_trips":{"b":300}}"#, 1_000, 200),
        ] {
            let round_trip_ms = longest_round_trip_ms(&view(&[(member, Some(record))]), None);
            assert_eq!(round_length_ms(timeout_ms, round_trip_ms), expected, "{what}");
        }
        let old = view(&[("members/b", Some(r#"{"round_trips":{"a":300}}"#))]);
        let own = MemberData::parse(r#"{"round_trips":{"a":150}}"#);
        assert_eq!(longest_round_trip_ms(&old, Some((&"b".into(), &own))), 150);
    }

    #[test]
    fn one_standby_must_reach_a_blocking_set_in_time() {
        let b = ("members/b", Some(r#"{"fast_failover":{},"round_trips":{"c":401}}"#));
        let far_b = ("members/b", Some(r#"{"fast_failover":{},"round_trips":{"c":400}}"#));
        let c = ("members/c", Some(r#"{"fast_failover":{},"round_trips":{"b":401}}"#));
        let cut = ("members/c", Some(r#"{"fast_failover":{},"unreachable_members":["b"]}"#));
        let distant =
            ("members/d", Some(r#"{"fast_failover":{},"round_trips":{"b":900,"c":900}}"#));
        let one_voter = ("sync", Some(r#"{"leader":"a","sync_standby":"b"}"#));
        for (what, changes, is_armed) in [
            ("slow in both directions", vec![b, c], false),
            ("slow in one direction, and cut in the other", vec![b, cut], false),
            ("slow in one direction", vec![b], true),
            ("within the longest round", vec![far_b, cut], true),
            ("a distant member without a vote", vec![distant], true),
            ("the only voter asks no other one", vec![b, c, one_voter], true),
        ] {
            let view = view(&changes);
            let obstacle = check_armed(&view).err().map(|why| why.obstacle);
            assert_eq!(obstacle, (!is_armed).then_some(Obstacle::RoundTrip), "{what}");
            assert!(check_watched(&view).is_ok(), "{what}");
        }
    }

    #[test]
    fn the_first_obstacle_is_named() {
        assert_eq!(verdict(&[]), Ok("a".to_owned()));
        assert!(verdict(&[("failover", Some(r#"{"leader":"a"}"#))]).is_ok());
        assert!(
            verdict(&[("members/a", Some(r#"{"role":"promoted","fast_failover":{}}"#))]).is_ok()
        );
        assert!(
            verdict(&[(
                "failover",
                Some(r#"{"leader":"a","scheduled_at":"2099-01-01T00:00:00+00:00"}"#)
            )])
            .is_ok()
        );
        for (change, expected) in [
            (("config", Some(r#"{"pause":true}"#)), "pause: "),
            (("config", Some(r#"{"pause":"on"}"#)), "pause: "),
            (("config", Some(r#"{"pause":"perhaps"}"#)), "pause: "),
            (("members/d", Some("{}")), "member: d does not take part"),
            (
                ("members/c", Some(r#"{"fast_failover":{"obstacle":"of a later version"}}"#)),
                "member: c ",
            ),
            (
                ("members/c", Some(r#"{"fast_failover":{"obstacle":"race_backoff"}}"#)),
                "race_backoff: primary_",
            ),
            (("members/c", None), "no_synchronous_standby: "),
            (("sync", None), "no_synchronous_standby: "),
            (("sync", Some(r#"{"leader":"a"}"#)), "no_synchronous_standby: "),
            (("sync", Some(r#"{"leader":"b","sync_standby":"c"}"#)), "no_synchronous_standby: "),
            (("leader", None), "no_primary: "),
            (("leader", Some("b")), "no_synchronous_standby: "),
            (("failover", Some(r#"{"member":"b"}"#)), "switchover: "),
        ] {
            let verdict = verdict(&[change]);
            assert!(
                verdict.as_ref().is_err_and(|why| why.starts_with(expected)),
                "{change:?}: {verdict:?}"
            );
        }
    }
}

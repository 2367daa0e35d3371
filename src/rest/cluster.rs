//! The document of `GET /cluster`. `hathi ctl` makes the same one from the DCS.

use crate::document::document;
use crate::status::{ParameterChange, pending_restart_reason};
use crate::survival::SurvivalDocument;
use crate::traffic::AnnouncedSwitchover;
use hathi_dcs::{
    ClusterView, CopyProgress, Lsn, Member, MemberName, Role, StoreRecord, UrlParts, timestamp,
};
use hathi_model::cluster_settings::ClusterSettings;
use hathi_model::event_log::events_of;
use hathi_model::fast_failover::check_armed;
use hathi_model::operation::OperationKind;
use hathi_model::settings::{FastFailoverMode, SynchronousMode};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

document! {
    /// All members, as the store knows them.
    pub struct ClusterDocument {
        #[serde(serialize_with = "serialize_members")]
        members: Vec<MemberDocument>,
        pause?: bool,
        scheduled_switchover?: Option<ScheduledSwitchover>,
        switchover?: Option<AnnouncedSwitchover>,
        /// The progress of a major upgrade, until it is finished.
        upgrade?: Option<String>,
        #[cfg_attr(test, schemars(required))]
        scope: Option<String>,
        /// With `slots=true`: the position of each slot.
        slots?: Option<BTreeMap<String, u64>>,
        /// With `slots=true`: the members' slots that are retained.
        retain_slots?: Option<Vec<String>>,
        /// With `slots=true`: the members that have no record, and are not removed.
        gone_members?: Vec<String>,
        /// With `slots=true`, unless `fast_failover` is off.
        fast_failover?: Option<FastFailoverDocument>,
        /// With `slots=true`: the store's record of operations such as a restore. Its form may change.
        operation?: Option<Map<String, Value>>,
        /// With `slots=true`.
        survival?: Option<SurvivalDocument>,
        /// With `slots=true`: the values in the store by key, for `hathi ctl --api-url`. Their form may change.
        records?: BTreeMap<String, String>,
    }
}

document! {
    /// Whether the cluster is armed for fast failover. The object is empty if it is.
    pub struct FastFailoverDocument {
        /// Why the lease decides, as in the metric `hathi_fast_failover_armed`.
        obstacle?: Option<String>,
        /// With the obstacle `member`: the member that does not take part.
        member?: Option<String>,
    }
}

impl FastFailoverDocument {
    /// Returns the verdict on this view. `None`: `fast_failover` is off.
    pub fn of(view: &ClusterView) -> Option<Self> {
        (ClusterSettings::stored(view).fast_failover != FastFailoverMode::Off).then(|| {
            match check_armed(view) {
                Ok(_) => Self::default(),
                Err(why) => Self {
                    obstacle: Some(why.obstacle.as_str().to_owned()),
                    member: why.member.map(|name| name.to_string()),
                },
            }
        })
    }
}

document! {
    /// A change of the leader that waits for its time.
    pub struct ScheduledSwitchover {
        at: String,
        from?: Option<String>,
        /// A member, or `site NAME`.
        to?: Option<String>,
    }
}

document! {
    /// One member. The leader has no positions and no lags.
    pub struct MemberDocument {
        name: String,
        #[cfg_attr(test, schemars(extend(
            "enum" = ["leader", "standby_leader", "sync_standby", "quorum_standby", "replica"]
        )))]
        role: String,
        state: String,
        api_url: Option<String>,
        host?: Option<String>,
        port?: Option<u16>,
        timeline?: Option<u32>,
        pending_restart?: bool,
        pending_restart_reason?: BTreeMap<String, ParameterChange>,
        #[cfg_attr(test, schemars(extend("type" = "object")))]
        scheduled_restart?: Option<Value>,
        tags?: Map<String, Value>,
        site?: Option<String>,
        #[cfg_attr(test, schemars(with = "crate::schema_test::CopyProgress"))]
        copy_progress?: Option<CopyProgress>,
        receive_lag?: Option<Lag>,
        receive_lsn?: Option<String>,
        replay_lag?: Option<Lag>,
        replay_lsn?: Option<String>,
        lag?: Option<Lag>,
        lsn?: Option<String>,
        /// On an external store: this member neither streams nor answers. `state` is still that of its record.
        is_gone?: bool,
        /// The floating address in this member's configuration.
        floating_address?: Option<String>,
        /// The machine of this member has that address. A member that is gone holds none.
        holds_floating_address?: bool,
        /// With `slots=true`: the failover slots with which consumers can continue here.
        failover_slots?: Option<Vec<String>>,
    }
}

/// How many bytes a member is behind the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
pub enum Lag {
    #[serde(rename = "unknown")]
    Unknown,
    #[serde(untagged)]
    Bytes(u64),
}

impl Lag {
    /// Returns the lag if it is known.
    pub fn bytes(self) -> Option<u64> {
        if let Self::Bytes(bytes) = self { Some(bytes) } else { None }
    }
}

/// Writes the keys in Patroni's order, in which an unknown position comes before its lag, and a known one after it.
fn serialize_members<S: Serializer>(members: &[MemberDocument], out: S) -> Result<S::Ok, S::Error> {
    out.collect_seq(members.iter().map(|member| {
        let Value::Object(object) = json!(member) else { return Map::new() };
        let mut entries: Vec<_> = object.into_iter().collect();
        for at in (1..entries.len()).rev() {
            if entries[at - 1].0.ends_with("lag") && entries[at - 1].1 == "unknown" {
                entries.swap(at - 1, at);
            }
        }
        entries.into_iter().collect()
    }))
}

impl ClusterDocument {
    /// Describes the cluster `scope`, which has these settings.
    pub fn new(scope: &str, view: &ClusterView, settings: &ClusterSettings) -> Self {
        let scheduled_switchover = view.pending_failover().and_then(|failover| {
            Some(ScheduledSwitchover {
                at: timestamp::iso(failover.value.scheduled_at.as_ref()?),
                from: failover.value.leader.as_ref().map(ToString::to_string),
                to: (failover.value.candidate.as_ref().map(ToString::to_string))
                    .or_else(|| Some(format!("site {}", failover.value.site.as_ref()?))),
            })
        });
        Self {
            members: view.members.iter().map(|member| member_of(view, settings, member)).collect(),
            pause: settings.pause,
            scheduled_switchover,
            upgrade: hathi_model::upgrade::Upgrade::status_line(view),
            scope: Some(scope.to_owned()),
            ..Self::default()
        }
    }
}

/// Returns the records of a view as the DCS has them, by key. The configuration, the history and the record of the
/// operations are left out, because the API shows them elsewhere.
pub fn records_of(view: &ClusterView) -> BTreeMap<String, String> {
    let pods = view.pending_pods.as_ref();
    let pods = pods.map(|pods| pods.iter().map(|pod| pod.as_str()).collect::<Vec<_>>().join(","));
    // The position of an old leader has a key of its own.
    let has_status = view.status_version.is_some() || view.status.optime != Lsn(0);
    let of_cluster = [
        ("initialize", view.initialize.clone()),
        ("leader", view.leader_name().map(ToString::to_string)),
        ("status", has_status.then(|| view.status.to_wire())),
        ("failover", view.failover.as_ref().map(|stored| stored.value.to_wire())),
        ("sync", view.sync.as_ref().map(|stored| stored.value.to_wire())),
        ("failsafe", view.failsafe.as_ref().map(|failsafe| failsafe.to_wire())),
        (StoreRecord::KEY, view.store.as_ref().map(StoreRecord::to_wire)),
        (ClusterView::PENDING_PODS_KEY, pods),
    ];
    let of_cluster = of_cluster.into_iter().filter_map(|(key, text)| Some((key.to_owned(), text?)));
    let of_members = view.members.iter().map(|member| {
        let mut data = member.data.clone();
        // A read needs no login, and another program may have put a password into a URL.
        for url in [&mut data.conn_url, &mut data.proxy_url].into_iter().flatten() {
            if let UrlParts { scheme: Some(scheme), hosts, tail, .. } =
                UrlParts::with_raw_password(url)
            {
                *url = format!("{scheme}://{hosts}{tail}");
            }
            let end = url.find('?').unwrap_or(url.len());
            url.truncate(end);
        }
        for (name, change) in &mut data.pending_restart_reason {
            for value in [&mut change.old_value, &mut change.new_value] {
                *value = crate::masking::masked_change(name, value);
            }
        }
        // A stop may wait for a client's session, whose title has a user, a database and an address.
        if data.state != Some(hathi_dcs::State::Running)
            && OperationKind::awaited_by(&data).is_none()
        {
            data.waits_for =
                data.waits_for.take().map(|_| "something that its log names".to_owned());
        }
        (format!("members/{}", member.name), data.to_wire())
    });
    of_cluster.chain(of_members).collect()
}

/// Returns the names of the members and witnesses that have vanished and are not removed. With an external store these
/// are the names of their slots, which the leader keeps for `member_slots_ttl`.
pub fn vanished_names(view: &ClusterView) -> Vec<&str> {
    let of_store = view.store.as_ref().map(StoreRecord::gone_names).unwrap_or_default();
    if !of_store.is_empty() {
        return of_store;
    }
    let is_gone = |slot: &&str| {
        !view.members.iter().any(|member| member.name.slot_name() == *slot)
            && !view.is_removed(slot)
    };
    let slots = view.status.retain_slots.iter().map(String::as_str).filter(is_gone);
    let Some(store) = &view.store else { return slots.collect() };
    // The embedded store lists every member, so any other slot is that of a former name.
    let name = |slot| {
        let mut names = store.servers.iter().map(|server| server.name.as_str());
        names.find(|name| MemberName::from(*name).slot_name() == slot)
    };
    slots.filter_map(name).collect()
}

/// Describes the members that have vanished together with their records. Their role is unknown, and is empty.
pub fn members_without_record(view: &ClusterView) -> Vec<MemberDocument> {
    let describe = |name: &str| {
        // An external store has only the name of the slot, such as `db_2`.
        let mut known = events_of(view).into_iter().rev().filter_map(|event| event.member);
        let known = known.find(|it| view.store.is_none() && it.slot_name() == name);
        let name = known.as_ref().map_or(name, MemberName::as_str);
        let server = view.store.as_ref().and_then(|store| store.server(name));
        // A server that has never told its name may be a witness.
        let is_member = server.is_none_or(|it| !it.is_witness && it.name != it.address);
        let host = server.and_then(|it| host_and_port(&format!("postgres://{}", it.address)));
        (is_member && view.member(&name.into()).is_none()).then(|| MemberDocument {
            name: name.to_owned(),
            state: "gone".to_owned(),
            host: host.map(|(host, _)| host),
            ..MemberDocument::default()
        })
    };
    // A cluster that only Patroni runs is shown as Patroni shows it.
    let has_hathi = view.members.iter().any(|member| member.data.agent.is_some());
    vanished_names(view).into_iter().filter(|_| has_hathi).filter_map(describe).collect()
}

fn member_of(view: &ClusterView, settings: &ClusterSettings, member: &Member) -> MemberDocument {
    let data = &member.data;
    let role = role_of(view, settings, member);
    let state = data.state.map_or("", |state| state.as_str());
    let replication_state = data.replication_state.as_deref().filter(|_| role != "leader");
    let (host, port) = data.conn_url.as_deref().and_then(host_and_port).unzip();
    let is_leader = view.leader_name() == Some(&member.name);
    let outdated = outdated_state(view, member);
    // Patroni's clients know no state for this.
    let is_gone = view.is_silent(&member.name);
    let known = |lsn: Option<Lsn>| lsn.filter(|_| outdated.is_none() && !is_gone);
    let lag = |lsn: Lsn| Lag::Bytes(view.status.optime.0.saturating_sub(lsn.0));
    let lag = |lsn: Option<Lsn>| (!is_leader).then(|| known(lsn).map_or(Lag::Unknown, lag));
    let position = |lsn: Option<Lsn>| {
        (!is_leader).then(|| known(lsn).map_or_else(|| "unknown".to_owned(), |lsn| lsn.to_string()))
    };
    MemberDocument {
        name: member.name.to_string(),
        role: role.to_owned(),
        state: outdated.or(replication_state).unwrap_or(state).to_owned(),
        api_url: data.api_url.clone(),
        host,
        port,
        timeline: data.timeline.map(|timeline| timeline.0),
        pending_restart: data.pending_restart,
        pending_restart_reason: pending_restart_reason(&data.pending_restart_reason),
        scheduled_restart: data.scheduled_restart.clone(),
        tags: data.tags.clone(),
        site: data.site.clone(),
        copy_progress: data.copy_progress,
        receive_lag: lag(data.receive_lsn),
        receive_lsn: position(data.receive_lsn),
        replay_lag: lag(data.replay_lsn),
        replay_lsn: position(data.replay_lsn),
        lag: lag(data.lsn()),
        lsn: position(data.lsn()),
        is_gone,
        floating_address: data.floating_address.map(|address| address.to_string()),
        holds_floating_address: data.holds_floating_address && outdated.is_none() && !is_gone,
        failover_slots: None,
    }
}

/// Returns the state of a member whose record is known to be out of date. A record outlasts its agent by up to a ttl.
fn outdated_state(view: &ClusterView, member: &Member) -> Option<&'static str> {
    if view.store.as_ref().is_some_and(|store| store.is_lost(&member.name)) {
        return Some("gone");
    }
    // Only a fast failover gives the lock to another member while the record of the primary lasts.
    let is_replaced = member.data.fast_failover.is_some()
        && member.data.role == Some(Role::Primary)
        && member.data.state == Some(hathi_dcs::State::Running)
        && view.leader_name().is_some_and(|leader| *leader != member.name);
    is_replaced.then_some("unknown")
}

fn role_of(view: &ClusterView, settings: &ClusterSettings, member: &Member) -> &'static str {
    if view.leader_name() == Some(&member.name) {
        return if settings.standby_cluster.is_some() { "standby_leader" } else { "leader" };
    }
    let is_listed = view.sync.as_ref().is_some_and(|sync| {
        sync.value
            .voters
            .iter()
            .any(|name| name.as_str().eq_ignore_ascii_case(member.name.as_str()))
    });
    match settings.synchronous.mode {
        SynchronousMode::Priority if is_listed => "sync_standby",
        SynchronousMode::Quorum if is_listed => "quorum_standby",
        SynchronousMode::Off | SynchronousMode::Priority | SynchronousMode::Quorum => "replica",
    }
}

/// Returns host and port of `postgres://host:port/database`; an IPv6 address without its brackets, a name in small
/// letters.
pub fn host_and_port(url: &str) -> Option<(String, u16)> {
    let (host, port) = hathi_dcs::url_host_port(url)?;
    Some((host.to_lowercase(), port.map_or(Some(5432), |port| port.parse().ok())?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The document shows what the HA loop makes of each spelling.
    #[test]
    fn roles_and_pause_follow_the_settings() {
        let half = json!({"create_replica_methods": ["basebackup"]});
        for (config, roles, pause) in [
            (json!({"standby_cluster": half}), "leader replica", false),
            (
                json!({"standby_cluster": {}, "synchronous_mode": "on"}),
                "leader sync_standby",
                false,
            ),
            (
                json!({"standby_cluster": {"port": 1}, "synchronous_mode": 1}),
                "standby_leader replica",
                false,
            ),
            (json!({"standby_cluster": "far"}), "standby_leader replica", false),
            (json!({"synchronous_mode": " Quorum ", "pause": "on"}), "leader quorum_standby", true),
            (json!({"synchronous_mode": "no", "pause": "perhaps"}), "leader replica", false),
        ] {
            let mut builder = hathi_dcs::ViewBuilder::default();
            let (config, sync) = (config.to_string(), r#"{"leader":"a","sync_standby":"b"}"#);
            let members = [("members/a", "{}"), ("members/b", "{}")];
            for (key, value) in [("config", config.as_str()), ("leader", "a"), ("sync", sync)]
                .into_iter()
                .chain(members)
            {
                builder.put(key, value, hathi_dcs::Version(1));
            }
            let view = builder.build();
            let document = ClusterDocument::new("s", &view, &ClusterSettings::stored(&view));
            let shown: Vec<_> = document.members.iter().map(|it| it.role.as_str()).collect();
            assert_eq!((shown.join(" ").as_str(), document.pause), (roles, pause), "{config}");
        }
    }

    #[test]
    fn an_outdated_record_shows_no_running_member() {
        let replica = r#"{"state":"running","role":"replica","xlog_location":5}"#;
        let primary =
            r#"{"state":"running","role":"primary","xlog_location":5,"fast_failover":{}}"#;
        let gone = r#"{"servers":[{"name":"b","gone_since":1}]}"#;
        for (record, store, state, lag) in [
            (replica, r#"{"servers":[{"name":"b"}]}"#, "running", Lag::Bytes(0)),
            (replica, gone, "gone", Lag::Unknown),
            (primary, gone, "gone", Lag::Unknown),
            (primary, r#"{"removed":["b"]}"#, "gone", Lag::Unknown),
            (primary, "", "unknown", Lag::Unknown),
        ] {
            let mut view = hathi_dcs::ViewBuilder::default();
            for (key, value) in [("leader", "a"), ("members/b", record), ("store", store)] {
                view.put(key, value, hathi_dcs::Version(1));
            }
            let member = ClusterDocument::new("s", &view.build(), &ClusterSettings::default())
                .members
                .remove(0);
            assert_eq!((member.state.as_str(), member.lag), (state, Some(lag)), "{record} {store}");
        }
    }

    #[test]
    fn a_silent_member_keeps_the_state_that_patroni_shows() {
        let mut view = hathi_dcs::ViewBuilder::default();
        for (key, value) in [
            ("leader", "a"),
            ("members/a", r#"{"silent_members":["b"]}"#),
            ("members/b", r#"{"state":"running","xlog_location":5}"#),
        ] {
            view.put(key, value, hathi_dcs::Version(1));
        }
        let document = ClusterDocument::new("s", &view.build(), &ClusterSettings::default());
        let MemberDocument { state, lag, is_gone, .. } = &document.members[1];
        assert_eq!((state.as_str(), *lag, *is_gone), ("running", Some(Lag::Unknown), true));
    }

    #[test]
    fn a_member_that_is_gone_holds_no_floating_address() {
        let holder = r#"{"floating_address":"10.0.0.9","holds_floating_address":true}"#;
        for (key, value, is_held) in [
            ("members/a", "{}", true),
            ("members/a", r#"{"silent_members":["b"]}"#, false),
            ("store", r#"{"servers":[{"name":"b","gone_since":1}]}"#, false),
        ] {
            let mut view = hathi_dcs::ViewBuilder::default();
            for (key, value) in [("leader", "a"), ("members/b", holder), (key, value)] {
                view.put(key, value, hathi_dcs::Version(1));
            }
            let document = ClusterDocument::new("s", &view.build(), &ClusterSettings::default());
            let member = document.members.last().unwrap();
            assert_eq!(member.floating_address.as_deref(), Some("10.0.0.9"));
            assert_eq!(member.holds_floating_address, is_held, "{value}");
        }
    }

    #[test]
    fn the_address_comes_from_the_connection_url() {
        for (url, expected) in [
            ("postgres://127.0.0.1:22433/postgres", Some(("127.0.0.1", 22433))),
            ("postgres://[::1]:5433/postgres", Some(("::1", 5433))),
            ("postgres://Host/postgres", Some(("host", 5432))),
            ("postgres://u:p@host:1/x", Some(("host", 1))),
            ("postgres://host:port/x", None),
            ("nonsense", None),
            ("postgres://", None),
        ] {
            let expected = expected.map(|(host, port)| (host.to_owned(), port));
            assert_eq!(host_and_port(url), expected, "{url}");
        }
    }
}

//! This member's Pod: its labels, its record, and its address in the leader's Endpoints.

use crate::objects::Object;
use hathi_dcs::sections::{KubernetesSection, RoleLabels};
use hathi_dcs::{MemberData, Role, State};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The label in which a StatefulSet notes the revision of its template.
pub(crate) const REVISION_LABEL: &str = "controller-revision-hash";

/// Labels to set; `None` removes one.
pub(crate) type Labels = BTreeMap<String, Option<String>>;

/// Returns the labels for this member's Pod. They follow the lock, not PostgreSQL: clients find the new
/// leader before it is promoted, and no longer find the old one when it is demoted.
pub(crate) fn labels(config: &KubernetesSection, data: &MemberData, leads: bool) -> Labels {
    let standard = RoleLabels::default();
    let pick = |labels: &RoleLabels| -> Option<String> {
        match data.role {
            Some(Role::StandbyLeader) if leads => Some(labels.standby_leader.clone()),
            _ if leads => Some(labels.leader.clone()),
            Some(Role::Primary) | None => None,
            Some(_) if data.state != Some(State::Running) => None,
            Some(Role::Replica) => Some(labels.follower.clone()),
            Some(other) => Some(other.as_str().to_owned()),
        }
    };
    let mut desired = Labels::new();
    desired.insert(config.roles.label.clone(), pick(&config.roles));
    if let Some(label) = &config.roles.tmp_label {
        desired.insert(label.clone(), pick(&standard));
    }
    let is_creating = matches!(
        data.state,
        Some(
            State::Initdb
                | State::CustomBootstrap
                | State::BootstrapStarting
                | State::CreatingReplica
        )
    );
    for (label, value) in &config.bootstrap_labels {
        desired.insert(label.clone(), is_creating.then(|| value.clone()));
    }
    desired
}

/// Returns the change that takes the leader's labels from another member's Pod; empty if it has none.
pub(crate) fn without_leader_labels(config: &KubernetesSection, pod: &Object) -> Labels {
    let (roles, standard) = (&config.roles, RoleLabels::default());
    let both = [(Some(&roles.label), roles), (roles.tmp_label.as_ref(), &standard)];
    let stale = both.into_iter().filter_map(|(label, values)| {
        let value = pod.labels.get(label?).filter(|value| **value != values.follower)?;
        label.filter(|_| *value == values.leader || *value == values.standby_leader)
    });
    stale.map(|label| (label.clone(), None)).collect()
}

/// True if the Pod has these labels and this record already.
pub(crate) fn is_up_to_date(pod: &Object, labels: &Labels, status: &str) -> bool {
    let labelled = labels.iter().all(|(label, value)| pod.labels.get(label) == value.as_ref());
    labelled && pod.annotations.get("status").is_some_and(|stored| stored == status)
}

/// Returns the single address for the leader's Endpoints; `None` while it is unknown.
pub(crate) fn subsets(config: &KubernetesSection, me: &str, pod: Option<&Object>) -> Option<Value> {
    let ip = config.pod_ip.clone().or_else(|| pod?.pod_ip.clone())?;
    let mut address = json!({"ip": ip});
    if let Some(pod) = pod {
        address["hostname"] = json!(pod.hostname);
        address["nodeName"] = json!(pod.node_name);
        address["targetRef"] = json!({
            "kind": "Pod", "uid": pod.uid, "namespace": config.namespace, "name": me,
            "resourceVersion": pod.version.to_string(),
        });
    }
    let ports = config.ports.iter().map(|port| {
        let mut one = json!({"port": port.port});
        for (key, value) in [("name", &port.name), ("protocol", &port.protocol)] {
            if let Some(value) = value {
                one[key] = json!(value);
            }
        }
        one
    });
    Some(json!([{"addresses": [address], "ports": ports.collect::<Vec<_>>()}]))
}

/// True if the Endpoints point at this member alone, at these ports. The Pod's version in them is ignored.
pub(crate) fn points_at(desired: &Value, stored: &Object) -> bool {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let [subset] = stored.subsets.as_slice() else { return false };
    let [address] = subset.addresses.as_deref().unwrap_or_default() else { return false };
    let first = &desired[0]["addresses"][0];
    let same_target = match &address.target_ref {
        Some(target) => {
            text(&first["targetRef"]["uid"]) == target.uid
                && text(&first["targetRef"]["name"]) == target.name
        }
        None => first["targetRef"].is_null(),
    };
    let ports = subset.ports.as_deref().unwrap_or_default();
    let desired_ports = desired[0]["ports"].as_array().map(Vec::as_slice).unwrap_or_default();
    let same_ports = ports.len() == desired_ports.len()
        && ports.iter().zip(desired_ports).all(|(stored, desired)| {
            desired["port"] == stored.port
                && text(&desired["name"]) == stored.name.clone().filter(|name| !name.is_empty())
                && text(&desired["protocol"]).unwrap_or("TCP".into())
                    == stored.protocol.clone().unwrap_or("TCP".into())
        });
    text(&first["ip"]).as_deref() == Some(address.ip.as_str())
        && text(&first["hostname"]) == address.hostname
        && text(&first["nodeName"]) == address.node_name
        && same_target
        && same_ports
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::sections::KubernetesPort;

    /// Every state, role and lock.
    #[test]
    fn the_label_follows_the_lock() {
        let roles = RoleLabels {
            leader: "master".into(),
            follower: "slave".into(),
            standby_leader: "standby".into(),
            tmp_label: Some("tmp_role".into()),
            ..RoleLabels::default()
        };
        let config = KubernetesSection {
            roles,
            bootstrap_labels: [("phase".to_owned(), "bootstrapping".to_owned())].into(),
            ..KubernetesSection::default()
        };
        for state in State::ALL {
            for role in Role::ALL {
                for leads in [false, true] {
                    let data = MemberData {
                        state: Some(*state),
                        role: Some(*role),
                        ..MemberData::default()
                    };
                    let desired = labels(&config, &data, leads);
                    let (label, standard) = match (leads, *role, *state) {
                        (true, Role::StandbyLeader, _) => (Some("standby"), Some("primary")),
                        (true, _, _) => (Some("master"), Some("primary")),
                        (false, Role::Primary, _) => (None, None),
                        (false, Role::Replica, State::Running) => (Some("slave"), Some("replica")),
                        (false, other, State::Running) => {
                            (Some(other.as_str()), Some(other.as_str()))
                        }
                        (false, _, _) => (None, None),
                    };
                    let case = format!("{state} {role} leads: {leads}");
                    assert_eq!(desired["role"].as_deref(), label, "{case}");
                    assert_eq!(desired["tmp_role"].as_deref(), standard, "{case}");
                    let is_creating = matches!(
                        state,
                        State::Initdb
                            | State::CustomBootstrap
                            | State::BootstrapStarting
                            | State::CreatingReplica
                    );
                    let phase = is_creating.then_some("bootstrapping");
                    assert_eq!(desired["phase"].as_deref(), phase, "{case}");
                }
            }
        }
    }

    /// Equal labels and an equal record are not written again.
    #[test]
    fn an_equal_pod_is_not_patched() {
        let labels: Labels =
            [("role".to_owned(), Some("replica".to_owned())), ("phase".to_owned(), None)].into();
        let mut pod = Object::default();
        assert!(!is_up_to_date(&pod, &labels, "{}"));
        pod.labels.insert("role".into(), "replica".into());
        pod.annotations.insert("status".into(), "{}".into());
        assert!(is_up_to_date(&pod, &labels, "{}"));
        assert!(!is_up_to_date(&pod, &labels, r#"{"state":"running"}"#));
        pod.labels.insert("phase".into(), "bootstrapping".into());
        assert!(!is_up_to_date(&pod, &labels, "{}"));
    }

    /// The recorded subset, and when it is written again.
    #[test]
    fn endpoints_point_at_the_leader_alone() {
        let config = KubernetesSection {
            pod_ip: Some("10.0.0.11".into()),
            ports: vec![KubernetesPort {
                name: Some("postgresql".into()),
                port: 22432,
                protocol: None,
            }],
            ..KubernetesSection::default()
        };
        let pod = Object { uid: Some("u1".into()), version: 94, ..Object::default() };
        let desired = subsets(&config, "alpha", Some(&pod)).expect("an address");
        let recorded = r#"[{"addresses": [{"ip": "10.0.0.11", "hostname": null, "nodeName": null, "targetRef": {"kind": "Pod", "uid": "u1", "namespace": "default", "name": "alpha", "resourceVersion": "94"}}], "ports": [{"port": 22432, "name": "postgresql"}]}]"#;
        assert_eq!(desired, serde_json::from_str::<Value>(recorded).expect("JSON"));
        let response = |ip: &str, version: &str| -> Object {
            let subsets = json!([{
                "addresses": [{"ip": ip, "targetRef": {"kind": "Pod", "namespace": "default",
                    "name": "alpha", "uid": "u1", "resourceVersion": version}}],
                "ports": [{"name": "postgresql", "port": 22432, "protocol": "TCP"}],
            }]);
            Object {
                subsets: serde_json::from_value(subsets).expect("subsets"),
                ..Object::default()
            }
        };
        assert!(points_at(&desired, &response("10.0.0.11", "94")));
        assert!(points_at(&desired, &response("10.0.0.11", "99")), "my Pod was patched since");
        assert!(!points_at(&desired, &response("10.0.0.12", "94")), "somebody else's");
        let mut two = response("10.0.0.11", "94");
        two.subsets.extend(two.subsets.clone());
        assert!(!points_at(&desired, &two), "two of them");
        assert!(!points_at(&desired, &Object::default()), "none");
        let other = KubernetesSection { pod_ip: None, ..config };
        assert_eq!(subsets(&other, "alpha", None), None, "no address is known");
        let named = Object { pod_ip: Some("10.0.0.7".into()), ..pod };
        let desired = subsets(&other, "alpha", Some(&named)).expect("the Pod's own");
        assert_eq!(desired[0]["addresses"][0]["ip"], "10.0.0.7");
    }
}

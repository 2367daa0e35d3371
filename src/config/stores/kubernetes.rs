//! Reads the section `kubernetes`.

use crate::reader::Reader;
use crate::{KubernetesPort, KubernetesSection, RoleLabels};
use std::collections::BTreeMap;

pub(super) fn kubernetes(section: &Reader<'_>, root: &Reader<'_>) -> Option<KubernetesSection> {
    let labels = section.get("labels");
    let selector = texts(&labels);
    if selector.is_empty() {
        labels.fail(
            "is not defined; add the labels of the cluster's Pods, as in labels: {application: \
             patroni}",
        );
    }
    let codes = section.get("retriable_http_codes");
    let retriable_http_codes = codes.texts().into_iter().filter_map(|code| {
        let number = code.trim().parse::<u16>().ok().filter(|code| (400..600).contains(code));
        if number.is_none() {
            codes.refuse(format!("{code:?} is not an HTTP status from 400 to 599; ignored"));
        }
        number
    });
    let role = "role_label";
    if section.get("scope_label").text() == section.get(role).text()
        && section.get(role).is_present()
    {
        section.get(role).fail("is the scope_label, too; the two must differ");
    }
    Some(KubernetesSection {
        namespace: namespace(section, root)?,
        scope_label: section.get("scope_label").string(),
        roles: RoleLabels {
            label: section.get(role).string(),
            leader: section.get("leader_label_value").string(),
            follower: section.get("follower_label_value").string(),
            standby_leader: section.get("standby_leader_label_value").string(),
            tmp_label: section.get("tmp_role_label").text(),
        },
        bootstrap_labels: texts(&section.get("bootstrap_labels")),
        use_endpoints: section.get("use_endpoints").flag(),
        pod_ip: pod_ip(&section.get("pod_ip")),
        ports: ports(&section.get("ports")),
        bypass_api_service: section.get("bypass_api_service").flag(),
        retriable_http_codes: retriable_http_codes.collect(),
        cacert: section.get("cacert").file(),
        context: section.get("context").text(),
        account: None,
        labels: (!selector.is_empty()).then_some(selector)?,
    })
}

fn texts(map: &Reader<'_>) -> BTreeMap<String, String> {
    let each = map.entries().into_iter();
    // An empty text is a valid value of a label.
    each.map(|(key, value)| (key, value.text().unwrap_or_default())).collect()
}

/// True for a valid namespace of Kubernetes: lower-case letters, digits and dashes.
fn is_namespace(text: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=63).contains(&text.len()) && text.bytes().all(plain)
}

/// Selects the namespace. In Patroni the top-level `namespace`, which is part of the paths in other
/// DCS, overrides this one. Here it does so only if it is a valid namespace of Kubernetes;
/// `/service/`, which every example has, is not.
fn namespace(section: &Reader<'_>, root: &Reader<'_>) -> Option<String> {
    let (own, path) = (section.get("namespace"), root.get("namespace"));
    let named = own.string();
    if !is_namespace(&named) {
        own.fail(format!("is {named:?}, which is not a namespace of Kubernetes"));
        return None;
    }
    match path.text() {
        Some(over) if is_namespace(&over) && over != named => {
            path.warn(format!("overrides kubernetes.namespace ({named}), as with Patroni"));
            Some(over)
        }
        _ => Some(named),
    }
}

fn pod_ip(reader: &Reader<'_>) -> Option<String> {
    let text = reader.text()?;
    match text.parse::<std::net::IpAddr>() {
        Ok(ip) if !ip.is_loopback() && !ip.is_unspecified() => Some(text),
        Ok(_) => {
            reader.fail(format!("is {text}, which no other Pod can reach, and Endpoints refuse"));
            None
        }
        Err(_) => {
            reader.fail(format!("is {text:?}, an IP address is expected"));
            None
        }
    }
}

fn ports(listed: &Reader<'_>) -> Vec<KubernetesPort> {
    let (mut ports, default) = (Vec::new(), KubernetesPort::default());
    for one in listed.items() {
        if !one.is_map() {
            continue;
        }
        let port = one.get("port").port().unwrap_or(default.port);
        let (name, protocol) = (one.get("name").text(), one.get("protocol").text());
        ports.push(KubernetesPort { name, port, protocol });
    }
    if ports.len() > 1 && ports.iter().any(|port| port.name.is_none()) {
        listed.fail("has several ports; each of them needs a name then");
    }
    if ports.is_empty() {
        ports.push(default);
    }
    ports
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DcsSection;
    use crate::tests::{load_text, with};
    use serde_json::json;

    #[test]
    fn the_backend_is_tested_with_the_defaults_of_a_file() {
        let file = with(json!({"raft": null, "kubernetes": {"labels": {"a": "b"}}}));
        let labels = BTreeMap::from([("a".to_owned(), "b".to_owned())]);
        let expected = KubernetesSection { labels, ..KubernetesSection::default() };
        assert_eq!(load_text(&file.to_string()).unwrap().0.dcs, DcsSection::Kubernetes(expected));
    }
}

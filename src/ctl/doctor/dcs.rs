//! The DCS: whether it answers, how quickly, and whether it has this cluster. (CTL-383)

use super::finding::{Check, Finding};
use crate::connection::Context;
use crate::model::dynamic_settings;
use crate::outcome::CtlError;
use hathi_config::check_dynamic;
use hathi_dcs::ClusterView;
use std::time::{Duration, Instant};

/// Reads the cluster twice: the second time tells what a request costs on an open connection. Returns the name of the
/// cluster, too, which `--api-url` alone may know.
pub async fn load_and_check(
    context: &Context<'_>,
    name: &str,
) -> (String, Option<ClusterView>, Vec<Finding>) {
    let store = context.config.dcs.as_ref().map_or("DCS", |section| section.name());
    let subject = context.api_url.as_deref().unwrap_or(store);
    let read = async {
        let cluster = context.connect(name).await?;
        cluster.load_view().await?;
        let began = Instant::now();
        let view = cluster.load_view().await?;
        Ok::<_, CtlError>((cluster.name, view, began.elapsed()))
    };
    match read.await {
        Ok((name, view, latency)) => {
            let mut findings = vec![check_latency(subject, latency, &view)];
            findings.extend(check_configuration(&view));
            (name, Some(view), findings)
        }
        Err(why) => {
            let advice =
                "without it no member can become the leader, and nothing of the members is checked";
            let finding = Finding::error(Check::Dcs, subject, why.to_string(), advice);
            (name.to_owned(), None, vec![finding])
        }
    }
}

/// Judges the duration of a request. A cycle makes several of them, and all must fit into `retry_timeout`.
pub fn is_slow(latency: Duration, view: &ClusterView) -> bool {
    latency * 10 > Duration::from_secs(u64::from(dynamic_settings::timing(view).retry_timeout))
}

fn check_latency(subject: &str, latency: Duration, view: &ClusterView) -> Finding {
    let what = format!("answers in {:.1} ms", latency.as_secs_f64() * 1000.0);
    match is_slow(latency, view) {
        false => Finding::good(Check::Dcs, subject, what),
        true => {
            let advice = "look at its disks and at the network, or raise retry_timeout and ttl";
            Finding::warning(Check::Dcs, subject, what, advice)
        }
    }
}

/// Reports what members cannot use of the dynamic configuration.
fn check_configuration(view: &ClusterView) -> Vec<Finding> {
    let subject = "dynamic configuration";
    let advice = "correct it with hathi ctl edit-config";
    if view.unreadable_config.is_some() {
        let what = "is no JSON object; members keep the configuration that they had";
        return vec![Finding::error(Check::Configuration, subject, what, advice)];
    }
    let Some(config) = &view.config else { return Vec::new() };
    let mistakes = check_dynamic(None, &config.value).into_iter().filter(|issue| issue.is_error());
    let finding = |text: String| Finding::warning(Check::Configuration, subject, text, advice);
    mistakes.map(|mistake| finding(mistake.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::super::finding::tests::assert_findings;
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::json;

    /// Proves CTL-383.
    #[test]
    fn a_slow_store_is_told_by_retry_timeout() {
        let send = cluster(&[]);
        let send_long_running =
            cluster(&[("config", Some(json!({"ttl": 90, "retry_timeout": 40})))]);
        for (latency, view, severity) in [
            (1, &send, Severity::Good),
            (1_000, &send, Severity::Good),
            (1_001, &send, Severity::Warning),
            (1_001, &send_long_running, Severity::Good),
        ] {
            let finding = check_latency("etcd3", Duration::from_millis(latency), view);
            assert_eq!(finding.severity, severity, "{latency} ms");
        }
    }

    /// Proves CTL-383 (the dynamic configuration).
    #[test]
    fn mistakes_of_the_configuration_are_told() {
        assert_findings(&check_configuration(&cluster(&[])), &[]);
        let typo = cluster(&[("config", Some(json!({"ttll": 30})))]);
        assert_findings(&check_configuration(&typo), &[(Severity::Warning, "ttll")]);
        let garbage = cluster(&[("config", Some("ttl: 30".into()))]);
        assert_findings(&check_configuration(&garbage), &[(Severity::Error, "no JSON object")]);
    }
}

use super::*;
use crate::entry::IssueSink;
use hathi_dcs::{Stored, Version};
use serde_json::json;

impl IssueSink for RefCell<Vec<String>> {
    fn add_warning(&self, path: &str, text: String) {
        self.borrow_mut().push(format!("{path}: {text}"));
    }

    fn add_failure(&self, path: &str, text: String) {
        self.add_warning(path, text);
    }
}

/// Returns the settings of a view with this `/config`. Its version is always the same.
fn stored(document: &Value) -> Arc<ClusterSettings> {
    let value = document.as_object().cloned().unwrap();
    let config = Some(Stored { value: value.into(), version: Version(1) });
    ClusterSettings::stored(&ClusterView { config, ..ClusterView::default() })
}

#[test]
fn a_default_that_is_written_out_changes_nothing() {
    for key in KEYS {
        let nested = |value: Value, name: &str| json!({ name: value });
        let document = key.names[0].rsplit('.').fold((key.default)(), nested);
        let issues: RefCell<Vec<String>> = RefCell::default();
        let settings = ClusterSettings::read(&Entry::new(&issues, "", &document));
        assert_eq!(settings, ClusterSettings::default(), "{document}");
        assert!(issues.borrow().is_empty(), "{document}: {issues:?}");
    }
}

#[test]
fn a_cluster_that_hathi_has_made_has_fast_failover_unless_it_names_the_key() {
    use FastFailoverMode::{Observe, Off, On};
    for (document, expected) in [
        (json!({"automatic_node_count": 1}), On),
        (json!({"automatic_node_count": 2, "synchronous_node_count": 1}), On),
        (json!({"automatic_node_count": 1, "fast_failover": null}), On),
        (json!({"automatic_node_count": 1, "fast_failover": "off"}), Off),
        (json!({"automatic_node_count": 1, "fast_failover": false}), Off),
        (json!({"automatic_node_count": 1, "fast_failover": "observe"}), Observe),
        (json!({"synchronous_mode": true, "synchronous_mode_strict": true}), Off),
    ] {
        let settings = ClusterSettings::read(&Entry::new(&(), "", &document));
        assert_eq!(settings.fast_failover, expected, "{document}");
    }
}

#[test]
fn each_spelling_of_a_switch_has_one_meaning() {
    for (spellings, is_on, is_unclear) in [
        (json!([true, "on", "True", "YES", 1, "1"]), true, false),
        (json!([false, "off", "No", 0, "0", "", null, {}]), false, false),
        (json!(["perhaps", 2, ["on"]]), false, true),
    ] {
        for value in spellings.as_array().unwrap() {
            let got =
                stored(&json!({"pause": value, "failsafe_mode": value, "synchronous_mode": value}));
            assert_eq!((got.pause, got.pause_is_unclear), (is_on, is_unclear), "{value}");
            assert_eq!(got.failsafe_mode, is_on, "{value}");
            assert_eq!(got.is_synchronous_mode_set, is_on || is_unclear, "{value}");
        }
    }
}

/// A stored value that cannot be read does not turn a protection off.
#[test]
fn an_unreadable_value_protects_no_less() {
    for (value, is_on) in [("y", true), ("T", true), ("ture", true), ("n", false), ("", false)] {
        let got = stored(&json!({
            "synchronous_mode": value, "synchronous_mode_strict": value, "check_timeline": value,
        }));
        let switches = [got.is_synchronous_mode_set, got.synchronous.strict, got.check_timeline];
        assert_eq!(switches, [is_on; 3], "{value}");
    }
    let got = stored(&json!({"synchronous_cross_site": "remote", "failsafe_mode": "ture"}));
    assert_eq!(got.synchronous.cross_site, crate::settings::CrossSiteMode::PreferRemote);
    assert!(!got.failsafe_mode);
}

/// A standby cluster has no synchronous mode, but its `/sync` is kept.
#[test]
fn only_a_source_makes_a_standby_cluster() {
    for (section, is_standby) in [
        (json!({"create_replica_methods": ["basebackup"]}), false),
        (json!({"host": "", "port": 0}), false),
        (json!("off"), false),
        (json!({"host": "off"}), true),
        (json!({"restore_command": "fetch"}), true),
        (json!("far"), true),
    ] {
        let got = stored(&json!({"standby_cluster": section, "synchronous_mode": "quorum"}));
        assert_eq!(got.standby_cluster.is_some(), is_standby, "{section}");
        assert_eq!(got.synchronous.mode == SynchronousMode::Off, is_standby, "{section}");
        assert!(got.is_synchronous_mode_set, "{section}");
    }
}

#[test]
fn a_document_is_parsed_once() {
    let first = stored(&json!({"ttl": 40}));
    assert!(Arc::ptr_eq(&first, &stored(&json!({"ttl": 40}))));
    assert_eq!(stored(&json!({"ttl": 41})).requested_timing.ttl, 41);
    assert_eq!(*ClusterSettings::stored(&ClusterView::default()), ClusterSettings::default());
}

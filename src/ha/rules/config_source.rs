//! Checks whether this member knows the configuration of the cluster. A standby that does not know
//! whether the cluster follows another one, is paused, or is synchronous must not become its
//! primary.

use hathi_dcs::ClusterView;
use hathi_model::ha_settings::HaSettings;
use hathi_model::settings::ConfigSource;

/// The reason why the configuration of the cluster is unknown here; `None`: it is known.
///
/// `bootstrap.dcs` describes a new cluster only. It proves nothing about a cluster whose `/config`
/// exists and cannot be read.
pub fn unknown_reason(settings: &HaSettings, view: &ClusterView) -> Option<&'static str> {
    match settings.config_source {
        ConfigSource::Read => None,
        ConfigSource::Assumed => view.unreadable_config.map(|_| {
            "/config cannot be read, and this member never read one before; correct it \
             (PUT /config)"
        }),
        ConfigSource::CopyUnreadable => Some(
            "patroni.dynamic.json in the data directory cannot be read, and the store has no /config; \
             write one (PUT /config)",
        ),
    }
}

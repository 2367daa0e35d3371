//! The section `watchdog`.

use crate::reader::{Reader, defaults_of};
use crate::{WatchdogDriver, WatchdogMode};
use std::path::PathBuf;

/// The section `watchdog`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchdogSection {
    pub mode: WatchdogMode,
    pub device: PathBuf,
    /// Seconds; -1 means half of `ttl`.
    pub safety_margin: i32,
    pub driver: WatchdogDriver,
}

impl Default for WatchdogSection {
    fn default() -> Self {
        defaults_of("watchdog", read)
    }
}

pub(crate) fn read(section: &Reader<'_>) -> WatchdogSection {
    use WatchdogMode::*;
    section.map();
    let modes = [
        ("off", Off),
        ("disable", Off),
        ("disabled", Off),
        ("automatic", Automatic),
        ("auto", Automatic),
        ("required", Required),
        ("require", Required),
    ];
    let drivers = [("default", WatchdogDriver::Linux), ("testing", WatchdogDriver::Testing)];
    let (mode, device) = (section.get("mode").if_unreadable("automatic"), section.get("device"));
    let margin = section.get("safety_margin").number().unwrap_or(0);
    WatchdogSection {
        // As in Patroni, a mode that is null or empty is off.
        mode: if section.has_key("mode") {
            mode.word(&modes).unwrap_or(Off)
        } else {
            mode.choice(&modes)
        },
        device: device
            .file()
            .or_else(|| device.default_as(|it| it.text().map(Into::into)))
            .unwrap_or_default(),
        safety_margin: i32::try_from(margin).unwrap_or(i32::MAX),
        driver: section.get("driver").choice(&drivers),
    }
}

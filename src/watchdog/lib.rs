//! The hardware watchdog: a device that resets this machine unless it is kept alive.
//!
//! ```text
//!  ha (lease confirmed) ─► KernelWatchdog: for how long ─► Driver, Device: /dev/watchdog, or a pipe
//! ```
//! Each keepalive names the moment until which the leader lock is confirmed, and the device never resets
//! the machine later than that. If the device accepts only whole seconds or only a timeout of its own, a
//! confirmation that arrived too late keeps nothing alive. This crate never decides about leadership.

mod linux;
#[cfg(test)]
mod tests;

pub use hathi_model::settings::{WatchdogDriver, WatchdogMode};
pub use linux::LinuxDriver;

use hathi_dcs::{Millis, Timing};
use hathi_model::ports;
use hathi_model::testing::mutation::{Mutation, is_mutated};
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;

/// Section `watchdog`, and the times of the HA loop that it has to fit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchdogSettings {
    pub mode: WatchdogMode,
    pub driver: WatchdogDriver,
    pub device: PathBuf,
    /// Seconds between the reset of the machine and the end of the leader lock; -1: half of ttl.
    pub safety_margin: i32,
    pub timing: Timing,
}

impl WatchdogSettings {
    /// Seconds without a keepalive before the machine is reset. Zero or less: the watchdog cannot be used.
    pub fn timeout(&self) -> i64 {
        match self.safety_margin {
            -1 => i64::from(self.timing.ttl / 2),
            margin => i64::from(self.timing.ttl) - i64::from(margin),
        }
    }

    /// Reason why no device could work with these settings: the loop is slower than the timeout.
    /// Devices count whole seconds, and a keepalive comes once a second at most.
    fn timing_error(&self) -> Option<String> {
        let (timeout, loop_wait) = (self.timeout(), self.timing.loop_wait);
        if timeout < i64::from(loop_wait) {
            return Some(format!(
                "its timeout of {timeout} s would be shorter than loop_wait of {loop_wait} s"
            ));
        }
        (timeout < 2).then(|| format!("its timeout of {timeout} s would be shorter than 2 s"))
    }

    /// True if the watchdog allows this node to lead with such a lease.
    pub fn allows(&self, timing: Timing) -> bool {
        let with = Self { timing, ..self.clone() };
        self.mode != WatchdogMode::Required || with.timing_error().is_none()
    }
}

/// The timeout in the range that devices accept.
fn device_timeout(settings: &WatchdogSettings) -> u32 {
    u32::try_from(settings.timeout().clamp(0, 65_535)).unwrap_or(0)
}

/// An open device: the machine is reset unless the device is kept alive. Dropping this value does not stop
/// the countdown.
pub trait Device: Send {
    /// The timeout of the device in seconds.
    ///
    /// # Errors
    /// The device did not report it; one line.
    fn timeout(&mut self) -> Result<u32, String>;

    /// Requests another timeout and restarts the countdown.
    ///
    /// # Errors
    /// The timeout cannot be changed; one line.
    fn set_timeout(&mut self, seconds: u32) -> Result<(), String>;

    /// True if closing the device stops the countdown. Some devices cannot be stopped.
    fn can_be_disabled(&self) -> bool;

    /// Restarts the countdown.
    ///
    /// # Errors
    /// The device was not reached. The machine will be reset if that does not change.
    fn keep_alive(&mut self) -> Result<(), String>;

    /// Stops the countdown, if the device allows it.
    ///
    /// # Errors
    /// The countdown continues; one line.
    fn disable(self: Box<Self>) -> Result<(), String>;
}

/// Opens watchdog devices.
pub trait Driver: Send + Sync {
    /// Opens the device, which starts the countdown.
    ///
    /// # Errors
    /// The device is absent, in use or not allowed; one line.
    fn open(&self, settings: &WatchdogSettings) -> Result<Box<dyn Device>, String>;

    /// Reason why opening would fail, found without opening.
    fn access_error(&self, settings: &WatchdogSettings) -> Option<String>;

    /// True if the countdown runs although this agent did not open the device, because a killed agent left
    /// it armed. `false` if that is unknown.
    fn is_counting_down(&self, settings: &WatchdogSettings) -> bool;
}

struct ArmedDevice {
    device: Box<dyn Device>,
    /// The settings at its last keepalive.
    settings: WatchdogSettings,
    /// The device's timeout in seconds.
    timeout: u32,
}

struct WatchdogState {
    settings: WatchdogSettings,
    armed: Option<ArmedDevice>,
    /// Why the timeout of the required device does not fit these settings. Only opening the device shows that, and
    /// without this memory the member would win each election just to release the lock.
    unsuitable: Option<String>,
    /// The last warning, because a repeated one is not logged again.
    last_warning: String,
    /// True when this agent has checked whether an earlier agent of this node left the device armed.
    inherited_checked: bool,
}

/// The watchdog of this agent. All calls return at once.
pub struct KernelWatchdog {
    driver: Arc<dyn Driver>,
    /// The clock of the lease.
    now: Box<dyn Fn() -> Millis + Send + Sync>,
    state: Mutex<WatchdogState>,
}

impl KernelWatchdog {
    pub fn new(
        settings: WatchdogSettings,
        driver: Arc<dyn Driver>,
        now: impl Fn() -> Millis + Send + Sync + 'static,
    ) -> Self {
        let state = WatchdogState {
            settings,
            armed: None,
            unsuitable: None,
            last_warning: String::new(),
            inherited_checked: false,
        };
        Self { driver, now: Box::new(now), state: Mutex::new(state) }
    }

    /// Replaces the settings. Mode `off` takes effect at once, everything else with the next keepalive, so
    /// that it fits the lease.
    pub fn configure(&self, settings: WatchdogSettings) {
        let mut state = self.state.lock();
        if settings.mode == WatchdogMode::Off {
            state.disarm();
        }
        if state.armed.is_none() {
            state.unsuitable = None;
        }
        state.settings = settings;
    }
}

impl WatchdogState {
    fn warn_once(&mut self, warning: String) {
        if self.last_warning != warning {
            if self.settings.mode == WatchdogMode::Automatic && !self.settings.device.exists() {
                // Most machines have none, and the default asks for it only where there is one.
                tracing::info!(
                    "watchdog: not used, because there is no {}",
                    self.settings.device.display()
                );
            } else {
                tracing::warn!("watchdog: {warning}");
            }
            self.last_warning = warning;
        }
    }

    /// Opens the device and sets its timeout.
    fn arm(&mut self, driver: &dyn Driver, remaining_ms: u64) -> Result<(), String> {
        let settings = self.settings.clone();
        if let Some(why) = settings.timing_error() {
            return Err(why);
        }
        let wanted = device_timeout(&settings);
        // The lock may have been confirmed a while ago.
        let first = wanted.min(u32::try_from(remaining_ms / 1000).unwrap_or(u32::MAX));
        if first == 0 {
            return Err("the lock is confirmed too late to go on".to_owned());
        }
        let mut device = driver.open(&settings)?;
        // A device that refuses our timeout may have a suitable one of its own.
        let set_error = device.set_timeout(first).err();
        let timeout = match device.timeout() {
            Ok(timeout) => timeout,
            Err(why) => {
                let _ = device.disable();
                return Err(why);
            }
        };
        let set_error = set_error.map_or_else(String::new, |why| format!(" ({why})"));
        let too_short = timeout < settings.timing.loop_wait.min(first);
        if too_short && device.can_be_disabled() {
            let _ = device.disable();
            let why = format!("its timeout of {timeout} s is shorter than loop_wait{set_error}");
            return Err(self.unsuitable.insert(why).clone());
        }
        if timeout > wanted {
            let warning = format!(
                "its timeout of {timeout} s does not end before the lock, {wanted} s would{set_error}"
            );
            if settings.mode == WatchdogMode::Required {
                let _ = device.disable();
                return Err(self.unsuitable.insert(warning).clone());
            }
            self.warn_once(warning);
        }
        if !device.can_be_disabled() {
            self.warn_once(
                "this device cannot be disabled: the machine is reset after the lock is lost"
                    .into(),
            );
        }
        tracing::info!("watchdog: {} armed, {timeout} s", settings.device.display());
        self.unsuitable = None;
        self.armed = Some(ArmedDevice { device, settings, timeout });
        Ok(())
    }

    /// Stops a device that a killed agent left armed. Nothing keeps it alive any more, and it would reset a
    /// healthy machine. Checked once. A device that another program holds open is left alone.
    fn disarm_inherited(&mut self, driver: &dyn Driver) {
        if std::mem::replace(&mut self.inherited_checked, true)
            || self.settings.mode == WatchdogMode::Off
        {
            return;
        }
        if !driver.is_counting_down(&self.settings) || is_mutated(Mutation::WatchdogIsLeft) {
            return;
        }
        match driver.open(&self.settings) {
            Ok(mut device) => {
                let settings = self.settings.clone();
                let timeout = device.timeout().unwrap_or_default();
                tracing::info!("watchdog: an earlier agent left it armed");
                self.armed = Some(ArmedDevice { device, settings, timeout });
                self.disarm();
            }
            Err(why) => tracing::debug!("watchdog: armed, but cannot be opened: {why}"),
        }
    }

    /// Stops the device.
    fn disarm(&mut self) {
        let Some(ArmedDevice { mut device, timeout, .. }) = self.armed.take() else { return };
        if !device.can_be_disabled() {
            // One last keepalive gives an operator some time.
            let _ = device.keep_alive();
            tracing::warn!("watchdog: it cannot be disabled; the machine is reset in {timeout} s");
        }
        match device.disable() {
            Ok(()) => tracing::info!("watchdog: disabled"),
            Err(why) => tracing::error!("watchdog: not disabled: {why}"),
        }
    }

    /// Restarts the countdown, with a timeout of at most `remaining_ms` milliseconds. So a late renewal never
    /// lets the machine run longer than the lock, unless the agent freezes between reading the clock and this write.
    fn keep_alive(&mut self, remaining_ms: u64) {
        let wanted = device_timeout(&self.settings)
            .min(u32::try_from(remaining_ms / 1000).unwrap_or(u32::MAX));
        let automatic = self.settings.mode != WatchdogMode::Required;
        let Some(armed) = &mut self.armed else { return };
        let warning = if wanted == 0 {
            Err("the lock is confirmed too late to go on".to_owned())
        } else if wanted == armed.timeout {
            armed.device.keep_alive()
        } else {
            armed.set_timeout(wanted, automatic)
        };
        if let Err(why) = warning {
            self.warn_once(format!("no sign of life: {why}"));
        }
        if wanted > 0 {
            self.check_new_settings(wanted);
        }
    }

    /// Checks, after a change of the settings, the timeout that the device has kept instead of `wanted`. One that does not
    /// fit would reset a healthy machine. A required device stays armed until the primary has stopped.
    fn check_new_settings(&mut self, wanted: u32) {
        let Some(armed) = self.armed.as_mut().filter(|it| it.settings != self.settings) else {
            return;
        };
        armed.settings.clone_from(&self.settings);
        let timeout = armed.timeout;
        let too_short = timeout < self.settings.timing.loop_wait.min(wanted);
        if self.settings.mode == WatchdogMode::Required {
            self.unsuitable = (too_short || timeout > device_timeout(&self.settings))
                .then(|| format!("its timeout of {timeout} s does not fit ttl and loop_wait"));
        } else if too_short && armed.device.can_be_disabled() {
            self.disarm();
        }
    }
}

impl ArmedDevice {
    /// Changes the timeout. If the device has only a timeout of its own, keep it alive with that, if it is
    /// short enough. In automatic mode do so even if it is too long, which was logged when the device was
    /// armed.
    fn set_timeout(&mut self, wanted: u32, automatic: bool) -> Result<(), String> {
        let set_error = self.device.set_timeout(wanted).err();
        let actual = self.device.timeout()?;
        self.timeout = actual;
        match set_error {
            None if actual <= wanted => self.device.keep_alive(),
            Some(_) if actual <= wanted || automatic => self.device.keep_alive(),
            None => Err(format!("it took {actual} s for {wanted} s")),
            Some(why) => Err(why),
        }
    }
}

impl ports::Watchdog for KernelWatchdog {
    fn activate(&self, until: Millis) -> Result<(), String> {
        let now = (self.now)();
        let mut state = self.state.lock();
        match (state.settings.mode, &state.armed, &state.unsuitable) {
            (WatchdogMode::Required, Some(_), Some(why)) => return Err(why.clone()),
            (WatchdogMode::Off, ..) | (_, Some(_), _) => return Ok(()),
            (WatchdogMode::Required | WatchdogMode::Automatic, None, _) => {}
        }
        // Opening takes over a device that an earlier agent left armed.
        match state.arm(&*self.driver, until.since(now)) {
            Ok(()) => {
                state.inherited_checked = true;
                Ok(())
            }
            Err(why) if state.settings.mode == WatchdogMode::Required => Err(why),
            Err(why) => {
                state.warn_once(format!("not used: {why}"));
                Ok(())
            }
        }
    }

    fn keep_alive(&self, until: Millis) {
        let remaining_ms = until.since((self.now)());
        let mut state = self.state.lock();
        let Some(armed) = &state.armed else { return };
        let is_other_device = armed.settings.device != state.settings.device
            || armed.settings.driver != state.settings.driver;
        if is_other_device {
            state.disarm();
            if let Err(why) = state.arm(&*self.driver, remaining_ms) {
                state.warn_once(format!("the new device is not used: {why}"));
            }
        }
        state.keep_alive(remaining_ms);
    }

    fn disable(&self) {
        let mut state = self.state.lock();
        if state.armed.is_none() {
            state.disarm_inherited(&*self.driver);
        }
        state.disarm();
    }

    fn failure_reason(&self) -> Option<String> {
        let state = self.state.lock();
        if state.settings.mode != WatchdogMode::Required {
            return None;
        }
        let known = state.settings.timing_error().or_else(|| state.unsuitable.clone());
        known.or_else(|| self.driver.access_error(&state.settings))
    }
}

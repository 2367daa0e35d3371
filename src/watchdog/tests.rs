use super::*;
use hathi_model::ports::Watchdog as _;
use std::io::Read;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// A simulated device: what it can do, and what was done to it.
#[derive(Clone, Default)]
struct ModelDevice {
    missing: bool,
    /// The only timeout that it has.
    fixed: Option<u32>,
    /// Closing does not stop the countdown.
    unstoppable: bool,
    /// An earlier agent left it armed.
    counts: bool,
    timeout: u32,
    done: Vec<String>,
}

#[derive(Clone, Default)]
struct ModelDriver(Arc<Mutex<ModelDevice>>);

impl ModelDriver {
    fn with<T>(&self, look: impl FnOnce(&mut ModelDevice) -> T) -> T {
        look(&mut self.0.lock())
    }

    fn took(&self) -> Vec<String> {
        self.with(|model| std::mem::take(&mut model.done))
    }
}

impl Driver for ModelDriver {
    fn open(&self, settings: &WatchdogSettings) -> Result<Box<dyn Device>, String> {
        self.with(|model| {
            if model.missing {
                return Err("no such file".to_owned());
            }
            model.timeout = model.fixed.unwrap_or(60);
            model.done.push(format!("open {}", settings.device.display()));
            Ok(())
        })?;
        Ok(Box::new(self.clone()))
    }

    fn access_error(&self, _: &WatchdogSettings) -> Option<String> {
        self.with(|model| model.missing.then(|| "no such file".to_owned()))
    }

    fn is_counting_down(&self, _: &WatchdogSettings) -> bool {
        self.with(|model| model.counts)
    }
}

impl Device for ModelDriver {
    fn timeout(&mut self) -> Result<u32, String> {
        Ok(self.with(|model| model.timeout))
    }

    fn set_timeout(&mut self, seconds: u32) -> Result<(), String> {
        self.with(|model| match model.fixed {
            Some(_) => Err("it cannot be set".to_owned()),
            None => {
                model.timeout = seconds;
                model.done.push(format!("timeout {seconds}"));
                Ok(())
            }
        })
    }

    fn can_be_disabled(&self) -> bool {
        self.with(|model| !model.unstoppable)
    }

    fn keep_alive(&mut self) -> Result<(), String> {
        self.with(|model| model.done.push("alive".to_owned()));
        Ok(())
    }

    fn disable(self: Box<Self>) -> Result<(), String> {
        self.with(|model| model.done.push("off".to_owned()));
        Ok(())
    }
}

fn settings(mode: WatchdogMode) -> WatchdogSettings {
    WatchdogSettings {
        mode,
        driver: WatchdogDriver::Linux,
        device: "/dev/watchdog".into(),
        safety_margin: 5,
        timing: Timing::default(),
    }
}

/// A watchdog at second 1000 of its clock, and its device.
fn at_1000(
    settings: WatchdogSettings,
    model: ModelDevice,
) -> (KernelWatchdog, ModelDriver, Arc<AtomicU64>) {
    let driver = ModelDriver(Arc::new(Mutex::new(model)));
    let clock = Arc::new(AtomicU64::new(1_000_000));
    let shown = clock.clone();
    let now = move || Millis(shown.load(Ordering::SeqCst));
    (KernelWatchdog::new(settings, Arc::new(driver.clone()), now), driver, clock)
}

/// A moment on the same clock, in seconds.
fn second(seconds: u64) -> Millis {
    Millis(seconds * 1000)
}

impl KernelWatchdog {
    fn is_running(&self) -> bool {
        self.state.lock().armed.is_some()
    }
}

#[test]
fn the_timeout_ends_before_the_lock() {
    for (ttl, loop_wait, safety_margin, timeout, fits) in [
        (30, 10, 5, 25, true),
        (30, 10, -1, 15, true),
        (31, 10, -1, 15, true),
        (30, 10, 0, 30, true),
        (30, 10, 20, 10, true),
        (30, 10, 21, 9, false),
        (20, 10, -1, 10, true),
        (20, 11, -1, 10, false),
        (30, 1, 40, -10, false),
        (30, 1, 30, 0, false),
        (3, 1, -1, 1, false),
        (4, 1, -1, 2, true),
        (3, 1, 0, 3, true),
    ] {
        let timing = Timing { ttl, loop_wait, retry_timeout: 10 };
        let settings =
            WatchdogSettings { safety_margin, timing, ..settings(WatchdogMode::Required) };
        assert_eq!(settings.timeout(), timeout, "{ttl} {loop_wait} {safety_margin}");
        let (watchdog, driver, _) = at_1000(settings, ModelDevice::default());
        assert_eq!(
            watchdog.activate(second(1_100)).is_ok(),
            fits,
            "{ttl} {loop_wait} {safety_margin}"
        );
        assert_eq!(watchdog.failure_reason().is_none(), fits);
        assert_eq!(watchdog.is_running(), fits);
        assert_eq!(driver.took().is_empty(), !fits, "an unfit one is not even opened");
    }
}

/// The device is kept alive only after the lock was confirmed, and never for
/// longer than the lock is confirmed.
#[test]
fn it_never_waits_longer_than_the_lock_is_confirmed() {
    let (watchdog, driver, clock) =
        at_1000(settings(WatchdogMode::Automatic), ModelDevice::default());
    watchdog.keep_alive(second(1_028));
    assert!(driver.took().is_empty(), "not armed: nothing to keep alive");
    // The lock was confirmed a while ago.
    watchdog.activate(second(1_020)).unwrap();
    assert_eq!(driver.took(), ["open /dev/watchdog", "timeout 20"]);
    watchdog.activate(second(1_020)).unwrap();
    assert!(driver.took().is_empty(), "it runs");
    clock.store(1_010_000, Ordering::SeqCst);
    watchdog.keep_alive(second(1_038));
    assert_eq!(driver.took(), ["timeout 25", "alive"]);
    clock.store(1_020_000, Ordering::SeqCst);
    watchdog.keep_alive(second(1_048));
    assert_eq!(driver.took(), ["alive"]);
    // The answer to a renewal took nine seconds.
    clock.store(1_039_000, Ordering::SeqCst);
    watchdog.keep_alive(second(1_058));
    assert_eq!(driver.took(), ["timeout 19", "alive"]);
    // Less than a whole second is left of the time for which the lock is confirmed.
    clock.store(1_057_500, Ordering::SeqCst);
    watchdog.keep_alive(second(1_058));
    assert!(driver.took().is_empty());
}

#[test]
fn only_required_mode_fails_without_a_suitable_device() {
    let missing = ModelDevice { missing: true, ..ModelDevice::default() };
    let fixed = |seconds| ModelDevice { fixed: Some(seconds), ..ModelDevice::default() };
    let unstoppable = |seconds| ModelDevice { unstoppable: true, ..fixed(seconds) };
    for (mode, model, allowed, runs) in [
        (WatchdogMode::Off, ModelDevice::default(), true, false),
        (WatchdogMode::Automatic, ModelDevice::default(), true, true),
        (WatchdogMode::Required, ModelDevice::default(), true, true),
        (WatchdogMode::Off, missing.clone(), true, false),
        (WatchdogMode::Automatic, missing.clone(), true, false),
        (WatchdogMode::Required, missing, false, false),
        // The device's own timeout is short enough.
        (WatchdogMode::Required, fixed(20), true, true),
        // Longer than the lock: better than nothing in automatic mode, not enough in required mode.
        (WatchdogMode::Automatic, fixed(60), true, true),
        (WatchdogMode::Required, fixed(60), false, false),
        // Shorter than loop_wait: the device would reset a healthy machine.
        (WatchdogMode::Automatic, fixed(5), true, false),
        (WatchdogMode::Required, fixed(5), false, false),
        (WatchdogMode::Automatic, unstoppable(25), true, true),
    ] {
        let (watchdog, driver, _) = at_1000(settings(mode), model.clone());
        let activated = watchdog.activate(second(1_028));
        assert_eq!(activated.is_ok(), allowed, "{mode:?} {:?}: {activated:?}", model.fixed);
        assert_eq!(watchdog.is_running(), runs, "{mode:?} {:?}", model.fixed);
        assert_eq!(watchdog.failure_reason().is_none(), allowed, "{mode:?} {:?}", model.fixed);
        let done = driver.took();
        let left_running = done.iter().any(|what| what.starts_with("open"))
            && !done.iter().any(|what| what == "off");
        assert_eq!(left_running, runs, "what is not used is closed: {done:?}");
    }
}

/// The device has a timeout of its own, 20 s. The member stays out of elections until the settings change again.
#[test]
fn a_device_that_no_longer_fits_the_timing_resets_no_machine() {
    let short_lease = Timing { ttl: 20, loop_wait: 5, retry_timeout: 5 };
    let slow_loop = Timing { ttl: 90, loop_wait: 30, retry_timeout: 10 };
    for (mode, timing, may_lead, runs) in [
        (WatchdogMode::Required, short_lease, false, true),
        (WatchdogMode::Required, slow_loop, false, true),
        (WatchdogMode::Automatic, short_lease, true, true),
        (WatchdogMode::Automatic, slow_loop, true, false),
    ] {
        let model = ModelDevice { fixed: Some(20), ..ModelDevice::default() };
        let (watchdog, _, _) = at_1000(settings(mode), model);
        watchdog.activate(second(1_028)).unwrap();
        watchdog.configure(WatchdogSettings { timing, ..settings(mode) });
        let until = second(998 + u64::from(timing.ttl));
        watchdog.keep_alive(until);
        let found = (watchdog.activate(until).is_ok(), watchdog.is_running());
        assert_eq!(found, (may_lead, runs), "{mode:?} {timing:?}");
        watchdog.disable();
        assert_eq!(watchdog.failure_reason().is_none(), may_lead, "{mode:?} {timing:?}");
        watchdog.configure(settings(mode));
        assert_eq!(watchdog.failure_reason(), None);
        watchdog.activate(second(1_028)).unwrap();
        assert!(watchdog.is_running());
    }
}

/// The device is disabled once. One that cannot be disabled gets a last keepalive.
#[test]
fn the_device_is_disabled_once() {
    let (watchdog, driver, _) = at_1000(settings(WatchdogMode::Required), ModelDevice::default());
    watchdog.activate(second(1_028)).unwrap();
    driver.took();
    watchdog.disable();
    watchdog.disable();
    assert_eq!(driver.took(), ["off"]);
    watchdog.keep_alive(second(1_028));
    assert!(driver.took().is_empty());
    let stubborn = ModelDevice { unstoppable: true, ..ModelDevice::default() };
    let (watchdog, driver, _) = at_1000(settings(WatchdogMode::Required), stubborn);
    watchdog.activate(second(1_028)).unwrap();
    driver.took();
    watchdog.disable();
    assert_eq!(driver.took(), ["alive", "off"]);
}

/// Other settings take effect with the next keepalive, mode `off` at once.
#[test]
fn settings_change_under_way() {
    let (watchdog, driver, _) = at_1000(settings(WatchdogMode::Automatic), ModelDevice::default());
    watchdog.activate(second(1_028)).unwrap();
    driver.took();
    let shorter = WatchdogSettings { safety_margin: -1, ..settings(WatchdogMode::Automatic) };
    watchdog.configure(shorter.clone());
    assert!(driver.took().is_empty());
    watchdog.keep_alive(second(1_028));
    assert_eq!(driver.took(), ["timeout 15", "alive"]);
    let moved = WatchdogSettings { device: "/dev/watchdog1".into(), ..shorter };
    watchdog.configure(moved.clone());
    assert!(driver.took().is_empty());
    watchdog.keep_alive(second(1_028));
    assert_eq!(driver.took(), ["off", "open /dev/watchdog1", "timeout 15", "alive"]);
    watchdog.configure(WatchdogSettings { mode: WatchdogMode::Off, ..moved.clone() });
    assert_eq!(driver.took(), ["off"]);
    watchdog.keep_alive(second(1_028));
    watchdog.activate(second(1_028)).unwrap();
    assert!(driver.took().is_empty());
    watchdog.configure(moved);
    watchdog.activate(second(1_028)).unwrap();
    assert!(watchdog.is_running());
}

fn driver_at(path: &Path, driver: WatchdogDriver) -> WatchdogSettings {
    WatchdogSettings { driver, device: path.to_path_buf(), ..settings(WatchdogMode::Required) }
}

/// The bytes that a test harness reads.
#[test]
fn the_testing_driver_writes_what_a_reader_expects() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("watchdog");
    std::fs::write(&path, "").unwrap();
    let settings = driver_at(&path, WatchdogDriver::Testing);
    let watchdog = KernelWatchdog::new(settings, Arc::new(LinuxDriver), || second(1_000));
    assert_eq!(watchdog.failure_reason(), None);
    watchdog.activate(second(1_028)).unwrap();
    watchdog.keep_alive(second(1_028));
    watchdog.keep_alive(second(1_020));
    watchdog.disable();
    let mut written = String::new();
    std::fs::File::open(&path).unwrap().read_to_string(&mut written).unwrap();
    assert_eq!(written, "Ctimeout=25\n1Ctimeout=20\n1V");
}

/// A pipe without a reader, a file that is no device, and a missing file are reported at once. In required
/// mode the node does not lead.
#[test]
fn what_is_no_watchdog() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    let pipe = dir.path().join("pipe");
    let made = std::process::Command::new("mkfifo").arg(&pipe).status().unwrap();
    assert!(made.success());
    let nothing = dir.path().join("nothing");
    for (path, driver) in [
        (&file, WatchdogDriver::Linux),
        (&pipe, WatchdogDriver::Testing),
        (&nothing, WatchdogDriver::Linux),
    ] {
        let settings = driver_at(path, driver);
        let watchdog = KernelWatchdog::new(settings, Arc::new(LinuxDriver), || second(1_000));
        let why = watchdog.activate(second(1_028)).unwrap_err();
        assert!(why.contains(dir.path().to_str().unwrap()), "{why}");
        assert!(!watchdog.is_running());
    }
    let settings = driver_at(&nothing, WatchdogDriver::Linux);
    let watchdog = KernelWatchdog::new(settings, Arc::new(LinuxDriver), || second(1_000));
    assert!(watchdog.failure_reason().is_some());
}

/// If a device could not be used, a leader tries it again in each cycle, until it works.
#[test]
fn a_device_that_comes_late_is_used() {
    let missing = ModelDevice { missing: true, ..ModelDevice::default() };
    let (watchdog, driver, _) = at_1000(settings(WatchdogMode::Required), missing);
    for _ in 0..3 {
        assert!(watchdog.activate(second(1030)).is_err() && !watchdog.is_running());
    }
    assert_eq!(watchdog.state.lock().last_warning, "", "a required one is the core's to tell");
    driver.with(|model| model.missing = false);
    assert_eq!(watchdog.activate(second(1030)), Ok(()));
    assert!(watchdog.is_running());
    let missing = ModelDevice { missing: true, ..ModelDevice::default() };
    let (watchdog, driver, _) = at_1000(settings(WatchdogMode::Automatic), missing);
    for _ in 0..3 {
        assert_eq!(watchdog.activate(second(1030)), Ok(()));
        assert_eq!(
            watchdog.state.lock().last_warning,
            "not used: no such file",
            "said once, kept to compare"
        );
    }
    driver.with(|model| model.missing = false);
    assert_eq!(watchdog.activate(second(1030)), Ok(()));
    assert!(watchdog.is_running());
}

/// A device that a killed agent left armed is opened and stopped, once. A device that
/// another program holds open is left alone. Arming takes over an armed device.
#[test]
fn what_a_former_agent_left_armed_is_stopped() {
    let left = ModelDevice { counts: true, ..ModelDevice::default() };
    let (watchdog, driver, _) = at_1000(settings(WatchdogMode::Automatic), left.clone());
    watchdog.disable();
    assert_eq!(driver.took(), ["open /dev/watchdog", "off"]);
    watchdog.disable();
    assert!(driver.took().is_empty(), "asked once");
    let busy = ModelDevice { missing: true, ..left.clone() };
    let (watchdog, driver, _) = at_1000(settings(WatchdogMode::Automatic), busy);
    watchdog.disable();
    assert!(driver.took().is_empty() && !watchdog.is_running());
    let (watchdog, driver, _) = at_1000(settings(WatchdogMode::Off), left.clone());
    watchdog.disable();
    assert!(driver.took().is_empty(), "nobody said that it is ours");
    let (watchdog, driver, _) = at_1000(settings(WatchdogMode::Automatic), left);
    watchdog.activate(second(1030)).unwrap();
    assert_eq!(driver.took(), ["open /dev/watchdog", "timeout 25"]);
    let (watchdog, driver, _) = at_1000(settings(WatchdogMode::Automatic), ModelDevice::default());
    watchdog.disable();
    assert!(driver.took().is_empty(), "an idle device is not even opened");
}

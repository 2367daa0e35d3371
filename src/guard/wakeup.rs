//! Events that wake a guard process: its deadline, the end of a watched process, or a signal from the agent.
//!
//! Polling once a second would cost a fifth of what an idle agent costs. So the guard process sleeps until
//! the deadline that it knows. The agent signals it after writing an earlier deadline or another process.

use hathi_dcs::{Millis, boottime};
use hathi_process::Postmaster;
use nix::sys::signal::{SigSet, Signal as NixSignal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};
use std::os::fd::OwnedFd;

/// The signal that means "read the shared state". By default it is ignored.
const WAKEUP_SIGNAL: Signal = Signal::URG;

/// Polling interval if the kernel provides no timer.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };

/// Makes a guard process read the shared state now, with everything written before. A signal that arrives
/// while the guard process is awake is kept until it sleeps.
pub fn wake(guard: &Postmaster) {
    // If the process has ended: the next guard process reads the shared state first.
    let _ = guard.signal(WAKEUP_SIGNAL);
}

/// The signal and the timer that wake a guard process.
pub struct Wakeup {
    signals: Option<SignalFd>,
    timer: Option<OwnedFd>,
}

impl Wakeup {
    /// Created before the guard process reports that it watches; earlier signals are not needed.
    ///
    /// # Errors
    /// The kernel refuses one of the two descriptors; one line. The guard process polls instead.
    pub fn new() -> (Self, Result<(), String>) {
        let mut mask = SigSet::empty();
        mask.add(NixSignal::SIGURG);
        let flags = SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC;
        let signals = mask.thread_block().and_then(|()| SignalFd::with_flags(&mask, flags));
        // This clock also counts during a suspend. A deadline that passed meanwhile fires at once on
        // resume.
        let timer = timerfd_create(
            TimerfdClockId::Boottime,
            TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC,
        );
        let result = match (&signals, &timer) {
            (Err(why), _) => Err(format!("no signalfd, it polls twice a second: {why}")),
            (_, Err(why)) => Err(format!("no timerfd, it polls twice a second: {why}")),
            (Ok(_), Ok(_)) => Ok(()),
        };
        (Self { signals: signals.ok(), timer: timer.ok() }, result)
    }

    /// Sleeps until that moment, a signal, or the end of one of these processes.
    pub fn sleep(&mut self, until: Millis, watched: &[Option<&Postmaster>]) {
        let pidfds: Vec<_> = watched.iter().flatten().filter_map(|one| one.pidfd()).collect();
        let armed = self.timer.as_ref().is_some_and(|timer| set_timer(timer, until));
        let mut polled: Vec<PollFd<'_>> =
            pidfds.iter().map(|fd| PollFd::new(fd.as_ref(), PollFlags::IN)).collect();
        polled.extend(self.signals.iter().map(|fd| PollFd::new(fd, PollFlags::IN)));
        polled.extend(self.timer.iter().map(|fd| PollFd::new(fd, PollFlags::IN)));
        let is_complete = armed && self.signals.is_some();
        let now = boottime();
        if until > now {
            let remaining = Timespec {
                tv_sec: i64::try_from(until.since(now) / 1000).unwrap_or(1),
                tv_nsec: i64::try_from(until.since(now) % 1000).unwrap_or(0) * 1_000_000,
            };
            let timeout = if is_complete { None } else { Some(remaining.min(POLL_INTERVAL)) };
            let _ = poll(&mut polled, timeout.as_ref());
        }
        if let Some(signals) = &mut self.signals {
            while matches!(signals.read_signal(), Ok(Some(_))) {}
        }
    }
}

/// Sets the timer, which also clears an earlier expiry.
fn set_timer(timer: &OwnedFd, until: Millis) -> bool {
    let value = Timespec {
        tv_sec: i64::try_from(until.0 / 1_000).unwrap_or(i64::MAX),
        tv_nsec: i64::try_from(until.0 % 1_000).unwrap_or(0) * 1_000_000,
    };
    let once = Timespec { tv_sec: 0, tv_nsec: 0 };
    let when = Itimerspec { it_interval: once, it_value: value };
    timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &when).is_ok()
}

//! Timers that wake an idle agent only once.
//!
//! A tokio timer that is more than some milliseconds ahead wakes its thread two or three times,
//! because tokio moves it through several levels of coarse slots. An idle agent does little but
//! wait for a few periodic timers (cycles, lease renewals, the embedded store's heartbeats and
//! election timeout), so these extra wake-ups are much of its cost. Therefore these are kernel
//! timers. They count on `CLOCK_BOOTTIME`, as everything that concerns leases.

use crate::{Deadline, Millis, boottime};
use parking_lot::Mutex;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A kernel timer for one task.
#[derive(Debug)]
pub struct BoottimeTimer {
    fd: AsyncFd<Arc<OwnedFd>>,
    handle: TimerHandle,
}

/// Moves a [`BoottimeTimer`] on which a task is waiting, without waking that task.
#[derive(Clone, Debug)]
pub struct TimerHandle {
    fd: Arc<OwnedFd>,
    armed_at: Arc<Mutex<Option<Millis>>>,
}

impl BoottimeTimer {
    /// Creates the timer. Must be called on the runtime that will wait for it.
    ///
    /// # Errors
    /// The process has no file descriptor left.
    pub fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let fd = Arc::new(timerfd_create(TimerfdClockId::Boottime, flags)?);
        let handle = TimerHandle { fd: fd.clone(), armed_at: Arc::default() };
        // SAFETY: the registration owns the descriptor for as long as it lives.
        let fd = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?;
        Ok(Self { fd, handle })
    }

    /// A handle that moves this timer.
    pub fn handle(&self) -> TimerHandle {
        self.handle.clone()
    }

    /// Waits until `at`, or until the later moment to which the [`TimerHandle`] moved the timer.
    ///
    /// The future may be dropped. Waiting again for the same moment costs no system call.
    pub async fn at(&mut self, at: Millis) {
        while boottime() < at {
            if self.wait(at).await.is_err() {
                // According to the manual, the wait cannot fail. Waking late or twice does no harm.
                tokio::time::sleep(Deadline(at).left()).await;
            }
        }
    }

    async fn wait(&mut self, at: Millis) -> io::Result<()> {
        self.handle.set(at)?;
        let mut ready = self.fd.readable().await?;
        // Reading clears the timer. If there is nothing to read, the wake-up belonged to an earlier
        // moment.
        match ready.try_io(|fd| Ok(rustix::io::read(fd, &mut [0; 8])?)) {
            Ok(Err(error)) => Err(error),
            Ok(Ok(_)) | Err(_) => Ok(()),
        }
    }
}

impl TimerHandle {
    /// Sets the timer to `at`. A task that waits for an earlier moment goes on waiting, so this is
    /// only for tasks that check their condition again whenever they wake.
    ///
    /// # Errors
    /// None that the manual mentions.
    pub fn set(&self, at: Millis) -> io::Result<()> {
        let mut armed_at = self.armed_at.lock();
        if *armed_at == Some(at) {
            return Ok(());
        }
        let value = Timespec {
            tv_sec: i64::try_from(at.0 / 1_000).unwrap_or(i64::MAX),
            tv_nsec: (at.0 % 1_000 * 1_000_000) as _,
        };
        let once = Timespec { tv_sec: 0, tv_nsec: 0 };
        let when = Itimerspec { it_interval: once, it_value: value };
        timerfd_settime(&self.fd, TimerfdTimerFlags::ABSTIME, &when)?;
        *armed_at = Some(at);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn a_timer_fires_at_its_time_also_when_moved() {
        let mut alarm = BoottimeTimer::new().expect("a timer");
        let began = boottime();
        let far = began.plus(60_000);
        let waited = tokio::time::timeout(Duration::from_millis(20), alarm.at(far)).await;
        assert!(waited.is_err(), "it rang a minute early");
        for _ in 0..2 {
            let at = boottime().plus(30);
            alarm.at(at).await;
            assert!(boottime() >= at, "early");
            // No earlier expiry is left over.
            let next = boottime().plus(60_000);
            let early = tokio::time::timeout(Duration::from_millis(20), alarm.at(next)).await;
            assert!(early.is_err(), "it rang again");
        }
        alarm.at(began).await;
        assert!(boottime() < far, "late");
    }

    /// A waiting task does not wake at the moment from which the timer was moved.
    #[tokio::test]
    async fn a_moved_timer_fires_once_and_later() {
        let mut alarm = BoottimeTimer::new().expect("a timer");
        // A slow machine gets as far as to the change within a second.
        let (handle, early) = (alarm.handle(), boottime().plus(1_000));
        let later = early.plus(120);
        let mut woken = Box::pin(alarm.at(early));
        assert!(futures::poll!(&mut woken).is_pending());
        handle.set(later).expect("it can be moved");
        woken.await;
        assert!(boottime() >= later, "it rang at the first moment");
        let next = boottime().plus(30);
        alarm.at(next).await;
        assert!(boottime() >= next);
    }
}

//! The system's clock, random numbers and tasks, behind the ports of the HA loop. The timers also show when this agent
//! is the late one.

use async_trait::async_trait;
use chrono::{DateTime, Utc};
use futures::future::BoxFuture;
use hathi_dcs::{BoottimeTimer, Deadline, Millis, boottime};
use hathi_model::ports::{Clock, Spawn};
use parking_lot::Mutex;
use std::cell::RefCell;
use tokio::runtime::Handle;

/// Number of unused timers that a thread keeps.
const MAX_SPARE_TIMERS: usize = 8;

thread_local! {
    /// A new timer costs more system calls than a ping. Each thread of the agent has one runtime.
    static SPARE_TIMERS: RefCell<Vec<BoottimeTimer>> = const { RefCell::new(Vec::new()) };
}

/// A timer that goes back to [`SPARE_TIMERS`]. `None`: the process has no file descriptor left.
struct BorrowedTimer(Option<BoottimeTimer>);

impl Drop for BorrowedTimer {
    fn drop(&mut self) {
        let _ = SPARE_TIMERS.try_with(|spare| {
            let mut spare = spare.borrow_mut();
            spare.truncate(MAX_SPARE_TIMERS - 1);
            spare.extend(self.0.take());
        });
    }
}

/// Waits with a timer of the kernel, which wakes this thread only once, and also runs during suspend.
async fn sleep_until(at: Millis) {
    if at <= boottime() {
        return;
    }
    let spare = SPARE_TIMERS.with_borrow_mut(Vec::pop);
    let mut timer = BorrowedTimer(spare.or_else(|| BoottimeTimer::new().ok()));
    while boottime() < at {
        match &mut timer.0 {
            Some(timer) => timer.at(at).await,
            None => tokio::time::sleep(Deadline(at).left()).await,
        }
    }
    if LATENESS.lock().record(at, boottime()) {
        tracing::warn!(
            "the agent is starved: it has lost over two seconds to waits for a processor or for memory, or was stopped"
        );
    }
}

/// Runs `work` until the deadline, with fewer wake-ups than tokio's `timeout`. `None`: it has not ended by then.
pub(crate) async fn run_until<T>(by: Deadline, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        result = work => Some(result),
        () = sleep_until(by.0) => None,
    }
}

static LATENESS: Mutex<Lateness> =
    Mutex::new(Lateness { debt_ms: 0, at: Millis(0), is_starved: false });

/// The time that this process has lost by late timers. A quarter of all time that passes is taken off it.
/// So delays add up only while the timers lose more than a quarter of the time.
#[derive(Debug, Default)]
struct Lateness {
    debt_ms: u64,
    /// The last wake-up. The time before it is counted.
    at: Millis,
    is_starved: bool,
}

impl Lateness {
    /// The debt at which starvation begins. It ends when nothing is left.
    const LIMIT_MS: u64 = 1_500;

    /// Counts a timer that was `due`, and has woken its task `now`. True if starvation begins with it.
    fn record(&mut self, due: Millis, now: Millis) -> bool {
        let (was_starved, due) = (self.is_starved(due), due.max(self.at));
        let debt_ms = self.debt_at(due) + now.since(due) * 3 / 4;
        let is_starved = was_starved || debt_ms >= Self::LIMIT_MS;
        *self = Self { debt_ms: debt_ms.min(Self::LIMIT_MS), at: now, is_starved };
        is_starved && !was_starved
    }

    fn debt_at(&self, now: Millis) -> u64 {
        self.debt_ms.saturating_sub(now.since(self.at) / 4)
    }

    fn is_starved(&self, now: Millis) -> bool {
        self.is_starved && self.debt_at(now) > 0
    }
}

/// True if this agent has lately run so late that a missed deadline says nothing about another program.
pub(crate) fn is_starved() -> bool {
    LATENESS.lock().is_starved(boottime())
}

/// The clock `CLOCK_BOOTTIME`.
#[derive(Debug)]
pub struct RealClock;

#[async_trait]
impl Clock for RealClock {
    fn now(&self) -> Millis {
        boottime()
    }

    fn wall(&self) -> DateTime<Utc> {
        Utc::now()
    }

    async fn sleep_until(&self, at: Millis) {
        sleep_until(at).await;
    }

    fn random(&self, below: u64) -> u64 {
        fastrand::u64(..below.max(1))
    }
}

/// Runs the tasks of the HA loop on the agent's runtime.
#[derive(Debug)]
pub struct TaskSpawner(pub Handle);

impl Spawn for TaskSpawner {
    fn spawn(&self, name: &'static str, work: BoxFuture<'static, ()>) {
        tracing::debug!(target: "hathi::task", name, "begins");
        self.0.spawn(work);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_is_starved_while_it_loses_more_than_a_quarter_of_its_time() {
        for (what, rounds, late_ms, timers, expected) in [
            ("a busy machine", 1_000, 50, 1, false),
            ("a starved agent", 1_000, 100, 1, true),
            ("one short pause, seen by many timers", 1, 1_000, 9, false),
            ("one long pause", 1, 60_000, 1, true),
        ] {
            let (mut lateness, mut now, mut beginnings) = (Lateness::default(), Millis(0), 0);
            for _ in 0..rounds {
                let due = now.plus(200);
                now = due.plus(late_ms);
                beginnings += (0..timers).filter(|_| lateness.record(due, now)).count();
            }
            assert_eq!(
                (lateness.is_starved(now), beginnings),
                (expected, expected.into()),
                "{what}"
            );
            assert!(!lateness.is_starved(now.plus(6_000)), "{what}");
        }
    }
}

//! The system's clock, random numbers and tasks, behind the ports of the HA loop.

use async_trait::async_trait;
use chrono::{DateTime, Utc};
use futures::future::BoxFuture;
use hathi_dcs::{BoottimeTimer, Deadline, Millis, boottime};
use hathi_model::ports::{Clock, Spawn};
use tokio::runtime::Handle;

/// Longer waits use a timer of the kernel. For shorter ones a timer of tokio wakes its thread about
/// as often.
const KERNEL_TIMER_FROM_MS: u64 = 1_000;

/// The clock `CLOCK_BOOTTIME`, with timers of the kernel and of tokio.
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

    /// Uses a kernel timer for long waits, because it wakes this thread only once. tokio's clock
    /// stands still during suspend, so the boottime is read again when tokio's timer fires.
    async fn sleep_until(&self, at: Millis) {
        if boottime().plus(KERNEL_TIMER_FROM_MS) < at
            && let Ok(mut alarm) = BoottimeTimer::new()
        {
            return alarm.at(at).await;
        }
        loop {
            let left = Deadline(at).left();
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left).await;
        }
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

//! The async runtime for openraft, in which openraft's own clock does not run.

use openraft::{AsyncRuntime, OptionalSend, TokioInstant, TokioRuntime};
use std::time::Duration;

/// Least time limit for a request of openraft.
///
/// openraft takes these limits from its timings of elections. Those are next to zero, because openraft would otherwise
/// refuse votes for a time that cannot follow the ttl. The pre-vote protects a living leader instead.
pub(crate) const MIN_RPC_TIMEOUT: Duration = Duration::from_millis(2_200);

/// tokio, without the ticks of openraft's clock.
///
/// openraft 0.9 waits for its next tick even if ticks are disabled (`enable_tick`), which would wake every
/// idle member for nothing. The tick is the only code that waits by `sleep_until`. Cargo.toml pins the
/// version in which this was read.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RuntimeWithoutTicks;

impl AsyncRuntime for RuntimeWithoutTicks {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiver<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(_deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep(Duration::from_hours(24))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration.max(MIN_RPC_TIMEOUT), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn oneshot<T>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>)
    where
        T: OptionalSend,
    {
        TokioRuntime::oneshot()
    }
}

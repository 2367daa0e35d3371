//! Starts tasks and joins futures, with little generic code. The functions of `tokio` and `futures` that have these names
//! compile all their machinery again for each caller's type, which was a seventh of this program's unoptimised code.

use futures::future::{FutureExt, MaybeDone};
use std::any::Any;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::task::{JoinError, JoinHandle};

/// As [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(work.boxed())
}

type AnyResult = Box<dyn Any + Send>;

/// As [`tokio::task::spawn_blocking`]: the work begins at once, and goes on if the returned future is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let task = spawn_boxed(Box::new(move || Box::new(work())));
    async { Ok(*task.await?.downcast().expect("the work has returned this type")) }
}

fn spawn_boxed(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    tokio::task::spawn_blocking(work)
}

/// As [`futures::future::join_all`]. Each wake-up polls all unfinished futures, so it is for dozens, not for thousands.
pub fn join_all<F: Future>(futures: impl IntoIterator<Item = F>) -> JoinAll<F> {
    JoinAll(futures.into_iter().map(|future| Box::pin(MaybeDone::Future(future))).collect())
}

#[must_use]
pub struct JoinAll<F: Future>(Vec<Pin<Box<MaybeDone<F>>>>);

impl<F: Future> Future for JoinAll<F> {
    type Output = Vec<F::Output>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut is_pending = false;
        for future in &mut self.0 {
            is_pending |= future.poll_unpin(context).is_pending();
        }
        if is_pending {
            return Poll::Pending;
        }
        Poll::Ready(self.0.iter_mut().filter_map(|it| it.as_mut().take_output()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_work_runs_without_being_awaited() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        drop(spawn_blocking(move || sender.send(7)));
        assert_eq!(receiver.await, Ok(7));
    }

    #[tokio::test]
    async fn futures_run_together_and_keep_their_order() {
        for count in [0, 1, 3, 300] {
            let all = &tokio::sync::Barrier::new(count);
            let joined = join_all((0..count).map(|number| all.wait().map(move |_| number))).await;
            assert!(joined.into_iter().eq(0..count));
        }
    }
}

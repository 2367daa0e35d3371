//! The tasks that run beside the HA loop for as long as the agent lives. Each has a name, and one that ends or panics
//! is a problem.

use futures::FutureExt;
use hathi_model::problem::{Problem, ProblemKind};
use parking_lot::Mutex;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::task::AbortHandle;

/// Starts the tasks, and knows which of them have ended.
pub struct BackgroundTasks {
    handles: Mutex<Vec<AbortHandle>>,
    /// One clause for each task that has ended.
    ended: Mutex<Vec<String>>,
    /// The agent is ending, and so do its tasks.
    is_ending: AtomicBool,
    on_end: Box<dyn Fn(Problem) + Send + Sync>,
}

impl BackgroundTasks {
    /// `on_end` shows the problem. It must not need any of the tasks.
    pub fn new(on_end: impl Fn(Problem) + Send + Sync + 'static) -> Arc<Self> {
        let (handles, ended, is_ending) = Default::default();
        Arc::new(Self { handles, ended, is_ending, on_end: Box::new(on_end) })
    }

    /// Runs `work` on this runtime until [`Self::abort_all`].
    pub fn spawn(
        self: &Arc<Self>,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> AbortHandle {
        let tasks = self.clone();
        let work = self.report_panic(name, async move {
            work.await;
            tasks.report(name, "has ended");
        });
        let handle = hathi_tasks::spawn(work).abort_handle();
        self.handles.lock().push(handle.clone());
        handle
    }

    /// Returns `work` as a future that reports its panic. For work on another runtime, which ends only when it is told
    /// to.
    pub fn report_panic<F: Future<Output = ()>>(
        self: &Arc<Self>,
        name: &'static str,
        work: F,
    ) -> impl Future<Output = ()> + use<F> {
        let tasks = self.clone();
        async move {
            if AssertUnwindSafe(work).catch_unwind().await.is_err() {
                tasks.report(name, "has panicked");
            }
        }
    }

    fn report(&self, name: &str, how: &str) {
        if !self.is_ending.load(Ordering::Acquire) {
            self.ended.lock().push(format!("the agent's task \"{name}\" {how}"));
            self.problem().into_iter().for_each(&self.on_end);
        }
    }

    /// Returns the problem, if a task has ended.
    fn problem(&self) -> Option<Problem> {
        let ended = self.ended.lock();
        (!ended.is_empty()).then(|| Problem::new(ProblemKind::AgentTask, &ended.join("; ")))
    }

    /// Takes the end of a task as intended from now on.
    pub fn expect_ends(&self) {
        self.is_ending.store(true, Ordering::Release);
    }

    pub fn abort_all(&self) {
        self.handles.lock().drain(..).for_each(|handle| handle.abort());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The end and the panic of a task are named, unless the agent is ending.
    #[tokio::test]
    async fn a_task_that_ends_is_a_problem() {
        let shown = Arc::new(Mutex::new(None));
        let tasks = BackgroundTasks::new({
            let shown = shown.clone();
            move |problem| *shown.lock() = Some(problem)
        });
        let finish = async |task: AbortHandle| {
            while !task.is_finished() {
                tokio::task::yield_now().await;
            }
        };
        let steady = tasks.spawn("steady", std::future::pending());
        assert_eq!(tasks.problem(), None);
        finish(tasks.spawn("short", async {})).await;
        finish(tasks.spawn("faulty", async { panic!("on purpose") })).await;
        tasks.expect_ends();
        finish(tasks.spawn("last", async {})).await;
        tasks.abort_all();
        finish(steady).await;
        let what = r#"the agent's task "short" has ended; the agent's task "faulty" has panicked"#;
        assert_eq!(tasks.problem(), Some(Problem::new(ProblemKind::AgentTask, what)));
        assert_eq!(*shown.lock(), tasks.problem());
    }
}

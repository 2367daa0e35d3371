//! Runs blocking work beside the event loop.

use hathi_dcs::Deadline;
use hathi_model::effects::PgError;

/// Runs work that may block on the disk beside the event loop. `None`: the runtime is ending, or the
/// work has panicked; nothing is known of what it did.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    hathi_tasks::spawn_blocking(work).await.ok()
}

/// Like [`run_blocking`], but `None` also at the deadline. The work itself goes on.
pub async fn run_blocking_until<T: Send + 'static>(
    by: Deadline,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    tokio::time::timeout(by.left(), run_blocking(work)).await.ok()?
}

/// Like [`run_blocking`], for work whose error fails the operation `what`. A panic fails it too.
/// [`PgError::Cancelled`] means that the runtime is ending.
pub async fn try_blocking<T: Send + 'static, E: std::fmt::Display + Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, PgError> {
    match hathi_tasks::spawn_blocking(work).await {
        Ok(result) => result.map_err(|why| PgError::failed(what, why)),
        Err(why) if why.is_panic() => Err(PgError::failed(what, why)),
        Err(_) => Err(PgError::Cancelled),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_fails_the_operation_with_its_reason() {
        let work = || -> Result<(), String> { panic!("a fault of ours") };
        let error = try_blocking("remove", work).await.unwrap_err().to_string();
        assert!(error.contains("remove") && error.contains("a fault of ours"), "{error}");
    }
}

//! Runs blocking work beside the event loop.

use hathi_model::effects::PgError;

/// Runs work that may block on the disk beside the event loop. `None`: the runtime is ending, or the
/// work has panicked; nothing is known of what it did.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    tokio::task::spawn_blocking(work).await.ok()
}

/// Like [`run_blocking`], for work whose error fails the operation `what`. Work that did not return has
/// not succeeded either.
pub(crate) async fn try_blocking<T: Send + 'static, E: std::fmt::Display + Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, PgError> {
    run_blocking(work).await.ok_or(PgError::Cancelled)?.map_err(|why| PgError::failed(what, why))
}

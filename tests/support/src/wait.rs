//! Waits for a condition with a deadline, in place of fixed sleeps.

use std::future::Future;
use std::time::{Duration, Instant};

/// Time limit of a wait for a fact. The fact ends the wait, so this costs time only where a test fails.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Pauses between two checks of a condition. They grow, because a check can cost a server a login, and a test that
/// waits for the end of a lease would otherwise use more of the machine than its cluster does.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(400);

/// Repeats `probe` until it returns `Ok`, for at most [`PATIENCE`].
///
/// The return says nothing about time. A test that requires a fact by some moment has to compare moments itself.
///
/// # Errors
/// The last `Err` of the probe, with what was waited for and for how long.
pub async fn until<T, F, Fut>(what: &str, probe: F) -> Result<T, String>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T, String>>,
{
    until_within(what, PATIENCE, probe).await
}

/// As [`until`], for a fact that is known to take long: `limit` replaces [`PATIENCE`].
///
/// # Errors
/// As [`until`].
pub async fn until_within<T, F, Fut>(what: &str, limit: Duration, mut probe: F) -> Result<T, String>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T, String>>,
{
    let started = Instant::now();
    loop {
        let asked = Instant::now();
        let seen = match tokio::time::timeout(limit, probe()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(seen)) => seen,
            Err(_) => "the probe itself did not answer".to_owned(),
        };
        if started.elapsed() >= limit {
            return Err(format!("waited {limit:?} for: {what}; last seen: {seen}"));
        }
        // A costly probe must leave the processors to what it waits for.
        tokio::join!(pause(started), tokio::time::sleep((2 * asked.elapsed()).min(LONGEST_PAUSE)));
    }
}

/// Pauses a loop of checks that began at `started`, for a quarter of its age.
pub async fn pause(started: Instant) {
    tokio::time::sleep((started.elapsed() / 4).clamp(FIRST_PAUSE, LONGEST_PAUSE)).await;
}

/// Checks that a condition holds during the whole of `how_long`.
///
/// # Errors The answer of the probe when the condition did not hold, and the time.
pub async fn holds<F, Fut>(what: &str, how_long: Duration, mut probe: F) -> Result<(), String>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<(), String>>,
{
    let started = Instant::now();
    while started.elapsed() < how_long {
        if let Err(seen) = probe().await {
            return Err(format!("{what} held only for {:?}: {seen}", started.elapsed()));
        }
        // This pause does not grow, because a short violation must not fall into it.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_limit_is_not_raised() {
        let never = || async { Err::<(), _>("not yet".to_owned()) };
        let failure = until_within("the impossible", Duration::from_millis(30), never).await;
        assert_eq!(failure, Err("waited 30ms for: the impossible; last seen: not yet".to_owned()));
    }
}

//! The one way in which a command waits: it looks, pauses, and looks again.

use crate::connection::{Cluster, ClusterChanges};
use crate::console::Console;
use crate::model::schedule;
use crate::outcome::CtlError;
use hathi_dcs::ClusterView;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::Instant;

/// Longest time between two reads of the DCS, if its watch reports nothing.
const MAX_READ_INTERVAL: Duration = Duration::from_secs(2);

/// What a failed read of the DCS does to a wait.
#[derive(Clone, Copy)]
pub enum StoreFailure<'a> {
    /// It ends the wait with its error.
    Ends,
    /// It is printed as progress, and ends the wait only after the time limit. The agents work on meanwhile.
    IsShown(&'a Console),
}

/// One wait. Each look gets it, and may change its pace and its limit.
pub struct Wait {
    /// The pause between two looks.
    pub interval: Duration,
    /// The time after which [`Self::is_over`]. There is none unless it is set, for work that may take hours.
    pub limit: Duration,
    /// When a read of the DCS has last failed.
    pub failed_at: Option<Instant>,
    began: Instant,
    /// A change ends a pause early.
    changes: Option<ClusterChanges>,
    printed: String,
}

impl Wait {
    /// Begins a wait that looks at this interval.
    pub fn every(interval: Duration) -> Self {
        let (limit, began) = (Duration::MAX, Instant::now());
        Self { interval, limit, failed_at: None, began, changes: None, printed: String::new() }
    }

    /// Begins a wait that looks after each change of the cluster.
    pub fn for_changes(cluster: &Cluster) -> Self {
        Self { changes: Some(ClusterChanges::of([cluster])), ..Self::every(MAX_READ_INTERVAL) }
    }

    /// Sets the time limit.
    pub fn at_most(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// Returns the time since the wait began.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// True if the time is up. The look then ends the wait, because it knows what was missing.
    pub fn is_over(&self) -> bool {
        self.elapsed() >= self.limit
    }

    /// True if this line says something, and differs from the last such line.
    pub fn is_new(&mut self, line: &str) -> bool {
        let is_new = !line.is_empty() && line != self.printed;
        if is_new {
            line.clone_into(&mut self.printed);
        }
        is_new
    }

    /// Prints a line with the time, if it is new.
    pub fn print_progress(&mut self, console: &Console, line: &str) {
        if self.is_new(line) {
            console.print_line(format!("{} {line}", schedule::message_timestamp()));
        }
    }

    /// Repeats `look` until it returns a value or an error. The last look is at the time limit.
    pub async fn until<T, E>(
        mut self,
        mut look: impl AsyncFnMut(&mut Self) -> Result<Option<T>, E>,
    ) -> Result<T, E> {
        loop {
            if let Some(found) = look(&mut self).await? {
                return Ok(found);
            }
            let left = self.limit.checked_sub(self.elapsed()).unwrap_or(self.interval);
            let pause = self.interval.min(left);
            match &mut self.changes {
                Some(changes) => changes.next(Instant::now() + pause).await,
                None => tokio::time::sleep(pause).await,
            }
        }
    }

    /// As [`Self::until`], for a look that cannot fail.
    pub async fn until_some<T>(self, mut look: impl AsyncFnMut(&mut Self) -> Option<T>) -> T {
        let Ok(found) = self.until(async |wait| Ok::<_, Infallible>(look(wait).await)).await;
        found
    }

    /// As [`Self::until`], with a new view of the cluster for each look.
    pub async fn until_view<T>(
        self,
        cluster: &Cluster,
        failure: StoreFailure<'_>,
        mut look: impl AsyncFnMut(&mut Self, ClusterView) -> Result<Option<T>, CtlError>,
    ) -> Result<T, CtlError> {
        self.until(async |wait| match (cluster.load_view().await, failure) {
            (Ok(view), _) => look(wait, view).await,
            (Err(error), StoreFailure::IsShown(console)) if !wait.is_over() => {
                wait.failed_at = Some(Instant::now());
                wait.print_progress(console, &error.to_string());
                Ok(None)
            }
            (Err(error), _) => Err(error),
        })
        .await
    }
}

/// Repeats `probe` until it finds a value. `None`: it has found none within `limit_ms`.
pub async fn poll<T>(limit_ms: u64, probe: impl AsyncFn() -> Option<T>) -> Option<T> {
    let wait = Wait::every(Duration::from_millis(100)).at_most(Duration::from_millis(limit_ms));
    wait.until_some(async |wait| if wait.is_over() { Some(None) } else { probe().await.map(Some) })
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pause_ends_at_the_time_limit() {
        let (hour, limit) = (Duration::from_secs(3600), Duration::from_millis(20));
        let waited = Wait::every(hour)
            .at_most(limit)
            .until_some(async |wait| wait.is_over().then(|| wait.elapsed()))
            .await;
        assert!((limit..hour).contains(&waited));
        assert_eq!(poll(20, async || None::<()>).await, None);
        assert_eq!(poll(60_000, async || Some(7)).await, Some(7));
    }

    #[test]
    fn a_line_is_told_once_until_another_follows() {
        let mut wait = Wait::every(Duration::ZERO);
        let told = ["a", "a", "", "a", "b", "a"].map(|line| wait.is_new(line));
        assert_eq!(told, [true, false, false, false, true, true]);
    }
}

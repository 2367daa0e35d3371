//! Hedged requests: one request goes to several servers, for everything on which the leader lock
//! depends.

use crate::Deadline;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

/// The greatest number of attempts, the first one included. Each begins a third of the time after
/// the previous one.
pub const MAX_ATTEMPTS: usize = 3;

/// Runs `lane(0)`, after a third of the time `lane(1)` beside it, and after two thirds `lane(2)`;
/// earlier if all running attempts have failed.
///
/// Returns the first answer and the number of its attempt, and drops the other attempts. `None`: no
/// attempt succeeded before the deadline, or all failed.
///
/// A renewal therefore succeeds if one server hangs, and also if all servers are slow, because no
/// attempt that may still be answered is given up.
pub async fn hedged<T, F>(by: Deadline, attempt: impl Fn(usize) -> F) -> Option<(usize, T)>
where
    F: Future<Output = Option<T>>,
{
    let step = by.left() / u32::try_from(MAX_ATTEMPTS).unwrap_or(1);
    let numbered = |number: usize| {
        let running = attempt(number);
        async move { (number, running.await) }
    };
    let mut running = FuturesUnordered::new();
    running.push(numbered(0));
    let mut started = 1;
    let mut next = Box::pin(tokio::time::sleep(step));
    loop {
        tokio::select! {
            biased;
            finished = running.next() => match finished {
                Some((number, Some(result))) => return Some((number, result)),
                Some((_, None)) if !running.is_empty() => continue,
                Some((_, None)) | None if started == MAX_ATTEMPTS => return None,
                Some((_, None)) | None => {}
            },
            () = &mut next, if started < MAX_ATTEMPTS => {}
            () = tokio::time::sleep(by.left()), if started == MAX_ATTEMPTS => return None,
        }
        if by.left().is_zero() {
            return None;
        }
        running.push(numbered(started));
        started += 1;
        next.set(tokio::time::sleep(step));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    /// Runs attempts that each take the given time and then succeed or fail. The deadline is 60.
    /// The unit is a thousand seconds of tokio's paused clock, so that real time does not count.
    async fn run(attempts: [(u64, bool); MAX_ATTEMPTS]) -> (Option<usize>, usize, u64) {
        let (by, asked) = (Deadline::in_ms(60_000_000), AtomicUsize::new(0));
        let began = tokio::time::Instant::now();
        let answer = hedged(by, |number| {
            asked.fetch_add(1, Ordering::SeqCst);
            let (thousands, settles) = attempts[number];
            async move {
                tokio::time::sleep(Duration::from_secs(thousands * 1000)).await;
                settles.then_some(())
            }
        });
        let answer = answer.await.map(|(number, ())| number);
        (answer, asked.load(Ordering::SeqCst), (began.elapsed().as_secs() + 500) / 1000)
    }

    /// When further servers are asked, and which answer counts.
    #[tokio::test(start_paused = true)]
    async fn the_first_answer_counts() {
        const NEVER: (u64, bool) = (600, true);
        for (what, attempts, counts, asked, took) in [
            ("all is well", [(1, true), NEVER, NEVER], Some(0), 1, 1),
            ("one hangs", [NEVER, (1, true), NEVER], Some(1), 2, 21),
            ("two hang", [NEVER, NEVER, (1, true)], Some(2), 3, 41),
            ("all are slow", [(33, true); 3], Some(0), 2, 33),
            ("one is dead", [(1, false), (1, true), NEVER], Some(1), 2, 2),
            ("all are dead", [(1, false); 3], None, 3, 3),
            ("one is dead, one hangs", [(1, false), NEVER, (1, true)], Some(2), 3, 22),
        ] {
            assert_eq!(run(attempts).await, (counts, asked, took), "{what}");
        }
    }

    #[tokio::test]
    async fn the_deadline_ends_attempts_that_hang() {
        let by = Deadline::in_ms(300);
        assert_eq!(hedged(by, |_| std::future::pending::<Option<()>>()).await, None);
        assert!(by.left() < Duration::from_millis(2), "it gave up early");
    }
}

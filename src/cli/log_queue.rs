//! The queue of log lines, and the thread that writes them.
//!
//! The destination may accept nothing for a while, because no process reads the pipe or the disk hangs. Then
//! only this thread waits. The threads that renew the lease and run the HA loop never do: when the
//! queue is full, their lines are counted and dropped.

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tracing_subscriber::fmt::MakeWriter;

/// Time limit for writing the last lines when the program ends.
const LAST_LINES_LIMIT: Duration = Duration::from_secs(1);

#[derive(Default)]
struct WaitingLines {
    lines: VecDeque<Vec<u8>>,
    /// Number of lines that were dropped since the last report.
    lost: u64,
    /// True while the thread writes a line that it took.
    writes: bool,
}

struct SharedQueue {
    waiting: Mutex<WaitingLines>,
    /// Notified when a line arrives, and when the thread has written all lines.
    changed: Condvar,
    limit: AtomicUsize,
}

/// The end of the queue to which log lines are written, one whole line for each call. Never blocks.
#[derive(Clone)]
pub struct LogQueue(Arc<SharedQueue>);

impl LogQueue {
    /// Creates an empty queue for at most `limit` lines.
    pub fn new(limit: usize) -> Self {
        let limit = AtomicUsize::new(limit);
        Self(Arc::new(SharedQueue { waiting: Mutex::default(), changed: Condvar::new(), limit }))
    }

    /// Changes the number of lines that may wait.
    pub fn set_limit(&self, limit: usize) {
        self.0.limit.store(limit, Ordering::Relaxed);
    }

    fn limit(&self) -> usize {
        self.0.limit.load(Ordering::Relaxed)
    }

    fn waiting(&self) -> MutexGuard<'_, WaitingLines> {
        self.0.waiting.lock()
    }

    /// Waits for the next line, and returns it with the number of lines that were lost.
    fn next(&self) -> (Vec<u8>, u64) {
        let mut waiting = self.waiting();
        waiting.writes = false;
        loop {
            if let Some(line) = waiting.lines.pop_front() {
                waiting.writes = true;
                return (line, std::mem::take(&mut waiting.lost));
            }
            self.0.changed.notify_all();
            self.0.changed.wait(&mut waiting);
        }
    }

    /// Waits until all lines are written, but not longer than `limit`.
    pub(super) fn drain(&self, limit: Duration) {
        let left = |waiting: &mut WaitingLines| waiting.writes || !waiting.lines.is_empty();
        // What is not written by then stays unwritten.
        self.0.changed.wait_while_for(&mut self.waiting(), left, limit);
    }
}

impl Write for LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut waiting = self.waiting();
        if waiting.lines.len() < self.limit() {
            waiting.lines.push_back(line.to_owned());
            drop(waiting);
            self.0.changed.notify_all();
        } else {
            waiting.lost += 1;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogQueue {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        self.clone()
    }
}

/// The thread that writes the lines, which lives as long as the process. Dropping this value waits
/// until the lines so far are written.
#[must_use = "the last lines are lost without it"]
pub struct LogThread(LogQueue);

impl LogThread {
    /// Starts the thread.
    ///
    /// # Errors
    /// The system has no thread for it.
    pub fn start(queue: LogQueue, mut sink: impl Write + Send + 'static) -> io::Result<Self> {
        let lines = queue.clone();
        let work = move || {
            loop {
                let (line, lost) = lines.next();
                // There is no other place to report an error.
                let _ = sink.write_all(&line);
                if lost > 0 {
                    tracing::warn!(
                        "{lost} log lines were lost: more than log.max_queue_size ({}) had to wait",
                        lines.limit()
                    );
                }
            }
        };
        std::thread::Builder::new().name("hathi-log".into()).spawn(work)?;
        Ok(Self(queue))
    }
}

impl Drop for LogThread {
    fn drop(&mut self) {
        self.0.drain(LAST_LINES_LIMIT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::{Receiver, Sender, channel};

    /// A destination that accepts one line for each permission.
    struct SlowSink {
        permissions: Receiver<()>,
        written: Sender<String>,
    }

    impl Write for SlowSink {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            self.permissions.recv().map_err(io::Error::other)?;
            let text = String::from_utf8_lossy(line).into_owned();
            self.written.send(text).map_err(io::Error::other)?;
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// A destination that accepts nothing delays no thread
    /// that logs. Lines beyond the limit are lost and counted, and the other lines arrive in order.
    #[test]
    fn a_destination_that_hangs_delays_no_caller() {
        let (permit, permissions) = channel();
        let (written, lines) = channel();
        let mut queue = LogQueue::new(2);
        let thread = LogThread::start(queue.clone(), SlowSink { permissions, written }).unwrap();
        queue.write_all(b"first").unwrap();
        // The thread has taken the first line, and hangs with it.
        while !queue.waiting().writes {
            std::thread::yield_now();
        }
        for line in ["second", "third", "fourth", "fifth"] {
            queue.write_all(line.as_bytes()).unwrap();
        }
        assert_eq!(queue.waiting().lost, 2);
        (0..3).for_each(|_| permit.send(()).unwrap());
        drop(thread);
        assert_eq!(lines.try_iter().collect::<Vec<_>>(), ["first", "second", "third"]);
        assert_eq!(queue.waiting().lost, 0, "reported");
    }
}

//! The call log of a recording: every call of a port and its answer, in the order of the answers.
//!
//! While a cycle is recorded, each answer becomes a line; while it is replayed, each line is an
//! answer. A call whose answer came later waits until all earlier lines were taken, so that
//! concurrent calls go on in the recorded order.

use hathi_model::settings::HaSettings;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// One line: method, arguments, answer.
pub type CallEntry = (String, Value, Value);

/// A call log that is written by the recorder, or read by the replay.
pub enum CallLog {
    Recording(Mutex<CallWriter>),
    Replaying(Mutex<CallReader>),
}

/// The recording side of a call log.
pub struct CallWriter {
    /// `None`: it became too long, or could not be serialized.
    bytes: Option<Vec<u8>>,
    longest: usize,
    first: bool,
    /// The last recorded settings. They are read all the time, and recorded only when they change.
    settings: Arc<HaSettings>,
}

/// The replay side of a call log.
pub struct CallReader {
    lines: VecDeque<CallEntry>,
    taken: usize,
    settings: Arc<HaSettings>,
    waiting: Vec<Waker>,
    /// The last call that still waits for its answer.
    wanted: Option<String>,
    diverged: Option<String>,
}

impl CallWriter {
    fn write(&mut self, what: impl FnOnce(&mut Vec<u8>) -> serde_json::Result<()>) {
        let Some(bytes) = &mut self.bytes else { return };
        if what(bytes).is_err() || bytes.len() > self.longest {
            self.bytes = None;
        }
    }

    fn line(&mut self, name: &str, asked: &impl Serialize, answer: &impl Serialize) {
        let first = std::mem::take(&mut self.first);
        self.write(|bytes| {
            bytes.extend_from_slice(if first { b"\n" } else { b",\n" });
            serde_json::to_writer(bytes, &(name, asked, answer))
        });
    }
}

impl CallReader {
    /// Takes the next line if it is this call.
    fn take<T: DeserializeOwned>(&mut self, name: &str, asked: &Value) -> Option<T> {
        let (next, was_asked, _) = self.lines.front()?;
        if next != name || was_asked != asked {
            return None;
        }
        let (_, _, answer) = self.lines.pop_front()?;
        self.taken += 1;
        self.wanted = None;
        for waiting in self.waiting.drain(..) {
            waiting.wake();
        }
        match serde_json::from_value(answer) {
            Ok(answer) => Some(answer),
            Err(why) => {
                self.stray(format!("line {} ({name}) cannot be read: {why}", self.taken));
                None
            }
        }
    }

    fn stray(&mut self, why: String) {
        self.diverged.get_or_insert(why);
    }

    fn here(&self) -> String {
        match self.lines.front() {
            Some((name, asked, _)) => {
                format!("line {} of the recording is {name} {asked}", self.taken + 1)
            }
            None => "the recording ends here".to_owned(),
        }
    }
}

fn value(asked: &impl Serialize) -> Value {
    serde_json::to_value(asked).unwrap_or(Value::Null)
}

impl CallLog {
    /// Starts a call log of at most `longest` bytes. `head` writes the part before the lines.
    pub fn record(
        longest: usize,
        settings: Arc<HaSettings>,
        head: impl FnOnce(&mut Vec<u8>) -> serde_json::Result<()>,
    ) -> Self {
        let bytes = Some(Vec::with_capacity(8 * 1024));
        let mut written = CallWriter { bytes, longest, first: true, settings };
        written.write(head);
        Self::Recording(Mutex::new(written))
    }

    /// Opens a recorded call log, with the settings at its start.
    pub fn replay(lines: Vec<CallEntry>, settings: HaSettings) -> Self {
        Self::Replaying(Mutex::new(CallReader {
            lines: lines.into(),
            taken: 0,
            settings: Arc::new(settings),
            waiting: Vec::new(),
            wanted: None,
            diverged: None,
        }))
    }

    /// Returns the whole document; `tail` writes the part after the lines. `None`: it was too long.
    pub fn finish(
        &self,
        tail: impl FnOnce(&mut Vec<u8>) -> serde_json::Result<()>,
    ) -> Option<Vec<u8>> {
        match self {
            Self::Recording(written) => {
                let mut written = written.lock();
                written.write(tail);
                written.bytes.take()
            }
            Self::Replaying(_) => None,
        }
    }

    /// Records an answer.
    pub fn note(&self, name: &str, asked: &impl Serialize, answer: &impl Serialize) {
        match self {
            Self::Recording(written) => written.lock().line(name, asked, answer),
            Self::Replaying(_) => {}
        }
    }

    /// Records or replays a call that is answered at once. `otherwise` is the answer in a replay
    /// that differs from the recording, until the replay is stopped.
    pub fn ask<T: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        asked: impl Serialize,
        real: Option<T>,
        otherwise: impl FnOnce() -> T,
    ) -> T {
        match (self, real) {
            (Self::Recording(written), Some(answer)) => {
                written.lock().line(name, &asked, &answer);
                answer
            }
            (Self::Recording(_), None) => otherwise(),
            (Self::Replaying(read), _) => {
                let asked = value(&asked);
                let mut read = read.lock();
                read.take(name, &asked).unwrap_or_else(|| {
                    let here = read.here();
                    read.stray(format!("the cycle asks {name} {asked}, and {here}"));
                    otherwise()
                })
            }
        }
    }

    /// Records or replays a call without an answer.
    pub fn done(&self, name: &str, asked: impl Serialize) {
        self.ask(name, asked, Some(()), || ());
    }

    /// Records or replays a call whose answer takes time.
    pub async fn wait<T: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        asked: impl Serialize,
        real: Option<impl Future<Output = T>>,
    ) -> T {
        if let (Self::Recording(written), Some(real)) = (self, real) {
            let answer = real.await;
            written.lock().line(name, &asked, &answer);
            return answer;
        }
        let asked = value(&asked);
        std::future::poll_fn(|context| self.poll(name, &asked, context.waker())).await
    }

    /// Returns the recorded answer, if all earlier lines were taken.
    pub fn poll<T: DeserializeOwned>(&self, name: &str, asked: &Value, waker: &Waker) -> Poll<T> {
        let Self::Replaying(read) = self else { return Poll::Pending };
        let mut read = read.lock();
        match read.take(name, asked) {
            Some(answer) => Poll::Ready(answer),
            None => {
                read.wanted = Some(format!("{name} {asked}"));
                read.waiting.push(waker.clone());
                Poll::Pending
            }
        }
    }

    /// The settings in force. `null` in the recording means unchanged.
    pub fn settings(&self, real: Option<Arc<HaSettings>>) -> Arc<HaSettings> {
        match self {
            Self::Recording(written) => {
                let mut written = written.lock();
                if let Some(real) = real {
                    let same = Arc::ptr_eq(&written.settings, &real);
                    written.line("configuration.settings", &(), &(!same).then_some(&*real));
                    written.settings = real;
                }
                written.settings.clone()
            }
            Self::Replaying(read) => {
                let mut read = read.lock();
                match read.take::<Option<HaSettings>>("configuration.settings", &Value::Null) {
                    Some(Some(new)) => read.settings = Arc::new(new),
                    Some(None) => {}
                    None => {
                        let here = read.here();
                        read.stray(format!("the cycle asks for the settings, and {here}"));
                    }
                }
                read.settings.clone()
            }
        }
    }

    /// The number of lines that a replay has taken, and why it cannot go on.
    pub fn progress(&self) -> (usize, Option<String>) {
        match self {
            Self::Recording(_) => (0, None),
            Self::Replaying(read) => {
                let read = read.lock();
                (read.taken, read.diverged.clone())
            }
        }
    }

    /// Describes the call that a replay waits for and that the recording does not have.
    pub fn stuck(&self) -> String {
        match self {
            Self::Recording(_) => String::new(),
            Self::Replaying(read) => {
                let read = read.lock();
                let wanted = read.wanted.clone().unwrap_or_else(|| "nothing".into());
                format!("the cycle waits for {wanted}, and {}", read.here())
            }
        }
    }

    /// Lines of the recording that the replay did not ask for.
    pub fn left(&self) -> usize {
        match self {
            Self::Recording(_) => 0,
            Self::Replaying(read) => read.lock().lines.len(),
        }
    }
}

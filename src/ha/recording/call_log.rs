//! The call log of a recording: every call of a port and its answer, in the order of the answers.
//!
//! While a cycle is recorded, each answer becomes a line; while it is replayed, each line is an
//! answer. A call whose answer came later waits until all earlier lines were taken, so that
//! concurrent calls go on in the recorded order.

use hathi_model::ha_settings::HaSettings;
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
    max_bytes: usize,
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
    pending_call: Option<String>,
    diverged: Option<String>,
}

/// The bytes of a recording. A serializer stops at the limit, and so does not pass over the rest of a huge view in each cycle.
pub struct BoundedBuffer<'a> {
    bytes: &'a mut Vec<u8>,
    max_bytes: usize,
}

impl BoundedBuffer<'_> {
    pub fn extend_from_slice(&mut self, more: &[u8]) {
        self.bytes.extend_from_slice(more);
    }
}

impl std::io::Write for BoundedBuffer<'_> {
    fn write(&mut self, more: &[u8]) -> std::io::Result<usize> {
        self.extend_from_slice(more);
        Ok(if self.bytes.len() > self.max_bytes { 0 } else { more.len() })
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl CallWriter {
    fn write(&mut self, what: impl FnOnce(&mut BoundedBuffer<'_>) -> serde_json::Result<()>) {
        let Some(bytes) = &mut self.bytes else { return };
        if what(&mut BoundedBuffer { bytes, max_bytes: self.max_bytes }).is_err()
            || bytes.len() > self.max_bytes
        {
            self.bytes = None;
        }
    }

    fn write_line(&mut self, name: &str, arguments: &impl Serialize, answer: &impl Serialize) {
        let first = std::mem::take(&mut self.first);
        self.write(|bytes| {
            bytes.extend_from_slice(if first { b"\n" } else { b",\n" });
            serde_json::to_writer(bytes, &(name, arguments, answer))
        });
    }
}

impl CallReader {
    /// Takes the next line if it is this call.
    fn take<T: DeserializeOwned>(&mut self, name: &str, arguments: &Value) -> Option<T> {
        let (next, recorded_arguments, _) = self.lines.front()?;
        if next != name || recorded_arguments != arguments {
            return None;
        }
        let (_, _, answer) = self.lines.pop_front()?;
        self.taken += 1;
        self.pending_call = None;
        for waiting in self.waiting.drain(..) {
            waiting.wake();
        }
        match T::deserialize(&answer) {
            Ok(answer) => Some(answer),
            Err(why) => {
                self.mark_diverged(format!("line {} ({name}) cannot be read: {why}", self.taken));
                None
            }
        }
    }

    fn mark_diverged(&mut self, why: String) {
        self.diverged.get_or_insert(why);
    }

    fn describe_position(&self) -> String {
        match self.lines.front() {
            Some((name, arguments, _)) => {
                format!("line {} of the recording is {name} {arguments}", self.taken + 1)
            }
            None => "the recording ends here".to_owned(),
        }
    }
}

fn to_json(arguments: &impl Serialize) -> Value {
    serde_json::to_value(arguments).unwrap_or(Value::Null)
}

impl CallLog {
    /// Starts a call log of at most `max_bytes` bytes. `head` writes the part before the lines.
    pub fn record(
        max_bytes: usize,
        settings: Arc<HaSettings>,
        head: impl FnOnce(&mut BoundedBuffer<'_>) -> serde_json::Result<()>,
    ) -> Self {
        let bytes = Some(Vec::with_capacity(8 * 1024));
        let mut writer = CallWriter { bytes, max_bytes, first: true, settings };
        writer.write(head);
        Self::Recording(Mutex::new(writer))
    }

    /// Opens a recorded call log, with the settings at its start.
    pub fn replay(lines: Vec<CallEntry>, settings: HaSettings) -> Self {
        Self::Replaying(Mutex::new(CallReader {
            lines: lines.into(),
            taken: 0,
            settings: Arc::new(settings),
            waiting: Vec::new(),
            pending_call: None,
            diverged: None,
        }))
    }

    /// Returns the whole document; `tail` writes the part after the lines. `None`: it was too long.
    pub fn finish(
        &self,
        tail: impl FnOnce(&mut BoundedBuffer<'_>) -> serde_json::Result<()>,
    ) -> Option<Vec<u8>> {
        match self {
            Self::Recording(writer) => {
                let mut writer = writer.lock();
                writer.write(tail);
                writer.bytes.take()
            }
            Self::Replaying(_) => None,
        }
    }

    /// Records an answer.
    pub fn log_stream_item(&self, name: &str, arguments: &impl Serialize, answer: &impl Serialize) {
        match self {
            Self::Recording(writer) => writer.lock().write_line(name, arguments, answer),
            Self::Replaying(_) => {}
        }
    }

    /// Records or replays a call that is answered at once. `fallback` is the answer in a replay
    /// that differs from the recording, until the replay is stopped.
    pub fn log_query<T: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        arguments: impl Serialize,
        real: Option<T>,
        fallback: impl FnOnce() -> T,
    ) -> T {
        match (self, real) {
            (Self::Recording(writer), Some(answer)) => {
                writer.lock().write_line(name, &arguments, &answer);
                answer
            }
            (Self::Recording(_), None) => fallback(),
            (Self::Replaying(reader), _) => {
                let arguments = to_json(&arguments);
                let mut reader = reader.lock();
                reader.take(name, &arguments).unwrap_or_else(|| {
                    let position = reader.describe_position();
                    reader.mark_diverged(format!(
                        "the cycle asks {name} {arguments}, and {position}"
                    ));
                    fallback()
                })
            }
        }
    }

    /// Records or replays a call without an answer.
    pub fn log_effect(&self, name: &str, arguments: impl Serialize) {
        self.log_query(name, arguments, Some(()), || ());
    }

    /// Records or replays a call whose answer takes time.
    pub async fn log_async_call<T: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        arguments: impl Serialize,
        real: Option<impl Future<Output = T>>,
    ) -> T {
        if let (Self::Recording(writer), Some(real)) = (self, real) {
            let answer = real.await;
            writer.lock().write_line(name, &arguments, &answer);
            return answer;
        }
        let arguments = to_json(&arguments);
        std::future::poll_fn(|context| self.poll(name, &arguments, context.waker())).await
    }

    /// Returns the recorded answer, if all earlier lines were taken.
    pub fn poll<T: DeserializeOwned>(
        &self,
        name: &str,
        arguments: &Value,
        waker: &Waker,
    ) -> Poll<T> {
        let Self::Replaying(reader) = self else { return Poll::Pending };
        let mut reader = reader.lock();
        match reader.take(name, arguments) {
            Some(answer) => Poll::Ready(answer),
            None => {
                reader.pending_call = Some(format!("{name} {arguments}"));
                reader.waiting.push(waker.clone());
                Poll::Pending
            }
        }
    }

    /// The settings in force. `null` in the recording means unchanged.
    pub fn settings(&self, real: Option<Arc<HaSettings>>) -> Arc<HaSettings> {
        match self {
            Self::Recording(writer) => {
                let mut writer = writer.lock();
                if let Some(real) = real {
                    let same = Arc::ptr_eq(&writer.settings, &real);
                    writer.write_line("configuration.settings", &(), &(!same).then_some(&*real));
                    writer.settings = real;
                }
                writer.settings.clone()
            }
            Self::Replaying(reader) => {
                let mut reader = reader.lock();
                match reader.take::<Option<HaSettings>>("configuration.settings", &Value::Null) {
                    Some(Some(new)) => reader.settings = Arc::new(new),
                    Some(None) => {}
                    None => {
                        let position = reader.describe_position();
                        reader.mark_diverged(format!(
                            "the cycle asks for the settings, and {position}"
                        ));
                    }
                }
                reader.settings.clone()
            }
        }
    }

    /// The number of lines that a replay has taken, and why it cannot go on.
    pub fn progress(&self) -> (usize, Option<String>) {
        match self {
            Self::Recording(_) => (0, None),
            Self::Replaying(reader) => {
                let reader = reader.lock();
                (reader.taken, reader.diverged.clone())
            }
        }
    }

    /// Describes the call that a replay waits for and that the recording does not have.
    pub fn describe_stall(&self) -> String {
        match self {
            Self::Recording(_) => String::new(),
            Self::Replaying(reader) => {
                let reader = reader.lock();
                let pending_call = reader.pending_call.clone().unwrap_or_else(|| "nothing".into());
                format!("the cycle waits for {pending_call}, and {}", reader.describe_position())
            }
        }
    }

    /// Lines of the recording that the replay did not ask for.
    pub fn remaining_lines(&self) -> usize {
        match self {
            Self::Recording(_) => 0,
            Self::Replaying(reader) => reader.lock().lines.len(),
        }
    }
}

//! Reads server-sent events from the pieces in which they arrive.

/// The largest event that is read, in bytes. It holds two whole lists of client connections.
pub const MAX_EVENT_BYTES: usize = 128 * crate::floating_address::MAX_CONNECTIONS;

/// One message of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamMessage {
    Event {
        name: String,
        data: String,
    },
    /// A comment. The server sends one when it has nothing else to say.
    KeepAlive,
}

/// The server sent more than [`MAX_EVENT_BYTES`] bytes without the end of an event. The stream cannot be read further.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an event is larger than {MAX_EVENT_BYTES} bytes")]
pub struct EventTooLarge;

/// What has arrived of the message that is not complete yet.
#[derive(Debug, Default)]
pub struct EventReader {
    /// The fields of the message so far.
    name: String,
    data: Option<String>,
    /// The line that is not complete yet.
    line: Vec<u8>,
    /// Bytes since the last complete message.
    size: usize,
}

impl EventReader {
    /// Returns the messages that are complete with this piece, in their order.
    ///
    /// # Errors
    /// See [`EventTooLarge`]; messages before the large one are lost.
    pub fn read(&mut self, chunk: &[u8]) -> Result<Vec<StreamMessage>, EventTooLarge> {
        let mut messages = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.size += part.len();
            if self.size > MAX_EVENT_BYTES {
                return Err(EventTooLarge);
            }
            self.line.extend_from_slice(part);
            if part.ends_with(b"\n") {
                let line = std::mem::take(&mut self.line);
                messages.extend(
                    self.parse_line(String::from_utf8_lossy(&line).trim_end_matches(['\r', '\n'])),
                );
            }
        }
        Ok(messages)
    }

    /// Takes one line, and returns the message that it completes.
    fn parse_line(&mut self, line: &str) -> Option<StreamMessage> {
        if line.is_empty() {
            self.size = 0;
            let name = std::mem::take(&mut self.name);
            return self.data.take().map(|data| StreamMessage::Event { name, data });
        }
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            // A comment completes nothing, but it shows that the server lives.
            "" => return Some(StreamMessage::KeepAlive),
            "event" => value.clone_into(&mut self.name),
            "data" => match &mut self.data {
                Some(data) => {
                    data.push('\n');
                    data.push_str(value);
                }
                None => self.data = Some(value.to_owned()),
            },
            _ => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn event(name: &str, data: &str) -> StreamMessage {
        StreamMessage::Event { name: name.to_owned(), data: data.to_owned() }
    }

    /// However a stream is cut into pieces, its messages are the same.
    #[test]
    fn events_arrive_in_pieces() {
        let text = ":\n\nevent: traffic\ndata: {\"name\": \"ä\"}\n\nretry: 5\r\ndata:a\r\ndata: b\r\n\r\nevent: cut";
        let expected =
            [StreamMessage::KeepAlive, event("traffic", "{\"name\": \"ä\"}"), event("", "a\nb")];
        for size in 1..=text.len() {
            let mut reader = EventReader::default();
            let pieces = text.as_bytes().chunks(size);
            let read: Vec<_> = pieces.flat_map(|chunk| reader.read(chunk).unwrap()).collect();
            assert_eq!(read, expected, "pieces of {size} bytes");
        }
    }

    /// An endless event does not fill the memory, and events that are small may be many.
    #[test]
    fn an_event_has_a_limit() {
        let mut reader = EventReader::default();
        let small = format!("data: {}\n\n", "x".repeat(1000));
        for _ in 0..2 * MAX_EVENT_BYTES / small.len() {
            assert_eq!(reader.read(small.as_bytes()).unwrap().len(), 1);
        }
        let endless = [b'x'; 1000];
        let fits = MAX_EVENT_BYTES / endless.len();
        assert!((0..fits).all(|_| reader.read(&endless) == Ok(Vec::new())));
        assert_eq!(reader.read(&endless), Err(EventTooLarge));
    }

    proptest! {
        /// Whatever arrives, the cuts do not matter.
        #[test]
        fn any_bytes_can_be_read(
            bytes in prop::collection::vec(prop::sample::select(b":\r\n datevn\xff{}\"".to_vec()), 0..200),
            cut in 0_usize..200,
        ) {
            let whole = EventReader::default().read(&bytes).unwrap();
            let (first, rest) = bytes.split_at(cut.min(bytes.len()));
            let mut reader = EventReader::default();
            let mut pieces = reader.read(first).unwrap();
            pieces.extend(reader.read(rest).unwrap());
            prop_assert_eq!(pieces, whole);
        }
    }
}

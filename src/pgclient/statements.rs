//! Runs an operator's statements: every result with its types, and the command tag of those without rows.
//!
//! A statement may run for hours, so only the login has a deadline. The connection notices a server that is gone,
//! and a session that is dropped while it works cancels its statement.

use crate::client_parameters::ClientTarget;
use crate::session::SqlError;
use crate::wire::{PeerAddress, ServerMessage, WireConnection, broken, cells, unexpected, within};
use bytes::BytesMut;
use fallible_iterator::FallibleIterator;
use hathi_dcs::Deadline;
use postgres_protocol::message::backend::{Message, RowDescriptionBody};
use postgres_protocol::message::frontend;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Maximum size of all results together in bytes: they are kept in memory.
const MAX_RESULT_BYTES: usize = 1 << 30;
/// Time limit of the connection for a cancel request.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for the end of a session.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(1);

/// A column of a result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResultColumn {
    pub name: String,
    /// The type as `pg_type.oid` has it.
    pub type_oid: u32,
}

/// The result of one statement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatementResult {
    /// `None`: a statement without rows, such as INSERT.
    pub columns: Option<Vec<ResultColumn>>,
    /// PostgreSQL's own text of each value; `None` is null.
    pub rows: Vec<Vec<Option<String>>>,
    /// `SELECT 1`, `CREATE TABLE`
    pub command_tag: String,
}

/// The answers of the server to all statements of one call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatementsAnswer {
    pub results: Vec<StatementResult>,
    pub notices: Vec<ServerMessage>,
    /// The error that ended the statements.
    pub error: Option<ServerMessage>,
}

/// A session in which an operator's statements run.
pub struct StatementSession(WireConnection);

impl StatementSession {
    /// Connects. As libpq does, it tries again without TLS if the server refuses encrypted sessions and `sslmode`
    /// leaves the choice.
    ///
    /// # Errors
    /// The server does not answer, or refuses the login.
    pub async fn open(target: &ClientTarget, by: Deadline) -> Result<Self, SqlError> {
        let opened = Self::log_in(target, by).await;
        let options = &target.connect.login.options;
        let may_be_plain =
            options.get("sslmode").is_none_or(|mode| matches!(mode.as_str(), "allow" | "prefer"));
        match opened {
            // The access rules of the server have no line for encrypted sessions.
            Err(SqlError::Server { code, message }) if code == "28000" && may_be_plain => {
                let mut plain = target.clone();
                plain.connect.login.options.insert("sslmode".into(), "disable".into());
                let opened = Self::log_in(&plain, by).await;
                opened.map_err(|_| SqlError::Server { code, message })
            }
            opened => opened,
        }
    }

    async fn log_in(target: &ClientTarget, by: Deadline) -> Result<Self, SqlError> {
        let connect = &target.connect;
        let basic = [("database", connect.dbname.as_str()), ("options", connect.options.as_str())];
        let session = target.session.iter().map(|(name, value)| (*name, value.as_str()));
        let parameters: Vec<_> =
            basic.into_iter().chain(session).filter(|(_, value)| !value.is_empty()).collect();
        within(by, WireConnection::open(connect, &parameters, MAX_RESULT_BYTES)).await.map(Self)
    }

    /// Ends the session in the way that PostgreSQL expects, so that it logs no lost connection.
    pub async fn close(mut self) {
        let terminate = self.0.send(|out| {
            frontend::terminate(out);
            Ok(())
        });
        // The server ends the session in any case.
        let _ = tokio::time::timeout(TERMINATE_TIMEOUT, terminate).await;
    }

    /// Runs the statements. An error of the server is part of the answer.
    ///
    /// # Errors
    /// The connection broke: whether the statements took effect is unknown.
    pub async fn run(&mut self, sql: &str) -> Result<StatementsAnswer, SqlError> {
        let peer = self.0.peer.clone();
        let mut cancel = self.0.cancel_key.map(|key| CancelOnDrop { peer, key, is_armed: true });
        self.0.send(|out| frontend::query(sql, out)).await?;
        let mut answer = StatementsAnswer::default();
        let mut current = StatementResult::default();
        let mut size = 0;
        loop {
            match self.0.next().await? {
                Message::RowDescription(body) => current.columns = Some(columns(&body)?),
                Message::DataRow(body) => {
                    size += body.buffer().len();
                    if size > MAX_RESULT_BYTES {
                        let text = "the answer is longer than 1 GiB: add a LIMIT, or use psql";
                        return Err(SqlError::Other(text.into()));
                    }
                    current.rows.push(cells(&body)?);
                }
                Message::CommandComplete(body) => {
                    current.command_tag = body.tag().map_err(broken)?.to_owned();
                    answer.results.push(std::mem::take(&mut current));
                }
                Message::ErrorResponse(body) => {
                    answer.error = Some(ServerMessage::new(body.fields()));
                }
                Message::NoticeResponse(body) => {
                    answer.notices.push(ServerMessage::new(body.fields()));
                }
                Message::CopyInResponse(_) => {
                    let why = "there is no data to copy: use psql, or COPY from a file";
                    self.0.send(|out| frontend::copy_fail(why, out)).await?;
                }
                Message::CopyOutResponse(_) => {
                    answer.error = Some(ServerMessage {
                        severity: "ERROR".into(),
                        code: "0A000".into(),
                        message: "COPY to the client is not possible here: use psql, or SELECT"
                            .into(),
                        ..ServerMessage::default()
                    });
                }
                Message::ReadyForQuery(_) => {
                    if let Some(cancel) = &mut cancel {
                        cancel.is_armed = false;
                    }
                    return Ok(answer);
                }
                Message::CopyData(_)
                | Message::CopyDone
                | Message::EmptyQueryResponse
                | Message::NotificationResponse(_)
                | Message::ParameterStatus(_) => {}
                _ => return Err(unexpected()),
            }
        }
    }
}

fn columns(body: &RowDescriptionBody) -> Result<Vec<ResultColumn>, SqlError> {
    let column = |field: postgres_protocol::message::backend::Field<'_>| {
        Ok(ResultColumn { name: field.name().to_owned(), type_oid: field.type_oid() })
    };
    body.fields().map(column).collect().map_err(broken)
}

/// Cancels the statement of a session that is dropped while it works, for example after Ctrl-C. PostgreSQL would
/// finish it otherwise.
struct CancelOnDrop {
    peer: PeerAddress,
    key: (i32, i32),
    is_armed: bool,
}

impl CancelOnDrop {
    /// Sends the request, without TLS, which libpq did until release 17. It blocks for one second at most.
    fn send(&self) -> std::io::Result<()> {
        let mut request = BytesMut::new();
        frontend::cancel_request(self.key.0, self.key.1, &mut request);
        match &self.peer {
            PeerAddress::Tcp(address) => {
                TcpStream::connect_timeout(address, CANCEL_TIMEOUT)?.write_all(&request)
            }
            PeerAddress::Socket(path) => UnixStream::connect(path)?.write_all(&request),
        }
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if self.is_armed {
            // The program is exiting, so no caller could act on an error.
            let _ = self.send();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Login;
    use crate::session::ConnectTarget;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    fn message(tag: u8, body: &[u8]) -> Vec<u8> {
        let length = i32::try_from(body.len() + 4).unwrap();
        [&[tag][..], &length.to_be_bytes()[..], body].concat()
    }

    /// A listener, and the way to it.
    async fn server() -> (TcpListener, ClientTarget) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let options = [("sslmode".to_owned(), "disable".to_owned())].into_iter().collect();
        let connect = ConnectTarget {
            host: "127.0.0.1".to_owned(),
            port: listener.local_addr().unwrap().port(),
            dbname: "d".to_owned(),
            login: Login { username: Some("u".to_owned()), options, ..Login::default() },
            options: String::new(),
        };
        (listener, ClientTarget { connect, session: Vec::new() })
    }

    /// Accepts a login, and waits for the statements.
    async fn asked(listener: &TcpListener) -> TcpStream {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut bytes = [0; 1024];
        assert!(stream.read(&mut bytes).await.unwrap() > 0, "no login");
        let key = [1_i32.to_be_bytes(), 2_i32.to_be_bytes()].concat();
        let login = [message(b'R', &[0_u8; 4]), message(b'K', &key), message(b'Z', b"I")].concat();
        stream.write_all(&login).await.unwrap();
        assert!(stream.read(&mut bytes).await.unwrap() > 0, "no statements");
        stream
    }

    #[tokio::test]
    async fn every_statement_has_its_result() {
        let (listener, target) = server().await;
        // One column `a` of type int4, and the rows 7 and null.
        let numbers = [&[0_u8; 6][..], &23_i32.to_be_bytes()[..], &[0_u8; 8][..]].concat();
        let column = [&b"\0\x01a\0"[..], &numbers[..]].concat();
        let answer = [
            message(b'T', &column),
            message(b'D', b"\0\x01\0\0\0\x017"),
            message(b'D', b"\0\x01\xff\xff\xff\xff"),
            message(b'C', b"SELECT 2\0"),
            message(b'N', b"SNOTICE\0Mhello\0\0"),
            message(b'C', b"INSERT 0 1\0"),
            message(b'E', b"SERROR\0C22012\0Mdivision by zero\0\0"),
            message(b'Z', b"I"),
        ];
        let serving = async {
            let mut stream = asked(&listener).await;
            stream.write_all(&answer.concat()).await.unwrap();
            stream
        };
        let asking = async {
            let by = Deadline::in_ms(60_000);
            let mut session = StatementSession::open(&target, by).await.unwrap();
            within(by, session.run("…")).await.unwrap()
        };
        let (_stream, answer) = tokio::join!(serving, asking);
        let columns = vec![ResultColumn { name: "a".to_owned(), type_oid: 23 }];
        let rows = vec![vec![Some("7".to_owned())], vec![None]];
        let select =
            StatementResult { columns: Some(columns), rows, command_tag: "SELECT 2".to_owned() };
        let insert =
            StatementResult { command_tag: "INSERT 0 1".to_owned(), ..StatementResult::default() };
        assert_eq!(answer.results, [select, insert]);
        assert_eq!(answer.notices[0].message, "hello");
        assert_eq!(answer.error.unwrap().code, "22012");
    }

    #[tokio::test]
    async fn a_dropped_statement_is_cancelled() {
        let (listener, target) = server().await;
        let by = Deadline::in_ms(60_000);
        let asking = async {
            let mut session = StatementSession::open(&target, by).await.unwrap();
            session.run("…").await.map(|_| ())
        };
        let stream = tokio::select! {
            stream = asked(&listener) => stream,
            ended = asking => panic!("nobody answered: {ended:?}"),
        };
        let cancel = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut bytes = Vec::new();
            stream.read_to_end(&mut bytes).await.unwrap();
            Ok(bytes)
        };
        let request = within(by, cancel).await.unwrap();
        let expected = [16, 80_877_102, 1, 2].map(i32::to_be_bytes).concat();
        assert_eq!(request, expected);
        drop(stream);
    }
}

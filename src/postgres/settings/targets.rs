//! Where and how the agent connects to the local server.

use crate::PostgresSettings;
use hathi_pgclient::session::{ConnectTarget, SESSION_OPTIONS};

impl PostgresSettings {
    /// The local server as superuser. `statement_timeout_ms` 0: none.
    pub fn local_target(&self, statement_timeout_ms: u64) -> ConnectTarget {
        ConnectTarget {
            host: self.local_host(self.use_unix_socket),
            port: self.port,
            dbname: self.database.clone(),
            login: self.superuser.clone(),
            options: format!("-c statement_timeout={statement_timeout_ms} {SESSION_OPTIONS}"),
        }
    }

    /// The local server for the monitoring query. This session writes nothing, has the clients' value of
    /// `synchronous_commit`, and leaves the operator's statement statistics alone.
    pub fn monitoring_target(&self) -> ConnectTarget {
        let options = "-c statement_timeout=2000 -c search_path=pg_catalog -c lock_timeout=0 \
                       -c pg_stat_statements.track=none -c role=none \
                       -c default_transaction_isolation=read\\ committed"
            .to_owned();
        ConnectTarget { options, ..self.local_target(0) }
    }

    /// The local server for replication commands.
    pub fn replication_target(&self) -> ConnectTarget {
        ConnectTarget {
            host: self.local_host(self.use_unix_socket_repl),
            login: self.replication.clone(),
            ..self.local_target(0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::Deadline;
    use hathi_pgclient::session::{Session, SqlError};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_closed_port_is_not_a_silent_server() {
        let port = hathi_test_support::ports::free_port();
        let listener = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
        let settings = PostgresSettings::new("a", "s", "/d", port);
        // Accepts in the backlog and never answers: like a frozen postmaster.
        let silent = Session::open(&settings.local_target(0), Deadline::in_ms(50)).await;
        assert!(matches!(silent.err(), Some(SqlError::TimedOut { .. })));
        drop(listener);
        let refused = Session::open(&settings.local_target(0), Deadline::in_ms(30_000)).await;
        assert!(matches!(refused.err(), Some(SqlError::NoResponse(_))));
    }

    /// Answers each login with the next of these messages. Returns the start-up messages of the clients.
    async fn answer_logins(listener: TcpListener, answers: [Vec<u8>; 4]) -> [String; 4] {
        let mut startups: [String; 4] = Default::default();
        for (answer, startup) in answers.iter().zip(&mut startups) {
            let (mut client, _) = listener.accept().await.unwrap();
            loop {
                let length = client.read_u32().await.unwrap();
                let mut message = vec![0; usize::try_from(length).unwrap() - 4];
                client.read_exact(&mut message).await.unwrap();
                if message.len() > 4 {
                    *startup = String::from_utf8(message).unwrap();
                    break;
                }
                // The client asked for TLS.
                client.write_all(b"N").await.unwrap();
            }
            client.write_all(answer).await.unwrap();
        }
        startups
    }

    /// Also checks the options of the monitoring session.
    #[tokio::test]
    async fn logins_and_their_refusals() {
        let refusal = |code: &str| {
            let fields = format!("SFATAL\0C{code}\0Mno\0\0");
            let length = u32::try_from(fields.len() + 4).unwrap();
            [&b"E"[..], &length.to_be_bytes()[..], fields.as_bytes()].concat()
        };
        // The login succeeded, and the server waits for a query.
        let welcome = b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I".to_vec();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut settings =
            PostgresSettings::new("a", "s", "/d", listener.local_addr().unwrap().port());
        settings.database = "app".into();
        settings.superuser.username = Some("boss".into());
        let answers = [refusal("57P03"), refusal("28000"), refusal("P0001"), welcome];
        let server = hathi_tasks::spawn(answer_logins(listener, answers));
        let target = ConnectTarget { host: "127.0.0.1".into(), ..settings.monitoring_target() };
        let by = Deadline::in_ms(60_000);
        let starting = Session::open(&target, by).await.err().unwrap();
        assert!(matches!(starting, SqlError::Rejecting(_)), "{starting}");
        let refused = Session::open(&target, by).await.err().unwrap();
        assert_eq!(refused.code(), Some("28000"));
        let past_the_trigger = Session::open(&target, by).await;
        assert!(past_the_trigger.is_ok(), "{:?}", past_the_trigger.err());
        let startups = server.await.unwrap();
        let without_triggers = startups.each_ref().map(|it| it.contains("event_triggers=off"));
        assert_eq!(without_triggers, [false, false, false, true]);
        for part in [
            "user\0boss\0",
            "database\0app\0",
            "application_name\0hathi\0",
            "-c statement_timeout=2000 ",
            "-c search_path=pg_catalog ",
            "-c pg_stat_statements.track=none ",
        ] {
            assert!(startups.iter().all(|it| it.contains(part)), "{part:?}: {startups:?}");
        }
    }
}

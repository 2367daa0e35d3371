//! Sends requests over as many connections as it takes, and provides the barrier before a read for a
//! decision.

use crate::session::Session;
use crate::store::{ZooKeeperStore, text};
use hathi_dcs::{DcsError, Deadline, boottime};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use zookeeper_client::{CheckWriteError, Error, Stat};

/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Kind of an error, by what the call does about it.
enum ErrorKind {
    /// The store answered: the node does not meet the request's condition.
    ConditionFailed,
    /// It is unknown whether the request was carried out. The next connection may tell.
    Retry,
    /// The rights or the credentials are not sufficient.
    Refused,
    /// The request itself is wrong, or the server is too old.
    Permanent,
}

fn classify(error: &Error) -> ErrorKind {
    match error {
        Error::NoNode | Error::NodeExists | Error::BadVersion | Error::NotEmpty => {
            ErrorKind::ConditionFailed
        }
        Error::NoAuth | Error::AuthFailed => ErrorKind::Refused,
        Error::InvalidAcl
        | Error::BadArguments(_)
        | Error::MarshallingError
        | Error::NoChildrenForEphemerals
        | Error::Unimplemented
        | Error::QuotaExceeded => ErrorKind::Permanent,
        _ => ErrorKind::Retry,
    }
}

impl ZooKeeperStore {
    /// Runs the steps on a session until the store has answered them or `by` has passed. The steps begin
    /// again if the connection or the session was lost meanwhile. The outer error proves nothing about the
    /// keys, the inner one is the store's answer.
    pub(crate) async fn call<T, F>(
        &self,
        by: Deadline,
        steps: impl Fn(Arc<Session>) -> F + Send,
    ) -> Result<Result<T, Error>, DcsError>
    where
        F: Future<Output = Result<T, Error>> + Send,
    {
        let started_at = boottime();
        let mut last = "no time to ask".to_owned();
        loop {
            let unreachable = |why: &str| {
                DcsError::unreachable(self.sessions.store(), boottime().since(started_at), why)
            };
            if by.left().is_zero() {
                return Err(unreachable(&last));
            }
            let session = self.sessions.get(by).await?;
            let answer = async {
                tokio::select! {
                    biased;
                    answer = steps(session.clone()) => answer,
                    () = session.wait_until_disconnected() => Err(Error::ConnectionLoss),
                }
            };
            match timeout(by.left(), answer).await {
                Err(_elapsed) => return Err(unreachable("no answer in time")),
                Ok(Ok(value)) => return Ok(Ok(value)),
                Ok(Err(error)) => match classify(&error) {
                    ErrorKind::ConditionFailed => return Ok(Err(error)),
                    ErrorKind::Refused if self.sessions.retire_if_outdated(&session) => {
                        last = error.to_string();
                    }
                    ErrorKind::Refused if matches!(error, Error::AuthFailed) => {
                        return Err(self.sessions.refused());
                    }
                    ErrorKind::Refused => {
                        let why = error.to_string();
                        return Err(DcsError::Refused { store: self.sessions.store(), why });
                    }
                    ErrorKind::Permanent => {
                        return Err(DcsError::not_retriable(self.sessions.store(), error));
                    }
                    ErrorKind::Retry => last = error.to_string(),
                },
            }
            tokio::time::sleep(RETRY_PAUSE.min(by.left())).await;
        }
    }

    /// Sends a write that changes nothing, but that a majority must accept. Requests of one session are
    /// answered in order, so the answer to a later request shows the state at the time of the barrier, or a
    /// later one. The barrier also proves that the session exists, as far as the leading server knows. (A
    /// `sync` proves neither.)
    ///
    /// The request is sent by this call, not when its answer is awaited.
    pub(crate) fn barrier<'s>(
        &self,
        session: &'s Session,
    ) -> Result<impl Future<Output = Result<(), Error>> + Send + use<'s>, Error> {
        let sent = session.client.new_check_writer(&self.root, None)?.commit();
        Ok(async move {
            match sent.await {
                Err(CheckWriteError::RequestFailed { source }) => Err(source),
                // The cluster's node may be missing: a refusal is the majority's answer, too.
                Ok(_) | Err(_) => Ok(()),
            }
        })
    }

    /// Reads the current state of one node.
    pub(crate) async fn read_node(
        &self,
        session: &Session,
        name: &str,
    ) -> Result<Option<(String, Stat)>, Error> {
        let barrier = self.barrier(session)?;
        let read = session.client.get_data(&self.path(name));
        barrier.await?;
        match read.await {
            Ok((data, stat)) => Ok(Some((text(data), stat))),
            Err(Error::NoNode) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

//! Classifies the client library's errors by what a call does about them.

use etcd_client::Error;
use std::error::Error as _;
use tonic::Code;

/// Kind of an error, by what a call does about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    /// Send the request to another endpoint.
    OtherEndpoint,
    /// Send the request to the same endpoint again, later.
    Later,
    /// Log in again, and send the request again.
    Login,
    /// Authentication is off on the server: connect without a login, and send the request again.
    NoLogin,
    /// The lease does not exist (any more).
    LeaseGone,
    /// Wrong name or password.
    Refused,
    /// Trying again will not help soon. The error proves nothing about the lock.
    Permanent,
    /// The database is over its quota: writes fail until an operator clears the alarm. Keepalives and deletions
    /// still work, so the lock survives as long as its lease does.
    NoSpace,
    /// The request itself is wrong.
    Wrong,
}

pub(crate) fn classify(error: &Error) -> ErrorKind {
    match error {
        Error::GRpcStatus(status) => classify_status(status.code(), status.message()),
        Error::LeaseKeepAliveError(_) => ErrorKind::LeaseGone,
        Error::IoError(_)
        | Error::TransportError(_)
        | Error::WatchError(_)
        | Error::EndpointError(_)
        | Error::Internal(_) => ErrorKind::OtherEndpoint,
        Error::InvalidArgs(_)
        | Error::InvalidUri(_)
        | Error::Utf8Error(_)
        | Error::ElectError(_)
        | Error::InvalidMetadataValue(_)
        | Error::EndpointsNotManaged => ErrorKind::Wrong,
    }
}

/// Classifies a gRPC status. etcd uses one code for several errors, so this function, and only this one,
/// reads their texts.
pub(crate) fn classify_status(status: Code, text: &str) -> ErrorKind {
    if text.contains("invalid auth token") {
        return ErrorKind::Login;
    }
    match status {
        Code::Unavailable
        | Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Unknown
        | Code::Internal => ErrorKind::OtherEndpoint,
        Code::Unauthenticated | Code::PermissionDenied => ErrorKind::Login,
        Code::InvalidArgument if text.contains("user name is empty") => ErrorKind::Login,
        Code::InvalidArgument if text.contains("auth store is old") => ErrorKind::Login,
        Code::InvalidArgument if text.contains("authentication failed") => ErrorKind::Refused,
        Code::InvalidArgument if text.contains("user name not found") => ErrorKind::Refused,
        Code::InvalidArgument => ErrorKind::Wrong,
        Code::NotFound if text.contains("lease not found") => ErrorKind::LeaseGone,
        Code::FailedPrecondition if text.contains("authentication is not enabled") => {
            ErrorKind::NoLogin
        }
        Code::FailedPrecondition => ErrorKind::Later,
        Code::ResourceExhausted if text.contains("too many requests") => ErrorKind::Later,
        Code::ResourceExhausted if text.contains("too large") => ErrorKind::Wrong,
        Code::ResourceExhausted if text.contains("space exceeded") => ErrorKind::NoSpace,
        _ => ErrorKind::Permanent,
    }
}

/// The text of the error and of all its causes. The outermost text alone is often "service error".
pub(crate) fn describe_error(error: &Error) -> String {
    let mut text = match error {
        Error::GRpcStatus(status) => format!("{:?}: {}", status.code(), status.message()),
        other => other.to_string(),
    };
    let mut source = match error {
        Error::GRpcStatus(status) => status.source(),
        Error::TransportError(transport) => transport.source(),
        other => other.source(),
    };
    while let Some(inner) = source {
        let inner_text = inner.to_string();
        if !text.contains(&inner_text) {
            text.push_str(": ");
            text.push_str(&inner_text);
        }
        source = inner.source();
    }
    text
}

/// True if no byte of the request can have reached the server.
pub(crate) fn never_sent(text: &str) -> bool {
    text.contains("tcp connect error") || text.contains("Connection refused")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No error of etcd becomes a statement about the lock.
    #[test]
    fn each_status_has_one_answer() {
        for (status, text, expected) in [
            (14, "etcdserver: no leader", ErrorKind::OtherEndpoint),
            (14, "etcdserver: request timed out", ErrorKind::OtherEndpoint),
            (2, "not a primary lessor", ErrorKind::OtherEndpoint),
            (2, "etcdserver: invalid auth token", ErrorKind::Login),
            (4, "context deadline exceeded", ErrorKind::OtherEndpoint),
            (9, "etcdserver: not capable", ErrorKind::Later),
            (9, "etcdserver: authentication is not enabled", ErrorKind::NoLogin),
            (5, "etcdserver: requested lease not found", ErrorKind::LeaseGone),
            (16, "etcdserver: invalid auth token", ErrorKind::Login),
            (3, "etcdserver: user name is empty", ErrorKind::Login),
            (3, "etcdserver: revision of auth store is old", ErrorKind::Login),
            (7, "etcdserver: permission denied", ErrorKind::Login),
            (
                3,
                "etcdserver: authentication failed, invalid user ID or password",
                ErrorKind::Refused,
            ),
            (3, "etcdserver: request is too large", ErrorKind::Wrong),
            (8, "etcdserver: mvcc: database space exceeded", ErrorKind::NoSpace),
            (8, "etcdserver: too many requests", ErrorKind::Later),
            (15, "etcdserver: corrupt cluster", ErrorKind::Permanent),
        ] {
            assert_eq!(classify_status(Code::from_i32(status), text), expected, "{status} {text}");
        }
    }
}

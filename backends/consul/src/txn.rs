//! Transactions: a list of conditions and writes that is carried out completely or not at all.

use crate::http::{ConsulRequest, ConsulResponse, is_session_error};
use crate::store::ConsulStore;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hathi_dcs::{DcsError, Deadline};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// One condition or write of a transaction.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct TxnOperation {
    verb: &'static str,
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<String>,
}

impl TxnOperation {
    fn new(verb: &'static str, key: String) -> Self {
        Self { verb, key, value: None, index: None, session: None }
    }

    fn with_value(self, value: &str) -> Self {
        Self { value: Some(STANDARD.encode(value)), ..self }
    }

    pub fn set(key: String, value: &str) -> Self {
        Self::new("set", key).with_value(value)
    }

    /// Writes the key if it has this index; 0: only if the key does not exist.
    pub fn cas(key: String, value: &str, index: u64) -> Self {
        Self { index: Some(index), ..Self::new("cas", key).with_value(value) }
    }

    /// Writes the key and binds it to the session. Fails if another session holds the key.
    pub fn lock(key: String, value: &str, session: &str) -> Self {
        Self { session: Some(session.into()), ..Self::new("lock", key).with_value(value) }
    }

    pub fn unlock(key: String, value: &str, session: &str) -> Self {
        Self { session: Some(session.into()), ..Self::new("unlock", key).with_value(value) }
    }

    pub fn delete(key: String) -> Self {
        Self::new("delete", key)
    }

    pub fn delete_tree(prefix: String) -> Self {
        Self::new("delete-tree", prefix)
    }

    pub fn absent(key: String) -> Self {
        Self::new("check-not-exists", key)
    }

    /// Requires that the key exists with exactly this version.
    pub fn unchanged(key: String, index: u64) -> Self {
        Self { index: Some(index), ..Self::new("check-index", key) }
    }
}

/// Result of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TxnResult {
    /// Carried out. Holds the index of its writes; 0 if it only deleted.
    Committed { index: u64 },
    /// A condition was not met. `was_retried`: an earlier attempt may have been carried out.
    Refused { was_retried: bool },
    /// A session in the transaction does not exist (any more).
    SessionGone,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TxnReply {
    #[serde(default)]
    results: Option<Vec<TxnReplyLine>>,
    #[serde(default)]
    errors: Option<Vec<TxnError>>,
}

#[derive(Deserialize)]
struct TxnReplyLine {
    #[serde(rename = "KV")]
    kv: Option<WrittenKey>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct WrittenKey {
    #[serde(default)]
    modify_index: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TxnError {
    #[serde(default)]
    what: String,
}

impl ConsulStore {
    /// Runs the operations as one transaction: all of them, or none.
    pub(crate) async fn txn(
        &self,
        by: Deadline,
        ops: &[TxnOperation],
    ) -> Result<TxnResult, DcsError> {
        let body = Value::from_iter(ops.iter().map(|op| json!({"KV": op}))).to_string();
        let path = format!("/v1/txn?{}", self.agents.dc().trim_start_matches('&'));
        let response = self.agents.call(by, &ConsulRequest::put(path, body)).await?;
        let result = parse_result(&response)?;
        if let TxnResult::Committed { index } = result {
            self.record_write(index);
        }
        Ok(result)
    }
}

fn unexpected_answer(why: &dyn std::fmt::Display) -> DcsError {
    DcsError::unreachable("consul", 0, format!("an invalid answer: {why}"))
}

fn parse_result(response: &ConsulResponse) -> Result<TxnResult, DcsError> {
    if is_session_error(&String::from_utf8_lossy(&response.body)) {
        return Ok(TxnResult::SessionGone);
    }
    let reply: TxnReply =
        serde_json::from_slice(&response.body).map_err(|why| unexpected_answer(&why))?;
    match response.status.as_u16() {
        200 => {
            let written = reply.results.into_iter().flatten().filter_map(|line| line.kv);
            let index = written.map(|kv| kv.modify_index).max().unwrap_or(0);
            Ok(TxnResult::Committed { index })
        }
        409 => {
            for error in reply.errors.into_iter().flatten() {
                // This proves nothing about the key, because the token has no right to read it.
                if error.what.contains("Permission denied") {
                    return Err(DcsError::Refused { store: "consul".into(), why: error.what });
                }
                tracing::trace!("consul refused a transaction: {}", error.what);
            }
            Ok(TxnResult::Refused { was_retried: response.was_retried })
        }
        other => Err(unexpected_answer(&format!("status {other}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use http::StatusCode;

    fn response(status: u16, text: &'static str) -> ConsulResponse {
        let status = StatusCode::from_u16(status).unwrap();
        ConsulResponse {
            status,
            index: 0,
            body: Bytes::from_static(text.as_bytes()),
            was_retried: true,
        }
    }

    #[test]
    fn answers_of_consul_are_parsed() {
        let op = TxnOperation::lock("service/b/leader".into(), "a", "s-1");
        let wire = json!([{"KV": op}]).to_string();
        let expected =
            r#"[{"KV":{"Verb":"lock","Key":"service/b/leader","Value":"YQ==","Session":"s-1"}}]"#;
        assert_eq!(wire, expected);
        let committed =
            r#"{"Results":[{"KV":{"Key":"k","ModifyIndex":18,"CreateIndex":14}}],"Errors":null}"#;
        assert_eq!(
            parse_result(&response(200, committed)).unwrap(),
            TxnResult::Committed { index: 18 }
        );
        let nothing = r#"{"Results":[],"Errors":null}"#;
        assert_eq!(
            parse_result(&response(200, nothing)).unwrap(),
            TxnResult::Committed { index: 0 }
        );
        let refused = r#"{"Results":null,"Errors":[{"OpIndex":0,"What":"key \"k\" exists"}]}"#;
        assert_eq!(
            parse_result(&response(409, refused)).unwrap(),
            TxnResult::Refused { was_retried: true }
        );
        let gone = r#"{"Results":null,"Errors":[{"OpIndex":0,"What":"invalid session \"x\""}]}"#;
        assert_eq!(parse_result(&response(409, gone)).unwrap(), TxnResult::SessionGone);
        let denied = r#"{"Results":null,"Errors":[{"OpIndex":0,"What":"Permission denied"}]}"#;
        assert!(matches!(parse_result(&response(409, denied)), Err(DcsError::Refused { .. })));
        assert!(parse_result(&response(200, "<html>")).is_err());
    }
}

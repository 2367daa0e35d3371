//! The requests of the v2 API, and the meaning of its answers.

use hathi_dcs::DcsError;
use http::{Method, Response};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use serde::Deserialize;

/// Characters that are escaped in a path, a query and a form.
const ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'/');

/// etcd's numbers for its errors.
mod code {
    pub const KEY_NOT_FOUND: u32 = 100;
    pub const COMPARE_FAILED: u32 = 101;
    pub const KEY_EXISTS: u32 = 105;
}

const NO_V2_API: &str = "it does not serve the v2 API, which the section etcd means: etcd 3.4 and 3.5 need \
     --enable-v2, and 3.6 has none; for the v3 API, write etcd3";

fn escape(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, ESCAPED)
}

/// Returns a directory as etcd spells it in its answers, with a slash at both ends. With another spelling, no key of an
/// answer would have the prefix, and the cluster would look empty.
pub(super) fn clean_directory(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    parts.iter().fold("/".to_owned(), |clean, part| clean + part + "/")
}

/// One request, as it is sent to any of the servers.
pub(super) struct KeyRequest {
    pub method: Method,
    /// Path with query.
    pub path: String,
    pub form: String,
}

impl KeyRequest {
    fn new(method: Method, key: &str, query: &str) -> Self {
        Self { method, path: format!("/v2/keys{}?{query}", escape(key)), form: String::new() }
    }

    /// Without `quorum` a server answers from its own copy, however old that is.
    pub fn read(key: &str) -> Self {
        Self::new(Method::GET, key, "recursive=true&quorum=true")
    }

    /// Waits for the first change in a directory after this index.
    pub fn next_change(directory: &str, index: i64) -> Self {
        let query = format!("recursive=true&wait=true&waitIndex={}", index.saturating_add(1));
        Self::new(Method::GET, directory, &query)
    }

    /// Writes a key that expires after `ttl` seconds, or never.
    pub fn put(key: &str, value: &str, ttl: Option<u32>, condition: &Condition) -> Self {
        let ttl = ttl.map(|ttl| format!("&ttl={ttl}")).unwrap_or_default();
        let form = format!("value={}{ttl}", escape(value));
        Self { form, ..Self::new(Method::PUT, key, &condition.query()) }
    }

    pub fn delete(key: &str, condition: &Condition) -> Self {
        Self::new(Method::DELETE, key, &condition.query())
    }

    pub fn delete_directory(directory: &str) -> Self {
        Self::new(Method::DELETE, directory, "recursive=true")
    }

    /// Asks for the client URLs of all servers.
    pub fn machines() -> Self {
        Self { method: Method::GET, path: "/v2/machines".to_owned(), form: String::new() }
    }
}

/// The state of a key in which a write takes effect.
pub(super) enum Condition {
    None,
    Absent,
    /// The key was last written at this index. It must not be 0, which etcd takes for no condition.
    Index(u64),
    /// As `Index`, and the key has this value: after a restore of etcd, indexes are given out again.
    Unchanged(i64, String),
}

impl Condition {
    fn query(&self) -> String {
        match self {
            Self::None => String::new(),
            Self::Absent => "prevExist=false".to_owned(),
            Self::Index(index) => format!("prevIndex={index}"),
            // etcd refuses to compare with the empty value.
            Self::Unchanged(index, value) if value.is_empty() => format!("prevIndex={index}"),
            Self::Unchanged(index, value) => {
                format!("prevIndex={index}&prevValue={}", escape(value))
            }
        }
    }
}

/// A key or a directory.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Node {
    pub key: String,
    /// `None` for a directory, and for a key that was deleted or has expired.
    pub value: Option<String>,
    #[serde(default)]
    pub dir: bool,
    #[serde(default)]
    pub nodes: Vec<Node>,
    /// A compare-and-set keeps this index; a write without a condition does not.
    pub created_index: i64,
    pub modified_index: i64,
}

impl Node {
    pub fn has_value(&self, value: &str) -> bool {
        self.value.as_deref() == Some(value)
    }

    /// The condition that the key is still as it is here.
    pub fn unchanged(&self) -> Condition {
        Condition::Unchanged(self.modified_index, self.value.clone().unwrap_or_default())
    }
}

/// An answer of a healthy etcd.
#[derive(Debug)]
pub(super) struct Answer {
    /// `None`: the key is absent, or the condition was not met.
    pub node: Option<Node>,
    /// The index of the whole store at the time of the answer.
    pub index: i64,
    /// The call has sent the request more than once, so another attempt may have been carried out.
    pub was_retried: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Body {
    node: Option<Node>,
    error_code: Option<u32>,
    message: String,
    cause: String,
}

/// Classifies a response of the server `url`. Only etcd's own code says that a key is absent: a server without the v2
/// API answers 404, too.
pub(super) fn classify(url: &str, response: &Response<Vec<u8>>) -> Result<Answer, DcsError> {
    let Body { node, error_code, message, cause } =
        serde_json::from_slice(response.body()).unwrap_or_default();
    let index = response.headers().get("X-Etcd-Index");
    let index = index.and_then(|index| index.to_str().ok()?.parse().ok());
    let (store, status) = (url.to_owned(), response.status());
    let why = match error_code {
        Some(_) => format!("{message} ({cause})"),
        None => format!("status {status} without an answer of the v2 API"),
    };
    match (status.as_u16(), error_code, index) {
        (200 | 201, None, Some(index)) if node.is_some() => {
            Ok(Answer { node, index, was_retried: false })
        }
        (_, Some(code::KEY_NOT_FOUND | code::COMPARE_FAILED | code::KEY_EXISTS), Some(index)) => {
            Ok(Answer { node: None, index, was_retried: false })
        }
        (401, ..) => Err(DcsError::Refused { store, why }),
        (404, None, _) => Err(DcsError::NotRetriable { store, why: NO_V2_API.to_owned() }),
        (400..=499, Some(_), _) => Err(DcsError::NotRetriable { store, why }),
        // An election, or a time limit of the server: the request may have been carried out.
        _ => Err(DcsError::unreachable(store, 0, why)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_values_are_escaped() {
        let condition = Condition::Unchanged(7, "a&b".into());
        let request = KeyRequest::put("/s/a b?/é", "x=1;+%", Some(30), &condition);
        assert_eq!(request.path, "/v2/keys/s/a%20b%3F/%C3%A9?prevIndex=7&prevValue=a%26b");
        assert_eq!(request.form, "value=x%3D1%3B%2B%25&ttl=30");
        assert_eq!(clean_directory("/a//b/./c/../d/"), "/a/b/d/");
    }

    /// Only etcd's own words say something about a key.
    #[test]
    fn answers_are_sorted_by_what_the_caller_can_do() {
        let node = r#"{"node":{"key":"/k","value":"","createdIndex":1,"modifiedIndex":2}}"#;
        for (status, body, expected) in [
            (200, node, "node"),
            (404, r#"{"errorCode":100}"#, "no node"),
            (412, r#"{"errorCode":101}"#, "no node"),
            (412, r#"{"errorCode":105}"#, "no node"),
            (401, r#"{"errorCode":110}"#, "refused"),
            (403, r#"{"errorCode":102}"#, "not retriable"),
            (404, "404 page not found", "not retriable"),
            (500, r#"{"errorCode":300}"#, "unreachable"),
            (503, "<html>", "unreachable"),
            (200, "", "unreachable"),
            (200, "{}", "unreachable"),
            (200, &node[..30], "unreachable"),
        ] {
            let response = Response::builder().status(status).header("X-Etcd-Index", "9");
            let actual = match classify("h", &response.body(body.into()).unwrap()) {
                Ok(Answer { node: Some(_), index: 9, .. }) => "node",
                Ok(Answer { node: None, index: 9, .. }) => "no node",
                Err(DcsError::Refused { .. }) => "refused",
                Err(DcsError::NotRetriable { .. }) => "not retriable",
                Err(DcsError::Unreachable { .. }) => "unreachable",
                other => panic!("{other:?}"),
            };
            assert_eq!(actual, expected, "{status} {body}");
        }
    }
}

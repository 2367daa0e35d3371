//! Requests that read: GET, HEAD and OPTIONS share every route.

use crate::context::ApiContext;
use crate::render::response;
use crate::routes::caller::{Caller, caller};
use bytes::Bytes;
use http::Method;
use percent_encoding::percent_decode;
use std::collections::HashSet;
use warp::filters::BoxedFilter;
use warp::path::FullPath;
use warp::reply::Response;
use warp::{Filter, Rejection};

/// A request that changes nothing.
#[derive(Clone, Debug)]
pub struct ReadRequest {
    /// GET, HEAD or OPTIONS. Only a GET gets a body.
    pub method: Method,
    /// The path as sent, without the query. Several leading slashes count as one; escapes are kept.
    pub path: String,
    pub query: Query,
}

/// Returns what lies between the first two slashes.
fn first_segment(path: &str) -> &str {
    path.trim_start_matches('/').split('/').next().unwrap_or_default()
}

// The only endpoint of two segments. Whatever else stands below `/switchover` is `/switchover` itself.
pub use hathi_rest::traffic::PAUSED_ENDPOINT;

/// Returns the endpoint of a request that changes something.
fn write_endpoint(path: &str) -> &str {
    let endpoint = path.trim_start_matches('/');
    if endpoint == PAUSED_ENDPOINT { endpoint } else { first_segment(path) }
}

/// Accepts GET, HEAD and OPTIONS if `accepts_segment` accepts the first segment of the path. Every route is
/// tried in turn, so the request is parsed only after the route is known to match.
pub fn readable(
    accepts_segment: impl Fn(&str) -> bool + Clone + Send + Sync + 'static,
) -> BoxedFilter<(ReadRequest,)> {
    warp::method()
        .and(warp::path::full())
        .and_then(move |method: Method, path: FullPath| {
            let is_match = is_readable(&method) && accepts_segment(first_segment(path.as_str()));
            std::future::ready(if is_match {
                Ok::<_, Rejection>((method, path))
            } else {
                Err(warp::reject::not_found())
            })
        })
        .untuple_one()
        .and(warp::query::raw().or(warp::any().map(String::new)).unify())
        .map(|method: Method, path: FullPath, query: String| {
            let path = collapse_leading_slashes(path.as_str()).to_owned();
            ReadRequest { method, path, query: Query::parse(&query) }
        })
        .boxed()
}

/// Accepts GET, HEAD and OPTIONS on paths that begin with this segment.
pub fn read_requests_under(segment: &'static str) -> BoxedFilter<(ReadRequest,)> {
    readable(move |first| first == segment)
}

/// Builds a route that reads: `handler` answers the paths that begin with `segment`, without waiting.
pub fn get(
    context: &ApiContext,
    segment: &'static str,
    handler: fn(&ApiContext, &ReadRequest) -> Response,
) -> BoxedFilter<(Response,)> {
    let context = context.clone();
    let respond = move |request: ReadRequest| {
        response::for_method(&request.method, handler(&context, &request))
    };
    read_requests_under(segment).map(respond).boxed()
}

/// As [`get`], for an answer that depends on the client.
pub fn get_for_caller<F: Future<Output = Response> + Send + 'static>(
    context: &ApiContext,
    segment: &'static str,
    handler: fn(ApiContext, ReadRequest, Caller) -> F,
) -> BoxedFilter<(Response,)> {
    let context = context.clone();
    let respond = move |request: ReadRequest, caller: Caller| {
        let (method, answer) = (request.method.clone(), handler(context.clone(), request, caller));
        async move { response::for_method(&method, answer.await) }
    };
    read_requests_under(segment).and(caller()).then(respond).boxed()
}

/// Accepts this method on this endpoint: a first segment, or [`PAUSED_ENDPOINT`]. Extracts nothing from the
/// request.
pub fn writes(method: Method, endpoint: &'static str) -> BoxedFilter<()> {
    warp::method()
        .and(warp::path::full())
        .and_then(move |request_method: Method, path: FullPath| {
            let is_match = request_method == method && write_endpoint(path.as_str()) == endpoint;
            std::future::ready(if is_match { Ok(()) } else { Err(warp::reject::not_found()) })
        })
        .untuple_one()
        .boxed()
}

/// True for the methods that read: GET, HEAD and OPTIONS.
pub fn is_readable(method: &Method) -> bool {
    *method == Method::GET || *method == Method::HEAD || *method == Method::OPTIONS
}

/// `//x` is `/x`.
fn collapse_leading_slashes(path: &str) -> &str {
    let slashes = path.len() - path.trim_start_matches('/').len();
    &path[slashes.saturating_sub(1)..]
}

/// The query string as a form: the first of repeated keys that has a value wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query(Vec<(String, String)>);

impl Query {
    pub fn parse(raw: &str) -> Self {
        let pairs = raw.split('&').map(|part| part.split_once('=').unwrap_or((part, "")));
        let decode = |(key, value)| (decode_form_value(key), decode_form_value(value));
        let mut pairs: Vec<_> = pairs.map(decode).collect();
        pairs.sort_by_key(|(_, value)| value.is_empty());
        Self(pairs)
    }

    /// Returns the value of an option. An empty one counts as none.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.condition(key).filter(|value| !value.is_empty())
    }

    /// Returns the value of a condition. An empty one counts, because a check without the condition passes more.
    pub fn condition(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    /// Every key once, with its value as a condition.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut seen_keys = HashSet::new();
        self.0
            .iter()
            .filter(move |(key, _)| seen_keys.insert(key))
            .map(|(key, value)| (key.as_str(), value.as_str()))
    }
}

fn decode_form_value(text: &str) -> String {
    let spaced = Bytes::from(text.replace('+', " "));
    percent_decode(&spaced).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_query_is_a_form() {
        let query = Query::parse("lag=&lag=5&lag=6&tag_a+b=x%20y&&novalue&A=1;B=2&=e&tag_=v");
        assert_eq!(query.get("lag"), Some("5"));
        assert_eq!(query.get("tag_a b"), Some("x y"));
        assert_eq!(query.get("novalue"), None);
        assert_eq!(query.get("A"), Some("1;B=2"));
        assert_eq!(query.get("a"), None);
        assert_eq!(query.get(""), Some("e"));
        assert_eq!(query.iter().filter(|(key, _)| *key == "lag").count(), 1);
    }

    #[test]
    fn paths_are_kept_as_sent() {
        for (sent, kept) in
            [("/a", "/a"), ("//a//b", "/a//b"), ("/", "/"), ("///", "/"), ("*", "*")]
        {
            assert_eq!(collapse_leading_slashes(sent), kept);
        }
        for (path, segment) in [
            ("/patroni/", "patroni"),
            ("/liveness/x", "liveness"),
            ("/", ""),
            ("/%72eplica", "%72eplica"),
        ] {
            assert_eq!(first_segment(path), segment);
        }
    }

    proptest! {
        #[test]
        fn no_query_panics(raw in ".{0,60}") {
            let query = Query::parse(&raw);
            let _ = query.iter().count();
        }
    }
}

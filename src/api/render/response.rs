//! Constructors for all kinds of responses. As in Patroni there are three: a bare status, a normal answer, and an
//! error page.

use bytes::Bytes;
use hathi_rest::{SERVER_TIMING, python_json};
use http::header::{ACCEPT, CONNECTION, CONTENT_TYPE, HeaderMap, HeaderValue, WARNING};
use http::{Method, StatusCode};
use hyper::ext::ReasonPhrase;
use serde::Serialize;
use std::fmt::Write;
use std::time::Duration;
use warp::reply::Response;

use hathi_model::command::OperatorReply;
use hathi_model::handover::HandoverTimes;
use hathi_rest::reply::AnswerDocument;
use hathi_rest::traffic::SwitchoverSteps;

/// Marks an answer that carries the extra headers of the configuration.
#[derive(Clone, Copy, Debug)]
pub struct WithConfiguredHeaders;

/// Marks an answer whose connection keeps its place while there are others that wait for their client.
#[derive(Clone, Copy, Debug)]
pub enum ExemptFromEviction {
    /// The events of a router without a login.
    Stranger,
    /// The events or the pings of a client that has passed the access checks. It outlasts all readers, too.
    Trusted,
}

/// A JSON document that is already rendered.
pub fn json_bytes(status: StatusCode, body: Bytes) -> Response {
    with_content_type(status, HeaderValue::from_static("application/json"), body)
}

/// A value as JSON in Patroni's format.
pub fn json<T: Serialize + ?Sized>(status: StatusCode, value: &T) -> Response {
    json_bytes(status, Bytes::from(python_json::text(value)))
}

/// A sentence for people. Clients of this API expect `text/html`. A sentence may quote a client, a
/// member or the store, so one that a browser could take for markup is `text/plain`.
pub fn text(status: StatusCode, body: impl Into<Bytes>) -> Response {
    let body = body.into();
    let kind = if body.contains(&b'<') { "text/plain" } else { "text/html" };
    with_content_type(status, HeaderValue::from_static(kind), body)
}

/// Text for programs, as `text/plain`.
pub fn plain(status: StatusCode, body: impl Into<Bytes>) -> Response {
    with_content_type(status, HeaderValue::from_static("text/plain"), body.into())
}

/// Response to an operator's command. The sentence alone is the body, because scripts compare it;
/// the reasons are in `Warning` headers. [`negotiate_content`] puts both into the body for a
/// client that wants JSON.
pub fn command_response(reply: OperatorReply) -> Response {
    let status = StatusCode::from_u16(reply.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = text(status, reply.text.clone());
    add_warnings(&mut response, &reply.reasons);
    add_timing(&mut response, reply.times);
    response.extensions_mut().insert(reply);
    response
}

/// Converts the response to an operator's command into JSON if the client prefers that. Every other
/// response stays as it is.
pub fn negotiate_content(request_headers: &HeaderMap, mut response: Response) -> Response {
    let Some(reply) = response.extensions_mut().remove::<OperatorReply>() else { return response };
    if !prefers_json(request_headers) {
        return response;
    }
    let body = AnswerDocument {
        message: &reply.text,
        reasons: &reply.reasons,
        steps_ms: reply.times.map(SwitchoverSteps),
        without_writes_ms: reply.times.map(HandoverTimes::without_writes_ms),
    };
    let mut converted = json(response.status(), &body);
    add_warnings(&mut converted, &reply.reasons);
    add_timing(&mut converted, reply.times);
    converted
}

/// Adds the duration of each step of a switchover as the header `Server-Timing`, which browsers and
/// other tools know: `writes_stopped;dur=12, …`.
fn add_timing(response: &mut Response, times: Option<HandoverTimes>) {
    let Some(times) = times else { return };
    let steps: Vec<String> =
        times.steps().map(|(step, ms)| format!("{};dur={ms}", step.as_str())).collect();
    if let Ok(value) = HeaderValue::try_from(steps.join(", ")) {
        response.headers_mut().insert(SERVER_TIMING, value);
    }
}

/// True if the client prefers JSON to text. Many clients name both, or everything, without a
/// preference.
fn prefers_json(request_headers: &HeaderMap) -> bool {
    let (mut json, mut text) = (0.0_f32, 0.0_f32);
    let values = request_headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    for range in values.flat_map(|value| value.split(',')) {
        let mut parts = range.split(';').map(str::trim);
        let kind = parts.next().unwrap_or_default().to_ascii_lowercase();
        let weight =
            parts.find_map(|part| part.strip_prefix("q=")).map_or(Some(1.0), |q| q.parse().ok());
        let weight: f32 = weight.unwrap_or(0.0);
        match kind.as_str() {
            "application/json" => json = json.max(weight),
            "text/html" | "text/plain" | "text/*" | "*/*" => text = text.max(weight),
            _ => {}
        }
    }
    json > text
}

/// Maximum number of `Warning` headers in a response; the log contains all reasons.
const MAX_WARNINGS: usize = 8;

/// Adds the reasons as `Warning` headers.
pub fn add_warnings(response: &mut Response, reasons: &[String]) {
    for reason in reasons.iter().take(MAX_WARNINGS) {
        response.headers_mut().append(WARNING, warning_header(reason));
    }
}

/// Formats `299 hathi "text"`. Characters that a header cannot carry become question marks.
fn warning_header(text: &str) -> HeaderValue {
    let quoted: String = text
        .chars()
        .take(200)
        .map(|c| match c {
            '"' | '\\' => '\'',
            c if c.is_ascii() && !c.is_ascii_control() => c,
            _ => '?',
        })
        .collect();
    HeaderValue::try_from(format!("299 hathi \"{quoted}\""))
        .unwrap_or(HeaderValue::from_static("299 hathi \"see the log\""))
}

fn with_content_type(status: StatusCode, kind: HeaderValue, body: Bytes) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response.extensions_mut().insert(WithConfiguredHeaders);
    response
}

/// A response with nothing but the status.
pub fn status_only(status: StatusCode) -> Response {
    let mut response = Response::new(Bytes::new().into());
    *response.status_mut() = status;
    response
}

/// The error page, byte for byte as clients know it.
pub fn error_page(status: StatusCode) -> Response {
    error_page_with_cause(status, None)
}

/// The error page, with one more line if the status alone does not tell what is wrong.
pub fn error_page_with_cause(status: StatusCode, cause: Option<&str>) -> Response {
    error_page_with(status, status.canonical_reason().unwrap_or("Error"), cause)
}

/// The response to a method that is not supported.
pub fn unsupported_method(method: &Method) -> Response {
    // A method may be any token; it comes from the client and goes into HTML.
    let method = escape_html(method.as_str());
    let message = format!("Unsupported method ('{method}')");
    let mut response = error_page_with(StatusCode::NOT_IMPLEMENTED, &message, None);
    if let Ok(phrase) = ReasonPhrase::try_from(Bytes::from(message)) {
        response.extensions_mut().insert(phrase);
    }
    response
}

fn error_page_with(status: StatusCode, message: &str, cause: Option<&str>) -> Response {
    let code = status.as_u16();
    let why = status_explanation(status);
    let cause = cause.map(|cause| format!("        <p>Cause: {}.</p>\n", escape_html(cause)));
    let cause = cause.unwrap_or_default();
    let body = format!(
        "<!DOCTYPE HTML>\n<html lang=\"en\">\n    <head>\n        <meta charset=\"utf-8\">\n        \
         <title>Error response</title>\n    </head>\n    <body>\n        <h1>Error response</h1>\n        \
         <p>Error code: {code}</p>\n        <p>Message: {message}.</p>\n        \
         <p>Error code explanation: {code} - {why}.</p>\n{cause}    </body>\n</html>\n"
    );
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html;charset=utf-8"));
    response
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

fn status_explanation(status: StatusCode) -> &'static str {
    match status.as_u16() {
        400 => "Bad request syntax or unsupported method",
        408 => "Request timed out; try again later",
        409 => "Request conflict",
        411 => "Client must specify Content-Length",
        413 => "Entity is too large",
        414 => "URI is too long",
        422 => "Unprocessable request",
        501 => "Server does not support this operation",
        502 => "Invalid responses from another server/proxy",
        503 => "The server cannot process the request due to a high load",
        500 => "Server got itself in trouble",
        _ => "See the message",
    }
}

/// Adapts the response of GET to the method: OPTIONS keeps only the status.
pub fn for_method(method: &Method, response: Response) -> Response {
    if *method == Method::OPTIONS { status_only(response.status()) } else { response }
}

/// Interval of the keep-alive comments, and the longest delay after which an expired deadline is
/// reported.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Writes one event. The data is one line, because our JSON has no line breaks.
pub fn event(out: &mut String, name: &str, data: &str) {
    let _ = write!(out, "event: {name}\ndata: {data}\n\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_that_prefer_json_get_json() {
        for (accept, json) in [
            ("application/json", true),
            ("Application/JSON; q=0.4", true),
            ("application/json, */*;q=0.5", true),
            ("application/json, text/javascript, */*; q=0.01", true),
            ("*/*", false),
            ("application/json, text/plain, */*", false),
            ("text/html,application/xhtml+xml", false),
            ("application/json;q=0", false),
            ("", false),
        ] {
            let mut request_headers = HeaderMap::new();
            request_headers.insert(ACCEPT, HeaderValue::from_static(accept));
            assert_eq!(prefers_json(&request_headers), json, "{accept}");
        }
        assert!(!prefers_json(&HeaderMap::new()));
    }
}

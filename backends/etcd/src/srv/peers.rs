//! Asks members for the list of members at their peer ports: `GET /members`.
//!
//! The certificate there is not verified, as in Patroni. It belongs to the members, and clients need not know
//! the authority that signed it. The answer only shows where the servers are, as DNS itself does. A member
//! that demands a client certificate gets the configured one.

use crate::config::files;
use hathi_dcs::sections::EtcdSection;
use hathi_dcs::{Deadline, with_causes};
use hathi_tls::{ClientFiles, HttpsConnector, TlsClient, Verify};
use http::Uri;
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde::Deserialize;
use std::time::Duration;
use tokio::time::timeout;

/// Limit for an answer in bytes. One member needs some hundred.
const MAX_BODY_BYTES: usize = 1 << 20;
/// Longest time to wait for one member while there are others.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct EtcdMember {
    /// Absent until the member has started for the first time.
    #[serde(default, rename = "clientURLs")]
    client_urls: Vec<String>,
    #[serde(default)]
    is_learner: bool,
}

type HyperClient = Client<HttpsConnector, Empty<&'static [u8]>>;

/// Returns the client URLs of all members, from the first of these members that answers. The first URL is
/// chosen at random, because the members have no order of preference.
///
/// # Errors
/// The error of each member.
pub(super) async fn client_urls(
    config: &EtcdSection,
    base_urls: &[String],
    by: Deadline,
) -> Result<Vec<String>, String> {
    let client = client(config)?;
    let mut errors = Vec::new();
    for (base_url, others) in base_urls.iter().zip((0..base_urls.len()).rev()) {
        let share = by.left() / u32::try_from(others + 1).unwrap_or(u32::MAX);
        let member_timeout = if others == 0 { share } else { share.min(MEMBER_TIMEOUT) };
        let why = match timeout(member_timeout, query(&client, base_url)).await {
            Ok(Ok(body)) => match read(&body) {
                Ok(mut urls) => {
                    let first = fastrand::usize(..urls.len().max(1));
                    urls.rotate_left(first);
                    return Ok(urls);
                }
                Err(why) => why,
            },
            Ok(Err(why)) => why,
            Err(_elapsed) => "no answer".to_owned(),
        };
        errors.push(format!("{base_url}/members: {why}"));
    }
    Err(errors.join(", "))
}

/// Reads the client URLs from an answer; at least one.
fn read(body: &[u8]) -> Result<Vec<String>, String> {
    let members: Vec<EtcdMember> =
        serde_json::from_slice(body).map_err(|why| format!("no list of members ({why})"))?;
    let voters = members.into_iter().filter(|member| !member.is_learner);
    let urls: Vec<String> =
        voters.flat_map(|member| member.client_urls).filter_map(|url| usable(&url)).collect();
    if urls.is_empty() { Err("no member serves clients".to_owned()) } else { Ok(urls) }
}

/// Returns the URL if it is http or https with a host and a port. A Unix socket belongs to another machine.
pub(crate) fn usable(url: &str) -> Option<String> {
    let parsed: Uri = url.trim_end_matches('/').parse().ok()?;
    let over_http = matches!(parsed.scheme_str(), Some("http" | "https"));
    let authority = parsed.authority()?;
    let host = authority.host();
    let is_usable =
        over_http && !host.is_empty() && authority.port_u16().is_some_and(|port| port != 0);
    is_usable.then(|| format!("{}://{authority}", parsed.scheme_str().unwrap_or("http")))
}

async fn query(client: &HyperClient, base_url: &str) -> Result<Vec<u8>, String> {
    let url: Uri = format!("{base_url}/members").parse().map_err(|_| "no URL".to_owned())?;
    let answer = client.get(url).await.map_err(|why| with_causes(&why))?;
    let status = answer.status();
    if !status.is_success() {
        return Err(status.to_string());
    }
    let body = Limited::new(answer.into_body(), MAX_BODY_BYTES).collect().await;
    Ok(body.map_err(|why| why.to_string())?.to_bytes().to_vec())
}

fn client(config: &EtcdSection) -> Result<HyperClient, String> {
    let connector = HttpsConnector::new(HttpConnector::new(), tls(config)?);
    // Each server is asked once, so no connection is kept for a second request.
    Ok(Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build(connector))
}

fn tls(config: &EtcdSection) -> Result<TlsClient, String> {
    let configured = files(config, Verify::Nothing).client();
    // An unreadable file is reported by the connections that need it.
    let no_servers = ClientFiles { verify: Verify::Nothing, ..ClientFiles::default() };
    configured.or_else(|_| no_servers.client()).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_read() {
        let body = br#"[{"id":1,"peerURLs":["http://a:2380"],"name":"a","clientURLs":["http://a:2379/","unix://x:1"]},
            {"id":2,"peerURLs":["http://b:2380"],"name":"","extra":{}},
            {"id":3,"isLearner":true,"clientURLs":["http://c:2379"]},
            {"id":4,"clientURLs":["https://[::1]:2379","http://d","ftp://e:1","nonsense",""]}]"#;
        assert_eq!(read(body).expect("a list"), ["http://a:2379", "https://[::1]:2379"]);
        for (body, why) in [
            ("", "no list of members"),
            ("{}", "no list of members"),
            ("[]", "no member serves clients"),
            (r#"[{"clientURLs":[]}]"#, "no member serves clients"),
            (r#"[{"clientURLs":7}]"#, "no list of members"),
            ("404 page not found", "no list of members"),
        ] {
            let answer = read(body.as_bytes()).expect_err(body);
            assert!(answer.contains(why), "{body}: {answer}");
        }
    }
}

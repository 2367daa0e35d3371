//! The headers that every normal response carries.

use crate::render::response::WithConfiguredHeaders;
use hathi_config::{RestConfig, ServerTokens};
use hathi_model::settings::EMULATED_VERSION;
use http::header::{
    CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName, HeaderValue, SERVER, X_CONTENT_TYPE_OPTIONS,
};
use warp::reply::Response;

/// The content policy of all answers but the page `/ui`: a browser runs and loads nothing for them.
const ALLOW_NOTHING: &str = "default-src 'none'; sandbox";

/// The headers of one configuration.
#[derive(Clone, Debug)]
pub struct ResponseHeaders {
    server: HeaderValue,
    extra: Vec<(HeaderName, HeaderValue)>,
}

impl ResponseHeaders {
    /// Prepares the headers of this configuration.
    ///
    /// # Errors
    /// The header that HTTP cannot carry.
    pub fn new(config: &RestConfig) -> Result<Self, String> {
        let mut extra: Vec<(HeaderName, HeaderValue)> = Vec::new();
        let https = config.https_extra_headers.iter().filter(|_| config.certfile.is_some());
        for (name, value) in config.http_extra_headers.iter().chain(https) {
            let error = || format!("{name}: {value}");
            let name = HeaderName::try_from(name.as_str()).map_err(|_| error())?;
            let value = HeaderValue::try_from(value.as_str()).map_err(|_| error())?;
            extra.retain(|(earlier, _)| *earlier != name);
            extra.push((name, value));
        }
        // The two short forms are Patroni's, because an operator has asked for exactly those texts.
        let server = match config.server_tokens {
            ServerTokens::Original => concat!("hathi/", env!("CARGO_PKG_VERSION")).to_owned(),
            ServerTokens::ProductOnly => "Patroni".to_owned(),
            ServerTokens::Minimal => format!("Patroni/{EMULATED_VERSION}"),
        };
        let server = HeaderValue::try_from(server).map_err(|_| "Server".to_owned())?;
        Ok(Self { server, extra })
    }

    /// Adds the headers to a response. Bare responses stay bare, and error pages get no extra
    /// headers.
    pub fn apply(&self, response: &mut Response) {
        let is_normal = response.extensions_mut().remove::<WithConfiguredHeaders>().is_some();
        let headers = response.headers_mut();
        if !headers.contains_key(CONTENT_TYPE) {
            return;
        }
        let policy = headers.remove(CONTENT_SECURITY_POLICY);
        headers.insert(SERVER, self.server.clone());
        if is_normal {
            for (name, value) in &self.extra {
                headers.insert(name.clone(), value.clone());
            }
        }
        // A browser enforces all policies of an answer, so a configured one can only forbid more.
        headers.append(
            CONTENT_SECURITY_POLICY,
            policy.unwrap_or(HeaderValue::from_static(ALLOW_NOTHING)),
        );
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    }
}

//! The value of `--api-url`: `[scheme://][user:password@]host:port`.

use crate::outcome::CtlError;
use hathi_config::{BasicAuth, Secret};
use hathi_dcs::UrlParts;
use hathi_rest::client::endpoint;
use percent_encoding::percent_decode_str;

/// Returns `scheme://host:port`, and the login apart from it, so that no message shows the password.
///
/// # Errors
/// The text is no such URL.
pub fn parse(text: &str) -> Result<(String, Option<BasicAuth>), CtlError> {
    let UrlParts { scheme, login, hosts, tail } = UrlParts::with_raw_password(text);
    let shown = format!("{}://{hosts}{tail}", scheme.unwrap_or("http"));
    let Some(url) = endpoint(&shown, "") else {
        return Err(CtlError::Usage(format!("--api-url {shown}: http://host:port is expected")));
    };
    let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let login = login.map(|login| {
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        BasicAuth { username: decoded(user), password: Secret::new(decoded(password)) }
    });
    Ok((url.trim_end_matches('/').to_owned(), login))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_login_leaves_the_url() {
        for (text, url, password) in [
            ("db1:8008", "http://db1:8008", None),
            ("https://ops:a%3Ab@db1:8008/patroni", "https://db1:8008", Some("a:b")),
            ("ops:a/b@c@[::1]:8008", "http://[::1]:8008", Some("a/b@c")),
        ] {
            let (found, login) = parse(text).unwrap();
            assert_eq!(
                (found.as_str(), login.as_ref().map(|it| it.password.expose())),
                (url, password)
            );
        }
        assert!(!parse("http://ops:dummy@no host").unwrap_err().to_string().contains("dummy"));
    }
}

//! The client options that result from the section `etcd3` or `etcd`.

use etcd_client::ConnectOptions;
use hathi_dcs::sections::EtcdSection;
use hathi_tls::{ClientFiles, Verify};
use std::time::Duration;

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between pings. Only a watch waits on an idle connection. etcd treats pings more frequent than one
/// in 5 s as abuse and closes the connection.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(6);
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the client options for one endpoint. [`crate::tls`] adds those for https.
pub(crate) fn options(config: &EtcdSection, login: bool) -> ConnectOptions {
    let options = ConnectOptions::new()
        .with_connect_timeout(CONNECT_TIMEOUT)
        .with_keep_alive(PING_INTERVAL, PING_TIMEOUT)
        .with_require_leader(true);
    match config.user().filter(|_| login) {
        Some((name, password)) => options.with_user(name, password.expose()),
        None => options,
    }
}

/// Returns the certificates to trust and to present.
pub(crate) fn files(config: &EtcdSection, verify: Verify) -> ClientFiles<'_> {
    ClientFiles {
        verify,
        authorities: config.cacert.as_deref(),
        certificate: config.cert.as_deref(),
        key: config.key.as_deref(),
        ..ClientFiles::default()
    }
}

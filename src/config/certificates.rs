//! The files with certificates that the configuration names, for `hathi ctl doctor` and the agent.

use super::{Ctl, DcsSection, Local, Parameters, RestConfig, boolean};
use serde_json::Value;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

const DAY_SECONDS: u64 = 86_400;

/// True for a certificate that lives a week at most, which a program renews. `validity`: its first and its last second.
pub fn is_short_lived(validity: &RangeInclusive<u64>) -> bool {
    validity.end().saturating_sub(*validity.start()) <= 7 * DAY_SECONDS
}

/// True from 30 days before the end of a certificate, or in the last tenth of a short life. The times are seconds since 1970.
pub fn is_expiring(validity: &RangeInclusive<u64>, now: u64) -> bool {
    let life = validity.end().saturating_sub(*validity.start());
    let notice = if is_short_lived(validity) { life / 10 } else { 30 * DAY_SECONDS };
    now.saturating_add(notice) > *validity.end()
}

/// A file with certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFile {
    /// The first setting that names it.
    pub setting: String,
    pub path: PathBuf,
    /// It holds authorities. One that has ended does no harm as long as another one has replaced it.
    pub is_authority: bool,
    /// The agent's client or PostgreSQL goes on using the old content until the next reload.
    pub needs_reload: bool,
}

/// Adds a file, unless another setting has named it: `ctl`, for one, takes over the authorities of `restapi`.
fn add(files: &mut Vec<CertificateFile>, setting: &str, path: Option<&Path>, is_authority: bool) {
    let Some(path) = path else { return };
    let needs_reload = setting.starts_with("ctl.") || setting.starts_with("postgresql.parameters.");
    if let Some(file) = files.iter_mut().find(|file| file.path == path) {
        file.needs_reload |= needs_reload;
        return;
    }
    let (setting, path) = (setting.to_owned(), path.to_owned());
    files.push(CertificateFile { setting, path, is_authority, needs_reload });
}

/// Lists the files of the REST API, of its client and of the DCS, each once.
pub fn certificate_files(
    restapi: Option<&RestConfig>,
    ctl: &Ctl,
    dcs: Option<&DcsSection>,
) -> Vec<CertificateFile> {
    let mut files = Vec::new();
    if let Some(restapi) = restapi {
        add(&mut files, "restapi.certfile", restapi.certfile.as_deref(), false);
        add(&mut files, "restapi.cafile", restapi.cafile.as_deref(), true);
    }
    add(&mut files, "ctl.certfile", ctl.certfile.as_deref(), false);
    add(&mut files, "ctl.cacert", ctl.cacert.as_deref(), true);
    if let Some(dcs) = dcs {
        let (store, (authorities, own)) = (dcs.name(), dcs.certificate_files());
        add(&mut files, &format!("{store}.cert"), own, false);
        add(&mut files, &format!("{store}.cacert"), authorities, true);
    }
    files
}

/// Lists all files of a node: also those of its PostgreSQL, which has these parameters, and of the agent's logins.
pub fn node_certificate_files(local: &Local, parameters: &Parameters) -> Vec<CertificateFile> {
    let mut files = certificate_files(Some(&local.restapi), &local.ctl, Some(&local.dcs));
    let value_of = |name: &str| parameters.get(name).map(String::as_str);
    if value_of("ssl").and_then(|ssl| boolean(&Value::from(ssl))) == Some(true) {
        for (name, default, is_authority) in
            [("ssl_cert_file", Some("server.crt"), false), ("ssl_ca_file", None, true)]
        {
            let file = value_of(name).or(default).filter(|file| !file.is_empty());
            let path = file.map(|file| local.postgresql.data_dir.join(file));
            let setting = format!("postgresql.parameters.{name}");
            add(&mut files, &setting, path.as_deref(), is_authority);
        }
    }
    let users = &local.postgresql.authentication;
    for (user, login) in [
        ("superuser", &users.superuser),
        ("replication", &users.replication),
        ("rewind", &users.rewind),
    ] {
        for (option, value) in &login.options {
            if ["sslcert", "sslrootcert"].contains(option) {
                let setting = format!("postgresql.authentication.{user}.{option}");
                let path = Path::new(value.expose());
                add(&mut files, &setting, Some(path), *option == "sslrootcert");
            }
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ALL_STORES, Environment, load};

    #[test]
    fn a_node_has_the_certificates_of_its_server_and_its_logins() {
        let file = "scope: demo\nname: a\nrestapi: {listen: '127.0.0.1:8008'}\nctl: {cacert: /ca}\n\
                    etcd3: {host: 'h:2379', protocol: https, cacert: /ca, cert: /own}\n\
                    postgresql: {listen: '127.0.0.1:5432', connect_address: '127.0.0.1:5432', data_dir: /data, \
                    authentication: {superuser: {username: s, password: dummy}, \
                    replication: {username: r, password: dummy, sslcert: /login, sslrootcert: /ca}}}\n";
        let environment: Environment =
            [("PATRONI_CONFIGURATION".to_owned(), file.to_owned())].into_iter().collect();
        let (local, _) = load(None, &environment, ALL_STORES).expect("a good file");
        for (ssl, expected) in [
            ("off", ["/ca", "/own", "/login"].as_slice()),
            ("on", ["/ca", "/own", "/data/server.crt", "/login"].as_slice()),
        ] {
            let parameters = Parameters::from([("ssl".to_owned(), ssl.to_owned())]);
            let files = node_certificate_files(&local, &parameters);
            let paths: Vec<_> = files.iter().map(|file| file.path.to_str().unwrap()).collect();
            assert_eq!(paths, expected);
            assert!(files[0].needs_reload && !files[1].needs_reload);
        }
    }
}

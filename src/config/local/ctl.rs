//! The section `ctl`.

use super::restapi::{BasicAuth, RestConfig, login};
use crate::Secret;
use crate::reader::Reader;
use std::path::PathBuf;

/// The section `ctl`: how this node connects to the REST APIs of other members.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Ctl {
    /// `ctl.authentication`, else `restapi.authentication`.
    pub authentication: Option<BasicAuth>,
    /// `hathi ctl` does not verify the certificates of members. Agents do not read it.
    pub insecure: bool,
    /// `ctl.cacert`, else `restapi.cafile`.
    pub cacert: Option<PathBuf>,
    pub certfile: Option<PathBuf>,
    pub keyfile: Option<PathBuf>,
    pub keyfile_password: Option<Secret>,
}

/// Reads the section `ctl`. What it lacks is taken from `restapi`, if there is one.
pub fn read(section: &Reader<'_>, restapi: Option<&RestConfig>) -> Ctl {
    let own = login(section);
    let cacert = section.get("cacert").file();
    let (insecure, certfile) = (section.get("insecure").boolean(), section.get("certfile").file());
    // Patroni's daemon does not read the key either.
    let uses_tls = restapi.is_some_and(|restapi| restapi.certfile.is_some());
    if insecure == Some(false) && certfile.is_none() && uses_tls {
        section.get("insecure").warn(
            "only concerns the command line; agents verify the certificates of other members if \
             ctl.certfile is set, and not otherwise",
        );
    }
    Ctl {
        authentication: own.or_else(|| restapi?.authentication.clone()),
        insecure: section.get("insecure").flag(),
        cacert: cacert.or_else(|| restapi?.cafile.clone()),
        certfile,
        keyfile: section.get("keyfile").file(),
        keyfile_password: section.get("keyfile_password").secret(),
    }
}

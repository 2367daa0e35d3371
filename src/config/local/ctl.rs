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
    /// `hathi ctl` does not verify the certificates of members.
    pub insecure: bool,
    /// An agent verifies them.
    pub verifies_members: bool,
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
    // `restapi.cafile` is not enough, because it may be an authority for clients alone.
    let verifies_members = certfile.is_some() || (cacert.is_some() && insecure != Some(true));
    let uses_tls = restapi.is_some_and(|restapi| restapi.certfile.is_some());
    if insecure == Some(false) && !verifies_members && uses_tls {
        section.get("insecure").warn(
            "only concerns the command line; agents verify the certificates of other members if \
             ctl.cacert or ctl.certfile is set, and not otherwise",
        );
    }
    Ctl {
        authentication: own.or_else(|| restapi?.authentication.clone()),
        insecure: section.get("insecure").flag(),
        verifies_members,
        cacert: cacert.or_else(|| restapi?.cafile.clone()),
        certfile,
        keyfile: section.get("keyfile").file(),
        keyfile_password: section.get("keyfile_password").secret(),
    }
}

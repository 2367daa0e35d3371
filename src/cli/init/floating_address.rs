//! What `hathi init` and `hathi set-floating-address` both do for a floating address: its checks, and the file and the
//! service of its router.

use super::plan::{API_PORT, TlsFiles};
use super::questions::{NONE, is_plain_host};
use crate::cli::configuration_file;
use anyhow::{Context, anyhow, bail, ensure};
use hathi_config::{Address, python_text};
use hathi_ctl::console::Console;
use hathi_route::floating_address::{AddressError, check_subnet, check_unused};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The key in the node's file, and in that of the router.
pub const KEY: &str = "floating_address";
/// The host of `postgresql.listen` that includes an address which the machine gets later. The agent then connects to
/// `localhost`, which `samehost` of `pg_hba_members` admits, and for which `verify-ca` needs no name.
pub const ALL_ADDRESSES: &str = "*";
/// The number of the user `nobody`, and of its group, whose name differs between the distributions.
const NOBODY: u32 = 65534;

/// Reads an address, or `none`.
pub fn parse(text: &str) -> anyhow::Result<Option<IpAddr>> {
    let address = (text != NONE).then(|| text.parse::<IpAddr>()).transpose().ok();
    address.with_context(|| {
        format!("{text:?} is neither an IP address without a prefix length, such as 10.0.0.9, nor {NONE}")
    })
}

/// Checks that this machine could hold the address. If another machine answers for it, `may_be_held` tells whether that
/// can be a member; without `may_be_held` there is no probe.
pub async fn check(address: IpAddr, may_be_held: Option<&dyn Fn() -> bool>) -> anyhow::Result<()> {
    check_subnet(address).await.map_err(|why| anyhow!("{why}"))?;
    let Some(may_be_held) = may_be_held else { return Ok(()) };
    match check_unused(address).await {
        Ok(()) => {}
        Err(AddressError::NotPermitted { .. }) => Console::default().print_notice(format!(
            "warning: {address} was not probed, because that needs root; make sure that no other machine has it"
        )),
        Err(AddressError::InUse { .. }) if may_be_held() => {}
        Err(why) => bail!("{why}"),
    }
    Ok(())
}

/// Checks as [`check`] does for a first node, but accepts an answer from the machine of one of these members. The hardware
/// addresses show that, and no file or record of a member does.
pub async fn check_among(address: IpAddr, members: &[IpAddr]) -> anyhow::Result<()> {
    if let Err(AddressError::InUse { by: holder, .. }) = check_unused(address).await {
        for &member in members {
            if let Err(AddressError::InUse { by, .. }) = check_unused(member).await
                && by == holder
            {
                return check(address, None).await;
            }
        }
    }
    check(address, Some(&|| false)).await
}

/// What the router has to know of the agent on its machine. It has no secret, and comes from a file of the agent's user.
#[derive(Serialize, Deserialize)]
pub struct Agent {
    pub scope: String,
    url: String,
    cacert: Option<String>,
}

impl Agent {
    /// Takes it from the node's configuration.
    pub fn of(document: &Value) -> Self {
        let text = |pointer: &str| document.pointer(pointer).and_then(Value::as_str);
        let has_tls = text("/restapi/certfile").is_some();
        let address = text("/restapi/connect_address").or(text("/restapi/listen"));
        let cacert = text("/ctl/cacert").or(text("/restapi/cafile")).filter(|_| has_tls);
        let scheme = if has_tls { "https" } else { "http" };
        Self {
            scope: python_text(&document["scope"]),
            url: format!("{scheme}://{}", address.unwrap_or_default()),
            cacert: cacert.map(str::to_owned),
        }
    }

    /// Returns the file with which the router verifies the agent. Its name follows from that of the node's file, which root
    /// has chosen, so only root can let it lead elsewhere.
    fn authority(&self, node_file: &Path) -> anyhow::Result<Option<PathBuf>> {
        let Some(configured) = self.cacert.as_deref().map(Path::new) else { return Ok(None) };
        let usual = TlsFiles::beside(node_file).authority;
        let is_same = |real: PathBuf| configured.canonicalize().is_ok_and(|it| it == real);
        ensure!(
            configured == usual || usual.canonicalize().is_ok_and(is_same),
            "the router verifies the agent with {}, and the node's file names {configured:?}; if that is the right \
             authority, make the first a symbolic link to it, and run this command again",
            usual.display()
        );
        Ok(Some(usual))
    }

    /// Writes the router's file beside that of the node. It is not given to the agent's user, who must not choose what
    /// the router does with its capabilities.
    pub fn write_router_file(&self, node_file: &Path, address: IpAddr) -> anyhow::Result<()> {
        let text = self.router_text(node_file, address)?;
        configuration_file::replace_public(&router_file(node_file), &text, None)
    }

    pub fn router_text(&self, node_file: &Path, address: IpAddr) -> anyhow::Result<String> {
        // The router itself refuses an agent on another machine.
        let url = hathi_dcs::UrlParts::of(&self.url);
        ensure!(
            matches!((url.scheme, url.login, url.tail), (Some("http" | "https"), None, ""))
                && Address::parse(url.hosts, Some(API_PORT))
                    .is_some_and(|it| is_plain_host(&it.host)),
            "{:?} is not the address of an agent; correct restapi.connect_address in the node's file",
            self.url
        );
        let authority = self.authority(node_file)?;
        let ctl =
            authority.map(|file| format!("ctl: {{cacert: {}}}\n", json!(file.to_string_lossy())));
        Ok(format!(
            "# The router that gives this machine the floating address while it has the primary.\n\
             # `hathi set-floating-address` writes this file again.\n\
             scope: {}\nmembers: [{}]\n{}{KEY}: \"{address}\"\n",
            json!(self.scope),
            json!(self.url),
            ctl.unwrap_or_default(),
        ))
    }
}

pub fn router_file(node_file: &Path) -> PathBuf {
    node_file.with_extension("route.yml")
}

/// Returns the service of the router, for a node's file in `/etc/hathi`.
pub fn router_unit(node_file: &Path) -> String {
    format!("hathi-route@{}", node_file.file_stem().unwrap_or_default().display())
}

/// Prints the command that starts the router.
pub fn print_start_command(report: &super::Report, node_file: &Path, is_service: bool) {
    let command = if is_service {
        format!("systemctl enable --now --no-block {}", router_unit(node_file))
    } else {
        // Started by root, the router would become the agent's user, and lose its capabilities.
        let (user, group) = if hathi_process::owner::is_root() {
            (NOBODY, NOBODY)
        } else {
            (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw())
        };
        format!(
            "setpriv --reuid {user} --regid {group} --clear-groups --no-new-privs --inh-caps +net_admin,+net_raw \
             --ambient-caps +net_admin,+net_raw hathi route {}",
            shell_words::quote(&router_file(node_file).to_string_lossy())
        )
    };
    report.print_line(format!("\nStart the router of the floating address, as root:\n  {command}"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn the_value_is_an_address_or_none() {
        assert_eq!(parse("none").unwrap(), None);
        assert_eq!(parse("FD00:0::9").unwrap().unwrap().to_string(), "fd00::9");
        for wrong in ["10.0.0.9/24", "db.example.org", "10.1", ""] {
            let why = format!("{:#}", parse(wrong).unwrap_err());
            assert!(why.starts_with(&format!("{wrong:?} is neither")), "{why}");
        }
    }

    #[test]
    fn the_router_gets_its_own_agent_and_no_secret() {
        let dir = tempfile::tempdir().unwrap();
        let written = |restapi: Value| {
            let agent = Agent::of(&json!({"scope": "main", "restapi": restapi}));
            agent.write_router_file(&dir.path().join("a.yml"), "fd00::9".parse().unwrap()).unwrap();
            let file = dir.path().join("a.route.yml");
            assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o644);
            hathi_config::parse_yaml("", &std::fs::read_to_string(file).unwrap()).unwrap()
        };
        assert_eq!(
            written(json!({"listen": "[fd00::1]:8008", "authentication": {"password": "geheim"}})),
            json!({"scope": "main", "members": ["http://[fd00::1]:8008"], "floating_address": "fd00::9"})
        );
        let authority = dir.path().join("a.ca.crt");
        let with_tls = written(
            json!({"listen": "*:1", "connect_address": "a:1", "certfile": "/a.pem", "cafile": authority}),
        );
        assert_eq!(with_tls["members"], json!(["https://a:1"]));
        assert_eq!(with_tls["ctl"], json!({"cacert": authority}));
    }

    #[test]
    fn the_node_chooses_no_path_and_no_url_of_the_router() {
        let dir = tempfile::tempdir().unwrap();
        let (node_file, company) = (dir.path().join("a.yml"), dir.path().join("company.crt"));
        std::fs::write(&company, "").unwrap();
        let write = |restapi: &Value| {
            let agent = Agent::of(&json!({"scope": "main", "restapi": restapi}));
            agent.write_router_file(&node_file, "10.0.0.9".parse().unwrap())
        };
        let foreign = json!({"listen": "a:1", "certfile": "/a.pem", "cafile": company});
        for (restapi, expected) in [
            (&foreign, "symbolic link"),
            (&json!({"listen": "a:1/other?page"}), "not the address"),
            (&json!({"listen": "user@a:1"}), "not the address"),
            (&json!({"listen": "[::1%a/b]:1"}), "not the address"),
        ] {
            let why = write(restapi).unwrap_err().to_string();
            assert!(why.contains(expected) && !router_file(&node_file).exists(), "{why}");
        }
        std::os::unix::fs::symlink(&company, dir.path().join("a.ca.crt")).unwrap();
        write(&foreign).unwrap();
        let text = std::fs::read_to_string(router_file(&node_file)).unwrap();
        assert!(text.contains("a.ca.crt") && !text.contains("company"), "{text}");
    }

    #[test]
    fn the_unit_has_two_capabilities_and_a_user_of_its_own() {
        let unit = include_str!("../../../docker/systemd/hathi-route@.service");
        let values = |key: &str| -> Vec<&str> {
            unit.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('=')).collect()
        };
        assert_eq!(values("AmbientCapabilities"), ["CAP_NET_ADMIN CAP_NET_RAW"]);
        assert_eq!(values("CapabilityBoundingSet"), ["CAP_NET_ADMIN CAP_NET_RAW"]);
        assert_eq!(values("DynamicUser"), ["yes"]);
        let node_file = Path::new("/etc/hathi/%i.yml");
        let command = format!("/usr/bin/hathi route {}", router_file(node_file).display());
        assert_eq!(values("ExecStart"), [command.as_str()]);
        assert_eq!(router_unit(node_file), "hathi-route@%i");
    }
}

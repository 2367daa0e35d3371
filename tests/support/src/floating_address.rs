//! The routers of a floating address, one on the machine of each node, and the machines that have the address.

use crate::cluster::Cluster;
use crate::network::{Machine, Network};
use crate::process::Process;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// An address of [`crate::network::SUBNET`] that no machine has.
pub const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 9));
/// An address of [`crate::network::SUBNET_V6`] that no machine has.
pub const ADDRESS_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 9));

/// The capabilities of a router, as `setpriv` writes them.
pub const CAPABILITIES: &str = "-all,+net_admin,+net_raw";

/// Starts the router of node `i` with the file that `hathi init` has written. Dropping it kills it.
///
/// The router counts among the processes of its node: [`Cluster::power_off`] kills it, and [`Cluster::power_on`] does not
/// start it again.
pub fn start_router(cluster: &Cluster, i: usize) -> Process {
    let file = cluster.nodes[i].yaml().with_extension("route.yml");
    start_router_with(cluster.hathi(), cluster.machine(i), &file, CAPABILITIES)
}

/// Starts `hathi route FILE` as its unit does: as a user that is not the servers', with these capabilities and no others.
/// The log lies beside the file.
pub fn start_router_with(
    hathi: &Path,
    machine: &Machine,
    file: &Path,
    capabilities: &str,
) -> Process {
    let mut command = Command::new("setpriv");
    command.args(["--reuid=65534", "--regid=65534", "--clear-groups", "--no-new-privs"]);
    command.args(["inh", "ambient"].map(|set| format!("--{set}-caps={capabilities}")));
    command.arg(hathi).arg("route").arg(file).current_dir("/");
    // Only root can hand on capabilities, so this replaces the servers' user.
    let spawn = |command: &mut Command| machine.spawn(command.uid(0).gid(0));
    Process::start_by(command, &file.with_extension("log"), spawn)
}

/// The machines whose kernels have `address` now. A machine that is unplugged or powered off keeps its kernel, and so
/// the address, until the lifetime ends.
pub fn holders(network: &Network, address: IpAddr) -> Vec<usize> {
    (0..network.len()).filter(|i| network.machine(*i).has_address(address)).collect()
}

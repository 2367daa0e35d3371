//! Finds the interface for the address, and adds and removes the address there, through netlink.

use super::AddressError;
use super::neighbours::HardwareAddress;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use ipnet::IpNet;
use nix::sys::socket::LinkAddr;
use rtnetlink::packet_core::NetlinkPayload;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use rtnetlink::{AddressMessageBuilder, Handle, MulticastGroup};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

/// The kernel answers at once, unless another change of the network holds its lock.
const NETLINK_TIMEOUT: Duration = Duration::from_secs(2);
/// `ARPHRD_ETHER`. Bonds, bridges and VLANs have it too.
const ETHERNET: u16 = 1;

/// The Ethernet interface in whose subnet the address lies.
#[derive(Debug)]
pub struct Interface {
    pub name: String,
    pub index: u32,
    pub link: LinkAddr,
    /// Those of all interfaces. Linux answers for an address on each of them.
    pub own_hardware: Vec<HardwareAddress>,
}

/// One address of this machine.
#[derive(Clone, Copy, Debug)]
pub struct LocalAddress {
    pub network: IpNet,
    index: u32,
    is_permanent: bool,
}

impl LocalAddress {
    fn of(message: &AddressMessage) -> Option<Self> {
        // IPv4 names the own address `Local`, and IPv6 has that attribute only on a link with one peer.
        let find = |is_local: bool| {
            message.attributes.iter().find_map(|attribute| match attribute {
                AddressAttribute::Local(address) if is_local => Some(*address),
                AddressAttribute::Address(address) if !is_local => Some(*address),
                _ => None,
            })
        };
        Some(Self {
            network: IpNet::new(find(true).or(find(false))?, message.header.prefix_len).ok()?,
            index: message.header.index,
            is_permanent: message.header.flags.contains(AddressHeaderFlags::Permanent),
        })
    }

    /// True if a router has added it: it has a lifetime, and no subnet. No other address is ever changed.
    fn is_floating(&self, address: IpAddr) -> bool {
        self.network == IpNet::from(address) && !self.is_permanent
    }
}

impl Interface {
    /// # Errors
    /// The address cannot float on this machine, as its network is now.
    pub async fn find(address: IpAddr) -> Result<Self, AddressError> {
        let failed = |why| AddressError::failed(address, "the interfaces cannot be read", why);
        let locals = local_addresses().await.map_err(failed)?;
        let links = nix::ifaddrs::getifaddrs().map_err(|why| failed(why.into()))?;
        let links: Vec<(String, LinkAddr)> = links
            .filter_map(|entry| Some((entry.interface_name, *entry.address?.as_link_addr()?)))
            .filter(|(_, link)| link.hatype() == ETHERNET)
            .collect();
        let link_of = |index: u32| links.iter().find(|(_, link)| link.ifindex() == index as usize);
        let index = select_interface(address, &locals, |index| link_of(index).is_some())?;
        let (name, link) = link_of(index).cloned().ok_or(AddressError::NoSubnet { address })?;
        let own_hardware = links.iter().filter_map(|(_, link)| link.addr()).map(HardwareAddress);
        Ok(Self { name, index, link, own_hardware: own_hardware.collect() })
    }

    /// Adds the address for so many seconds from now, or gives it that lifetime.
    pub async fn hold(&self, address: IpAddr, seconds: u32) -> io::Result<()> {
        // Connections that this machine opens must keep their source, which pg_hba.conf and the store expect. So the
        // address has no subnet, and for IPv6 it is deprecated.
        let mut message = AddressMessageBuilder::<IpAddr>::new()
            .ifindex(self.index)
            .address(address, IpNet::from(address).prefix_len())
            .lifetimes(if address.is_ipv4() { seconds } else { 0 }, seconds)
            .build();
        if address.is_ipv6() {
            // The detection of duplicates takes a second, and would fail beside an earlier holder.
            message.header.flags = AddressHeaderFlags::NoDad;
        }
        with_netlink(|handle| handle.address().replace(message).execute()).await
    }
}

/// Returns the index of the interface with the smallest subnet that has room for the address.
fn select_interface(
    address: IpAddr,
    locals: &[LocalAddress],
    is_ethernet: impl Fn(u32) -> bool,
) -> Result<u32, AddressError> {
    let others = || locals.iter().filter(|local| !local.is_floating(address));
    if others().any(|local| local.network.addr() == address) {
        return Err(AddressError::InUse { address, by: "this machine".to_owned() });
    }
    let subnets = others().filter(|it| it.network.contains(&address) && is_ethernet(it.index));
    let subnet = subnets.max_by_key(|local| local.network.prefix_len());
    let LocalAddress { network, index, .. } = subnet.ok_or(AddressError::NoSubnet { address })?;
    let is_reserved = match address {
        IpAddr::V4(_) => address == network.broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    if is_reserved || address == network.network() {
        return Err(AddressError::Reserved { address, subnet: network.trunc() });
    }
    Ok(*index)
}

pub async fn local_addresses() -> io::Result<Vec<LocalAddress>> {
    let messages = with_netlink(|handle| handle.address().dump().execute().try_collect()).await;
    messages.map(|messages: Vec<_>| messages.iter().filter_map(LocalAddress::of).collect())
}

/// Removes the address, if a router has added it. Returns whether the machine had it.
pub async fn release(address: IpAddr) -> io::Result<bool> {
    let found = local_addresses().await?.into_iter().find(|local| local.is_floating(address));
    let Some(LocalAddress { network, index, .. }) = found else { return Ok(false) };
    let removed = with_netlink(|handle| {
        handle.address().del_ip(index, address, network.prefix_len()).execute()
    });
    match removed.await {
        // The lifetime of the address has just ended.
        Err(why) if why.kind() == io::ErrorKind::AddrNotAvailable => Ok(true),
        result => result.map(|()| true),
    }
}

/// Returns a stream with an item for each removal of the address, whatever its cause is. The kernel drops its notices
/// when they come too fast, so the caller must renew the address in any case.
pub fn watch_removals(address: IpAddr) -> BoxStream<'static, ()> {
    let group =
        if address.is_ipv4() { MulticastGroup::Ipv4Ifaddr } else { MulticastGroup::Ipv6Ifaddr };
    let (connection, _, notices) = match rtnetlink::new_multicast_connection(&[group]) {
        Ok(parts) => parts,
        Err(why) => {
            tracing::warn!(
                "a removal of {address} will be noticed only at its next renewal: {why}"
            );
            return stream::empty().boxed();
        }
    };
    let removals = notices.take_until(connection).filter_map(move |notice| async move {
        let (notice, _) = notice.ok()?;
        let NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelAddress(message)) = notice.payload
        else {
            return None;
        };
        LocalAddress::of(&message)?.is_floating(address).then_some(())
    });
    removals.fuse().boxed()
}

/// Makes one request on a connection of its own, so that no answer is left for the next one.
async fn with_netlink<T, F>(request: impl FnOnce(Handle) -> F) -> io::Result<T>
where
    F: Future<Output = Result<T, rtnetlink::Error>>,
{
    let (connection, handle, _unsolicited) = rtnetlink::new_connection()?;
    tokio::select! {
        biased;
        answer = request(handle.clone()) => answer.map_err(|why| match why {
            rtnetlink::Error::NetlinkError(message) => message.to_io(),
            other => io::Error::other(other.to_string()),
        }),
        ended = connection => Err(ended.map_or_else(io::Error::other, |()| io::ErrorKind::BrokenPipe.into())),
        () = tokio::time::sleep(NETLINK_TIMEOUT) => Err(io::ErrorKind::TimedOut.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_needs_room_in_a_subnet() {
        let locals = [
            (1, "127.0.0.1/8", true),
            (2, "10.0.0.1/16", true),
            (2, "10.0.0.9/32", false),
            (2, "10.0.0.8/32", true),
            (2, "fd00::1/64", true),
            (2, "fe80::1/64", true),
            (3, "10.0.7.1/24", false),
        ];
        let locals = locals.map(|(index, network, is_permanent)| LocalAddress {
            network: network.parse().unwrap(),
            index,
            is_permanent,
        });
        for (address, expected) in [
            ("10.0.0.7", Ok(2)),
            ("10.0.0.9", Ok(2)),
            ("10.0.7.9", Ok(3)),
            ("fd00::9", Ok(2)),
            ("10.0.0.1", Err("is in use by this machine")),
            ("10.0.0.8", Err("is in use by this machine")),
            ("10.0.7.1", Err("is in use by this machine")),
            ("10.1.0.9", Err("is in no subnet")),
            ("127.0.0.9", Err("is in no subnet")),
            ("224.0.0.9", Err("is in no subnet")),
            ("10.0.0.0", Err("is reserved in 10.0.0.0/16")),
            ("10.0.7.255", Err("is reserved in 10.0.7.0/24")),
            ("fe80::9", Err("is reserved in fe80::/64")),
        ] {
            let found = select_interface(address.parse().unwrap(), &locals, |index| index > 1);
            match (found.map_err(|why| why.to_string()), expected) {
                (Ok(index), Ok(expected)) => assert_eq!(index, expected, "{address}"),
                (Err(why), Err(expected)) => {
                    assert!(why.starts_with(&format!("{address} {expected}")), "{why}");
                }
                (found, _) => panic!("{address}: {found:?}"),
            }
        }
    }
}

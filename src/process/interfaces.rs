//! The IP addresses of this machine's network interfaces. Reading them needs no privilege.

use nix::sys::socket::SockaddrStorage;
use std::net::IpAddr;

/// One address of an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InterfaceAddress {
    pub address: IpAddr,
    pub netmask: IpAddr,
}

impl InterfaceAddress {
    /// True if the other address is in the same subnet.
    pub fn has_in_subnet(self, other: IpAddr) -> bool {
        match (self.address, self.netmask, other) {
            (IpAddr::V4(own), IpAddr::V4(mask), IpAddr::V4(other)) => own & mask == other & mask,
            (IpAddr::V6(own), IpAddr::V6(mask), IpAddr::V6(other)) => own & mask == other & mask,
            _ => false,
        }
    }
}

/// Lists the addresses. It blocks while the kernel changes an interface.
///
/// # Errors
/// The process may not open a netlink socket, or no further file.
pub fn addresses() -> std::io::Result<Vec<InterfaceAddress>> {
    let addresses = nix::ifaddrs::getifaddrs()?.filter_map(|entry| {
        let (address, netmask) = (ip_of(&entry.address?)?, ip_of(&entry.netmask?)?);
        Some(InterfaceAddress { address, netmask })
    });
    Ok(addresses.collect())
}

fn ip_of(socket: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = socket.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
    v4.or_else(|| socket.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loopback_address_is_found_with_its_subnet() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let all = addresses().unwrap();
        let loopback = all.iter().find(|it| it.address == ip("127.0.0.1")).unwrap();
        for (other, is_inside) in [("127.9.9.9", true), ("128.0.0.1", false), ("::1", false)] {
            assert_eq!(loopback.has_in_subnet(ip(other)), is_inside, "{other}");
        }
    }
}

//! Announces the address, and hears other machines that use it: by ARP for IPv4 (RFC 826, RFC 5227), and by neighbour
//! discovery for IPv6 (RFC 4861).

use super::interface::Interface;
use nix::sys::socket::{bind, setsockopt, sockopt::BindToDevice};
use rustix::net::{AddressFamily, SocketFlags, SocketType, eth, ipproto, socket_with, sockopt};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::AsRawFd;
use std::time::Duration;
use std::{fmt, io};
use tokio::net::UdpSocket;

/// The type of an Ethernet frame with ARP, and the header of ARP for Ethernet and IPv4 up to its operation.
const ARP_HEADER: [u8; 8] = [8, 6, 0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
/// The flag with which an advertisement replaces what a neighbour has cached.
const OVERRIDE: u8 = 0x20;
/// The options with the hardware address of the source and of the target, and their length in units of 8 bytes.
const SOURCE_OPTION: [u8; 2] = [1, 1];
const TARGET_OPTION: [u8; 2] = [2, 1];
/// Neighbours accept only this hop limit, which no router has lowered.
const HOP_LIMIT: u32 = 255;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// The group of the machines whose address has the same last 24 bits, which are added to this.
const SOLICITED_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
/// A send waits only while the queue of the interface is full.
const SEND_TIMEOUT: Duration = Duration::from_millis(200);

/// The address of an Ethernet interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HardwareAddress(pub [u8; 6]);

impl fmt::Display for HardwareAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// The way to the machines on one link.
#[derive(Debug)]
pub struct Neighbours {
    address: IpAddr,
    pub interface: Interface,
    /// A raw socket. Tokio has no type for it, and this one sends and receives any datagram.
    socket: UdpSocket,
}

impl Neighbours {
    /// # Errors
    /// `PermissionDenied` without `CAP_NET_RAW`.
    pub fn open(address: IpAddr, interface: Interface) -> io::Result<Self> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let open = |family, protocol| socket_with(family, SocketType::RAW, flags, Some(protocol));
        let socket = if address.is_ipv4() {
            let socket = open(AddressFamily::PACKET, eth::ARP)?;
            bind(socket.as_raw_fd(), &interface.link)?;
            socket
        } else {
            let socket = open(AddressFamily::INET6, ipproto::ICMPV6)?;
            setsockopt(&socket, BindToDevice, &interface.name.clone().into())?;
            sockopt::set_ipv6_multicast_hops(&socket, HOP_LIMIT)?;
            sockopt::set_ipv6_multicast_loop(&socket, false)?;
            socket
        };
        Ok(Self { address, interface, socket: UdpSocket::from_std(socket.into())? })
    }

    /// Makes the neighbours send to this machine.
    pub async fn announce(&self) -> io::Result<()> {
        let own = self.interface.link.addr().unwrap_or_default();
        match self.address {
            IpAddr::V4(address) => self.send(&arp_request(own, address, address), None).await,
            IpAddr::V6(address) => self.send(&advertisement(own, address), Some(ALL_NODES)).await,
        }
    }

    /// Makes each other machine that has the address answer. No neighbour changes its cache for the address.
    pub async fn probe(&self) -> io::Result<()> {
        let own = self.interface.link.addr().unwrap_or_default();
        match self.address {
            IpAddr::V4(address) => {
                self.send(&arp_request(own, Ipv4Addr::UNSPECIFIED, address), None).await
            }
            IpAddr::V6(address) => {
                let group = SOLICITED_NODES | Ipv6Addr::from_bits(address.to_bits() & 0xff_ffff);
                let header = [NEIGHBOUR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
                let message = [&header[..], &address.octets(), &SOURCE_OPTION, &own].concat();
                self.send(&message, Some(group)).await
            }
        }
    }

    /// Waits until another machine says that it has the address. The future may be dropped.
    pub async fn hear_rival(&self) -> io::Result<HardwareAddress> {
        let mut packet = [0; 128];
        loop {
            let length = self.socket.recv(&mut packet).await?;
            let claimant = packet.get(..length).and_then(|packet| claimant(packet, self.address));
            if let Some(rival) = claimant.filter(|it| !self.interface.own_hardware.contains(it)) {
                return Ok(rival);
            }
        }
    }

    async fn send(&self, packet: &[u8], group: Option<Ipv6Addr>) -> io::Result<()> {
        let send = async {
            match group.map(|group| SocketAddrV6::new(group, 0, 0, self.interface.index)) {
                Some(group) => self.socket.send_to(packet, group).await,
                None => self.socket.send(packet).await,
            }
        };
        tokio::time::timeout(SEND_TIMEOUT, send).await?.map(drop)
    }
}

/// Returns a whole Ethernet frame to all neighbours.
fn arp_request(own: [u8; 6], sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let ethernet = [[0xff; 6], own].concat();
    [&ethernet[..], &ARP_HEADER, &ARP_REQUEST, &own, &sender.octets(), &[0; 6], &target.octets()]
        .concat()
}

/// Returns a message of ICMPv6. The kernel fills in its checksum.
fn advertisement(own: [u8; 6], address: Ipv6Addr) -> Vec<u8> {
    let header = [NEIGHBOUR_ADVERTISEMENT, 0, 0, 0, OVERRIDE, 0, 0, 0];
    [&header[..], &address.octets(), &TARGET_OPTION, &own].concat()
}

/// Returns the machine that a packet names as the holder of the address.
fn claimant(packet: &[u8], address: IpAddr) -> Option<HardwareAddress> {
    let hardware = match address {
        IpAddr::V4(address) => {
            let is_claim =
                packet.get(12..20)? == ARP_HEADER && packet.get(28..32)? == address.octets();
            packet.get(22..28).filter(|_| is_claim)
        }
        IpAddr::V6(address) => {
            let is_claim = *packet.first()? == NEIGHBOUR_ADVERTISEMENT
                && packet.get(8..24)? == address.octets()
                && packet.get(24..26)? == TARGET_OPTION;
            packet.get(26..32).filter(|_| is_claim)
        }
    };
    hardware?.try_into().ok().map(HardwareAddress)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only a whole packet that claims this address names a rival. A probe claims nothing.
    #[test]
    fn a_claim_is_recognized() {
        let own = [2, 0, 0, 0, 0xab, 7];
        let (v4, v6) = (Ipv4Addr::new(10, 0, 0, 9), Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 9));
        for (packet, address, other) in [
            (arp_request(own, v4, Ipv4Addr::new(10, 0, 0, 1)), IpAddr::V4(v4), "10.0.0.1"),
            (advertisement(own, v6), IpAddr::V6(v6), "fd00::1"),
        ] {
            assert_eq!(claimant(&packet, address).unwrap().to_string(), "02:00:00:00:ab:07");
            assert_eq!(claimant(&packet, other.parse().unwrap()), None);
            assert!((0..32).all(|length| claimant(&packet[..length], address).is_none()));
        }
        assert_eq!(claimant(&arp_request(own, Ipv4Addr::UNSPECIFIED, v4), v4.into()), None);
    }
}

//! Changes the rules' sets without any privilege.
//!
//! The agent sends a UDP datagram to an address. The rules recognise it by the agent's user and by its length, put its destination
//! into a set, and drop it. A dropped datagram makes the send fail with `EPERM`, which confirms the change.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use socket2::{Domain, Socket, Type};
use weft_agent::{Admission, CaptureRules, RulesState, RulesUpdate, UpdateError};

const EPERM: i32 = 1;
const UDP_HEADER_BYTES: u16 = 8;

/// The meaning of a datagram with this many bytes. The agent's only other datagrams are DNS queries, which are longer.
#[derive(Clone, Copy)]
pub(super) enum Marker {
    Add = 1,
    Remove = 2,
    Refuse = 3,
    Admit = 4,
    /// Has an effect only if its own destination was added before.
    Load = 5,
    Unload = 6,
    IsLoaded = 7,
    IsInstalled = 8,
    TranslatesSources = 9,
    /// The only one that any user can send.
    IsInstalledForAnyone = 10,
    /// No rule matches it, so only another firewall can drop it.
    Ignored = 11,
    Hold = 12,
}

impl Marker {
    pub(super) fn udp_length(self) -> u16 {
        UDP_HEADER_BYTES + self as u16
    }
}

pub(crate) struct MarkerSender {
    ipv4: Socket,
    /// `None` if the system lacks IPv6.
    ipv6: Option<Socket>,
    /// A port of the agent, to which markers without an address go.
    port: u16,
}

impl MarkerSender {
    pub(crate) fn new(port: u16) -> io::Result<MarkerSender> {
        // A datagram that no rule drops does not pass a router.
        let ipv4 = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
        ipv4.set_ttl_v4(1)?;
        let ipv6 = Socket::new(Domain::IPV6, Type::DGRAM, None).ok().filter(|it| it.set_unicast_hops_v6(1).is_ok());
        for socket in ipv6.iter().chain([&ipv4]) {
            socket.set_nonblocking(true)?;
        }
        Ok(MarkerSender { ipv4, ipv6, port })
    }

    fn send(&self, marker: Marker, to: SocketAddr) -> Result<(), UpdateError> {
        let to = SocketAddr::new(to.ip().to_canonical(), to.port());
        let socket = if to.is_ipv4() { Some(&self.ipv4) } else { self.ipv6.as_ref() };
        match socket.ok_or(UpdateError::NoRoute)?.send_to(&[0; Marker::Hold as usize][..marker as usize], &to.into()) {
            Err(error) if error.raw_os_error() == Some(EPERM) => Ok(()),
            Err(error) if is_about_address(&error) => Err(UpdateError::NoRoute),
            _ => Err(UpdateError::NotApplied),
        }
    }

    fn send_locally(&self, marker: Marker, ip: impl Into<IpAddr>) -> Result<(), UpdateError> {
        self.send(marker, SocketAddr::new(ip.into(), self.port))
    }

    pub(super) fn is_dropped(&self, marker: Marker) -> bool {
        self.send_locally(marker, Ipv4Addr::LOCALHOST).is_ok()
    }

    /// Returns whether the rules would redirect this process's own connections.
    pub(in crate::agent) fn has_wrong_user(&self) -> bool {
        let is_dropped = |marker| self.is_dropped(marker);
        is_dropped(Marker::IsInstalledForAnyone) && !is_dropped(Marker::IsInstalled) && !is_dropped(Marker::Ignored)
    }

    /// Without `::1`, the rules keep redirecting all IPv6 connections.
    fn send_for_both_families(&self, marker: Marker) -> Result<(), UpdateError> {
        self.send_locally(marker, Ipv4Addr::LOCALHOST)?;
        match self.send_locally(marker, Ipv6Addr::LOCALHOST) {
            Err(UpdateError::NoRoute) => Ok(()),
            result => result,
        }
    }
}

fn is_about_address(error: &io::Error) -> bool {
    use io::ErrorKind::{AddrNotAvailable, HostUnreachable, InvalidInput, NetworkUnreachable, PermissionDenied};
    matches!(error.kind(), AddrNotAvailable | HostUnreachable | InvalidInput | NetworkUnreachable | PermissionDenied)
}

impl CaptureRules for MarkerSender {
    fn state(&self) -> RulesState {
        if self.send_locally(Marker::IsLoaded, Ipv4Addr::LOCALHOST).is_ok() {
            RulesState::Loaded
        } else if self.send_locally(Marker::IsInstalled, Ipv4Addr::LOCALHOST).is_ok() {
            RulesState::Unloaded
        } else {
            RulesState::Fixed
        }
    }

    fn update(&self, update: RulesUpdate) -> Result<(), UpdateError> {
        match update {
            RulesUpdate::BeginLoad => self.send_for_both_families(Marker::Add),
            RulesUpdate::FinishLoad => self.send_for_both_families(Marker::Load),
            RulesUpdate::Unload => self.send_for_both_families(Marker::Unload),
            RulesUpdate::Add(address) => self.send(Marker::Add, address),
            RulesUpdate::Remove(address) => self.send(Marker::Remove, address),
            RulesUpdate::Set(address, Admission::Open) => self.send(Marker::Admit, address),
            RulesUpdate::Set(address, Admission::Held) => self.send(Marker::Hold, address),
            RulesUpdate::Set(address, Admission::Refused) => self.send(Marker::Refuse, address),
        }
    }
}

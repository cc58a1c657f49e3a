//! The host's IP addresses, which the agent reports as those of its instances.

use std::fs;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use nix::ifaddrs::getifaddrs;
use tokio::sync::watch;
use tokio::time::sleep;
use weft_cluster_registry::registry::limits::{INSTANCE_METADATA_BYTES_MAX, INSTANCE_METADATA_MAX};
use weft_cluster_registry::registry::{ADDRESSES_KEY, ADDRESSES_MAX};
use weft_host::Listener;

use super::handover::Ports;
use super::listener::PortListener;

/// The scope of an IPv6 address that other hosts can reach, and the flag of a short-lived one. The values are the kernel's.
const GLOBAL_SCOPE: &str = "00";
const TEMPORARY_FLAG: u32 = 1;
/// The interval between checks of where the servers of a host with several addresses listen.
const LISTENERS_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the addresses at which other hosts can dial the workload: that of `--listen`, or all if that is a wildcard.
///
/// `own` is the address on the route to the nodes, if it is known.
pub(super) fn of_workload(listen: IpAddr, own: Option<IpAddr>) -> Vec<IpAddr> {
    let mut found = vec![listen];
    if listen.is_unspecified() {
        found.extend(own);
        let interfaces = getifaddrs().into_iter().flatten();
        found.extend(interfaces.filter_map(|interface| Some(IpAddr::V4(interface.address?.as_sockaddr_in()?.ip()))));
        // `getifaddrs` does not show which IPv6 addresses are short-lived. Only Linux has this table.
        found.extend(fs::read_to_string("/proc/net/if_inet6").unwrap_or_default().lines().filter_map(parse_ipv6));
    }

    let mut ips = Vec::new();
    for ip in found {
        if ip.is_unspecified() || ip.is_loopback() || ips.contains(&ip) {
            continue;
        }
        if ips.len() == ADDRESSES_MAX {
            tracing::warn!(%ip, "the host has over {ADDRESSES_MAX} addresses; connections to the others bypass the mesh");
            break;
        }
        ips.push(ip);
    }
    ips
}

/// Follows [`of_workload`], because a floating IP address moves between hosts. The agent listens on `bound` and on `initial`.
pub(super) fn follow(
    bound: SocketAddr,
    initial: Vec<IpAddr>,
    read: impl Fn() -> Vec<IpAddr> + Send + 'static,
) -> watch::Receiver<Vec<IpAddr>> {
    let (changes, ips) = watch::channel(initial.clone());
    let refresh = move || {
        let current: Vec<IpAddr> = read().into_iter().filter(|ip| covers(bound, *ip) || initial.contains(ip)).collect();
        if *changes.borrow() != current {
            tracing::info!(addresses = ?current, "the host's addresses have changed");
            changes.send_replace(current);
        }
    };
    tokio::spawn(async move {
        if let Err(error) = on_each_change(refresh).await {
            tracing::warn!(%error, "cannot follow the host's addresses, so connections to new ones bypass the mesh");
        }
    });
    ips
}

#[cfg(target_os = "linux")]
async fn on_each_change(refresh: impl Fn()) -> std::io::Result<()> {
    const NETLINK_ROUTE: i32 = 0;
    /// RTMGRP_IPV4_IFADDR and RTMGRP_IPV6_IFADDR of the kernel's `linux/rtnetlink.h`.
    const ADDRESS_GROUPS: u32 = 0x110;

    let notifications = super::notifications::Notifications::subscribe(NETLINK_ROUTE, ADDRESS_GROUPS)?;
    loop {
        while notifications.read(&mut [0])?.is_some() {}
        refresh();
        notifications.await_batch().await?;
    }
}

#[cfg(not(target_os = "linux"))]
async fn on_each_change(_: impl Fn()) -> std::io::Result<()> {
    Ok(())
}

/// Returns whether a listener at `bound` accepts connections to `ip`.
fn covers(bound: SocketAddr, ip: IpAddr) -> bool {
    ip == bound.ip() || (bound.ip().is_unspecified() && (ip.is_ipv4() || bound.is_ipv6()))
}

/// Listens on those of `ips` that `bound` does not cover. Nodes verify an address by connecting to the agent there.
pub(super) async fn listen_on_others(ports: &mut Ports, bound: SocketAddr, ips: &[IpAddr]) -> Vec<Box<dyn Listener>> {
    let mut listeners: Vec<Box<dyn Listener>> = Vec::new();
    for ip in ips.iter().filter(|ip| !covers(bound, **ip)) {
        let address = SocketAddr::new(*ip, bound.port());
        match PortListener::open(ports, address).await {
            Ok(listener) => listeners.push(Box::new(listener)),
            Err(failure) => tracing::warn!("{}; connections to it bypass the mesh", failure.message),
        }
    }
    listeners
}

/// Keeps a port's [`metadata`] in step with `ips`, and with the addresses on which its server listens.
pub(super) fn follow_metadata(
    mut ips: watch::Receiver<Vec<IpAddr>>,
    port: u16,
    others: Vec<(String, String)>,
) -> watch::Receiver<Vec<(String, String)>> {
    let read_listeners = move || weft_agent::listening_addresses(port).unwrap_or_default();
    let entries = move |ips: &[IpAddr], listeners: &[IpAddr]| {
        Vec::from_iter(metadata(&of_server(ips, listeners, port), port, &others))
    };
    let mut listeners = read_listeners();
    let (changes, current) = watch::channel(entries(&ips.borrow_and_update(), &listeners));
    tokio::spawn(async move {
        loop {
            let has_several = ips.borrow().len() > 1;
            tokio::select! {
                Ok(()) = ips.changed() => {}
                () = sleep(LISTENERS_INTERVAL), if has_several => {
                    // A server that restarts keeps its addresses.
                    let now = read_listeners();
                    if now.is_empty() || now == listeners {
                        continue;
                    }
                    listeners = now;
                }
                else => return,
            }
            let entries = entries(&ips.borrow(), &listeners);
            if *changes.borrow() != entries {
                changes.send_replace(entries);
            }
        }
    });
    current
}

/// Returns those of `ips` that lead to the server which the agent reaches at the first one.
///
/// If that server listens on this very address, another server can have the same port at the host's other addresses.
fn of_server(ips: &[IpAddr], listeners: &[IpAddr], port: u16) -> Vec<IpAddr> {
    let Some(own) = ips.first().filter(|own| listeners.contains(own)) else { return ips.to_vec() };
    let (served, others): (Vec<IpAddr>, _) = ips.iter().partition(|ip| *ip == own || ip.is_ipv4() != own.is_ipv4());
    for ip in others.iter().filter(|ip| listeners.contains(ip)) {
        tracing::warn!(
            %ip,
            port,
            "another server may listen at this address, so connections to it bypass the mesh; give it an agent with --listen, or \
             make one server listen on all addresses"
        );
    }
    served
}

/// Returns the metadata that lists the addresses of a port, unless `others` leave no room for it.
fn metadata(ips: &[IpAddr], port: u16, others: &[(String, String)]) -> Option<(String, String)> {
    if ips.is_empty() {
        return None;
    }
    let addresses: Vec<String> = ips.iter().map(|ip| SocketAddr::new(*ip, port).to_string()).collect();
    let entry = (ADDRESSES_KEY.to_owned(), addresses.join(" "));
    let bytes: usize = others.iter().chain([&entry]).map(|(name, value)| name.len() + value.len()).sum();
    if others.len() >= INSTANCE_METADATA_MAX || bytes > INSTANCE_METADATA_BYTES_MAX {
        tracing::warn!(
            port,
            "--metadata leaves no room for the instance's addresses; connections to them bypass the mesh"
        );
        return None;
    }
    Some(entry)
}

/// Parses a row with an address, its interface's index, its prefix length, its scope and its flags, all in hex.
fn parse_ipv6(row: &str) -> Option<IpAddr> {
    let columns: Vec<&str> = row.split_whitespace().collect();
    let [address, _, _, GLOBAL_SCOPE, flags, ..] = columns[..] else { return None };
    if u32::from_str_radix(flags, 16).ok()? & TEMPORARY_FLAG != 0 {
        return None;
    }
    Some(Ipv6Addr::from(u128::from_str_radix(address, 16).ok()?).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn finds_the_lasting_ipv6_addresses() {
        for (row, expected) in [
            ("fd000000000000000000000000000007 02 40 00 80 eth0", Some(ip("fd00::7"))),
            ("fd000000000000000000000000000008 02 40 00 01 eth0", None),
            ("fe800000000000000000000000000007 02 40 20 80 eth0", None),
            ("", None),
        ] {
            assert_eq!(parse_ipv6(row), expected, "{row}");
        }
    }

    #[test]
    fn a_specific_listen_address_is_the_only_one() {
        assert_eq!(of_workload(ip("10.0.0.7"), Some(ip("10.0.0.8"))), [ip("10.0.0.7")]);
        assert!(of_workload(ip("127.0.0.1"), None).is_empty());
    }

    #[test]
    fn a_server_on_one_address_does_not_get_the_others_of_its_family() {
        let ips = [ip("10.0.0.7"), ip("10.0.0.8"), ip("fd00::7")];
        assert_eq!(of_server(&ips, &ips[..2], 80), [ips[0], ips[2]]);
        assert_eq!(of_server(&ips, &[ip("0.0.0.0")], 80), ips);
        assert_eq!(of_server(&ips, &[ip("127.0.0.1")], 80), ips);
    }

    #[test]
    fn addresses_never_make_a_registration_invalid() {
        let ips = [ip("10.0.0.7"), ip("fd00::7")];
        assert_eq!(metadata(&ips, 80, &[]), Some((ADDRESSES_KEY.into(), "10.0.0.7:80 [fd00::7]:80".into())));
        assert_eq!(metadata(&ips, 80, &vec![Default::default(); INSTANCE_METADATA_MAX]), None);
    }
}

//! The host's IP addresses, which the agent reports as those of its instances.

use std::fs;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use weft_cluster_registry::registry::limits::{INSTANCE_METADATA_BYTES_MAX, INSTANCE_METADATA_MAX};
use weft_cluster_registry::registry::{ADDRESSES_KEY, ADDRESSES_MAX};
use weft_host::{Host, Listener};

/// The scope of an IPv6 address that other hosts can reach, and the flag of a short-lived one. The values are the kernel's.
const GLOBAL_SCOPE: &str = "00";
const TEMPORARY_FLAG: u32 = 1;

/// Returns the addresses at which other hosts can dial the workload: that of `--listen`, or all if that is a wildcard.
///
/// `own` is the address on the route to the nodes, if it is known.
pub(super) fn of_workload(listen: IpAddr, own: Option<IpAddr>) -> Vec<IpAddr> {
    let mut found = vec![listen];
    if listen.is_unspecified() {
        // Only Linux has these tables.
        let read = |table| fs::read_to_string(table).unwrap_or_default();
        found.extend(own);
        found.extend(parse_ipv4(&read("/proc/net/fib_trie")));
        found.extend(read("/proc/net/if_inet6").lines().filter_map(parse_ipv6));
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

/// Listens on those of `ips` that `bound` does not cover. Nodes verify an address by connecting to the agent there.
pub(super) async fn listen_on_others(host: &dyn Host, bound: SocketAddr, ips: &[IpAddr]) -> Vec<Box<dyn Listener>> {
    let mut listeners = Vec::new();
    for ip in ips {
        if *ip == bound.ip() || (bound.ip().is_unspecified() && (ip.is_ipv4() || bound.is_ipv6())) {
            continue;
        }
        let address = SocketAddr::new(*ip, bound.port());
        match super::handover::bind(address, || host.listen(address)).await {
            Ok(listener) => listeners.push(listener),
            Err(error) => tracing::warn!(%ip, %error, "cannot listen on an address; connections to it bypass the mesh"),
        }
    }
    listeners
}

/// Returns the metadata that lists the addresses of a port, unless `others` leave no room for it.
pub(super) fn metadata(ips: &[IpAddr], port: u16, others: &[(String, String)]) -> Option<(String, String)> {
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

/// Parses the routing tables, in which a row such as `|-- 10.0.0.7` is followed by its routes.
fn parse_ipv4(tables: &str) -> Vec<IpAddr> {
    let mut ips = Vec::new();
    let mut leaf: Option<IpAddr> = None;
    for row in tables.lines().map(str::trim) {
        match row.strip_prefix("|-- ") {
            Some(ip) => leaf = ip.parse().ok(),
            None if row == "/32 host LOCAL" => ips.extend(leaf),
            None => {}
        }
    }
    ips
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
    fn finds_the_lasting_addresses_of_both_families() {
        let tables = "Local:\n +-- 10.0.0.0/24 2 0 2\n  |-- 10.0.0.0\n   /24 link UNICAST\n  |-- 10.0.0.7\n   /32 host LOCAL\n  \
                      |-- 10.0.0.255\n   /32 link BROADCAST\n";
        assert_eq!(parse_ipv4(tables), [ip("10.0.0.7")]);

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
    fn addresses_never_make_a_registration_invalid() {
        let ips = [ip("10.0.0.7"), ip("fd00::7")];
        assert_eq!(metadata(&ips, 80, &[]), Some((ADDRESSES_KEY.into(), "10.0.0.7:80 [fd00::7]:80".into())));
        assert_eq!(metadata(&ips, 80, &vec![Default::default(); INSTANCE_METADATA_MAX]), None);
    }
}

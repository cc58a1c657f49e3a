//! Collects the measurements of a local node: its metrics, and the MTU of the kernel's routes to its peers.

use std::net::{IpAddr, SocketAddr};

use procfs_core::FromRead;
use procfs_core::net::{RouteEntries, RouteEntry};
use weft_cluster_registry::operate::check::Measures;
use weft_console::measures::{MetricSample, read, value};
use weft_sdk::Member;

/// Returns the node's name from its metrics.
pub fn name(page: &str) -> String {
    let build = read(page).find(|measure| measure.name == "weft_build_info");
    build.map(|measure| measure.label("node").to_owned()).unwrap_or_default()
}

/// Extracts the measurements of a node and its machine from its metrics page.
pub(super) fn measures(page: &str, members: &[Member]) -> Measures {
    let clock = |measure: MetricSample<'_>| {
        (measure.name == "weft_link_clock_ahead_seconds").then(|| (measure.label("peer").to_owned(), measure.value))
    };
    let certificate = |port: &str| Some((port.to_owned(), value(page, &format!("weft_{port}_certificate_days_left"))?));
    let receive = value(page, "weft_link_socket_receive_bytes");
    let send = value(page, "weft_link_socket_send_bytes");
    let mtu = || Some((value(page, "weft_link_mtu_bytes").filter(|mtu| *mtu > 0.0)?, interface_mtu_min(members)?));
    Measures {
        clocks: read(page).filter_map(clock).collect(),
        // A port without TLS has no certificate, and reports 0 days.
        certificates: ["link", "api", "admin", "thrift", "kafka", "kafka_load_balancer"]
            .into_iter()
            .filter_map(certificate)
            .filter(|(_, days)| *days != 0.0)
            .collect(),
        files: value(page, "weft_node_open_files")
            .zip(value(page, "weft_node_open_files_max").filter(|max| *max > 0.0)),
        free_bytes: value(page, "weft_storage_free_bytes").filter(|free| *free > 0.0),
        socket_bytes: receive.zip(send).map(|(receive, send)| receive.min(send)),
        mtu: mtu(),
        trusts_visitors: value(page, "weft_api_trusts_visitors") == Some(1.0),
    }
}

/// Returns the smallest MTU, in bytes, of the network interfaces that route to the members.
fn interface_mtu_min(members: &[Member]) -> Option<f64> {
    let RouteEntries(routes) = RouteEntries::from_file("/proc/net/route").ok()?;
    let addresses = members.iter().filter_map(|member| member.peer_address.parse::<SocketAddr>().ok());
    let interfaces = addresses.filter_map(|address| interface(&routes, address.ip()));
    let mtu =
        |name: &str| std::fs::read_to_string(format!("/sys/class/net/{name}/mtu")).ok()?.trim().parse::<f64>().ok();
    interfaces.filter_map(mtu).reduce(f64::min)
}

/// Returns the interface that routes to an address. The table covers only IPv4.
fn interface(routes: &[RouteEntry], to: IpAddr) -> Option<&str> {
    let IpAddr::V4(to) = to else { return None };
    if to.is_loopback() {
        return None;
    }
    let matching = routes.iter().filter(|route| to & route.mask == route.destination);
    matching.max_by_key(|route| route.mask).map(|route| route.iface.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTES: &str = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
        eth0\t00000000\t0100000A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
        wg0\t0000010A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n";

    #[test]
    fn selects_most_specific_route() {
        let RouteEntries(routes) = RouteEntries::from_read(ROUTES.as_bytes()).unwrap();
        let to = |address: [u8; 4]| interface(&routes, IpAddr::from(address));
        // `ROUTES` has 10.1.0.0/24 in little-endian order, as on all supported machines.
        assert_eq!([to([10, 1, 0, 7]), to([10, 2, 0, 7]), to([127, 0, 0, 1])], [Some("wg0"), Some("eth0"), None]);
        assert_eq!(interface(&[], IpAddr::from([10, 1, 0, 7])), None);
    }

    #[test]
    fn extracts_measurements_from_metrics() {
        let page = "weft_build_info{version=\"0.1.0\",node=\"n1\"} 1\n\
            weft_link_clock_ahead_seconds{peer=\"n2\"} -0.25\n\
            weft_link_certificate_days_left 90\nweft_api_certificate_days_left 0\n\
            weft_link_socket_receive_bytes 4194304\nweft_link_socket_send_bytes 212992\n\
            weft_node_open_files 50\nweft_node_open_files_max 1024\n";
        assert_eq!(name(page), "n1");
        let found = measures(page, &[]);
        let wanted = Measures {
            trusts_visitors: false,
            clocks: vec![("n2".into(), -0.25)],
            certificates: vec![("link".into(), 90.0)],
            files: Some((50.0, 1_024.0)),
            socket_bytes: Some(212_992.0),
            ..Measures::default()
        };
        assert_eq!(found, wanted);
    }
}

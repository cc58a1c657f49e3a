//! Decides which instances this node may dial.

use std::net::{IpAddr, SocketAddr};

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::names;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::InstanceRecord;

use crate::config::DirectCalls;

/// With the value `off`, this metadata key keeps all of an instance's connections at its home node.
const DIRECT_KEY: &str = "weft-direct";

/// How this node reaches an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// Always over its own connections: it is the home node, there is none, or the service is a TCP service.
    Local,
    /// Over its own connections while it has a loan. If it `shares_host` with the home node, every address means the same to both.
    Direct {
        shares_host: bool,
    },
    Home,
}

impl Reach {
    pub(crate) fn of(view: &ClusterView, instance: &InstanceRecord, setting: DirectCalls) -> Reach {
        if instance.home == view.me.0 || instance.service.starts_with(names::TCP) {
            return Reach::Local;
        }
        let shares_host = shares_host(view, instance);
        let is_allowed = match setting {
            DirectCalls::Secure => instance.tls || shares_host,
            DirectCalls::All => true,
            DirectCalls::Off => false,
        };
        let is_excluded = instance.service.starts_with(names::THRIFT)
            || instance.metadata.get(DIRECT_KEY).is_some_and(|value| value == "off");
        match is_allowed && !is_excluded {
            true if weft_cluster_routing::route::is_orphan(view, instance) => Reach::Local,
            true => Reach::Direct { shares_host },
            false => Reach::Home,
        }
    }
}

/// Returns whether every address means the same to this node and to the instance's home node.
pub(crate) fn shares_host(view: &ClusterView, instance: &InstanceRecord) -> bool {
    let host = |node| Some(view.members.get(&node)?.peer_address.parse::<SocketAddr>().ok()?.ip());
    let hosts = host(view.me).zip(host(NodeId(instance.home)));
    hosts.is_some_and(|(own, home)| own.is_loopback() && home.is_loopback())
}

/// Returns whether an address can lead to a different server from each host.
pub(crate) fn is_host_scoped(address: &SocketAddr) -> bool {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_unspecified() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unspecified() || ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_loopback_is_host_scoped() {
        let is_scoped = |address: &str| is_host_scoped(&address.parse().expect("an address"));
        assert!(
            ["127.0.1.1:80", "0.0.0.0:80", "[::1]:80", "[::ffff:127.0.0.1]:80", "[fe80::1]:80"]
                .into_iter()
                .all(is_scoped)
        );
        assert!(!["10.0.0.7:80", "[2001:db8::1]:80"].into_iter().any(is_scoped));
    }
}

//! Detects instance addresses that point at a Weft node's own listeners.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use weft_cluster_registry::view::{ClusterView, MemberState};

/// Describes the node listener that an instance's address leads to, if any. Calls to such an instance would loop.
///
/// `own` are this node's listen addresses, and `found` the addresses that `address` resolves to. `None` is no
/// guarantee, because a node may be reachable at addresses that are unknown here.
pub fn node_listener_at(view: &ClusterView, own: &[SocketAddr], address: &str, found: &[SocketAddr]) -> Option<String> {
    let found: Vec<SocketAddr> = found.iter().map(canonical).collect();
    let others = view.members.values().filter(|member| member.state != MemberState::Left);
    let advertised = others.flat_map(|member| {
        let listeners = [("clients", &member.client_address), ("other nodes", &member.peer_address)];
        listeners.map(|(audience, listener)| (audience, &member.name, listener))
    });
    let is_at = |listener: &str| {
        listener == address || listener.parse().is_ok_and(|listener| found.contains(&canonical(&listener)))
    };
    let other = advertised.into_iter().find(|(_, _, listener)| is_at(listener));
    let other = other.map(|(audience, name, _)| format!("node {name}, for {audience}"));
    other.or_else(|| {
        let listens = |at: &SocketAddr| own.iter().any(|own| reaches(at, own));
        found.iter().any(listens).then(|| format!("this node, {}", view.name_of(view.me)))
    })
}

/// Whether a connection from this machine to `at` reaches the listener on `own`.
fn reaches(at: &SocketAddr, own: &SocketAddr) -> bool {
    let all = own.ip().is_unspecified() && at.ip().is_loopback();
    at.port() == own.port() && (all || at.ip() == canonical(own).ip())
}

/// Returns the canonical form of an address. The unspecified address means localhost.
fn canonical(at: &SocketAddr) -> SocketAddr {
    let ip = match at.ip().to_canonical() {
        ip if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, at.port())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use weft_cluster_base::ids::{Generation, NodeId};
    use weft_cluster_registry::view::Member;

    use super::*;

    fn view() -> ClusterView {
        let member = |id, client: &str, state| Member {
            id: NodeId(id),
            name: format!("n{id}"),
            zone: String::new(),
            generation: Generation(1),
            client_address: client.into(),
            peer_address: format!("10.0.0.{id}:9080"),
            version: String::new(),
            disk_full: false,
            replicas_fenced: 0,
            state,
        };
        let members = [
            member(1, "10.0.0.1:9090", MemberState::Alive),
            member(2, "weft.example:9090", MemberState::Down),
            member(3, "10.0.0.3:9090", MemberState::Left),
        ];
        ClusterView {
            me: NodeId(1),
            registry: Arc::default(),
            registry_leader: None,
            members: BTreeMap::from(members.map(|member| (member.id, member))),
            owners: BTreeMap::new(),
            cut_off: Default::default(),
            enforces_access: false,
            audit_topic: Default::default(),
            as_of: Default::default(),
            health: Default::default(),
        }
    }

    #[test]
    fn detects_node_addresses() {
        let own = ["0.0.0.0:9090", "127.0.0.1:9091", "10.0.0.1:9080"].map(|own| own.parse().expect("an address"));
        let table = [
            ("10.0.0.1:9090", "10.0.0.1:9090", "node n1, for clients"),
            ("shop.example:9090", "10.0.0.1:9090", "node n1, for clients"),
            ("weft.example:9090", "10.9.9.9:9090", "node n2, for clients"),
            ("10.0.0.2:9080", "10.0.0.2:9080", "node n2, for other nodes"),
            ("[::ffff:10.0.0.1]:9090", "[::ffff:10.0.0.1]:9090", "node n1, for clients"),
            ("localhost:9090", "127.0.0.1:9090", "this node, n1"),
            ("[::1]:9090", "[::1]:9090", "this node, n1"),
            ("0.0.0.0:9091", "0.0.0.0:9091", "this node, n1"),
            ("10.0.0.3:9090", "10.0.0.3:9090", ""),
            ("10.0.0.1:8080", "10.0.0.1:8080", ""),
            ("127.0.0.1:9092", "127.0.0.1:9092", ""),
            ("10.0.0.1:9091", "10.0.0.1:9091", ""),
        ];
        for (address, found, wanted) in table {
            let listener = node_listener_at(&view(), &own, address, &[found.parse().expect("an address")]);
            assert_eq!(listener.unwrap_or_default(), wanted, "{address}");
        }
        assert_eq!(node_listener_at(&view(), &own, "nowhere:9090", &[]), None);
    }
}

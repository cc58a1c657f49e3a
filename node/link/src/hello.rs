//! The Hello: the first message in each direction of a link, which identifies the node and checks compatibility.

use std::net::SocketAddr;
use std::sync::Arc;

use quinn::Connection;
use rustls::pki_types::CertificateDer;
use weft_cluster_base::ids::{Generation, NodeId};
use weft_proto::internal::v1::Hello;

use super::{LocalNode, Peer};

/// The version of the link protocol.
const PROTOCOL: u32 = 4;
/// The largest Hello.
pub(super) const HELLO_BYTES_MAX: usize = 4_096;
/// The longest text in a Hello.
const TEXT_BYTES_MAX: usize = 256;

/// Returns this node's Hello, without its clock and lineage.
pub(super) fn local_hello(me: &LocalNode, cluster: u64) -> Hello {
    Hello {
        cluster_id: cluster,
        node: me.id.0,
        name: me.name.clone(),
        zone: me.zone.clone(),
        generation: me.generation.0,
        version: me.version.clone(),
        protocol_min: PROTOCOL,
        protocol_max: PROTOCOL,
        level_max: me.level_max,
        client_address: me.client_address.clone(),
        peer_address: me.peer_address.to_string(),
        wall_ms: 0,
        start: me.start,
        edge: me.edge,
        lineage: None,
        dialled_member: String::new(),
    }
}

/// The node name in the peer's certificate.
pub(super) fn certified_name(connection: &Connection) -> Option<String> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    weft_tls::name_of(chain.first()?)
}

/// Whether this node has dialled itself, which happens because a seed name may resolve to any node.
pub(super) fn is_itself(me: &LocalNode, hello: &Hello) -> bool {
    hello.node == me.id.0 && hello.name == me.name && hello.generation == me.generation.0 && hello.start == me.start
}

/// Whether a peer belongs to a different cluster. A node without a cluster may join any.
pub(super) fn is_foreign(cluster: u64, hello: &Hello) -> bool {
    hello.cluster_id != 0 && cluster != 0 && hello.cluster_id != cluster
}

/// Checks a peer's Hello against its certificate and this node.
///
/// # Errors
/// The reason for rejecting the peer, as a sentence about it.
pub(super) fn check(
    me: &LocalNode,
    cluster: u64,
    certified: Option<&str>,
    from: SocketAddr,
    hello: &Hello,
) -> Result<Peer, String> {
    if hello.protocol_max < PROTOCOL {
        return Err(format!(
            "it runs a release before 0.6.0, which cannot share a cluster with version {}. Upgrade all nodes to 0.6.0 and run \
             `weft cluster upgrade finalize` first, or stop all nodes and start them on the same release",
            me.version
        ));
    }
    if hello.protocol_min > PROTOCOL {
        return Err(format!("it needs link protocol {}, but this node supports {PROTOCOL}", hello.protocol_min));
    }
    let texts = [&hello.name, &hello.zone, &hello.version, &hello.client_address, &hello.peer_address];
    if texts.iter().any(|text| text.len() > TEXT_BYTES_MAX) {
        return Err(format!("its Hello has a string longer than {TEXT_BYTES_MAX} bytes"));
    }
    if certified != Some(&hello.name) {
        return Err(format!(
            "it identifies as `{}`, but its certificate names `{}`",
            hello.name,
            certified.unwrap_or("no node")
        ));
    }
    if hello.node == 0 {
        return Err("its node id is 0".into());
    }
    if hello.node == me.id.0 {
        return Err(if is_itself(me, hello) {
            "it is this node itself".into()
        } else {
            "it has this node's own ID: two nodes run on copies of one data directory".into()
        });
    }
    if is_foreign(cluster, hello) {
        return Err(format!(
            "it belongs to cluster {:016x}, but this node belongs to {cluster:016x}",
            hello.cluster_id
        ));
    }
    let mut peer_address: SocketAddr =
        hello.peer_address.parse().map_err(|_| format!("its peer address `{}` is invalid", hello.peer_address))?;
    if peer_address.ip().is_unspecified() {
        peer_address.set_ip(from.ip());
    }
    Ok(Peer {
        id: NodeId(hello.node),
        name: hello.name.clone(),
        zone: hello.zone.clone(),
        generation: Generation(hello.generation),
        start: hello.start,
        lineage: Arc::new(hello.lineage.clone().unwrap_or_default().into()),
        client_address: hello.client_address.clone(),
        peer_address,
        edge: hello.edge,
        level_max: hello.level_max,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::me;

    #[test]
    fn rejects_a_peer_of_an_earlier_protocol_with_the_remedy() {
        let local = me(1, "n1", 1);
        let peer = Hello { protocol_min: 1, ..local_hello(&me(2, "n2", 1), 0) };
        let check = |hello: &Hello| check(&local, 0, Some("n2"), local.peer_address, hello).map(|peer| peer.id);
        assert_eq!(check(&peer), Ok(NodeId(2)));

        let rejection = check(&Hello { protocol_max: PROTOCOL - 1, ..peer }).expect_err("it is too old");
        assert!(rejection.contains("weft cluster upgrade finalize"), "{rejection}");
    }
}

//! The Hello: the first message in each direction of a link, which identifies the node and checks compatibility.

use std::net::SocketAddr;
use std::sync::Arc;

use quinn::Connection;
use rustls::pki_types::CertificateDer;
use weft_cluster_base::Feature;
use weft_cluster_base::ids::{Generation, NodeId};
use weft_proto::internal::v1::Hello;

use super::pieces::PIECES_PROTOCOL;
use super::stripe::STRIPES_PROTOCOL;
use super::{LocalNode, Peer};

/// The oldest link protocol version that this node supports.
pub(super) const PROTOCOL_MIN: u32 = 1;
/// The largest Hello.
pub(super) const HELLO_BYTES_MAX: usize = 4_096;
/// The longest text in a Hello.
const TEXT_BYTES_MAX: usize = 256;

/// Returns the newest link protocol version that this node supports. Version 2 allows several batches per frame on the
/// publish lane, version 3 messages in pieces, and version 4 stripes. A node that is limited to an earlier feature level uses the protocol of
/// that level.
fn protocol_max(me: &LocalNode) -> u32 {
    match me.level_max {
        level if level >= Feature::StripedLinks.level() => STRIPES_PROTOCOL,
        level if level >= Feature::MessagePieces.level() => PIECES_PROTOCOL,
        _ => 2,
    }
}

/// Returns this node's Hello, without its clock and lineage.
pub(super) fn local_hello(me: &LocalNode, cluster: u64) -> Hello {
    Hello {
        cluster_id: cluster,
        node: me.id.0,
        name: me.name.clone(),
        zone: me.zone.clone(),
        generation: me.generation.0,
        version: me.version.clone(),
        protocol_min: PROTOCOL_MIN,
        protocol_max: protocol_max(me),
        level_max: me.level_max,
        client_address: me.client_address.clone(),
        peer_address: me.peer_address.to_string(),
        wall_ms: 0,
        start: me.start,
        edge: me.edge,
        lineage: None,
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
    let protocol_max = protocol_max(me);
    if hello.protocol_max < PROTOCOL_MIN || hello.protocol_min > protocol_max {
        return Err(format!(
            "it supports link protocols {} to {}, but this node supports {PROTOCOL_MIN} to {protocol_max}",
            hello.protocol_min, hello.protocol_max
        ));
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
        protocol: hello.protocol_max.min(protocol_max),
        level_max: hello.level_max,
    })
}

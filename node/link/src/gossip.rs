//! Sends SWIM packets over links, as datagrams or, if they are too large, on unidirectional streams.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::sync::Semaphore;

use super::peers::Link;
use super::{Inner, Lane, OPEN_TIMEOUT, dial, serve};

impl Inner {
    /// Passes a SWIM packet to the handler, or drops it if no handler is set yet. Packets from and to edge nodes are
    /// dropped too, because those nodes do not gossip.
    pub(super) fn gossip_in(&self, link: &Link, packet: Bytes) {
        match &*self.handler.borrow() {
            Some(handler) if !link.on_demand => handler.gossip(link.peer.peer_address, packet),
            _ => drop(self.metrics.gossip_dropped.inc()),
        }
    }

    pub(super) fn gossip_out(self: &Arc<Self>, to: SocketAddr, packet: Bytes) {
        if let Some(link) = self.link_at(to) {
            return self.gossip_over(&link, packet);
        }
        let first = {
            let mut table = self.table();
            // Do not dial an address that belongs to a known peer, which has its own dial loop, or that is already
            // being dialled.
            let known = table.at.get(&to).is_some_and(|node| table.slots.contains_key(node));
            let dialled = table.dials.contains_key(&to);
            if !known && !dialled {
                table.dials.insert(to, Arc::new(Semaphore::new(1)));
            }
            !known && !dialled
        };
        if !first {
            self.metrics.gossip_dropped.inc();
            return;
        }
        let inner = self.clone();
        self.tasks.spawn("link seed", async move {
            if dial::dial(&inner, to).await.is_ok()
                && let Some(link) = inner.link_at(to)
            {
                inner.gossip_over(&link, packet);
            }
        });
    }

    fn gossip_over(self: &Arc<Self>, link: &Arc<Link>, packet: Bytes) {
        if link.on_demand {
            self.metrics.gossip_dropped.inc();
            return;
        }
        let mut datagram = BytesMut::with_capacity(packet.len() + 1);
        datagram.put_u8(serve::DATAGRAM_GOSSIP);
        datagram.extend_from_slice(&packet);
        if link.connection.max_datagram_size().is_some_and(|bytes_max| datagram.len() <= bytes_max) {
            if link.connection.send_datagram(datagram.freeze()).is_err() {
                self.metrics.gossip_dropped.inc();
            }
            return;
        }
        let inner = self.clone();
        let link = link.clone();
        self.tasks.spawn("link gossip", async move {
            let sending = async {
                let mut stream = link.connection.open_uni().await.ok()?;
                let _ = stream.set_priority(Lane::Gossip.priority());
                stream.write_chunk(packet).await.ok()?;
                stream.finish().ok()
            };
            if tokio::time::timeout(OPEN_TIMEOUT, sending).await.ok().flatten().is_none() {
                inner.metrics.gossip_dropped.inc();
            }
        });
    }
}

//! Dispatches requests and streams that arrive over links from other nodes.
//!
//! [`PeerDispatcher`] is the link's inbound handler. It decodes each request by its traffic class, and passes it to the crate that
//! serves it: Raft messages, forwarded publishes, deliveries, reads, calls and control requests. [`shared_limits`] exchanges the
//! shares of cluster-wide limits.
//!
//! Forwarded publishes and small calls start on the task that reads the link, so their handlers must not block. A request that cannot
//! be decoded gets an error response, because it may come from a newer node.

mod calls;
mod control;
mod deliver;
mod reads;
pub mod shared_limits;

use std::net::SocketAddr;

use bytes::Bytes;
use futures::FutureExt;
use prost::Message;
use weft_broker::forward::Forwarder;
use weft_broker::sessions::ReplyInboxes;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::NodeId;
use weft_control::handlers::HandlerDispatcher;
use weft_control::instances::InstanceManager;
use weft_host::BoxFuture;
use weft_link::{FrameParts, InboundHandler, Lane, LinkStream, Links};
use weft_proto::internal::v1::{ControlResponse, DeliverReply, Done, ForwardAppend, control_response};
use weft_proto::v1::Event;
use weft_replicas::ReplicaManager;
use weft_replicas::gossip::Gossip;
use weft_shard::ShardManager;

use crate::shared_limits::ShareExchange;

pub use calls::CallProxies;

/// The components that serve peers.
#[derive(Clone)]
pub struct PeerDispatcher {
    /// The registry and the Raft groups.
    pub replicas: ReplicaManager,
    /// Partitions that this node owns.
    pub shards: ShardManager,
    /// Cluster membership.
    pub gossip: Gossip,
    /// Instances whose home this node is.
    pub instances: InstanceManager,
    /// The proxies for calls to those instances.
    pub calls: CallProxies,
    /// Connections to peers, and their status.
    pub links: Links,
    /// Pending request-reply requests.
    pub inboxes: ReplyInboxes,
    /// Tracks the feeds that this node's observers share.
    pub forward: Forwarder,
    /// Push subscriptions that this node runs.
    pub handlers: HandlerDispatcher,
    /// Divides the cluster-wide limits if this node is their coordinator.
    pub shares: ShareExchange,
}

impl PeerDispatcher {
    /// Appends forwarded batches. They enter their shard's queue before this function returns, which preserves the
    /// order of requests.
    fn append(&self, body: Bytes) -> BoxFuture<'static, Result<FrameParts, String>> {
        match ForwardAppend::decode(body) {
            Ok(frame) => Box::pin(self.shards.append_frame(frame).map(|answer| Ok(vec![answer]))),
            Err(error) => Box::pin(std::future::ready(Err(unreadable("append", &error)))),
        }
    }
}

impl PeerDispatcher {
    /// Serves a request on the deliver lane: a reply to a request-reply event published through this node, a
    /// publisher's query for the `HANDLED` result, a request of a Kafka group or transaction, a key lookup, a query for pending
    /// events, a request for permits, or a backup request.
    async fn reply(self, body: Bytes) -> Result<FrameParts, String> {
        let reply = DeliverReply::decode(body).map_err(|error| unreadable("reply", &error))?;
        if let Some(mut awaited) = reply.await_handled {
            let caller = Caller::from_wire(awaited.caller.take());
            let result = self.shards.handled(&caller, awaited).await;
            let response =
                result.map_or_else(control_response::Response::Error, control_response::Response::AwaitHandled);
            return Ok(vec![ControlResponse { response: Some(response) }.encode_to_vec().into()]);
        }
        if let Some(request) = reply.kafka {
            return Ok(vec![Box::pin(self.shards.serve_kafka_groups(request)).await.encode_to_vec().into()]);
        }
        if let Some(request) = reply.transactions {
            return Ok(vec![Box::pin(self.shards.serve_transactions(request)).await.encode_to_vec().into()]);
        }
        if let Some(query) = reply.key {
            let response = self.shards.get_key(query).await;
            let response = response.map_or_else(control_response::Response::Error, control_response::Response::Key);
            return Ok(vec![ControlResponse { response: Some(response) }.encode_to_vec().into()]);
        }
        if let Some(request) = reply.permits {
            let response = Box::pin(self.shards.grant_permits(&request)).await;
            let response = response.map_or_else(control_response::Response::Error, control_response::Response::Permits);
            return Ok(vec![ControlResponse { response: Some(response) }.encode_to_vec().into()]);
        }
        if let Some(query) = reply.job {
            let response = Box::pin(self.shards.job(query)).await;
            let response = response.map_or_else(control_response::Response::Error, control_response::Response::Job);
            return Ok(vec![ControlResponse { response: Some(response) }.encode_to_vec().into()]);
        }
        if let Some(query) = reply.pending {
            let response = Box::pin(self.shards.pending_events(query)).await;
            let response = response.map_or_else(control_response::Response::Error, control_response::Response::Pending);
            return Ok(vec![ControlResponse { response: Some(response) }.encode_to_vec().into()]);
        }
        if let Some(response) = self.shards.serve_backup(reply.restore, reply.export, reply.cut).await {
            return Ok(vec![ControlResponse { response: Some(response) }.encode_to_vec().into()]);
        }
        let event = Event::decode(reply.event).map_err(|error| unreadable("reply's event", &error))?;
        let response = match self.inboxes.deliver(reply.inbox, event) {
            Ok(()) => control_response::Response::Done(Done {}),
            Err(rejection) => control_response::Response::Error(rejection),
        };
        Ok(vec![ControlResponse { response: Some(response) }.encode_to_vec().into()])
    }
}

impl InboundHandler for PeerDispatcher {
    fn request(&self, from: NodeId, lane: Lane, body: Bytes) -> BoxFuture<'static, Result<FrameParts, String>> {
        match lane {
            Lane::Publish => self.append(body),
            Lane::Raft => {
                let replicas = self.replicas.clone();
                Box::pin(async move { replicas.request(from, body).await })
            }
            Lane::Control => Box::pin(control::serve(self.clone(), from, body)),
            Lane::Call => self.calls.request(from, body),
            Lane::Deliver => Box::pin(self.clone().reply(body)),
            Lane::Gossip | Lane::Bulk => Box::pin(std::future::ready(Err(format!("lane {lane:?} takes no requests")))),
        }
    }

    fn stream(&self, from: NodeId, lane: Lane, mut stream: LinkStream) -> BoxFuture<'static, ()> {
        let dispatcher = self.clone();
        Box::pin(async move {
            let first = match stream.receive.next().await {
                Ok(Some(first)) => first,
                Ok(None) | Err(_) => return,
            };
            match lane {
                Lane::Deliver => deliver::serve(dispatcher.shards, from, first, stream).await,
                Lane::Control => dispatcher.replicas.watch(from, first, stream).await,
                Lane::Bulk => dispatcher.replicas.fetch(from, first, stream).await,
                Lane::Call => dispatcher.calls.stream(from, first, stream).await,
                // Dropping the stream resets it.
                _ => tracing::debug!(%from, ?lane, "rejecting a stream on a lane that does not accept streams"),
            }
        })
    }

    fn gossip(&self, from: SocketAddr, packet: Bytes) {
        self.gossip.receive(from, packet);
    }
}

fn unreadable(message_kind: &str, error: &prost::DecodeError) -> String {
    format!("the {message_kind} is not readable: {error}")
}

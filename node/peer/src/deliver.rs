//! Serves the streams on which other nodes read partitions that this node leads.

use bytes::{Bytes, BytesMut};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::sync::mpsc;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::NodeId;
use weft_link::{FrameParts, LinkStream};
use weft_proto::internal::v1::{DeliverRequest, DeliverResponse, deliver_request, deliver_response};
use weft_shard::ShardManager;

/// Capacity, in frames, of the channel in each direction between a deliver stream and its shard.
const DELIVER_FRAMES_MAX: usize = 16;
/// Field numbers of `DeliverResponse` and `PackedFrame`.
const PACKED_FRAME_FIELD: u32 = 2;
const PACKED_FIELD: u32 = 3;

/// Serves one deliver stream of a node, whose first frame is `first`.
pub(super) async fn serve(shards: ShardManager, from: NodeId, first: Bytes, stream: LinkStream) {
    let mut open = match DeliverRequest::decode(first).ok().and_then(|request| request.frame) {
        Some(deliver_request::Frame::Open(open)) => open,
        Some(deliver_request::Frame::Read(query)) => return super::reads::serve(shards, from, query, stream).await,
        _ => return,
    };
    let caller = Caller::from_wire(open.caller.take());
    let LinkStream { mut send, mut receive } = stream;
    let (requests_in, requests) = mpsc::channel(DELIVER_FRAMES_MAX);
    let (responses, mut responses_out) = mpsc::channel(DELIVER_FRAMES_MAX);
    let read = async move {
        while let Ok(Some(frame)) = receive.next().await {
            let Ok(request) = DeliverRequest::decode(frame) else { return };
            if requests_in.send(request).await.is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some(response) = responses_out.recv().await {
            if send.send(parts(response)).await.is_err() {
                return;
            }
        }
        send.finish();
    };
    let serve = async { tokio::join!(shards.deliver(from, &caller, open, requests, responses), write) };
    tokio::select! {
        biased;
        _ = serve => {}
        () = shards.wait_until_dead(from) => {}
        // If the peer closes the stream, the request channel closes, and `serve` then finishes on its own.
        () = async { read.await; std::future::pending().await } => {}
    }
}

/// Encodes a response as a frame. A packed batch becomes a separate part, so that it is not copied.
fn parts(response: DeliverResponse) -> FrameParts {
    match response.frame {
        Some(deliver_response::Frame::Packed(mut fields)) => {
            let packed = std::mem::take(&mut fields.packed);
            let mut inner = BytesMut::with_capacity(32);
            fields.encode_raw(&mut inner);
            encode_key(PACKED_FIELD, WireType::LengthDelimited, &mut inner);
            encode_varint(packed.len() as u64, &mut inner);
            let mut head = BytesMut::with_capacity(48);
            encode_key(PACKED_FRAME_FIELD, WireType::LengthDelimited, &mut head);
            encode_varint((inner.len() + packed.len()) as u64, &mut head);
            head.extend_from_slice(&inner);
            vec![head.freeze(), packed]
        }
        frame => vec![DeliverResponse { frame }.encode_to_vec().into()],
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::PackedFrame;

    use super::*;

    #[test]
    fn a_packed_frame_decodes_and_shares_the_batch() {
        let packed = Bytes::from(vec![9; 1000]);
        let frame = PackedFrame { partition: 3, from_offset: 77, packed: packed.clone(), places: vec![0, 300] };
        let response = DeliverResponse { frame: Some(deliver_response::Frame::Packed(frame)) };
        let parts = parts(response.clone());
        assert_eq!(parts[1].as_ptr(), packed.as_ptr());
        assert_eq!(DeliverResponse::decode(Bytes::from(parts.concat())), Ok(response));
    }
}

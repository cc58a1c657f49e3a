//! Transfers a snapshot's segment files over a bulk stream. The response to a `FetchRequest` is the file's bytes in order, in frames of
//! at most `FETCH_FRAME_BYTES`, followed by the end of the stream. The ranges of `repair` travel in the same way.

use std::io;

use bytes::Bytes;
use prost::Message;
use weft_cluster_base::ids::{NodeId, Offset, PartitionId, RaftGroup, TopicId};
use weft_link::{Lane, LinkStream, Links};
use weft_proto::internal::v1::{FetchRequest, FetchedRange};
use weft_storage::{SegmentInfo, Staging};

use super::replica::ShardReplica;
use super::{ShardManager, repair};

/// Bytes of a file per frame.
const FETCH_FRAME_BYTES: u64 = 256 << 10;
/// A range has one batch, or one piece with its encoding.
const RANGE_RESPONSE_BYTES_MAX: usize = weft_batch::BATCH_BYTES_MAX + 2 * repair::PIECE_BYTES;

/// Fetches and verifies one segment file of a snapshot, from the `leader` that sent its manifest or else from another replica.
///
/// # Errors
/// The leader's error, if no replica supplies the file that the manifest names.
pub(super) async fn fetch_file(
    replica: &ShardReplica,
    leader: NodeId,
    file: &SegmentInfo,
    staging: &mut Staging,
) -> io::Result<()> {
    let links = &replica.shared.links;
    let group = RaftGroup::of(replica.shard);
    let Err(error) = fetch_file_from(links, leader, group, file, staging).await else { return Ok(()) };

    let view = replica.shared.view();
    let others: Vec<NodeId> =
        view.replicas_of(replica.shard).filter(|node| ![leader, view.me].contains(node)).collect();
    for node in others {
        // The snapshot of a leader that is gone will not be installed.
        if view.usable(leader) && view.usable(node) && fetch_file_from(links, node, group, file, staging).await.is_ok()
        {
            return Ok(());
        }
    }
    Err(error)
}

async fn fetch_file_from(
    links: &Links,
    from: NodeId,
    group: RaftGroup,
    file: &SegmentInfo,
    staging: &mut Staging,
) -> io::Result<()> {
    let mut stream = links.open(from, Lane::Bulk).await.map_err(io::Error::other)?;
    let request = FetchRequest {
        group: group.0,
        topic: file.partition.topic.0,
        partition: file.partition.index,
        base_offset: file.base.0,
        from: 0,
        bytes: file.bytes,
        crc: file.crc,
        is_range: false,
    };
    stream.send.send(vec![request.encode_to_vec().into()]).await.map_err(io::Error::other)?;
    stream.send.finish();
    let mut at = 0;
    while let Some(part) = stream.receive.next().await.map_err(io::Error::other)? {
        if at + part.len() as u64 > file.bytes {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the peer's file is longer than its manifest specifies",
            ));
        }
        let length = part.len() as u64;
        staging.write(file, at, part).await?;
        at += length;
    }
    if at < file.bytes {
        return Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            "the peer's file is shorter than its manifest specifies",
        ));
    }
    staging.check(file).await
}

/// Requests a range of batches from a peer.
pub(super) async fn fetch_range(links: &Links, from: NodeId, request: FetchRequest) -> io::Result<FetchedRange> {
    let mut stream = links.open(from, Lane::Bulk).await.map_err(io::Error::other)?;
    stream.send.send(vec![request.encode_to_vec().into()]).await.map_err(io::Error::other)?;
    stream.send.finish();

    let mut response = Vec::new();
    while let Some(part) = stream.receive.next().await.map_err(io::Error::other)? {
        if response.len() + part.len() > RANGE_RESPONSE_BYTES_MAX {
            return Err(io::Error::other("the peer's range is larger than requested"));
        }
        response.extend_from_slice(&part);
    }
    FetchedRange::decode(Bytes::from(response)).map_err(io::Error::other)
}

/// Serves one `FetchRequest`. On failure the stream is dropped without being finished, which signals the error to the
/// peer.
pub async fn serve(shards: &ShardManager, first: Bytes, mut stream: LinkStream) -> io::Result<()> {
    let request = FetchRequest::decode(first).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    if request.is_range {
        let mut response = Bytes::from(repair::serve(shards, &request).await?.encode_to_vec());
        while !response.is_empty() {
            let part = response.split_to(response.len().min(FETCH_FRAME_BYTES as usize));
            stream.send.send(vec![part]).await.map_err(io::Error::other)?;
        }
        stream.send.finish();
        return Ok(());
    }

    let segments = shards.inner.shared.storage.segments(RaftGroup(request.group));
    let file = SegmentInfo {
        partition: PartitionId { topic: TopicId(request.topic), index: request.partition },
        base: Offset(request.base_offset),
        bytes: request.from.saturating_add(request.bytes),
        crc: request.crc,
    };
    let mut at = request.from;
    let mut crc = (request.from == 0 && request.crc != 0).then_some(0);
    while at < file.bytes {
        let bytes = usize::try_from(FETCH_FRAME_BYTES.min(file.bytes - at)).expect("at most a frame");
        let part = match &mut crc {
            Some(crc) => segments.read_file_verified(&file, at, bytes, crc).await?,
            None => segments.read_file(&file, at, bytes).await?,
        };
        if part.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        at += part.len() as u64;
        stream.send.send(vec![part]).await.map_err(io::Error::other)?;
    }
    stream.send.finish();
    Ok(())
}

//! Transfers a snapshot's segment files over a bulk stream. The response to a `FetchRequest` is the file's bytes in order, in frames of
//! at most `FETCH_FRAME_BYTES`, followed by the end of the stream. The ranges of `repair` travel in the same way.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use weft_cluster_base::ids::{NodeId, Offset, PartitionId, RaftGroup, TopicId};
use weft_cluster_events::shard::State;
use weft_cluster_membership::range_repair::transfer_sources;
use weft_link::{Lane, LinkStream};
use weft_proto::internal::v1::{FetchRequest, FetchedRange};
use weft_storage::{SegmentInfo, Staging};

use super::replica::ShardReplica;
use super::{ShardContext, ShardManager, repair};

/// Bytes of a file per frame.
const FETCH_FRAME_BYTES: u64 = 256 << 10;
/// A range has one batch, or one piece with its encoding.
const RANGE_RESPONSE_BYTES_MAX: usize = weft_batch::BATCH_BYTES_MAX + 2 * repair::PIECE_BYTES;
/// A source that sends nothing for this long is given up. Its link can be healthy while its disk hangs.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);

/// The snapshot that a replica is receiving.
#[derive(Clone, Copy)]
pub(super) struct IncomingSnapshot<'a> {
    pub(super) leader: NodeId,
    pub(super) state: &'a State,
    pub(super) files: &'a [SegmentInfo],
}

/// Fetches the bytes of a snapshot that the replica lacks. After a failure, the next call continues.
pub(super) async fn fetch_snapshot(replica: &ShardReplica, snapshot: IncomingSnapshot<'_>) -> io::Result<Staging> {
    let mut staging = replica.segments.stage(snapshot.files.to_vec()).await?;
    let mut silent = Vec::new();
    while let Some(file) = staging.next_file() {
        let Err(error) = fetch_file(replica, snapshot.leader, &mut silent, &file, &mut staging).await else { continue };
        // A leader that cannot be reached proves nothing about the file, and its snapshot will not be installed.
        let is_of_file = !weft_storage::is_full(&error) && is_serving(replica, snapshot.leader).await;
        if !is_of_file || !staging.replace_prefix()? && !repair::salvage(replica, snapshot, &file, &mut staging).await?
        {
            return Err(error);
        }
    }
    Ok(staging)
}

/// Whether a peer responds to a request for no bytes.
async fn is_serving(replica: &ShardReplica, node: NodeId) -> bool {
    let request = FetchRequest { group: RaftGroup::of(replica.shard).0, ..FetchRequest::default() };
    fetch_range(&replica.shared, node, request).await.is_ok()
}

/// Completes the current file. Each source continues where the previous one failed. `silent` collects those that have timed out.
async fn fetch_file(
    replica: &ShardReplica,
    leader: NodeId,
    silent: &mut Vec<NodeId>,
    file: &SegmentInfo,
    staging: &mut Staging,
) -> io::Result<()> {
    let view = replica.shared.view();
    let zone_of = |node| view.registry.node(node).map_or("", |record| record.zone.as_str());
    let usable = view.replicas_of(replica.shard).filter(|node| view.usable(*node) && !silent.contains(node));
    for node in transfer_sources(view.me, leader, usable, zone_of) {
        match fetch_rest(replica, node, file, staging).await {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => silent.push(node),
            Err(error) if !weft_storage::is_full(&error) => {
                tracing::debug!(%node, %error, "a replica did not supply a file")
            }
            fetched => return fetched,
        }
    }
    match fetch_rest(replica, leader, file, staging).await {
        // The earlier bytes can be from a copy that was compacted differently.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => staging.restart_file(),
        fetched => return fetched,
    }
    fetch_rest(replica, leader, file, staging).await
}

async fn fetch_rest(replica: &ShardReplica, node: NodeId, file: &SegmentInfo, staging: &mut Staging) -> io::Result<()> {
    let from = staging.resume();
    if from < file.bytes {
        let request = FetchRequest {
            group: RaftGroup::of(replica.shard).0,
            topic: file.partition.topic.0,
            partition: file.partition.index,
            base_offset: file.base.0,
            from,
            bytes: file.bytes - from,
            crc: file.crc,
            is_range: false,
        };
        let mut stream = open(&replica.shared, node, &request).await?;
        while let Some(part) = receive(&replica.shared, &mut stream).await? {
            let bytes = part.len();
            super::load::throttle_fetch(replica, bytes).await;
            let written = staging.write(part).await;
            replica.load.record_fetch(bytes);
            let Err(error) = written else { continue };
            // The source notices its own damage only at the end of a whole file.
            let is_corrupt = from == 0 && error.kind() == io::ErrorKind::InvalidData;
            while is_corrupt && let Ok(Some(_)) = receive(&replica.shared, &mut stream).await {}
            return Err(error);
        }
    }
    staging.finish_file().await
}

async fn open(shared: &ShardContext, node: NodeId, request: &FetchRequest) -> io::Result<LinkStream> {
    let mut stream = shared.links.open(node, Lane::Bulk).await.map_err(io::Error::other)?;
    stream.send.send(vec![request.encode_to_vec().into()]).await.map_err(io::Error::other)?;
    stream.send.finish();
    Ok(stream)
}

/// Returns the next frame of a response. All bytes of snapshot files and of repairs arrive here.
async fn receive(shared: &ShardContext, stream: &mut LinkStream) -> io::Result<Option<Bytes>> {
    let part = tokio::time::timeout(FRAME_TIMEOUT, stream.receive.next()).await?.map_err(io::Error::other)?;
    shared.storage.metrics().fetched_bytes.inc_by(part.as_ref().map_or(0, |part| part.len() as u64));
    Ok(part)
}

/// Requests a range of batches from a peer.
pub(super) async fn fetch_range(
    shared: &ShardContext,
    node: NodeId,
    request: FetchRequest,
) -> io::Result<FetchedRange> {
    let mut stream = open(shared, node, &request).await?;
    let mut response = Vec::new();
    while let Some(part) = receive(shared, &mut stream).await? {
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
    // A follower can still have the end of the file in its write buffer. If it cannot write that, the read fails.
    drop(segments.flush().await);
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

//! Serves stateless reads of partitions on this node. Each has its own stream, so that the peer can cancel it.

use prost::Message;
use weft_cluster_base::ids::NodeId;
use weft_link::LinkStream;
use weft_proto::internal::v1::ReadQuery;
use weft_shard::ShardManager;

/// Responds to a query, unless the peer ends the stream or is lost first.
pub(super) async fn serve(shards: ShardManager, from: NodeId, query: ReadQuery, stream: LinkStream) {
    let LinkStream { mut send, mut receive } = stream;
    let respond = async {
        let response = shards.read(query).await.encode_to_vec();
        if send.send(vec![response.into()]).await.is_ok() {
            send.finish();
        }
    };
    tokio::select! {
        biased;
        () = respond => {}
        _ = receive.next() => {}
        () = shards.wait_until_dead(from) => {}
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::internal::v1::deliver_request::Frame;
    use weft_proto::internal::v1::{
        DeliverRequest, EventPosition, PartitionQuery, PartitionRead, ReadMode, ReadResponse,
    };
    use weft_proto::v1::Error;

    use super::*;

    #[test]
    fn read_queries_do_not_change() {
        let partition =
            PartitionQuery { topic: 1, partition: 2, offset: 3, bytes_max: 4, time_ms: Some(5), ..Default::default() };
        let requests = [ReadMode::Batches, ReadMode::Wait, ReadMode::Offsets].map(|mode| {
            let query =
                ReadQuery { mode: mode.into(), partitions: vec![partition], bytes_max: 6, allows_follower: false };
            DeliverRequest { frame: Some(Frame::Read(query)) }.encode_to_vec()
        });
        let read = PartitionRead {
            error: Some(Error::default()),
            start_offset: 1,
            end_offset: 2,
            batches: vec!["b".into()],
            next_offset: 3,
            is_out_of_range: true,
            found: Some(EventPosition { offset: 4, time_ms: 5 }),
            ..PartitionRead::default()
        };
        let response = ReadResponse { partitions: vec![read] }.encode_to_vec();
        weft_fuzz::golden("deliver-read", &[requests.concat(), response].concat());
    }

    #[test]
    fn follower_reads_do_not_change() {
        use weft_proto::internal::v1::{AppendResponse, DeliverOpen, DeliverResponse, deliver_response};

        assert_eq!(ReadQuery { allows_follower: true, ..ReadQuery::default() }.encode_to_vec(), [0x20, 1]);
        let open = DeliverOpen { is_registration: true, applied_index_min: Some(7), ..DeliverOpen::default() };
        assert_eq!(open.encode_to_vec(), [0xf0, 0x10, 1, 0xf8, 0x10, 7]);
        let frame = Some(deliver_response::Frame::AppliedIndex(7));
        assert_eq!(DeliverResponse { frame }.encode_to_vec(), [0xf0, 0x10, 7]);
        assert_eq!(AppendResponse { result: None, has_readers: true }.encode_to_vec(), [0x28, 1]);
    }

    #[test]
    fn query_for_the_latest_time_does_not_change() {
        let query = PartitionQuery { finds_latest_time: true, ..PartitionQuery::default() };
        assert_eq!(query.encode_to_vec(), [0x30, 1]);
    }
}

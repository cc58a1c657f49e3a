//! Decodes a request and selects its handler.

use futures::FutureExt;
use futures::future::BoxFuture;
use weft_kafka_wire::messages::describe_topic_partitions::DescribeTopicPartitionsRequest;
use weft_kafka_wire::messages::fetch::FetchRequest;
use weft_kafka_wire::messages::metadata::MetadataRequest;
use weft_kafka_wire::messages::produce::ProduceRequest;
use weft_kafka_wire::{ApiKey, DecodeError, Message, Reader, encode_response};

use super::responses::Response;
use crate::context::RequestContext;
use crate::epoch_reminders::EpochReminders;
use crate::produce::ProduceSession;
use crate::{acls, admin, fetch, groups, list_offsets, metadata, produce, transactions};

/// Returns the future of a request's response. A Produce request is submitted before this returns. Other handlers start when their
/// future is first polled.
pub(super) async fn dispatch(
    api: ApiKey,
    correlation_id: i32,
    body: &mut Reader,
    context: RequestContext,
    producer: &mut ProduceSession,
) -> Result<BoxFuture<'static, Response>, DecodeError> {
    if api != ApiKey::Produce {
        return defer(api, correlation_id, body, context);
    }
    let version = context.version;
    let request = ProduceRequest::decode(body, version)?;
    let expects_response = request.acks != 0;
    let pending = producer.submit(&context, request).await;
    let encode = move |response| {
        let frame = encode_response(correlation_id, version, &response);
        if expects_response { Response::Frame(frame, None) } else { Response::Unacknowledged(frame.first_error()) }
    };
    Ok(pending.map(encode).boxed())
}

fn defer(
    api: ApiKey,
    correlation_id: i32,
    body: &mut Reader,
    context: RequestContext,
) -> Result<BoxFuture<'static, Response>, DecodeError> {
    let version = context.version;
    macro_rules! handle {
        ($handler:path) => {{
            let request = Message::decode(body, version)?;
            Box::pin(async move {
                let response = $handler(&context, request).await;
                Response::Frame(encode_response(correlation_id, version, &response), None)
            })
        }};
    }
    Ok(match api {
        ApiKey::Fetch => {
            let request = FetchRequest::decode(body, version)?;
            Box::pin(async move {
                let reminders = EpochReminders::new(&context, &request);
                let (mut response, grant) = fetch::fetch(&context, request).await;
                reminders.add_to(&mut response);
                Response::Frame(encode_response(correlation_id, version, &response), Some(grant))
            })
        }
        ApiKey::ListOffsets => handle!(list_offsets::list_offsets),
        ApiKey::OffsetForLeaderEpoch => handle!(crate::leader_epochs::offset_for_leader_epoch),
        ApiKey::Metadata => handle!(metadata::metadata),
        ApiKey::DescribeCluster => handle!(metadata::describe_cluster),
        ApiKey::DescribeTopicPartitions => handle!(metadata::describe_topic_partitions),
        ApiKey::InitProducerId => handle!(produce::init_producer_id),
        ApiKey::AddPartitionsToTxn => handle!(transactions::add_partitions_to_txn),
        ApiKey::AddOffsetsToTxn => handle!(transactions::add_offsets_to_txn),
        ApiKey::TxnOffsetCommit => handle!(transactions::txn_offset_commit),
        ApiKey::EndTxn => handle!(transactions::end_txn),
        ApiKey::DescribeProducers => handle!(transactions::describe_producers),
        ApiKey::DescribeTransactions => handle!(transactions::describe_transactions),
        ApiKey::ListTransactions => handle!(transactions::list_transactions),
        ApiKey::OffsetCommit => handle!(groups::offset_commit),
        ApiKey::OffsetFetch => handle!(groups::offset_fetch),
        ApiKey::OffsetDelete => handle!(groups::offset_delete),
        ApiKey::FindCoordinator => handle!(groups::find_coordinator),
        ApiKey::JoinGroup => handle!(groups::join_group),
        ApiKey::SyncGroup => handle!(groups::sync_group),
        ApiKey::Heartbeat => handle!(groups::heartbeat),
        ApiKey::LeaveGroup => handle!(groups::leave_group),
        ApiKey::ConsumerGroupHeartbeat => handle!(groups::consumer_group_heartbeat),
        ApiKey::ConsumerGroupDescribe => handle!(groups::consumer_group_describe),
        ApiKey::DescribeGroups => handle!(groups::describe_groups),
        ApiKey::ListGroups => handle!(groups::list_groups),
        ApiKey::DeleteGroups => handle!(groups::delete_groups),
        ApiKey::CreateTopics => handle!(admin::create_topics),
        ApiKey::DeleteTopics => handle!(admin::delete_topics),
        ApiKey::DeleteRecords => handle!(admin::delete_records),
        ApiKey::CreatePartitions => handle!(admin::create_partitions),
        ApiKey::DescribeConfigs => handle!(admin::describe_configs),
        ApiKey::AlterConfigs => handle!(admin::alter_configs),
        ApiKey::IncrementalAlterConfigs => handle!(admin::incremental_alter_configs),
        ApiKey::DescribeLogDirs => handle!(admin::describe_log_dirs),
        ApiKey::DescribeClientQuotas => handle!(admin::describe_client_quotas),
        ApiKey::DescribeUserScramCredentials => handle!(admin::describe_users),
        ApiKey::AlterUserScramCredentials => handle!(admin::alter_users),
        ApiKey::DescribeAcls => handle!(acls::describe_acls),
        ApiKey::CreateAcls => handle!(acls::create_acls),
        ApiKey::DeleteAcls => handle!(acls::delete_acls),
        ApiKey::Produce | ApiKey::ApiVersions | ApiKey::SaslHandshake | ApiKey::SaslAuthenticate => {
            unreachable!("the connection handles {} before it defers a request", api.name())
        }
    })
}

/// Returns whether a request of a client without any role is passed to its handler, which denies it.
///
/// These are the requests that clients start with. A client library reports their authorization errors at once, whereas it
/// reconnects indefinitely if the connection is closed.
pub(super) fn can_report_denial(api: ApiKey, version: i16, mut body: Reader) -> bool {
    match api {
        // A response for all topics has no place for an error, and an empty list would look like success.
        ApiKey::Metadata => MetadataRequest::decode(&mut body, version)
            .is_ok_and(|request| request.topics.is_some_and(|topics| version > 0 || !topics.is_empty())),
        ApiKey::DescribeTopicPartitions => {
            DescribeTopicPartitionsRequest::decode(&mut body, version).is_ok_and(|request| !request.topics.is_empty())
        }
        ApiKey::DescribeCluster
        | ApiKey::FindCoordinator
        | ApiKey::InitProducerId
        | ApiKey::CreateTopics
        | ApiKey::DeleteTopics
        | ApiKey::ListGroups => true,
        _ => false,
    }
}

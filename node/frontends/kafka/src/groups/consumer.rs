//! ConsumerGroupHeartbeat and ConsumerGroupDescribe: the consumer protocol (KIP-848).

use futures::StreamExt;
use weft_cluster_base::ids::TopicId;
use weft_cluster_kafka::group::{AWAY_EPOCH, JOIN_EPOCH};
use weft_cluster_registry::registry::State;
use weft_control::metadata::kafka_groups::HeartbeatError;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::consumer_group_describe::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedAssignment, DescribedConsumer,
    DescribedConsumerGroup, DescribedTopicPartitions,
};
use weft_kafka_wire::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, HeartbeatAssignment, TopicPartitions,
};
use weft_proto::internal::v1::{
    KafkaAssignor, KafkaConsumerHeartbeat, KafkaGroupError, KafkaMemberDescription, KafkaPartitions, KafkaTopicNames,
    KafkaTopicPartitions,
};
use weft_proto::v1::Error;

use super::admin::{ALL_GROUP_OPERATIONS, CONCURRENT_GROUPS, distinct, state_name};
use super::errors::{coordinator_code, group_code};
use super::membership::{client_host, new_member_id, truncated};
use super::{backend, group_id, nullable};
use crate::context::RequestContext;
use crate::topic_ids::{topic_id, topic_uuid};

/// The length of a member ID, an instance ID or a rack.
const ID_BYTES_MAX: usize = 1_024;
/// The `member_type` of a member that sends JoinGroup.
const MEMBER_TYPE_CLASSIC: i8 = 0;
/// The `member_type` of a member that sends ConsumerGroupHeartbeat.
const MEMBER_TYPE_CONSUMER: i8 = 1;

/// An error code, and a message if the code is not enough.
type Failure = (ErrorCode, Option<String>);

pub(crate) async fn consumer_group_heartbeat(
    context: &RequestContext,
    request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    heartbeat(context, request).await.unwrap_or_else(|(error_code, error_message)| ConsumerGroupHeartbeatResponse {
        error_code,
        error_message,
        ..ConsumerGroupHeartbeatResponse::default()
    })
}

async fn heartbeat(
    context: &RequestContext,
    mut request: ConsumerGroupHeartbeatRequest,
) -> Result<ConsumerGroupHeartbeatResponse, Failure> {
    super::check_not_redirected(context).map_err(|_| rejection(KafkaGroupError::UnknownMemberId))?;
    // In version 0, the broker generates the ID.
    if context.version == 0 && request.member_epoch == JOIN_EPOCH && request.member_id.is_empty() {
        request.member_id = new_member_id(context, &context.client_id);
    }
    let name = std::mem::take(&mut request.group_id);
    let group = group_id(context, &name).map_err(|_| invalid("group.id must have 1 to 1,024 bytes"))?;
    validate(&request)?;
    let member_id = request.member_id.clone();
    let registry = context.view().registry.clone();
    let heartbeat = converted(context, &registry, request)?;
    // A client that has disconnected retries elsewhere. Its first request could otherwise get the newer stamp, and release the
    // partitions that the retry has received. A client that leaves need not wait for the response.
    let is_leave = heartbeat.member_epoch < JOIN_EPOCH;
    let response = tokio::select! {
        biased;
        () = context.binding.disconnected.cancelled(), if !is_leave => return Err((ErrorCode::NOT_COORDINATOR, None)),
        response = backend(context).consumer_heartbeat(&context.caller, group, heartbeat) => response.map_err(failure)?,
    };
    if response.error() != KafkaGroupError::None {
        return Err(rejection(response.error()));
    }

    let consumer = response.consumer.unwrap_or_default();
    let assignment = consumer.assignment.map(|assignment| {
        let topics = assignment.topics.into_iter();
        let topics =
            topics.map(|it| TopicPartitions { topic_id: topic_uuid(&registry, it.topic), partitions: signed(&it) });
        HeartbeatAssignment { topic_partitions: topics.collect() }
    });
    Ok(ConsumerGroupHeartbeatResponse {
        member_id: Some(member_id),
        member_epoch: consumer.member_epoch,
        heartbeat_interval_ms: consumer.heartbeat_interval_ms.cast_signed(),
        assignment,
        ..ConsumerGroupHeartbeatResponse::default()
    })
}

fn validate(request: &ConsumerGroupHeartbeatRequest) -> Result<(), Failure> {
    let is_join = request.member_epoch == JOIN_EPOCH;
    let mut ids = [Some(&request.member_id), request.instance_id.as_ref()].into_iter().flatten();
    let problem = if ids.any(|id| !(1..=ID_BYTES_MAX).contains(&id.len())) {
        "the member ID and group.instance.id must have 1 to 1,024 bytes"
    } else if request.rack_id.as_ref().is_some_and(|rack| rack.len() > ID_BYTES_MAX) {
        "client.rack must have at most 1,024 bytes"
    } else if request.member_epoch < AWAY_EPOCH {
        "the member epoch must be -2 or more"
    } else if request.member_epoch == AWAY_EPOCH && request.instance_id.is_none() {
        "only a member with a group.instance.id can leave with epoch -2"
    } else if is_join && request.subscribed_topic_names.is_none() && request.subscribed_topic_regex.is_none() {
        "a member must join with topic names or a regular expression"
    } else if is_join && request.topic_partitions.as_ref().is_some_and(|owned| !owned.is_empty()) {
        "a member must join without partitions"
    } else {
        return Ok(());
    };
    Err(invalid(problem))
}

fn converted(
    context: &RequestContext,
    registry: &State,
    request: ConsumerGroupHeartbeatRequest,
) -> Result<KafkaConsumerHeartbeat, Failure> {
    let assignor = match request.server_assignor.as_deref() {
        None => None,
        Some("uniform") => Some(KafkaAssignor::Uniform),
        Some("range") => Some(KafkaAssignor::Range),
        Some(other) => {
            let message =
                format!("group.remote.assignor {:?} is not supported: use uniform or range", truncated(other));
            return Err((ErrorCode::UNSUPPORTED_ASSIGNOR, Some(message)));
        }
    };
    let names = request.subscribed_topic_names.map(|mut names| {
        names.sort_unstable();
        names.dedup();
        KafkaTopicNames { names }
    });
    // The coordinator cannot have assigned a topic of another cluster or a negative partition.
    let known = |owned: TopicPartitions| {
        let partitions = owned.partitions.into_iter().filter_map(|index| u32::try_from(index).ok()).collect();
        Some(KafkaTopicPartitions { topic: topic_id(registry, owned.topic_id)?.0, partitions })
    };
    Ok(KafkaConsumerHeartbeat {
        member_id: request.member_id,
        instance_id: request.instance_id.unwrap_or_default(),
        member_epoch: request.member_epoch,
        client_id: truncated(&context.client_id).to_owned(),
        client_host: client_host(context),
        rack: request.rack_id,
        rebalance_timeout_ms: u32::try_from(request.rebalance_timeout_ms).ok(),
        names,
        regex: request.subscribed_topic_regex,
        assignor: assignor.map(i32::from),
        owned: request
            .topic_partitions
            .map(|owned| KafkaPartitions { topics: owned.into_iter().filter_map(known).collect() }),
        ..KafkaConsumerHeartbeat::default()
    })
}

fn invalid(problem: &str) -> Failure {
    (ErrorCode::INVALID_REQUEST, Some(problem.to_owned()))
}

fn failure(error: HeartbeatError) -> Failure {
    match error {
        HeartbeatError::Pattern(error) => (ErrorCode::INVALID_REGULAR_EXPRESSION, Some(error.to_string())),
        HeartbeatError::TopicDenied(error) => (ErrorCode::TOPIC_AUTHORIZATION_FAILED, Some(error.message)),
        HeartbeatError::Group(error) => group_failure(error),
    }
}

fn group_failure(error: Error) -> Failure {
    let message = Some(error.message.clone());
    (group_code(error), message)
}

fn rejection(error: KafkaGroupError) -> Failure {
    let message = match error {
        // Clients know this code from Kafka brokers that cannot convert a group.
        KafkaGroupError::InconsistentGroupProtocol => {
            let message = "the group has classic members that are not consumers or use a custom assignor: \
                 stop them before you change group.protocol";
            return (ErrorCode::GROUP_ID_NOT_FOUND, Some(message.to_owned()));
        }
        KafkaGroupError::UnreleasedInstanceId => {
            Some("another member has this group.instance.id: close it, or wait until its session expires after 45 s")
        }
        KafkaGroupError::GroupMaxSizeReached => {
            Some("the group or its shard has too many members, topics or partitions")
        }
        _ => None,
    };
    (coordinator_code(error), message.map(str::to_owned))
}

fn signed(topic: &KafkaTopicPartitions) -> Vec<i32> {
    topic.partitions.iter().map(|index| index.cast_signed()).collect()
}

pub(crate) async fn consumer_group_describe(
    context: &RequestContext,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let authorized_operations = if request.include_authorized_operations { ALL_GROUP_OPERATIONS } else { i32::MIN };
    let describe_one = |group_id: String| async move {
        match describe(context, &group_id).await {
            Ok(group) => DescribedConsumerGroup { group_id, authorized_operations, ..group },
            Err((error_code, error_message)) => {
                DescribedConsumerGroup { group_id, error_code, error_message, ..DescribedConsumerGroup::default() }
            }
        }
    };
    let groups = futures::stream::iter(distinct(request.group_ids)).map(describe_one).buffered(CONCURRENT_GROUPS);
    ConsumerGroupDescribeResponse { groups: groups.collect().await, ..ConsumerGroupDescribeResponse::default() }
}

async fn describe(context: &RequestContext, name: &str) -> Result<DescribedConsumerGroup, Failure> {
    let id = group_id(context, name).map_err(|code| (code, None))?;
    let group = backend(context).describe_raw(&context.caller, id).await.map_err(group_failure)?.unwrap_or_default();
    // Clients then try DescribeGroups.
    let Some(consumer) = &group.consumer else {
        return Err((
            ErrorCode::GROUP_ID_NOT_FOUND,
            Some(format!("there is no group {name} with group.protocol=consumer")),
        ));
    };
    let view = context.view();
    let member = |member: &KafkaMemberDescription| {
        let state = member.consumer.as_ref()?;
        let subscription = consumer.subscriptions.get(&state.subscription)?;
        Some(DescribedConsumer {
            member_id: member.member_id.clone(),
            instance_id: nullable(member.instance_id.clone()),
            rack_id: nullable(state.rack.clone()),
            member_epoch: state.epoch,
            client_id: member.client_id.clone(),
            client_host: format!("/{}", member.client_host),
            subscribed_topic_names: subscription.names.clone(),
            subscribed_topic_regex: nullable(subscription.regex.clone()),
            assignment: described(&view.registry, state.assigned.as_ref()),
            target_assignment: described(&view.registry, state.target.as_ref()),
            member_type: if member.metadata.is_empty() { MEMBER_TYPE_CONSUMER } else { MEMBER_TYPE_CLASSIC },
        })
    };
    Ok(DescribedConsumerGroup {
        group_state: state_name(group.state(), true).to_owned(),
        group_epoch: group.generation,
        assignment_epoch: consumer.assignment_epoch,
        assignor_name: group.protocol.clone(),
        members: group.members.iter().filter_map(member).collect(),
        ..DescribedConsumerGroup::default()
    })
}

/// Omits deleted topics.
fn described(registry: &State, partitions: Option<&KafkaPartitions>) -> DescribedAssignment {
    let topics = partitions.into_iter().flat_map(|partitions| &partitions.topics).filter_map(|topic| {
        Some(DescribedTopicPartitions {
            topic_id: topic_uuid(registry, topic.topic),
            topic_name: registry.topic_by_id(TopicId(topic.topic))?.name.clone(),
            partitions: signed(topic),
        })
    });
    DescribedAssignment { topic_partitions: topics.collect() }
}

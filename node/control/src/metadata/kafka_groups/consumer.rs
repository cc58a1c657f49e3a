//! Heartbeats of the consumer protocol (KIP-848), and the lookup of the topics that a member subscribes to.

use std::collections::BTreeMap;

use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_kafka::group::JOIN_EPOCH;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::view::ClusterView;
use weft_host::BoxFuture;
use weft_proto::internal::v1::kafka_group_request::Request;
use weft_proto::internal::v1::{KafkaConsumerHeartbeat, KafkaGroupResponse, KafkaSubscription};
use weft_proto::v1::{self, ErrorCode, Permission};

use super::authorization::topic_names;
use super::pattern::{PatternError, TopicPattern};
use super::{COORDINATOR_TIMEOUT, KafkaGroupAdmin, KafkaGroupId};

/// A heartbeat is sent once to learn which topics to look up, and once with the result.
const ATTEMPTS_MAX: usize = 2;
/// Topic names that are matched before other tasks get a turn.
const MATCHES_PER_TURN: usize = 128;

/// Why a heartbeat got no decision from its coordinator.
#[derive(Debug)]
pub enum HeartbeatError {
    /// The subscription's regular expression is invalid.
    Pattern(PatternError),
    /// The subscription names a topic on which the caller has no permission.
    TopicDenied(v1::Error),
    /// `PERMISSION_DENIED` for the group, or an error that the client can retry.
    Group(v1::Error),
}

impl From<v1::Error> for HeartbeatError {
    fn from(error: v1::Error) -> Self {
        HeartbeatError::Group(error)
    }
}

impl KafkaGroupAdmin {
    /// Joins, stays in or leaves a group whose coordinator assigns the partitions.
    ///
    /// # Errors
    /// See [`HeartbeatError`].
    pub fn consumer_heartbeat<'a>(
        &'a self,
        caller: &'a Caller,
        group: KafkaGroupId<'a>,
        mut heartbeat: KafkaConsumerHeartbeat,
    ) -> BoxFuture<'a, Result<KafkaGroupResponse, HeartbeatError>> {
        Box::pin(async move {
            // A client chooses its member ID, so the ID proves nothing until the client has joined.
            let member_id = if heartbeat.member_epoch == JOIN_EPOCH { "" } else { heartbeat.member_id.as_str() };
            self.record_subscription(caller, group, heartbeat.names.iter().flat_map(|it| &it.names));
            self.check_member(caller, "join Kafka group", group, member_id).await?;
            let view = self.store.view();
            let names = heartbeat.names.iter().flat_map(|it| &it.names);
            for name in names.filter(|name| !access::may_see_topic(&view, caller, group.namespace, name)) {
                let topic = Resource::Topic(group.namespace, name);
                self.store.check(caller, Permission::Subscribe, topic).map_err(HeartbeatError::TopicDenied)?;
            }

            heartbeat.identity = access::identity(&view, caller);
            heartbeat.registry_index = view.registry.applied().map_or(0, |position| position.index);
            for _ in 0..ATTEMPTS_MAX {
                let mut response =
                    self.send(group, Request::ConsumerHeartbeat(heartbeat.clone()), COORDINATOR_TIMEOUT).await?;
                let Some(subscription) = response.consumer.as_mut().and_then(|it| it.unresolved.take()) else {
                    return Ok(response);
                };
                let lookup = look_up_topics(&view, caller, group.namespace, &subscription);
                let Ok(topics) = tokio::time::timeout(COORDINATOR_TIMEOUT, lookup).await else {
                    return Err(HeartbeatError::Pattern(PatternError::TooSlow));
                };
                let topics = topics.map_err(HeartbeatError::Pattern)?;
                self.record_subscription(caller, group, &topic_names(&view.registry, topics.keys().copied()));
                heartbeat.resolved = Some(KafkaSubscription { topics, ..subscription });
            }
            Err(error(ErrorCode::NotReady, format!("a subscription in {group} is changing: retry the request")).into())
        })
    }
}

/// Returns the partition count of each selected topic, by ID.
///
/// A regular expression selects only topics that the caller may subscribe to. A named topic needs any permission, so that its
/// consumer learns from a denied fetch that it lacks this one.
async fn look_up_topics(
    view: &ClusterView,
    caller: &Caller,
    namespace: &str,
    subscription: &KafkaSubscription,
) -> Result<BTreeMap<u32, u32>, PatternError> {
    let mut topics = BTreeMap::new();
    for name in &subscription.names {
        let topic =
            view.registry.topic(namespace, name).filter(|_| access::may_see_topic(view, caller, namespace, name));
        topics.extend(topic.map(|topic| (topic.id, topic.partitions)));
    }
    if subscription.regex.is_empty() {
        return Ok(topics);
    }
    let pattern = TopicPattern::new(&subscription.regex)?;
    let candidates: Vec<_> = view.registry.topics(namespace).collect();
    for turn in candidates.chunks(MATCHES_PER_TURN) {
        for topic in turn {
            let resource = Resource::Topic(namespace, &topic.name);
            if pattern.matches(&topic.name) && access::permits(view, caller, Permission::Subscribe, resource) {
                topics.insert(topic.id, topic.partitions);
            }
        }
        tokio::task::yield_now().await;
    }
    Ok(topics)
}

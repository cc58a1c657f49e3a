//! Validates and authorizes the outputs of acks as a publish would, and chooses their partitions. Nothing can reject them later.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};
use weft_api::checks::{self, ACK_RANGES_MAX};
use weft_api::over;
use weft_batch::hashing::required_partition;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::TopicId;
use weft_cluster_events::outputs::{self, FRAME_OUTPUTS_MAX};
use weft_cluster_events::rejections::{self, delay_too_long, invalid};
use weft_cluster_events::shard::DELAY_MS_MAX;
use weft_cluster_registry::access::Resource;
use weft_host::BoxFuture;
use weft_proto::internal::v1::{RoutedAck, RoutedOutput, TopicRecord};
use weft_proto::v1::{AckPublish, AckRefusal, Error, ErrorCode, OffsetRange, Output, Permission};

use super::SessionManager;
use super::budget::EVENT_OVERHEAD_BYTES;
use super::packing::check_event;
use super::quota::frees_space;
use super::validation::Validation;

/// Validation steps after which other tasks get a turn: about 2 ms.
const STEPS_PER_TURN: u64 = 200_000;

/// Acks whose outputs have been routed, and the rejections of the others. Created by [`SessionManager::prepare_acks`].
#[derive(Default)]
pub struct PreparedAcks {
    pub(super) acks: Vec<RoutedAck>,
    pub(super) refused: Vec<AckRefusal>,
    /// The memory that the outputs take, and its reservation under `events.publish_bytes_max`.
    pub(super) bytes: usize,
    pub(super) memory: Option<OwnedSemaphorePermit>,
}

impl PreparedAcks {
    pub(super) fn refuse(&mut self, ranges: Vec<OffsetRange>, error: &Error) {
        self.refused
            .extend(ranges.into_iter().map(|range| AckRefusal { range: Some(range), error: Some(error.clone()) }));
    }

    fn rejected(error: Error) -> PreparedAcks {
        PreparedAcks { refused: vec![AckRefusal { range: None, error: Some(error) }], ..PreparedAcks::default() }
    }
}

impl SessionManager {
    /// Routes the outputs of acks of a topic in `namespace`. An ack with an output that `caller` could not publish is rejected alone.
    pub fn prepare_acks(
        &self,
        caller: &Caller,
        namespace: &str,
        acks: Vec<AckPublish>,
    ) -> BoxFuture<'static, PreparedAcks> {
        let mut router = OutputRouter::new(self, caller, namespace);
        Box::pin(async move {
            let mut prepared = match router.reserve(&acks).await {
                Ok(prepared) => prepared,
                Err(error) => return PreparedAcks::rejected(error),
            };
            for AckPublish { ranges, outputs, result } in acks {
                let routed = match check_ack(&ranges, &result) {
                    Ok(()) => router.route(outputs).await,
                    Err(error) => Err(error),
                };
                match routed {
                    Ok(outputs) => prepared.acks.push(RoutedAck { ranges, outputs, result }),
                    Err(error) => prepared.refuse(ranges, &error),
                }
            }
            prepared
        })
    }

    /// Routes the outputs in a handler's response to an event of a topic in `namespace`.
    ///
    /// # Errors
    ///
    /// The error with which a publish of one of the outputs would fail.
    pub fn route_outputs(
        &self,
        caller: &Caller,
        namespace: &str,
        outputs: Vec<Output>,
    ) -> BoxFuture<'static, Result<Vec<RoutedOutput>, Error>> {
        let mut router = OutputRouter::new(self, caller, namespace);
        Box::pin(async move { router.route(outputs).await })
    }
}

fn check_ack(ranges: &[OffsetRange], result: &[u8]) -> Result<(), Error> {
    if ranges.iter().any(|range| range.first > range.last || range.partition != ranges[0].partition) {
        return Err(invalid(
            "an ack with outputs has an empty range, or events of several partitions; ack each partition separately",
        ));
    }
    checks::ack_result(result)
}

/// Routes the outputs of one frame or response.
struct OutputRouter {
    sessions: SessionManager,
    caller: Caller,
    /// The namespace of outputs that name none.
    namespace: String,
    /// The topics that were looked up and authorized, by namespace and name as the outputs spell them.
    topics: BTreeMap<(String, String), Result<TopicRecord, Error>>,
    /// Picks the partition of keyless events. They all get the same one, so that they share a batch.
    turn: u32,
    /// When waiting for quotas ends.
    until: Instant,
    steps: u64,
}

impl OutputRouter {
    fn new(sessions: &SessionManager, caller: &Caller, namespace: &str) -> OutputRouter {
        OutputRouter {
            sessions: sessions.clone(),
            caller: caller.clone(),
            namespace: namespace.to_owned(),
            topics: BTreeMap::new(),
            turn: sessions.inner.round_robin.fetch_add(1, Ordering::Relaxed),
            until: Instant::now() + sessions.inner.config.publish_timeout,
            steps: 0,
        }
    }

    fn time_left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }

    /// Checks the limits of a frame, and reserves memory for it.
    async fn reserve(&self, acks: &[AckPublish]) -> Result<PreparedAcks, Error> {
        if acks.iter().any(|ack| ack.ranges.is_empty()) {
            return Err(invalid("an ack with outputs names no event"));
        }
        let ranges: usize = acks.iter().map(|ack| ack.ranges.len()).sum();
        let count: usize = acks.iter().map(|ack| ack.outputs.len()).sum();
        for (have, what, limit, max) in [
            (ranges, "ranges", "ack_ranges_max", ACK_RANGES_MAX),
            (count, "outputs", "frame_outputs_max", FRAME_OUTPUTS_MAX),
        ] {
            if have > max {
                let message = format!("the acks have {have} {what} together; send at most {max} at a time");
                return Err(over(ErrorCode::TooLarge, limit, max as u64, message));
            }
        }
        let sizes = acks.iter().flat_map(|ack| ack.outputs.iter().map(Message::encoded_len).chain([ack.result.len()]));
        let bytes = outputs::check_bytes(sizes.sum())? + EVENT_OVERHEAD_BYTES * count;

        let inner = &self.sessions.inner;
        let Ok(memory) = timeout(self.time_left(), inner.budget.clone().wait(bytes)).await else {
            inner.metrics.overloaded.inc();
            return Err(rejections::overloaded("events.publish_bytes_max", inner.config.publish_bytes_max.as_u64()));
        };
        Ok(PreparedAcks { bytes, memory: Some(memory), ..PreparedAcks::default() })
    }

    /// Routes the outputs of one ack, and charges them to their namespaces' quotas if all are valid.
    async fn route(&mut self, all: Vec<Output>) -> Result<Vec<RoutedOutput>, Error> {
        let view = self.sessions.inner.forward.view();
        outputs::check_size(&all)?;
        let now_ms = self.sessions.inner.host.wall().0;
        let mut routed = Vec::with_capacity(all.len());
        // For each namespace with a quota: the bytes, and whether all events are tombstones.
        let mut charges = BTreeMap::<String, (usize, bool)>::new();
        for (index, output) in all.into_iter().enumerate() {
            let numbered = |error: Error| Error {
                message: format!("output {index} (counting from 0): {}", error.message),
                event_index: u32::try_from(index).ok(),
                ..error
            };
            let event = output.event.ok_or_else(|| numbered(invalid("it has no event")))?;
            let name = (output.namespace, output.topic);
            if !self.topics.contains_key(&name) {
                let topic = self.find_topic(&name.0, &name.1).await;
                self.topics.insert(name.clone(), topic);
            }
            let topic = self.topics[&name].as_ref().map_err(|error| numbered(error.clone()))?;
            check_event(topic, &event).map_err(numbered)?;
            if event.deliver_at_ms > now_ms.saturating_add(DELAY_MS_MAX) {
                return Err(numbered(delay_too_long(event.deliver_at_ms)));
            }
            if event.deliver_at_ms > now_ms {
                rejections::check_replacement(topic, &event).map_err(numbered)?;
            }

            let validation = self.sessions.validate_events(TopicId(topic.id), std::slice::from_ref(&event));
            if let Validation::Done { steps, .. } = &validation {
                self.steps += steps;
            }
            if let Some((_, violation)) = validation.finish().await.pop_first() {
                return Err(numbered(violation));
            }
            if self.steps >= STEPS_PER_TURN {
                self.steps = 0;
                tokio::task::yield_now().await;
            }

            if view.registry.quota(&topic.namespace).is_some() {
                let (bytes, are_tombstones) = charges.entry(topic.namespace.clone()).or_insert((0, true));
                *bytes += event.encoded_len();
                *are_tombstones &= frees_space(topic, std::slice::from_ref(&event));
            }
            let deduplicates = topic.dedup_window_ms > 0;
            let partition = required_partition(&event, topic.partitioner(), topic.partitions, deduplicates);
            let partition = partition.unwrap_or(self.turn % topic.partitions);
            let ids_alone = view.registry.needs_ids_alone(topic);
            routed.push(RoutedOutput { topic: topic.id, partition, event: Some(event), deduplicates: ids_alone });
        }
        for (namespace, (bytes, are_tombstones)) in charges {
            self.sessions.within_quota(&self.caller, &namespace, (bytes, self.time_left()), are_tombstones).await?;
        }
        Ok(routed)
    }

    async fn find_topic(&self, namespace: &str, name: &str) -> Result<TopicRecord, Error> {
        let namespace = if namespace.is_empty() { self.namespace.as_str() } else { namespace };
        let topic = self.sessions.topic(namespace, name).await?;
        self.sessions.check(&self.caller, Permission::Publish, Resource::Topic(&topic.namespace, &topic.name))?;
        Ok(topic)
    }
}

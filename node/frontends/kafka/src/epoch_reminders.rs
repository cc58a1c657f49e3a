//! Keeps an idle kafka-python consumer able to detect a restore or a recreated topic.
//!
//! That client takes the leader epoch of its position from the last batch of each response, and forgets it if a partition has no
//! batch. It then cannot validate its position. Kafka's fetch sessions usually omit idle partitions, but Weft lists them all. So an
//! idle partition gets a batch without records that ends at the client's position, and has the epoch of the record before it.

use std::collections::BTreeMap;

use bytes::BytesMut;
use weft_cluster_base::kafka_offsets::KafkaNumbering;
use weft_kafka_wire::messages::api_versions::ApiVersionsRequest;
use weft_kafka_wire::messages::fetch::{FetchRequest, FetchResponse};
use weft_kafka_wire::records::{append_empty_batch, set_leader_epoch};

use crate::context::RequestContext;

/// Other clients get no reminders, because some treat a batch below their position as an error.
pub(crate) fn forgets_epochs(request: &ApiVersionsRequest) -> bool {
    request.client_software_name == "kafka-python"
}

/// The record before a client's position.
struct LastRecord {
    offset: i64,
    epoch: i32,
}

/// The reminders for one Fetch request, by topic and partition.
#[derive(Default)]
pub(crate) struct EpochReminders(BTreeMap<String, BTreeMap<i32, LastRecord>>);

impl EpochReminders {
    /// Call this before the fetch, during which the topic can be replaced.
    pub(crate) fn new(context: &RequestContext, request: &FetchRequest) -> EpochReminders {
        let mut reminders = EpochReminders::default();
        // Only the releases that use this version validate their positions.
        if !context.forgets_epochs || context.version != 12 {
            return reminders;
        }

        let view = context.view();
        for requested in &request.topics {
            let Some(topic) = view.registry.topic(&context.namespace, &requested.topic) else { continue };
            let partitions = reminders.0.entry(topic.name.clone()).or_default();
            for position in requested.partitions.iter().filter(|position| position.fetch_offset > 0) {
                let offset = position.fetch_offset - 1;
                let numbering = KafkaNumbering::new(&topic.histories, position.partition.cast_unsigned());
                partitions.insert(
                    position.partition,
                    LastRecord { offset, epoch: numbering.epoch_at(offset.cast_unsigned()) },
                );
            }
        }
        reminders
    }

    pub(crate) fn add_to(self, response: &mut FetchResponse) {
        for topic in &mut response.responses {
            let Some(partitions) = self.0.get(&topic.topic) else { continue };
            for partition in &mut topic.partitions {
                let is_idle =
                    !partition.error_code.is_error() && partition.records.as_ref().is_none_or(|it| it.is_empty());
                if is_idle && let Some(last) = partitions.get(&partition.partition_index) {
                    let mut batch = BytesMut::new();
                    append_empty_batch(last.offset, 0, &mut batch);
                    set_leader_epoch(&mut batch, last.epoch);
                    partition.records = Some(batch.freeze());
                }
            }
        }
    }
}

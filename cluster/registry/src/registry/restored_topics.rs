//! Creates the topics of a restore.

use std::sync::Arc;

use weft_cluster_base::Feature;
use weft_cluster_base::ids::TopicId;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{CreateTopic, MarkTopic, RestoredHistories, TopicRecord};
use weft_proto::v1::{Error, Partitioner, RestoreTopicRequest, RestoreTopicsRequest, RestoredTopic};

use super::State;
use super::apply::{CommandResult, DONE, invalid};

/// The maximum number of topics in one command.
const TOPICS_PER_COMMAND_MAX: usize = 256;

/// Returns the command that creates a topic for a restore.
pub fn create_restored_topic(request: RestoreTopicRequest) -> CreateTopic {
    CreateTopic {
        namespace: request.namespace,
        name: request.name,
        partitions: request.partitions,
        earlier_partitions: request.earlier_partitions,
        event_bytes_max: request.event_bytes_max,
        former_ids: request.former_ids,
        partitioner: request.partitioner,
        ..CreateTopic::default()
    }
}

impl State {
    /// Creates all topics with their histories, or none. They are read-only until they get their restored settings.
    pub(super) fn restore_topics(&mut self, command: &RestoreTopicsRequest) -> CommandResult {
        if command.topics.len() > TOPICS_PER_COMMAND_MAX {
            let count = command.topics.len();
            return Err(invalid(format!("the request has {count} topics; use at most {TOPICS_PER_COMMAND_MAX}")));
        }
        let mut changed = self.clone();
        for restored in &command.topics {
            changed.restore_topic(restored.clone())?;
        }
        *self = changed;
        DONE
    }

    fn restore_topic(&mut self, RestoredTopic { topic, earlier, ends }: RestoredTopic) -> Result<(), Error> {
        let mut create = create_restored_topic(topic.unwrap_or_default());
        // The default is stored as `command` stores it.
        if create.partitioner() == Partitioner::Weft {
            create.set_partitioner(Partitioner::Unspecified);
        }
        let Outcome::Topic(created) = self.create_topic(&create)? else { unreachable!("it returns the topic") };
        if self.supports(Feature::ReadOnlyRestores) {
            self.topics.insert(TopicId(created.id), Arc::new(TopicRecord { is_restoring: true, ..created.clone() }));
        }
        let histories = Some(RestoredHistories { earlier, ends });
        self.mark_topic(&MarkTopic { topic: created.id, restored: true, histories, ..MarkTopic::default() }).map(drop)
    }
}

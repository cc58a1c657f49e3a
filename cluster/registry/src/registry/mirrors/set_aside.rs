//! Renames mirrored topics, so that a copy which the source has deleted frees its name and keeps its events.

use weft_cluster_base::errors::error;
use weft_cluster_base::ids::TopicId;
use weft_common::call_topics::{CHECKPOINTS_PREFIX, SET_ASIDE_PREFIX};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, ErrorCode, MirroredName};

use crate::registry::apply::{CommandResult, DONE, invalid};
use crate::registry::limits::TOPIC_NAME_CHARS_MAX;
use crate::registry::{State, names};

impl State {
    pub(super) fn rename_mirrored_topic(&mut self, mirror: &str, rename: &MirroredName) -> CommandResult {
        let Some(topic) = self.topic_by_id(TopicId(rename.topic)).filter(|it| is_copy_of(mirror, it)).cloned() else {
            let message = format!("mirror {mirror} has no topic with ID {}", rename.topic);
            return Err(error(ErrorCode::UnknownTopic, message));
        };
        if rename.name.is_empty() {
            return self.set_aside(topic).and(DONE);
        }

        names::check_topic("topic", &rename.name).map_err(invalid)?;
        match self.topic(&topic.namespace, &rename.name).cloned() {
            Some(other) if other.id == topic.id => return DONE,
            Some(other) if is_copy_of(mirror, &other) && !is_set_aside(&other) => self.set_aside(other)?,
            Some(other) => return Err(exists(&other)),
            None => {}
        }
        self.rename(topic, rename.name.clone());
        DONE
    }

    fn set_aside(&mut self, topic: TopicRecord) -> Result<(), Error> {
        if is_set_aside(&topic) {
            return Ok(());
        }
        let mut name = format!("{SET_ASIDE_PREFIX}{}.{}", topic.id, topic.name);
        name.truncate(TOPIC_NAME_CHARS_MAX);
        if let Some(other) = self.topic(&topic.namespace, &name) {
            return Err(exists(other));
        }
        self.rename(topic, name);
        Ok(())
    }

    fn rename(&mut self, topic: TopicRecord, name: String) {
        let names = self.topic_names.entry(topic.namespace.clone()).or_default();
        names.remove(&topic.name);
        names.insert(name.clone(), TopicId(topic.id));
        self.replace_topic(TopicRecord { name, ..topic });
    }
}

fn is_copy_of(mirror: &str, topic: &TopicRecord) -> bool {
    topic.mirror.as_ref().is_some_and(|mark| mark.name == mirror) && !topic.name.starts_with(CHECKPOINTS_PREFIX)
}

fn is_set_aside(topic: &TopicRecord) -> bool {
    topic.name.starts_with(&format!("{SET_ASIDE_PREFIX}{}.", topic.id))
}

fn exists(topic: &TopicRecord) -> Error {
    let message = format!("topic {}/{} exists on the standby; delete it there", topic.namespace, topic.name);
    error(ErrorCode::TopicExists, message)
}

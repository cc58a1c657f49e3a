//! The part of a restore's plan that concerns one topic.

use weft_proto::v1;
use weft_sdk::Client;

use crate::error::Error;
use crate::format::manifest::Topic;

/// A topic in the backup, and the topic that it is restored to.
pub(crate) struct TopicRestore {
    /// A client for the target namespace.
    pub(crate) client: Client,
    pub(crate) name: String,
    pub(crate) source: Topic,
    /// The directory of its events in the backup location.
    pub(crate) directory: String,
    /// The settings that it gets.
    pub(crate) settings: v1::Topic,
    /// Identifies the backup of this topic to its partitions.
    pub(crate) source_id: u64,
    pub(crate) method: Method,
    /// Whether the cluster had the topic when the restore began.
    pub(crate) exists: bool,
}

/// How a topic's events are restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    /// With their original offsets and log times.
    Exact,
    /// By publishing them again.
    Republish,
}

impl TopicRestore {
    /// Returns `NAMESPACE/NAME`.
    pub(super) fn full_name(&self) -> String {
        format!("{}/{}", self.client.namespace(), self.name)
    }

    /// The error for a partition that has deleted the events of an earlier attempt, and so would not store them again.
    pub(super) fn deleted_events(&self, partition: u32) -> Error {
        Error::Refused(format!(
            "topic {} has deleted events that were restored from this backup (partition {partition}): delete the topic \
             first, or restore under another name with --as or --prefix",
            self.full_name()
        ))
    }

    /// The error for a partition that holds events from another source.
    pub(super) fn foreign_events(&self, partition: u32) -> Error {
        Error::Refused(format!(
            "topic {} holds events that are not from this backup (partition {partition}): restore under another name \
             with --as or --prefix, after them with --append, or skip the topic with --exclude. To finish an interrupted \
             restore, pass its backup with --backup",
            self.full_name()
        ))
    }
}

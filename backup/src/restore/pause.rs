//! Keeps a restored or promoted cluster from calling services on its own, with the pauses of groups and schedules.

use std::collections::BTreeSet;

use weft_common::call_topics::QUEUE_PREFIX;
use weft_proto::v1;
use weft_sdk::{Client, ErrorCode, GroupSettings};

use super::definitions::message;
use super::retry_unknown_outcome;
use crate::concurrent::try_all;
use crate::error::Error;
use crate::format::manifest::Topic;
use crate::format::message::write;
use crate::source::definitions::ALL;

/// A group or a schedule that was running in the original cluster, and is paused in the new one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PausedWork {
    /// The consumer group of a handler or of a call queue.
    Group {
        /// The topic's namespace.
        namespace: String,
        /// The topic's name.
        topic: String,
        /// The group's name.
        group: String,
    },
    /// A schedule.
    Schedule {
        /// The schedule's namespace.
        namespace: String,
        /// The schedule's name.
        name: String,
    },
}

/// Marks the handlers, call queues and schedules of saved topics as paused. Returns those that were running.
pub(crate) fn in_definitions<'a>(topics: impl IntoIterator<Item = &'a mut Topic>) -> Result<Vec<PausedWork>, Error> {
    let mut paused = Vec::new();
    for topic in topics {
        let is_queue = topic.name.starts_with(QUEUE_PREFIX);
        for saved in topic.groups.iter_mut().filter(|saved| is_queue || saved.handler.is_some()) {
            let mut group: v1::Group = message(&saved.settings)?;
            if group.settings.get_or_insert_default().paused.replace(true) != Some(true) {
                saved.settings = write(&group);
                let namespace = topic.namespace.clone();
                paused.push(PausedWork::Group { namespace, topic: topic.name.clone(), group: group.name });
            }
        }

        for saved in &mut topic.schedules {
            let schedule: v1::Schedule = message(saved)?;
            if !schedule.paused {
                paused.push(PausedWork::Schedule { namespace: topic.namespace.clone(), name: schedule.name.clone() });
                *saved = write(&v1::Schedule { paused: true, ..schedule });
            }
        }
    }
    Ok(paused)
}

/// Returns the handlers, call queues and schedules that are paused in a cluster.
pub(crate) async fn find(client: &Client) -> Result<Vec<PausedWork>, Error> {
    let topics = client.in_namespace(ALL).topics().list().await?;
    let mut paused = Vec::new();
    for namespace in BTreeSet::from_iter(topics.into_iter().map(|topic| topic.namespace)) {
        let client = client.in_namespace(&namespace);
        for group in client.groups().list(None).await? {
            let runs_itself = group.topic.starts_with(QUEUE_PREFIX) || !group.handler.is_empty();
            if runs_itself && group.settings.is_some_and(|settings| settings.paused()) {
                paused.push(PausedWork::Group { namespace: namespace.clone(), topic: group.topic, group: group.name });
            }
        }
        for schedule in client.schedules().list().await?.into_iter().filter(|schedule| schedule.paused) {
            paused.push(PausedWork::Schedule { namespace: namespace.clone(), name: schedule.name });
        }
    }
    Ok(paused)
}

/// Pauses the groups and schedules that the cluster has, and returns them. An operator or an earlier attempt may have started them.
pub(crate) async fn in_cluster(client: &Client, work: &[PausedWork]) -> Result<Vec<PausedWork>, Error> {
    Ok(try_all(work.iter().map(|work| pause_if_present(client, work))).await?.into_iter().flatten().collect())
}

async fn pause_if_present(client: &Client, work: &PausedWork) -> Result<Option<PausedWork>, Error> {
    let outcome = match work {
        PausedWork::Group { namespace, topic, group } => {
            let groups = client.in_namespace(namespace).groups();
            let paused = GroupSettings { paused: Some(true), ..GroupSettings::default() };
            retry_unknown_outcome(|| groups.configure(topic, group, paused.clone())).await.map(drop)
        }
        PausedWork::Schedule { namespace, name } => {
            let schedules = client.in_namespace(namespace).schedules();
            retry_unknown_outcome(|| schedules.pause(name, true)).await.map(drop)
        }
    };
    match outcome {
        Ok(()) => Ok(Some(work.clone())),
        Err(error) => match error.code() {
            ErrorCode::NotFound | ErrorCode::UnknownTopic | ErrorCode::UnknownGroup => Ok(None),
            _ => Err(error.into()),
        },
    }
}

//! Carries the state of producers through a planned switch, so that a resent batch or a repeated commit gets its original result.
//!
//! The state is exact only at a sealed cut, so no other promotion uses it. An outdated transactional ID could confirm a lost commit.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use weft_proto::internal::v1::AwaitedEvent;
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{CutPage, Group, MirrorPartitionRequest, MirrorStep, RestoreTransactionalIdsRequest};
use weft_sdk::Client;

use super::checkpoint_log::{self, Extent};
use super::{Checkpoint, MirrorHandle, Standby};
use crate::api;
use crate::concurrent::try_all;
use crate::error::Error;
use crate::restore::definitions::message;

/// Adds the pages of a cut to the checkpoint log. `topic_ids` maps the source's IDs to the standby's.
pub(super) async fn save(
    standby: &Standby,
    pages: Vec<CutPage>,
    topic_ids: &BTreeMap<u32, u32>,
) -> Result<Vec<Extent>, Error> {
    let mut parts = Vec::new();
    for mut page in pages {
        page.sessions.retain(|session| topic_ids.contains_key(&session.topic));
        for session in &mut page.sessions {
            session.topic = topic_ids[&session.topic];
        }
        for encoded in std::mem::take(&mut page.awaited) {
            let event = decode::<AwaitedEvent>(encoded)?;
            if let Some(&topic) = topic_ids.get(&event.topic) {
                page.awaited.push(AwaitedEvent { topic, ..event }.encode_to_vec().into());
            }
        }
        if page != CutPage::default() {
            parts.push(standby.log.lock().await.put(standby, page.encode_to_vec().into()).await?);
        }
    }
    Ok(parts)
}

/// Stores a checkpoint's sessions, awaited events and transactional IDs in the standby, which must have the groups. Idempotent.
pub(super) async fn restore(standby: &Standby, checkpoint: &Checkpoint) -> Result<(), Error> {
    try_all(checkpoint.producers.iter().map(|part| restore_part(standby, checkpoint, *part))).await.map(drop)
}

async fn restore_part(standby: &Standby, checkpoint: &Checkpoint, part: Extent) -> Result<(), Error> {
    let page: CutPage = decode(checkpoint_log::get(standby, part).await?)?;

    let mut partitions = BTreeMap::<(u32, u32), MirrorStep>::new();
    for session in page.sessions.into_iter().filter(|session| checkpoint.topics.contains_key(&session.topic)) {
        partitions.entry((session.topic, session.partition)).or_default().sessions.push(session.state);
    }
    for event in with_new_group_ids(standby.client(), checkpoint, page.awaited).await? {
        partitions.entry((event.topic, event.partition)).or_default().awaited.push(event.encode_to_vec().into());
    }
    try_all(partitions.into_iter().map(|((topic, partition), step)| {
        standby.send(MirrorPartitionRequest { topic, partition, step: Some(step), ..MirrorPartitionRequest::default() })
    }))
    .await?;

    if !page.transactional_ids.is_empty() {
        let mirror = standby.mirror.name.clone();
        let request = RestoreTransactionalIdsRequest { mirror, transactional_ids: page.transactional_ids };
        api::restore_transactional_ids(standby.client(), request).await?;
    }
    Ok(())
}

/// Omits the events that wait for a group which the standby lacks.
async fn with_new_group_ids(
    standby: &Client,
    checkpoint: &Checkpoint,
    awaited: Vec<Bytes>,
) -> Result<Vec<AwaitedEvent>, Error> {
    let mut events: Vec<AwaitedEvent> = awaited.into_iter().map(decode).collect::<Result<_, _>>()?;
    events.retain(|event| checkpoint.topics.contains_key(&event.topic));

    let mut ids = BTreeMap::new();
    for topic in BTreeSet::from_iter(events.iter().map(|event| event.topic)) {
        let topic = &checkpoint.topics[&topic].saved;
        let restored = standby.in_namespace(&topic.namespace).groups().list(Some(&topic.name)).await?;
        for group in &topic.groups {
            let saved: Group = message(&group.settings)?;
            ids.extend(restored.iter().find(|it| it.name == saved.name).map(|it| (saved.id, it.id)));
        }
    }

    events.retain(|event| event.groups.iter().all(|group| ids.contains_key(&group.group)));
    for group in events.iter_mut().flat_map(|event| &mut event.groups) {
        group.group = ids[&group.group];
    }
    Ok(events)
}

fn decode<M: Message + Default>(encoded: Bytes) -> Result<M, Error> {
    M::decode(encoded).map_err(|error| Error::Damaged(format!("the producers of a cut are not readable: {error}")))
}

/// Continues the source's named producers in the standby. This is harmless if the switch is then cancelled.
pub(super) async fn copy_names(source: &Client, mirror: &MirrorHandle) -> Result<(), Error> {
    let mut after_name = String::new();
    loop {
        let page = api::export_producers(source, after_name).await?;
        let Some(last) = page.producers.last() else { return Ok(()) };
        after_name = last.name.clone();
        mirror.change(Change::PutProducers(page)).await?;
    }
}

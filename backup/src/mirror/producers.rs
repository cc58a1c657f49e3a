//! Carries the state of producers through a planned switch, so that a resent batch or a repeated commit gets its original result.
//!
//! The state is exact only at a sealed cut, so no other promotion uses it. An outdated transactional ID could confirm a lost commit.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{CutPage, MirrorPartitionRequest, MirrorStep, RestoreTransactionalIdsRequest};
use weft_sdk::Client;

use super::checkpoint_log::{self, Extent};
use super::{Checkpoint, MirrorHandle, Standby};
use crate::api;
use crate::concurrent::try_all;
use crate::error::Error;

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
        if page != CutPage::default() {
            parts.push(standby.log.lock().await.put(standby, page.encode_to_vec().into()).await?);
        }
    }
    Ok(parts)
}

/// Stores a checkpoint's sessions and transactional IDs in the standby. Idempotent.
pub(super) async fn restore(standby: &Standby, checkpoint: &Checkpoint) -> Result<(), Error> {
    try_all(checkpoint.producers.iter().map(|part| restore_part(standby, checkpoint, *part))).await.map(drop)
}

async fn restore_part(standby: &Standby, checkpoint: &Checkpoint, part: Extent) -> Result<(), Error> {
    let page = CutPage::decode(checkpoint_log::get(standby, part).await?).map_err(|error| {
        Error::Damaged(format!("the producers in the mirror's checkpoint are not readable: {error}"))
    })?;

    let mut partitions = BTreeMap::<(u32, u32), Vec<Bytes>>::new();
    for session in page.sessions.into_iter().filter(|session| checkpoint.topics.contains_key(&session.topic)) {
        partitions.entry((session.topic, session.partition)).or_default().push(session.state);
    }
    try_all(partitions.into_iter().map(|((topic, partition), sessions)| {
        let step = Some(MirrorStep { sessions, ..MirrorStep::default() });
        standby.send(MirrorPartitionRequest { topic, partition, step, ..MirrorPartitionRequest::default() })
    }))
    .await?;

    if !page.transactional_ids.is_empty() {
        let mirror = standby.mirror.name.clone();
        let request = RestoreTransactionalIdsRequest { mirror, transactional_ids: page.transactional_ids };
        api::restore_transactional_ids(standby.client(), request).await?;
    }
    Ok(())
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

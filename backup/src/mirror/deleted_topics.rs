//! The copies of topics that the source no longer has. They are set aside under another name, so that a mistake can be undone.

use std::collections::{BTreeMap, BTreeSet};

use weft_common::call_topics::SET_ASIDE_PREFIX;
use weft_proto::v1::Topic;
use weft_sdk::ErrorCode;

use super::standby::full_name;
use super::{Checkpoint, CopiedCut, Standby};
use crate::error::Error;

/// A topic that is recreated regularly must not use up the standby's partitions and disks.
const COPIES_PER_NAME_MAX: usize = 3;

/// Returns the IDs of the `present` topics that the source did not have at a cut.
pub(super) fn find(present: &[Topic], cut: &CopiedCut) -> BTreeSet<u32> {
    let copied = BTreeSet::from_iter(cut.checkpoint.topics.values().map(|topic| topic.saved.full_name()));
    let mut deleted = BTreeSet::new();
    for topic in present.iter().filter(|topic| !cut.checkpoint.topics.contains_key(&topic.id)) {
        let name = full_name(topic);
        let is_replaced = copied.contains(&name);
        if is_replaced || !cut.missing.contains_key(&name) && !cut.excluded.contains(&name) {
            deleted.insert(topic.id);
        }
    }
    deleted
}

/// Deletes all but the newest copies that were set aside from each name. `deleted` must be those of the last complete cut.
pub(super) async fn prune(standby: &Standby, present: &[Topic], deleted: &BTreeSet<u32>) -> Result<(), Error> {
    let mut copies: BTreeMap<(&str, &str), BTreeMap<u32, &Topic>> = BTreeMap::new();
    for topic in present.iter().filter(|topic| deleted.contains(&topic.id)) {
        if let Some(name) = former_name(topic) {
            copies.entry((&topic.namespace, name)).or_default().insert(topic.id, topic);
        }
    }
    for topic in Vec::from_iter(copies.values().flat_map(|copies| copies.values().rev().skip(COPIES_PER_NAME_MAX))) {
        match standby.client().in_namespace(&topic.namespace).topics().delete(&topic.name).await {
            Err(error) if error.code() != ErrorCode::UnknownTopic => return Err(error.into()),
            _ => standby.notify(&format!("deleted topic {}, because it has newer copies", full_name(topic))),
        }
    }
    Ok(())
}

/// Gives the mirror's topics the names that they had at a checkpoint's cut, and sets those aside that the source had deleted.
pub(super) async fn restore_names(standby: &Standby, checkpoint: &Checkpoint) -> Result<(), Error> {
    for topic in standby.topics().await? {
        match checkpoint.topics.get(&topic.id) {
            Some(at_cut) if at_cut.saved.name != topic.name => standby.rename(topic.id, &at_cut.saved.name).await?,
            None if checkpoint.deleted.contains(&topic.id) => standby.rename(topic.id, "").await?,
            _ => {}
        }
    }
    Ok(())
}

/// Returns the name that a topic had before it was set aside.
pub(super) fn former_name(topic: &Topic) -> Option<&str> {
    topic.name.strip_prefix(&format!("{SET_ASIDE_PREFIX}{}.", topic.id))
}

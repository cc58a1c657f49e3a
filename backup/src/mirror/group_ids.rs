//! Records the IDs by which clients know the groups that a promotion has restored. Some SDKs take another ID for a deleted group.

use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{Group, OriginalGroupIds};

use super::Standby;
use crate::error::Error;
use crate::format::manifest::Topic;
use crate::restore::definitions::message;

/// `topic` is the ID of the copy of `saved`. Idempotent.
pub(super) async fn restore(standby: &Standby, topic: u32, saved: &Topic) -> Result<(), Error> {
    let mut original = OriginalGroupIds { topic, ..OriginalGroupIds::default() };
    for group in &saved.groups {
        let Group { id, original_id, name, .. } = message(&group.settings)?;
        original.names.push(name);
        original.ids.push(if original_id == 0 { id } else { original_id });
    }
    if !original.ids.is_empty() {
        standby.mirror.change(Change::PutGroupIds(original)).await?;
    }
    Ok(())
}

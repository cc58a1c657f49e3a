//! Makes the source of a planned switch the standby of the cluster that it has switched to.

use weft_cluster_base::ids::TopicId;
use weft_proto::internal::v1::{DeleteGroup, TopicMirror, TopicRecord};
use weft_proto::v1::{Error, MirrorStatus, ReverseMirror, WriteMode};

use crate::registry::State;
use crate::registry::apply::{failed_precondition, invalid};
use crate::registry::topics::FORMER_IDS_MAX;

impl State {
    /// Changes everything in one step, so that the cluster can be promoted again at any time.
    pub(super) fn reverse_mirror(&mut self, mirror: &mut MirrorStatus, reversal: &ReverseMirror) -> Result<(), Error> {
        let ReverseMirror { topics, source_topics, checkpoint } = reversal;
        if topics.len() != source_topics.len() || checkpoint.is_none() {
            return Err(invalid("a reversal needs a checkpoint, and the source's ID of each topic"));
        }
        if mirror.checkpoint == *checkpoint {
            return Ok(());
        }
        let is_from_redirect =
            self.redirect().is_some_and(|it| it.is_planned && mirror.source == format!("weft:{:016x}", it.cluster_id));
        if !is_from_redirect || self.write_mode.mode() != WriteMode::Sealed {
            return Err(failed_precondition(format!("no planned switch to {} has sealed this cluster", mirror.source)));
        }
        if topics.iter().any(|id| self.topic_by_id(TopicId(*id)).is_none_or(|topic| topic.mirror.is_some())) {
            return Err(failed_precondition("a topic was deleted, or belongs to another mirror"));
        }

        for (id, source_id) in topics.iter().zip(source_topics) {
            self.begin_mirroring(&mirror.name, TopicId(*id), *source_id)?;
        }
        mirror.checkpoint = *checkpoint;
        mirror.cut_ms = self.log_time.0;
        self.write_mode_owner = None;
        self.change_write_mode(WriteMode::Unspecified);
        self.write_mode.reversed_index = self.write_mode.index;
        Ok(())
    }

    fn begin_mirroring(&mut self, mirror: &str, id: TopicId, source_id: u32) -> Result<(), Error> {
        for name in Vec::from_iter(self.groups_of(id).map(|group| group.name.clone())) {
            self.delete_group(&DeleteGroup { topic: id.0, name })?;
        }
        self.drop_schedules_of(id);

        let mut topic = self.topic_by_id(id).cloned().unwrap_or_default();
        // Clients and file IDs will bring the source's ID back.
        if source_id != id.0 && !topic.former_ids.contains(&source_id) {
            topic.former_ids.insert(0, source_id);
            topic.former_ids.truncate(FORMER_IDS_MAX);
        }
        let mirror = Some(TopicMirror { name: mirror.to_owned(), identity: source_id.into(), has_new_history: false });
        self.replace_topic(TopicRecord { mirror, ..topic });
        Ok(())
    }
}

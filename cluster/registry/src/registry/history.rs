//! Keeps the IDs and offsets of this history apart from those that clients may know from an earlier one.
//!
//! See [`weft_cluster_base::history`] for offset floors. Below `Feature::Histories`, IDs count up from 1 and no topic has a floor.

use std::sync::Arc;

use imbl::Vector;
use weft_cluster_base::Feature;
use weft_cluster_base::history::{GAP_OFFSETS_MIN, next_floor};
use weft_cluster_base::ids::TopicId;
use weft_proto::internal::v1::{
    CreateTopic, DeletedTopic, HistoryRecord, ProducerRecord, RestoredHistories, TopicRecord,
};
use weft_proto::v1::{Error, NamedProducer, OffsetHistory};
use xxhash_rust::xxh3::xxh3_64;

use super::State;
use super::apply::{CommandResult, DONE, full, invalid};
use super::limits::{DELETED_TOPICS_MAX, PRODUCERS_MAX};
use super::recover::IDS_SKIPPED;

/// The highest ID that a restored topic may take, so that a restore cannot use up the IDs.
const RESTORED_ID_MAX: u32 = u32::MAX / 2;
/// The epochs of each named producer that a recovery or a switch skips, because lost entries or the source may assign them.
const PRODUCER_EPOCHS_SKIPPED: u32 = 1 << 20;
/// The number of histories whose gaps a topic can hide from Kafka clients.
pub(super) const HISTORIES_MAX: usize = 64;
/// The highest floor that a shard adopts unchanged.
const FLOOR_MAX: u64 = 1 << 51;

/// The widths of the random parts of IDs. Producer IDs stay exact in JavaScript, and the others short enough to read.
const PRODUCER_ID_BITS: u32 = 51;
const INSTANCE_ID_BITS: u32 = 30;
const TOPIC_ID_BITS: u32 = 20;

/// What the registry knows of earlier histories. See `HistoryRecord`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct History {
    offset_floor: u64,
    has_foreign_topic_id: bool,
    deleted_topics: Vector<DeletedTopic>,
    pub(super) revoked_tokens: Vector<String>,
}

impl History {
    /// Absent while empty, so that the state below feature level 4 is identical to that of earlier releases.
    pub(super) fn to_proto(&self) -> Option<HistoryRecord> {
        (*self != History::default()).then(|| HistoryRecord {
            offset_floor: self.offset_floor,
            has_foreign_topic_id: self.has_foreign_topic_id,
            deleted_topics: self.deleted_topics.iter().copied().collect(),
            revoked_tokens: self.revoked_tokens.iter().cloned().collect(),
        })
    }

    pub(super) fn from_proto(record: HistoryRecord) -> History {
        let HistoryRecord { offset_floor, has_foreign_topic_id, deleted_topics, revoked_tokens } = record;
        History {
            offset_floor,
            has_foreign_topic_id,
            deleted_topics: deleted_topics.into(),
            revoked_tokens: revoked_tokens.into(),
        }
    }
}

impl State {
    pub(super) fn allocate_producer_id(&mut self) -> u64 {
        let id = self.next_producer_id.max(self.random_start(PRODUCER_ID_BITS));
        self.next_producer_id = id + 1;
        id
    }

    pub(super) fn allocate_instance_id(&mut self) -> u64 {
        let id = self.next_instance_id.max(self.random_start(INSTANCE_ID_BITS));
        self.next_instance_id = id + 1;
        id
    }

    /// Assigns a topic ID. File IDs start with it, so a restored topic takes its `former` ID if that was never assigned here.
    pub(super) fn allocate_topic_id(&mut self, former: Option<u32>) -> Result<u32, Error> {
        let foreign = former.filter(|id| (self.next_topic_id..=RESTORED_ID_MAX).contains(id));
        let skipped = match self.history.has_foreign_topic_id {
            true => IDS_SKIPPED + self.random_start(TOPIC_ID_BITS) as u32,
            false => 0,
        };
        let id = foreign.unwrap_or(self.next_topic_id.saturating_add(skipped));
        self.next_topic_id = id.checked_add(1).ok_or_else(|| full("topic ids", u32::MAX))?;
        self.history.has_foreign_topic_id = foreign.is_some() && self.supports(Feature::Histories);
        if self.history.has_foreign_topic_id {
            self.begin_restored_history();
        }
        Ok(id)
    }

    /// Returns the leading bits of the random cluster ID. Two clusters that start counting there are unlikely to overlap.
    fn random_start(&self, bits: u32) -> u64 {
        if self.supports(Feature::Histories) { self.cluster_id >> (u64::BITS - bits) } else { 0 }
    }

    /// Returns the offset floor of a topic that is being created, or 0 if no client can know its name from an earlier history.
    pub(super) fn floor_of_new_topic(&mut self, namespace: &str, command: &CreateTopic) -> u64 {
        let name_hash = name_hash(namespace, &command.name);
        let index = self.history.deleted_topics.iter().position(|deleted| deleted.name_hash == name_hash);
        let deleted = index.map(|index| self.history.deleted_topics.remove(index));
        let is_restored = !command.former_ids.is_empty() && self.supports(Feature::Histories);
        let previous = deleted.map(|deleted| deleted.offset_floor).or(is_restored.then_some(0));
        previous.map_or(0, |previous| next_floor(previous, self.log_time)).max(self.history.offset_floor)
    }

    /// Returns the histories of a topic that is being created. Those of a restored topic follow, with the ends of its partitions.
    pub(super) fn histories_of_new_topic(&self, command: &CreateTopic, floor: u64) -> Vec<OffsetHistory> {
        let hides_gap = floor > 0 && command.former_ids.is_empty() && self.supports(Feature::ConsistentCuts);
        hides_gap.then(|| OffsetHistory { floor, ends: Vec::new() }).into_iter().collect()
    }

    pub(super) fn remember_deleted_topic(&mut self, topic: &TopicRecord) {
        if !self.supports(Feature::Histories) {
            return;
        }
        let deleted = &mut self.history.deleted_topics;
        let name_hash = name_hash(&topic.namespace, &topic.name);
        deleted.push_back(DeletedTopic { name_hash, offset_floor: topic.offset_floor });
        if deleted.len() > DELETED_TOPICS_MAX {
            deleted.pop_front();
        }
    }

    /// Whether the cluster has taken over from another, by a restore or a promotion.
    pub fn has_restored_history(&self) -> bool {
        self.history.offset_floor > 0
    }

    /// Gives all future topics a floor, because the lost cluster may have had topics that its backup lacks. Returns the floor.
    pub(super) fn begin_restored_history(&mut self) -> u64 {
        self.history.offset_floor = self.history.offset_floor.max(next_floor(0, self.log_time));
        self.history.offset_floor
    }

    /// Gives named producers the IDs that they have at a mirror's source, and later epochs.
    pub(super) fn continue_producers(&mut self, producers: &[NamedProducer]) -> CommandResult {
        producers.iter().try_for_each(|producer| self.check_producer_name(&producer.name))?;
        let added = producers.iter().filter(|producer| self.producer(&producer.name).is_none()).count();
        if self.producers.len() + added > PRODUCERS_MAX {
            return Err(full("named producers", PRODUCERS_MAX));
        }
        for NamedProducer { name, id, epoch } in producers {
            let own_epoch = self.producer(name).filter(|own| own.id == *id).map_or(0, |own| own.epoch);
            let epoch = epoch.saturating_add(PRODUCER_EPOCHS_SKIPPED).max(own_epoch);
            self.producers.insert(name.clone(), Arc::new(ProducerRecord { name: name.clone(), id: *id, epoch }));
        }
        DONE
    }

    /// Raises the floors of all present and future topics, and the epochs of named producers.
    pub(super) fn begin_recovered_history(&mut self, floor: u64) {
        let raised = |previous: u64| floor.max(previous.saturating_add(GAP_OFFSETS_MIN));
        self.history.offset_floor = raised(self.history.offset_floor);
        for topic in self.topics.clone().values() {
            let record =
                TopicRecord { offset_floor: raised(topic.offset_floor), origin: None, ..TopicRecord::clone(topic) };
            self.topics.insert(TopicId(record.id), Arc::new(record));
        }
        for producer in self.producers.clone().values() {
            let epoch = producer.epoch.saturating_add(PRODUCER_EPOCHS_SKIPPED);
            let record = ProducerRecord { epoch, ..ProducerRecord::clone(producer) };
            self.producers.insert(record.name.clone(), Arc::new(record));
        }
    }
}

/// Gives an empty topic the histories of its backup, and a new one. The floor is raised until all partitions skip exactly to it.
pub(super) fn restore_histories(topic: &mut TopicRecord, restored: &RestoredHistories) -> Result<(), Error> {
    let RestoredHistories { earlier, ends } = restored;
    let Some(end_max) = ends.iter().copied().max() else {
        topic.histories.clear();
        return Ok(());
    };
    let used = end_max.max(earlier.last().map_or(0, |history| history.floor));
    let floor = topic.offset_floor.max(used.saturating_add(GAP_OFFSETS_MIN));
    let histories = [&earlier[..], &[OffsetHistory { floor, ends: ends.clone() }]].concat();

    check_histories(&histories, topic.partitions)?;
    topic.offset_floor = floor;
    topic.histories = histories;
    Ok(())
}

pub(super) fn check_histories(histories: &[OffsetHistory], partitions: u32) -> Result<(), Error> {
    let floor = histories.last().map_or(0, |history| history.floor);
    let is_valid = |history: &OffsetHistory| {
        history.ends.len() <= partitions as usize && history.ends.iter().all(|end| *end < history.floor)
    };
    let is_ordered = histories.is_sorted_by(|one, next| one.floor < next.floor);
    if histories.len() > HISTORIES_MAX || floor > FLOOR_MAX || !is_ordered || !histories.iter().all(is_valid) {
        return Err(invalid(format!(
            "a topic can have {HISTORIES_MAX} histories, with ascending floors up to {FLOOR_MAX} and one lower end per partition"
        )));
    }
    Ok(())
}

fn name_hash(namespace: &str, name: &str) -> u64 {
    xxh3_64(format!("{namespace}/{name}").as_bytes())
}

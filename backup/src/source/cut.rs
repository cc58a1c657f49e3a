//! Takes a consistent cut, and gives a backup its positions. `weft_cluster_events::cut` describes the shards' part.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_proto::v1::{self, CutCursor, CutPage, CutPartition, CutSchedule};
use weft_sdk::{Client, ErrorCode};

use crate::api;
use crate::concurrent::try_all;
use crate::error::Error;
use crate::format::manifest::{KafkaOffset, KafkaOffsets};
use crate::format::message::{read, write};
use crate::ids::random;
use crate::source::cursors::unack;
use crate::source::definitions::TopicSnapshot;
use crate::source::partition_cut::PartitionCut;

/// How long attempts are repeated. It covers an election and a node restart.
const CUT_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit of the first attempt's hold. It doubles after each attempt that reaches it.
const HOLD_MS_FIRST: u32 = 1_000;
const HOLD_MS_MAX: u32 = 8_000;
/// The range of the random part of a pause, which separates concurrent backups.
const JITTER_MS: u64 = 500;

/// The positions of all shards at one cut.
#[derive(Default)]
pub(crate) struct ConsistentCut {
    /// By topic ID and partition.
    partitions: BTreeMap<(u32, u32), CutPartition>,
    /// By group ID, and then by partition.
    cursors: BTreeMap<u32, BTreeMap<u32, CutCursor>>,
    /// By topic ID.
    kafka_offsets: BTreeMap<u32, KafkaOffsets>,
    /// By topic ID and name.
    pub(crate) schedules: BTreeMap<(u32, String), CutSchedule>,
    pub(crate) taken: v1::Cut,
    /// Whether all shards rejected writes before the cut.
    pub(crate) is_sealed: bool,
    /// The pages of sealed shards, with nothing but their sessions, transactional IDs and awaited events.
    pub(crate) producers: Vec<CutPage>,
}

impl ConsistentCut {
    /// Takes a cut, with retries.
    ///
    /// # Errors
    /// `Refused` if no attempt succeeds within a minute.
    pub(crate) async fn take(client: &Client) -> Result<ConsistentCut, Error> {
        let until = Instant::now() + CUT_TIMEOUT;
        let mut hold_ms = HOLD_MS_FIRST;
        loop {
            let began = Instant::now();
            let failure = match ConsistentCut::attempt(client, hold_ms).await {
                Err(Error::Cluster(error)) if error.code() == ErrorCode::FailedPrecondition => error,
                outcome => return outcome,
            };
            if Instant::now() >= until {
                return Err(Error::Refused(format!(
                    "no consistent cut within {CUT_TIMEOUT:?}: {failure}; see `weft check`"
                )));
            }

            // Whatever the attempt has held back gets as much time to catch up.
            let hold = Duration::from_millis(hold_ms.into());
            let held = began.elapsed().min(hold);
            if held == hold {
                hold_ms = HOLD_MS_MAX.min(hold_ms * 2);
            }
            sleep(held + Duration::from_millis(random() % JITTER_MS)).await;
        }
    }

    async fn attempt(client: &Client, hold_ms: u32) -> Result<ConsistentCut, Error> {
        let taken = api::take_cut(client, hold_ms).await?;
        let pages = try_all(taken.shards.iter().map(|shard| read_pages(client, taken.id, *shard))).await?;
        let is_sealed = pages.iter().all(|pages| pages.iter().any(|page| page.is_sealed));
        let mut cut = ConsistentCut { taken, is_sealed, ..ConsistentCut::default() };
        pages.into_iter().flatten().for_each(|page| cut.add(page));
        Ok(cut)
    }

    fn add(&mut self, page: CutPage) {
        let CutPage { sessions, transactional_ids, awaited, .. } = page;
        if !sessions.is_empty() || !transactional_ids.is_empty() || !awaited.is_empty() {
            self.producers.push(CutPage { sessions, transactional_ids, awaited, ..CutPage::default() });
        }
        self.partitions.extend(page.partitions.into_iter().map(|it| ((it.topic, it.partition), it)));
        self.schedules
            .extend(page.schedules.into_iter().filter_map(|it| Some(((it.topic, it.ticks.clone()?.schedule), it))));
        for cursor in page.cursors {
            let partition = cursor.cursor.as_ref().map_or(0, |cursor| cursor.partition);
            self.cursors.entry(cursor.group).or_default().insert(partition, cursor);
        }
        for saved in page.kafka_offsets {
            let offsets = self.kafka_offsets.entry(saved.topic).or_default().entry(saved.group).or_default();
            offsets.push(KafkaOffset { partition: saved.partition, offset: saved.offset, metadata: saved.metadata });
        }
    }

    /// Returns a partition that has had events, unless its topic has been rewound.
    pub(crate) fn partition(&self, topic: u32, partition: u32) -> Option<&CutPartition> {
        self.partitions.get(&(topic, partition))
    }

    /// Whether [`Self::rewind`] has found a topic for every partition but those of `omitted_topics`, and a group for every cursor.
    pub(crate) fn is_used_up(&self, omitted_topics: &[u32]) -> bool {
        self.partitions.keys().all(|(topic, _)| omitted_topics.contains(topic)) && self.cursors.is_empty()
    }

    /// Replaces the positions of a topic that was described after the cut with those at the cut.
    ///
    /// # Errors
    /// `Overtaken` if a consumer group had reached only some of the shards.
    pub(crate) fn rewind(&mut self, snapshot: &mut TopicSnapshot) -> Result<(), Error> {
        let TopicSnapshot { topic, partitions, cuts, .. } = snapshot;
        for described in partitions.iter_mut() {
            let at_cut = self.partitions.remove(&(topic.id, described.partition)).unwrap_or_default();
            let CutPartition { start_offset, end_offset, open_transactions, delayed, .. } = at_cut;
            described.start_offset = Some(start_offset);
            described.end_offset = Some(end_offset);
            let first_open = open_transactions.values().min().copied();
            described.stable_offset = first_open.or(described.stable_offset.map(|_| end_offset));
            cuts.push(PartitionCut {
                open_transactions,
                delayed,
                redeliveries: BTreeMap::new(),
                unconsumed_from: end_offset,
            });
        }

        for mut group in std::mem::take(&mut topic.groups) {
            let id = read::<v1::Group>(&group.settings).map_err(Error::Damaged)?.id;
            let cursors = self.cursors.remove(&id).unwrap_or_default();
            if cursors.is_empty() && id > self.taken.group_id_max {
                continue;
            }
            if partitions.iter().any(|it| it.end_offset() > 0 && !cursors.contains_key(&it.partition)) {
                return Err(Error::Overtaken {
                    topic: topic.name.clone(),
                    cause: "a consumer group was being created",
                });
            }
            group.cursors.clear();
            for (partition, saved) in cursors {
                let (Some(mut cursor), Some(cut)) = (saved.cursor, cuts.get_mut(partition as usize)) else { continue };
                unack(&mut cursor, &saved.unsent_dead_letters);
                cut.unconsumed_from = cut.unconsumed_from.min(cursor.acked_below);
                cut.redeliveries.extend((!saved.redeliveries.is_empty()).then_some((id, saved.redeliveries)));
                group.cursors.push(write(&cursor));
            }
            topic.groups.push(group);
        }

        topic.kafka_groups = self.kafka_offsets.remove(&topic.id).unwrap_or_default();
        for saved in topic.kafka_groups.values().flatten() {
            if let Some(cut) = cuts.get_mut(saved.partition as usize) {
                cut.unconsumed_from = cut.unconsumed_from.min(saved.offset);
            }
        }
        Ok(())
    }
}

async fn read_pages(client: &Client, id: u64, shard: u32) -> Result<Vec<CutPage>, Error> {
    let mut pages: Vec<CutPage> = Vec::new();
    while pages.last().is_none_or(|page| page.has_more) {
        pages.push(api::read_cut(client, id, shard, u32::try_from(pages.len()).unwrap_or(u32::MAX)).await?);
    }
    Ok(pages)
}

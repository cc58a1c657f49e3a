//! Joins the objects that two backups have of one partition.

use weft_batch::Batch;

use crate::error::Error;
use crate::format::manifest::Partition;
use crate::format::object::Object;
use crate::restore::chunks::read_object;
use crate::store::location::BackupLocation;
use crate::store::paths;

/// The place of a partition's objects.
#[derive(Clone, Copy)]
pub(super) struct SavedPartition<'a> {
    pub(super) location: &'a BackupLocation,
    /// The directory of the topic's events.
    pub(super) directory: &'a str,
    pub(super) index: u32,
}

impl SavedPartition<'_> {
    /// Adds to `partition` the events of `later` whose log time is at most `until_ms`.
    pub(super) async fn append(self, partition: &mut Partition, later: &Partition, until_ms: i64) -> Result<(), Error> {
        let Some(later_first) = later.objects.first().map(|object| object.first) else { return Ok(()) };
        let earlier_end = partition.restored_end();
        // The earlier backup omits the transactions that were open at its cut. The later one has those that were committed since.
        let whole = partition.objects.iter().take_while(|object| object.is_reusable());
        let whole_below = whole.last().map_or(partition.start.unwrap_or(0), |object| object.end);

        let kept = self.below(&partition.objects, whole_below.max(later_first)).await?;
        let kept_end = kept.last().map_or(whole_below, |object| object.end);
        let candidates: Vec<&Object> = later.objects.iter().filter(|object| object.end > kept_end).collect();
        // Clocks can differ, and the earlier backup's positions need all of its events.
        let is_wanted =
            |batch: &Batch| batch.header().log_time_ms <= until_ms || batch.header().base_offset < earlier_end;
        let added = self.leading(&candidates, kept_end, is_wanted).await?;
        let (Some(first), Some(last)) = (added.first(), added.last()) else { return Ok(()) };

        if kept.is_empty() {
            partition.start = Some(first.first.max(whole_below));
        }
        partition.end = last.end;
        partition.log_end = (earlier_end > last.end).then_some(earlier_end);
        self.mark_delivered(partition, &added, earlier_end, until_ms).await?;
        partition.objects = [kept, added].concat();
        Ok(())
    }

    /// Returns the objects, or their parts, with the batches that begin below `offset`.
    async fn below(self, objects: &[Object], offset: u64) -> Result<Vec<Object>, Error> {
        let mut kept = Vec::new();
        for object in objects.iter().filter(|object| object.first < offset) {
            if object.end <= offset {
                kept.push(object.clone());
                continue;
            }
            let mut batches = self.events(object).await?;
            batches.retain(|batch| batch.header().base_offset < offset);
            kept.extend(object.part(&batches));
        }
        Ok(kept)
    }

    /// Returns the objects, or their parts, from the batch that has offset `from` to the last one that `is_wanted`. Log times never
    /// decrease within a partition, so a binary search finds that one.
    async fn leading(
        self,
        objects: &[&Object],
        from: u64,
        is_wanted: impl Fn(&Batch) -> bool,
    ) -> Result<Vec<Object>, Error> {
        let mut whole = 0;
        let mut not_whole = objects.len();
        let mut last_part = None;
        while whole < not_whole {
            let middle = whole.midpoint(not_whole);
            let batches = self.events(objects[middle]).await?;
            let wanted = batches.partition_point(&is_wanted);
            if wanted == batches.len() {
                whole = middle + 1;
            } else {
                not_whole = middle;
                last_part = objects[middle].part(&batches[..wanted]);
            }
        }
        let mut leading: Vec<Object> = objects[..whole].iter().copied().cloned().chain(last_part).collect();

        if leading.first().is_some_and(|first| first.first < from) {
            let first = leading.remove(0);
            let mut batches = self.events(&first).await?;
            batches.retain(|batch| batch.header().end_offset() > from);
            leading.splice(..0, first.part(&batches));
        }
        Ok(leading)
    }

    pub(super) async fn events(self, object: &Object) -> Result<Vec<Batch>, Error> {
        read_object(self.location, self.directory, self.index, object).await
    }

    pub(super) async fn delayed(self, object: &Object) -> Result<Vec<Batch>, Error> {
        read_object(self.location, &paths::delayed(self.directory), self.index, object).await
    }
}

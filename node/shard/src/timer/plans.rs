//! The ticks of a shard's schedules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weft_batch::{EVENT_BYTES_MAX, Limits, Packer};
use weft_cluster_base::ids::{Millis, ScheduleId};
use weft_cluster_events::schedule::{self, Plan};
use weft_cluster_events::shard::Progress;
use weft_cluster_registry::registry;
use weft_proto::internal::v1::{ScheduleRecord, Tick};

use super::TURN_BYTES_MAX;

/// Caches the next firing time of each of a shard's schedules, which is computed once per tick.
#[derive(Default)]
pub(super) struct Plans {
    all: BTreeMap<ScheduleId, SchedulePlan>,
}

struct SchedulePlan {
    record: Arc<ScheduleRecord>,
    /// `None` if this version cannot parse the schedule.
    plan: Option<Plan>,
    /// The progress and the time from which `next` was computed.
    basis: (Progress, Millis),
    next: Option<Millis>,
}

impl Plans {
    /// Returns the due ticks, at most one per schedule, and the earliest firing time among the other schedules.
    pub(super) fn ticks(
        &mut self,
        registry: &registry::State,
        schedules: &[(ScheduleId, Progress)],
        now: Millis,
    ) -> (Vec<Tick>, Option<Millis>) {
        let here: BTreeSet<ScheduleId> = schedules.iter().map(|(id, _)| *id).collect();
        self.all.retain(|id, _| here.contains(id));
        let mut ticks = Vec::new();
        let mut bytes = 0;
        let mut first = None::<Millis>;
        for (id, progress) in schedules {
            let Some(record) = registry.schedule_by_id(*id) else { continue };
            let planned = self.all.entry(*id).or_insert_with(|| SchedulePlan::new(record, progress, now));
            if !Arc::ptr_eq(&planned.record, record) {
                *planned = SchedulePlan::new(record, progress, now);
            }
            match planned.next(progress, now) {
                Some(at) if at <= now => {
                    let tick = planned.tick(*id, progress, at).filter(|_| bytes < TURN_BYTES_MAX);
                    bytes += tick.as_ref().map_or(0, |tick| tick.packed.len());
                    ticks.extend(tick);
                }
                Some(at) => first = Some(first.map_or(at, |first| first.min(at))),
                None => {}
            }
        }
        (ticks, first)
    }
}

impl SchedulePlan {
    fn new(record: &Arc<ScheduleRecord>, progress: &Progress, now: Millis) -> SchedulePlan {
        let plan = Plan::of(record).inspect_err(|error| {
            tracing::error!(schedule = name(record), %error, "cannot parse a schedule written by another version; it will not fire");
        });
        let plan = plan.ok();
        let next = plan.as_ref().and_then(|plan| plan.next(progress.last, now));
        SchedulePlan { record: record.clone(), plan, basis: (*progress, now), next }
    }

    fn next(&mut self, progress: &Progress, now: Millis) -> Option<Millis> {
        // Recompute a due time, because the tick may have been missed, in which case the schedule's policy decides.
        let (known, computed_at) = self.basis;
        if known != *progress || now < computed_at || self.next.is_some_and(|next| next <= now) {
            self.basis = (*progress, now);
            self.next = self.plan.as_ref().and_then(|plan| plan.next(progress.last, now));
        }
        self.next
    }

    fn tick(&mut self, id: ScheduleId, progress: &Progress, at: Millis) -> Option<Tick> {
        let number = progress.ticks + 1;
        let event = schedule::event(self.record.schedule.as_ref()?, number, at);
        let mut packer = Packer::new(Limits { event_bytes: EVENT_BYTES_MAX, ..Limits::default() });
        let target = (progress.partition.topic.0, progress.partition.index);
        let packed = packer.push(&event, at.0).and_then(|()| packer.finish(Some(target), None));
        match packed {
            Ok(packed) => Some(Tick { schedule: id.0, number, at_ms: at.0, packed }),
            Err(error) => {
                let schedule = name(&self.record);
                tracing::error!(schedule, %error, "cannot encode a schedule's event; it will not fire");
                (self.plan, self.next) = (None, None);
                None
            }
        }
    }
}

/// Returns `namespace/name`, for logs.
fn name(record: &ScheduleRecord) -> String {
    record.schedule.as_ref().map_or_else(String::new, |schedule| format!("{}/{}", schedule.namespace, schedule.name))
}

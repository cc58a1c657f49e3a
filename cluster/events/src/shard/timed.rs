//! Timer commands: appends the delayed events and schedule ticks that are due.

use bytes::Bytes;
use weft_batch::Batch;
use weft_cluster_base::ids::{GroupId, LogPosition, Millis, Offset, PartitionId, ScheduleId, TopicId};
use weft_proto::internal::v1::{Fire, Tick, TimedCommands};

use super::append::read;
use super::delayed::TicketEnd;
use super::{ApplyError, Outcome, State};

/// Timer commands whose batches have been verified.
pub(super) struct CheckedTimers {
    commands: TimedCommands,
    fires: Vec<Batch>,
    ticks: Vec<Batch>,
}

pub(super) fn check(commands: TimedCommands) -> Result<CheckedTimers, ApplyError> {
    let check = |(index, (topic, partition, packed)): (usize, (u32, u32, &Bytes))| {
        let partition = PartitionId { topic: TopicId(topic), index: partition };
        read(packed.clone()).map_err(|error| ApplyError { index, partition, error })
    };
    let fires = commands.fires.iter().map(|fire| (fire.topic, fire.partition, &fire.packed)).enumerate();
    let fires = fires.map(check).collect::<Result<_, _>>()?;
    let ticks = commands.ticks.iter().map(|tick| (0, 0, &tick.packed)).enumerate();
    let ticks = ticks.map(check).collect::<Result<_, _>>()?;
    Ok(CheckedTimers { commands, fires, ticks })
}

impl State {
    /// Sets log time back, together with the times that would otherwise hold work up until it has returned to them.
    pub(super) fn rewind(&mut self, now: Millis) {
        let step_ms = self.log_time.0.saturating_sub(now.0).max(0);
        self.log_time = self.log_time.min(now);
        self.schedules.rewind(now);
        self.seen.rewind(now);
        for partition in self.partitions.values_mut() {
            partition.filling.since = partition.filling.since.min(now);
            for retry in partition.groups.values_mut().flat_map(|group| group.failed.values_mut()) {
                retry.due = Millis(retry.due.0.saturating_sub(step_ms));
            }
        }
    }

    pub(super) fn run_timed(&mut self, at: LogPosition, checked: CheckedTimers, out: &mut Outcome) {
        let CheckedTimers { mut commands, fires, ticks } = checked;
        if self.is_sealed() {
            commands.cancel_tickets.clear();
        }
        for ticket in &commands.cancel_tickets {
            // The ID can be published again, or else that publish would be confirmed but never delivered.
            if let Some((partition, key)) = self.delayed.id_of(*ticket) {
                self.seen.forget_ticket(partition, key, *ticket);
            }
            self.delayed.end(*ticket, TicketEnd::Cancelled);
        }
        for (fire, batch) in commands.fires.iter().zip(&fires) {
            self.fire(at, fire, batch, out);
        }
        for put in &commands.put_schedules {
            if !self.dropped_topics.contains(&TopicId(put.topic)) {
                self.schedules.put(put);
            }
        }
        for (tick, batch) in commands.ticks.iter().zip(&ticks) {
            self.tick(at, tick, batch, out);
        }
        for id in &commands.drop_schedules {
            self.schedules.forget(ScheduleId(*id));
        }
        for permit in &commands.rate_permits {
            let partition = self.partitions.get_mut(&PartitionId { topic: TopicId(permit.topic), index: 0 });
            if let Some(group) = partition.and_then(|partition| partition.groups.get_mut(&GroupId(permit.group))) {
                group.permitted = self.log_time;
            }
        }
    }

    /// Appends due events and ends their tickets. Has no effect if any ticket was already fired or cancelled; the
    /// leader then checks again.
    fn fire(&mut self, at: LogPosition, fire: &Fire, batch: &Batch, out: &mut Outcome) {
        let partition = PartitionId { topic: TopicId(fire.topic), index: fire.partition };
        if fire.tickets.len() != batch.count() as usize
            || !self.delayed.may_fire(fire, partition)
            || !self.is_writable(partition)
        {
            return;
        }
        let Some(stored) = self.store(at, partition, batch) else { return };
        for (ticket, offset) in fire.tickets.iter().zip(stored.base_offset.0..) {
            self.delayed.end(*ticket, TicketEnd::Delivered(Offset(offset)));
        }
        out.timed.push(stored);
    }

    fn tick(&mut self, at: LogPosition, tick: &Tick, batch: &Batch, out: &mut Outcome) {
        let Some(partition) = self.schedules.accepts(tick).filter(|partition| self.is_writable(*partition)) else {
            return;
        };
        let Some(stored) = self.store(at, partition, batch) else { return };
        self.schedules.advance(tick);
        out.timed.push(stored);
    }
}

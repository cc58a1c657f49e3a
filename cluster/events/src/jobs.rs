//! A job is one event in one consumer group. Its state follows from its shard's, and its result is a key of a compacted topic.

use bytes::Bytes;
use weft_cluster_base::ids::{GroupId, Millis, PartitionId};
use weft_proto::v1::{Event, Job, JobState};

use crate::shard::{State, Ticket, TicketEnd};

/// Where a job is in its partition, as in a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobPosition {
    Offset(u64),
    Ticket(u64),
}

/// Whether nothing more happens to a job, unless an operator reopens it.
pub fn has_ended(job: &Job) -> bool {
    job.state() >= JobState::Done
}

/// Returns the committed state of a job, or `None` if there is no such event. Only the dispatcher knows whether it is running.
pub fn describe(state: &State, id: PartitionId, group: GroupId, position: JobPosition, now: Millis) -> Option<Job> {
    let mut job = Job { partition: id.index, ..Job::default() };
    let offset = match position {
        JobPosition::Offset(offset) => offset,
        JobPosition::Ticket(ticket) => match state.delayed().ticket(id, ticket)? {
            Ticket::Ended(TicketEnd::Delivered(offset)) => offset.0,
            Ticket::Ended(_) => return Some(Job { ticket: Some(ticket), state: JobState::Cancelled.into(), ..job }),
            Ticket::Waiting(Millis(next_attempt_ms)) => {
                return Some(Job { ticket: Some(ticket), state: JobState::Delayed.into(), next_attempt_ms, ..job });
            }
        },
    };
    let cursor = state.partition(id).filter(|partition| offset < partition.end().0)?.group(group)?;
    job.offset = Some(offset);

    let (retry, end) = match state.redrives().of_origin(id, group, offset) {
        Some(copy) => (Some((copy.failures, Millis(copy.due_ms))), None),
        None => (cursor.failed.get(&offset).map(|retry| (retry.failures, retry.due)), cursor.end_of(offset)),
    };
    let open = match retry {
        Some((failures, due)) if failures > 0 || due > now => {
            job.attempts = failures;
            job.next_attempt_ms = due.0;
            if failures > 0 { JobState::Retrying } else { JobState::Delayed }
        }
        _ => JobState::Waiting,
    };
    job.set_state(end.unwrap_or(open));
    Some(job)
}

/// Returns the key of a job's result. It names the topic, because "a.b" with group "c" shares its results' topic with "a" and "b.c".
pub fn result_key(topic: &str, partition: u32, offset: u64) -> Bytes {
    format!("{topic}/{partition}/{offset}").into()
}

/// Returns the event that keeps a result for at least `keep_ms`.
pub fn result_event(key: Bytes, result: Bytes, keep_ms: u32) -> Event {
    Event { key, data: result, ttl_s: keep_ms.div_ceil(1_000), ..Event::default() }
}

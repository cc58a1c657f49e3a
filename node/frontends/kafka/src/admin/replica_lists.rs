//! Validates the replicas that a request lists for new partitions.
//!
//! Weft places replicas itself, so only the number of lists has an effect. Any broker ID is valid, because scripts name those of the
//! cluster that they were written for.

use std::collections::BTreeSet;

use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::create_topics::CreatableTopic;

use super::rejection::Rejection;

/// Returns the partition count that a new topic requests, directly or by its lists.
pub(super) fn requested_partitions(topic: &CreatableTopic) -> Result<i32, Rejection> {
    if topic.assignments.is_empty() {
        return Ok(topic.num_partitions);
    }
    if topic.num_partitions != -1 || topic.replication_factor != -1 {
        let message = "the topic lists its replicas; set its partition count and replication factor to -1";
        return Err(Rejection::new(ErrorCode::INVALID_REQUEST, message));
    }

    let count = i32::try_from(topic.assignments.len()).unwrap_or(i32::MAX);
    let indexes: BTreeSet<i32> = topic.assignments.iter().map(|it| it.partition_index).collect();
    if !indexes.into_iter().eq(0..count) {
        return Err(invalid("the listed partitions have a gap or a duplicate; number them consecutively from 0"));
    }
    let lists: Vec<&[i32]> = topic.assignments.iter().map(|it| it.broker_ids.as_slice()).collect();
    check_lists(&lists, lists.len()).map(|()| count)
}

/// Checks that there is one valid list for each of the `added` partitions, unless there is none at all.
pub(super) fn check_lists(lists: &[&[i32]], added: usize) -> Result<(), Rejection> {
    let Some(first) = lists.first() else { return Ok(()) };
    if lists.len() != added {
        return Err(invalid(format!(
            "the request adds {added} partitions, but has {} lists of replicas; give one for each",
            lists.len()
        )));
    }
    if first.is_empty()
        || lists.iter().any(|list| list.len() != first.len() || BTreeSet::from_iter(*list).len() != list.len())
    {
        return Err(invalid("a list of replicas is invalid; give each partition the same number of distinct brokers"));
    }
    Ok(())
}

fn invalid(message: impl Into<String>) -> Rejection {
    Rejection::new(ErrorCode::INVALID_REPLICA_ASSIGNMENT, message)
}

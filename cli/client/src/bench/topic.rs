//! The temporary topic of a benchmark.

use std::time::Duration;

use futures::future::try_join_all;
use weft_cli_base::failure::Failure;
use weft_sdk::{Client, CreateTopicRequest, ErrorCode, Producer, Retention, Retry};

use super::session::{REQUEST_TIMEOUT, Session};
use super::{unique_name, with_removal};

/// Bounds the topic while a load runs at full speed, so that a long one does not fill the disks.
const RETAINED_BYTES: u64 = 1 << 30;
/// The smallest limit of a partition that retention accepts.
const PARTITION_BYTES_MIN: u64 = 64 << 10;
/// Empties the topic of a command that was killed.
const RETAINED_AGE: Duration = Duration::from_secs(24 * 3_600);
/// The size above which an event needs more than the default limit of a topic. It leaves room for the key.
const DATA_BYTES_USUAL_MAX: u32 = 512 << 10;
const EVENT_OVERHEAD_BYTES: u32 = 1 << 10;
/// The highest limit of a topic.
const EVENT_BYTES_MAX: u32 = 8 << 20;

/// Which events the topic may delete while the benchmark runs.
#[derive(Clone, Copy)]
pub(super) enum Deletes {
    Oldest,
    Acked,
}

/// Runs `benchmark` with the name of a new topic, and deletes the topic whatever the result.
pub(super) async fn with_topic(
    session: &mut Session<'_>,
    partitions: u32,
    deletes: Deletes,
    benchmark: impl AsyncFnOnce(&mut Session<'_>, &str) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if session.flags.size > EVENT_BYTES_MAX - EVENT_OVERHEAD_BYTES {
        return Err(Failure::invalid("--size can be at most 8191KiB, because an event with its key can have 8 MiB"));
    }
    let name = unique_name();
    let mut retention = Retention { age_ms: Some(RETAINED_AGE.as_millis() as u64), ..Retention::default() };
    match deletes {
        Deletes::Oldest => {
            retention.partition_bytes = Some((RETAINED_BYTES / u64::from(partitions)).max(PARTITION_BYTES_MIN));
        }
        Deletes::Acked => retention.acked = Some(true),
    }
    let mut request =
        CreateTopicRequest { name: name.clone(), partitions, retention: Some(retention), ..Default::default() };
    if session.flags.size > DATA_BYTES_USUAL_MAX {
        request.event_bytes_max = session.flags.size.saturating_add(EVENT_OVERHEAD_BYTES);
    }

    let topics = session.admin.topics();
    let result = match topics.create_from(request).await {
        Ok(_) => {
            session.announce(&format!("Using the temporary topic {name}"));
            benchmark(session, &name).await
        }
        // The topic may exist.
        Err(error) if error.retry() == Retry::IfIdempotent => Err(error.into()),
        Err(error) => return Err(Failure::from(error).context("cannot create a temporary topic")),
    };
    let removal = match topics.delete(&name).await {
        Err(error) if error.code() != ErrorCode::UnknownTopic => Err(error.into()),
        _ => Ok(()),
    };
    with_removal(result, removal, &format!("weft topic delete {name}"))
}

/// Opens one producer for each client.
pub(super) async fn producers(clients: &[Client], topic: &str) -> Result<Vec<Producer>, Failure> {
    Ok(try_join_all(clients.iter().map(|client| client.producer(topic).timeout(REQUEST_TIMEOUT).open())).await?)
}

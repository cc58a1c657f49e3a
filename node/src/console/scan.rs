//! Reads one chunk of a partition for the console's event search.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weft_broker::sessions::polled::{ObservedEvent, PolledObserver, SubscriptionOpener, decode_event};
use weft_cluster_base::caller::Caller;
use weft_console::{ScanRequest, ScanResult, StoredEvent};
use weft_proto::v1::{Error, StartAt, SubscribeOpen};

use super::browse::{EVENTS_MAX, READ_BYTES_MAX, no_response, with_json};

/// How long the partition's owner may take for one chunk.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the matching events of a range of offsets.
///
/// # Errors
/// Returns the observer's error, or `NO_OWNER` if the shard leader does not respond.
pub(super) async fn scan(
    opener: SubscriptionOpener,
    caller: Caller,
    scan: ScanRequest<'_>,
) -> Result<ScanResult, Error> {
    let scanned = timeout(TIMEOUT, read(&opener, caller, &scan)).await.map_err(|_| no_response(TIMEOUT))??;
    Ok(ScanResult { matches: with_json(&opener.sessions, scan.namespace, scan.topic, scanned.matches), ..scanned })
}

async fn read(opener: &SubscriptionOpener, caller: Caller, scan: &ScanRequest<'_>) -> Result<ScanResult, Error> {
    let open = SubscribeOpen {
        topic: scan.topic.to_owned(),
        namespace: scan.namespace.to_owned(),
        start: StartAt::Offset.into(),
        offsets: [(scan.partition, scan.offsets.start)].into(),
        all_partitions: Some(false),
        until_end: true,
        ..SubscribeOpen::default()
    };
    let mut observer = PolledObserver::open(opener, caller, open).await?;
    let never = CancellationToken::new();
    let mut scanned = ScanResult { is_complete: true, ..ScanResult::default() };
    while !observer.is_finished() {
        for observed in observer.read(EVENTS_MAX, READ_BYTES_MAX, Instant::now() + TIMEOUT, &never).await? {
            let ObservedEvent { partition, offset, stored_ms, record, .. } = observed;
            // Compaction leaves gaps, so the last offset of the range may not exist.
            if offset >= scan.offsets.end {
                return Ok(scanned);
            }
            if scanned.bytes >= READ_BYTES_MAX {
                return Ok(ScanResult { bytes: scanned.bytes, ..ScanResult::default() });
            }
            scanned.bytes += record.len();
            scanned.oldest_ms.get_or_insert(stored_ms);
            let event = decode_event(record)?;
            if (scan.predicate)(&event) {
                scanned.matches.push(StoredEvent { partition, offset, stored_ms, event, json: None });
            }
            if offset + 1 == scan.offsets.end {
                return Ok(scanned);
            }
        }
    }
    Ok(scanned)
}

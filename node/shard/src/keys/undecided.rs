//! Keys that have events beyond the stable offset of Kafka transactions. An index ends at that offset, so it is current only for
//! other keys.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use weft_batch::{Batch, Header, key_hash};
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Offset, PartitionId};
use weft_cluster_events::shard::PartitionTransactions;
use weft_proto::v1::{Error, ErrorCode};

use super::unreadable;
use crate::replica::ShardReplica;

/// Bytes that are searched for a key. Any key counts as written in the rest.
const SEARCH_BYTES_MAX: usize = 8 << 20;
/// Bytes of batches that are read at a time.
const READ_BYTES_MAX: usize = 256 << 10;
/// How long a lookup waits for transactions before the forwarder has to retry.
const WAIT_MAX: Duration = Duration::from_secs(1);

impl ShardReplica {
    /// Waits until the stable offset has passed every committed event of a key. Those of open transactions do not exist yet for a lookup.
    ///
    /// # Errors
    /// `NOT_READY` if that takes too long.
    pub(super) async fn await_committed(self: &Arc<Self>, partition: PartitionId, key: &[u8]) -> Result<(), Error> {
        let Some(end) = self.last_unstable_write(partition, BTreeSet::from([key_hash(key)]), false).await? else {
            return Ok(());
        };
        let notify = Arc::new(Notify::new());
        let _reader = self.listen(partition, &notify);
        let passed = async {
            while self.stable_end(partition) < end {
                notify.notified().await;
            }
        };
        tokio::time::timeout(WAIT_MAX, passed).await.map_err(|_| held_back(partition))
    }

    /// Checks that the index has the latest event of each key with one of these envelope hashes, however open transactions end.
    ///
    /// # Errors
    /// `NOT_READY` if it may not.
    pub(crate) async fn check_decided(&self, partition: PartitionId, hashes: &[u64]) -> Result<(), Error> {
        match self.last_unstable_write(partition, hashes.iter().copied().collect(), true).await? {
            Some(_) => Err(held_back(partition)),
            None => Ok(()),
        }
    }

    /// Returns the end of the last batch beyond the stable offset that may write one of the keys. Ignores aborted batches.
    async fn last_unstable_write(
        &self,
        partition: PartitionId,
        hashes: BTreeSet<u64>,
        includes_open: bool,
    ) -> Result<Option<u64>, Error> {
        let unstable = self.state().shard.partition(partition).map(|it| (it.stable_offset().0, it.end().0));
        let (mut next, end) = unstable.unwrap_or_default();
        let mut found = None;
        let mut bytes = 0;
        while next < end {
            let batches = self.segments.read(partition, Offset(next), READ_BYTES_MAX).await;
            let batches = batches.map_err(|cause| unreadable(partition, &cause))?;
            if batches.is_empty() || bytes > SEARCH_BYTES_MAX {
                return Ok(Some(end));
            }
            for batch in batches {
                bytes += batch.len();
                let damaged = |cause| unreadable(partition, &io::Error::new(io::ErrorKind::InvalidData, cause));
                let batch = Batch::parse(batch).map_err(damaged)?;
                next = batch.header().end_offset();
                if batch.envelopes().any(|envelope| hashes.contains(&envelope.key_hash))
                    && self.counts(partition, batch.header(), includes_open)
                {
                    found = Some(next);
                }
            }
        }
        Ok(found)
    }

    fn counts(&self, partition: PartitionId, batch: &Header, includes_open: bool) -> bool {
        let is_ignored = |transactions: &PartitionTransactions| {
            transactions.aborted().contains(batch) || (!includes_open && transactions.is_open(batch))
        };
        !self.state().shard.partition(partition).and_then(|it| it.transactions()).is_some_and(is_ignored)
    }
}

fn held_back(partition: PartitionId) -> Error {
    let message = format!(
        "the key may have changed behind an open Kafka transaction in partition {}; try again, and see `weft transaction list`",
        partition.index
    );
    error(ErrorCode::NotReady, message)
}

//! Makes a backup include the committed events behind an open Kafka transaction.
//!
//! Readers stop at the first record of such a transaction. The saved group positions can already reflect later events, so a backup
//! that stopped there would have an input as processed and lack its result.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::Error;
use crate::partition::PartitionBackup;

/// Receives a message for the operator when a backup has to wait.
pub type WaitNotice = Arc<dyn Fn(&str) + Send + Sync>;

/// Exceeds the default of `kafka.transaction_timeout_max`, after which a coordinator aborts any transaction.
const DECISION_TIMEOUT: Duration = Duration::from_secs(65 * 60);
const NOTICE_AFTER: Duration = Duration::from_secs(2);
const POLL_PAUSE_MIN: Duration = Duration::from_millis(50);
const POLL_PAUSE_MAX: Duration = Duration::from_secs(2);

impl PartitionBackup {
    /// Waits until every transaction with a record below `end` has ended. Later transactions are not waited for.
    pub(crate) async fn wait_for_transactions(&self, end: u64) -> Result<(), Error> {
        let subject = format!("an open Kafka transaction in partition {} of topic {}", self.partition, self.topic);
        let began = Instant::now();
        let mut is_reported = false;
        while self.current_offsets().await?.1 < end {
            let waited = began.elapsed();
            if waited >= DECISION_TIMEOUT {
                return Err(Error::Refused(format!(
                    "{subject} hides committed events, which the backup would lose; end it with `weft transaction abort`"
                )));
            }
            if waited >= NOTICE_AFTER && !is_reported {
                (self.on_wait)(&format!("waiting for {subject}; see `weft transaction list`"));
                is_reported = true;
            }
            sleep((waited / 8).clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX)).await;
        }
        Ok(())
    }
}

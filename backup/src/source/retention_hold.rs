//! Suspends compaction and the retention of acked events while a cut is copied.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use weft_sdk::Client;

use crate::api;
use crate::ids::random;

/// A hold lasts for 30 seconds.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the hold until all clones are dropped.
#[derive(Clone)]
pub(crate) struct RetentionHold {
    _user: mpsc::Sender<()>,
}

impl RetentionHold {
    /// Begins a hold. The task ends once it has released the hold.
    pub(crate) async fn begin(client: &Client) -> Result<(RetentionHold, AbortOnDropHandle<()>), weft_sdk::Error> {
        let client = client.clone();
        let holder = random();
        api::hold_retention(&client, holder, false).await?;

        let (user, mut users) = mpsc::channel(1);
        // Failures are ignored: the backup notices what was deleted, and a hold expires.
        let renewals = tokio::spawn(async move {
            while timeout(RENEWAL_INTERVAL, users.recv()).await.is_err() {
                let _ = timeout(RENEWAL_INTERVAL, api::hold_retention(&client, holder, false)).await;
            }
            let _ = timeout(RENEWAL_INTERVAL, api::hold_retention(&client, holder, true)).await;
        });
        Ok((RetentionHold { _user: user }, AbortOnDropHandle::new(renewals)))
    }
}

//! Restricts a cluster's writes only for as long as this process runs, until the cluster is sealed.

use std::time::Duration;

use tokio::time::sleep;
use weft_proto::v1::{SetWriteModeRequest, SwitchId, WriteMode, WriteModeLease};
use weft_sdk::{Client, ErrorCode};

use crate::error::Error;

/// Nodes end a lease after 10 seconds.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// A write mode that expires unless it is renewed.
pub(super) struct LeasedWriteMode<'a> {
    client: &'a Client,
    switch: Option<&'a SwitchId>,
}

impl<'a> LeasedWriteMode<'a> {
    pub(super) fn new(client: &'a Client, switch: Option<&'a SwitchId>) -> LeasedWriteMode<'a> {
        LeasedWriteMode { client, switch }
    }

    pub(super) async fn begin(&self, mode: WriteMode) -> Result<(), Error> {
        self.send(mode, WriteModeLease::Begin).await
    }

    /// Renews the lease, and raises the mode to at least `mode`. Fails if the lease has expired.
    pub(super) async fn raise(&self, mode: WriteMode) -> Result<(), Error> {
        self.send(mode, WriteModeLease::Renew).await
    }

    /// Renews the lease until it turns out to have expired, and returns that error.
    pub(super) async fn keep(&self) -> Error {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            match self.raise(WriteMode::Draining).await {
                Err(error) if error.code() == Some(ErrorCode::FailedPrecondition) => return error,
                _ => {}
            }
        }
    }

    async fn send(&self, mode: WriteMode, lease: WriteModeLease) -> Result<(), Error> {
        let switch_id = self.switch.cloned();
        let request = SetWriteModeRequest { mode: mode.into(), switch_id, lease: lease.into(), ..Default::default() };
        Ok(crate::api::send_write_mode(self.client, request).await?)
    }
}

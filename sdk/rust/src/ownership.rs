//! Key ownership, for services that use [`Balance::Owned`](crate::Balance::Owned).
//!
//! Each key belongs to a slot, and each slot has one owning instance. Weft enforces this for any server. A Rust server
//! can also follow its slots with a [`SlotWatch`], and reject the calls of an earlier owner with an [`EpochFence`].

mod fence;
mod watch;

use bytes::Bytes;
use weft_proto::v1::DescribeSlotsRequest;
use weft_proto::v1::ownership_client::OwnershipClient;

pub use fence::{EpochFence, FenceError};
pub use watch::{SlotChange, SlotWatch};
pub use weft_proto::v1::{DescribeSlotsResponse, SlotEpoch, SlotOwner, SlotState};

use crate::client::LIST_BYTES_MAX;
use crate::error::Error;
use crate::services::Services;

impl Services {
    /// Returns the owner of each slot of a service, or only that of the slot of `key`.
    ///
    /// # Errors
    ///
    /// - `UnknownService` if the service does not exist.
    /// - `FailedPrecondition` if the service does not use key ownership.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// for owner in client.services().slots("shop.Cart", Some(b"customer-7")).await?.slots {
    ///     println!("{} owns slot {} at epoch {}", owner.address, owner.slot, owner.epoch);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn slots(&self, service: &str, key: Option<&[u8]>) -> Result<DescribeSlotsResponse, Error> {
        let request = DescribeSlotsRequest {
            service: service.to_owned(),
            namespace: self.client.configured_namespace().to_owned(),
            key: key.map(Bytes::copy_from_slice),
        };
        self.client
            .rpc("describe slots", request, |channel, request| async move {
                OwnershipClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).describe_slots(request).await
            })
            .await
    }

    /// Follows the slots of the instance of `service` at `address`. The instance need not be registered yet.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// let mut slots = client.services().watch_slots("shop.Cart", "10.0.0.7:50051");
    /// loop {
    ///     let change = slots.next().await?;
    ///     println!("drop the cache of {:?}, then load {:?}", change.lost, change.gained);
    /// }
    /// # }
    /// ```
    pub fn watch_slots(&self, service: &str, address: &str) -> SlotWatch {
        SlotWatch::new(self.client.clone(), service, address)
    }
}

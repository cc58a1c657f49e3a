//! Follows the slots of one instance across node failures and repeated registrations.

use std::collections::BTreeMap;

use tonic::Streaming;
use weft_proto::v1::ownership_client::OwnershipClient;
use weft_proto::v1::{SlotEpoch, SlotsUpdate, WatchSlotsRequest};

use crate::client::Client;
use crate::error::{Error, ErrorCode};
use crate::monitored_channel::MonitoredChannel;
use crate::transport::HEARTBEAT_MS;

/// The epoch of each owned slot.
type OwnedSlots = BTreeMap<u32, u64>;

/// Slots that an instance has lost and gained.
///
/// Handle `lost` first. A slot that stays with the instance under a new epoch is in both lists, because another instance
/// may have owned it in between.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SlotChange {
    /// Slots that the instance no longer owns, with the epochs under which it owned them.
    pub lost: Vec<SlotEpoch>,
    /// Slots that the instance now owns, with their epochs.
    pub gained: Vec<SlotEpoch>,
}

/// Reports the slots that an instance gains and loses. Created by [`Services::watch_slots`](crate::Services::watch_slots).
///
/// A change can arrive after the first call that it affects, so use it for caches and not for mutual exclusion.
pub struct SlotWatch {
    client: Client,
    request: WatchSlotsRequest,
    stream: Option<Streaming<SlotsUpdate>>,
    /// Whether the next update is the first of its stream, which lists all slots.
    is_first_update: bool,
    /// Attempts to open a stream since the last update.
    attempts: u32,
    owned: OwnedSlots,
}

impl SlotWatch {
    pub(super) fn new(client: Client, service: &str, address: &str) -> SlotWatch {
        let request = WatchSlotsRequest {
            service: service.to_owned(),
            namespace: client.configured_namespace().to_owned(),
            address: address.to_owned(),
            heartbeat_ms: HEARTBEAT_MS,
            ..WatchSlotsRequest::default()
        };
        SlotWatch { client, request, stream: None, is_first_update: true, attempts: 0, owned: OwnedSlots::new() }
    }

    /// Waits for the next change. The first one contains all slots of the instance. Cancel safe.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors). The watch stays usable, and no change is lost.
    pub async fn next(&mut self) -> Result<SlotChange, Error> {
        loop {
            let Some(owned) = self.receive().await? else { continue };
            let change = difference(&self.owned, &owned);
            self.owned = owned;
            if change != SlotChange::default() {
                return Ok(change);
            }
        }
    }

    /// Returns the slots that the instance owns as of the last change, in order.
    pub fn owned(&self) -> impl Iterator<Item = SlotEpoch> {
        self.owned.iter().map(|(&slot, &epoch)| SlotEpoch { slot, epoch })
    }

    /// Opens the stream or reads one update. Returns the instance's slots if that step has revealed them.
    async fn receive(&mut self) -> Result<Option<OwnedSlots>, Error> {
        let Some(stream) = &mut self.stream else {
            return match self.open().await {
                Ok(()) => Ok(None),
                Err(error) if matches!(error.code(), ErrorCode::NotFound | ErrorCode::UnknownService) => {
                    Ok(Some(OwnedSlots::new()))
                }
                Err(error) if self.client.awaits_credentials(&error) => Ok(None),
                Err(error) => Err(error),
            };
        };
        // If the cause of an error persists, opening the next stream reports it.
        let Ok(Some(update)) = stream.message().await else {
            self.stream = None;
            return Ok(None);
        };
        if update.heartbeat {
            return Ok(None);
        }

        self.attempts = 0;
        let mut owned = if std::mem::take(&mut self.is_first_update) { OwnedSlots::new() } else { self.owned.clone() };
        for lost in &update.lost {
            owned.remove(&lost.slot);
        }
        owned.extend(update.gained.iter().map(|gained| (gained.slot, gained.epoch)));
        Ok(Some(owned))
    }

    async fn open(&mut self) -> Result<(), Error> {
        if self.attempts > 0 {
            tokio::time::sleep(self.client.backoff(self.attempts)).await;
        }
        self.attempts = self.attempts.saturating_add(1);
        let opening = self.client.rpc("watch slots", self.request.clone(), |channel, request| async move {
            OwnershipClient::new(MonitoredChannel(channel)).watch_slots(request).await
        });
        self.stream = Some(opening.await?);
        self.is_first_update = true;
        Ok(())
    }
}

fn difference(before: &OwnedSlots, after: &OwnedSlots) -> SlotChange {
    let missing = |from: &OwnedSlots, of: &OwnedSlots| {
        let changed = of.iter().filter(|(slot, epoch)| from.get(slot) != Some(epoch));
        changed.map(|(&slot, &epoch)| SlotEpoch { slot, epoch }).collect()
    };
    SlotChange { lost: missing(after, before), gained: missing(before, after) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_with_a_new_epoch_is_lost_and_gained() {
        let change = difference(&[(1, 7), (2, 7), (3, 7)].into(), &[(2, 7), (3, 9), (4, 9)].into());
        assert_eq!(change.lost, [SlotEpoch { slot: 1, epoch: 7 }, SlotEpoch { slot: 3, epoch: 7 }]);
        assert_eq!(change.gained, [SlotEpoch { slot: 3, epoch: 9 }, SlotEpoch { slot: 4, epoch: 9 }]);
    }
}

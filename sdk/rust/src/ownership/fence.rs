//! Rejects calls whose epoch is older than one that the server has already seen.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::metadata::MetadataMap;
use tonic::service::Interceptor;
use tonic::{Request, Status};
use weft_proto::v1::SlotEpoch;

use super::SlotChange;

const SLOT_HEADER: &str = "weft-slot";
const EPOCH_HEADER: &str = "weft-epoch";
/// The maximum number of slots of a service, which bounds the fence's memory.
const SLOTS_MAX: u32 = 4096;

/// The reason why an [`EpochFence`] rejects a call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FenceError {
    /// The slot has been reassigned since the call was sent. The call has not run, so a retry is safe.
    #[error("epoch {epoch} of slot {slot} has ended; retry the call")]
    Stale {
        /// The call's slot.
        slot: u32,
        /// The call's epoch.
        epoch: u64,
    },
    /// The slot or the epoch is not one that a node sends.
    #[error("the weft-slot or weft-epoch header is invalid; call the service through a Weft node")]
    Invalid,
}

impl From<FenceError> for Status {
    fn from(error: FenceError) -> Status {
        match error {
            FenceError::Stale { .. } => Status::aborted(error.to_string()),
            FenceError::Invalid => Status::invalid_argument(error.to_string()),
        }
    }
}

/// Remembers the newest epoch of each slot of one service, and rejects older ones. Clones share their state.
///
/// As a tonic interceptor, it rejects stale calls with `ABORTED` and adds the call's [`SlotEpoch`] to the request's
/// extensions. Calls without an epoch, such as health checks, pass.
///
/// The fence covers this process only. A paused process can resume a call after its slot has moved, so also pass the epoch
/// to the database with each write.
///
/// # Examples
///
/// ```
/// use weft_sdk::EpochFence;
///
/// // With tonic: CartServer::with_interceptor(cart, fence.clone())
/// let fence = EpochFence::default();
/// assert!(fence.admit(12, 8).is_ok());
/// assert!(fence.admit(12, 7).is_err());
/// ```
#[derive(Clone, Debug, Default)]
pub struct EpochFence {
    /// The lowest epoch that each slot accepts.
    epochs_min: Arc<Mutex<BTreeMap<u32, u64>>>,
}

impl EpochFence {
    /// Admits a call with these values of `weft-slot` and `weft-epoch`, and rejects older epochs of the slot from now on.
    ///
    /// # Errors
    ///
    /// [`FenceError::Stale`] if the epoch has ended, and [`FenceError::Invalid`] if the slot is not below 4,096.
    pub fn admit(&self, slot: u32, epoch: u64) -> Result<(), FenceError> {
        if slot >= SLOTS_MAX {
            return Err(FenceError::Invalid);
        }
        if self.raise(slot, epoch) > epoch { Err(FenceError::Stale { slot, epoch }) } else { Ok(()) }
    }

    /// Ends the epochs of the slots that a [`SlotWatch`](super::SlotWatch) has reported as lost.
    pub fn apply(&self, change: &SlotChange) {
        for lost in &change.lost {
            self.raise(lost.slot, lost.epoch.saturating_add(1));
        }
    }

    /// Raises the lowest accepted epoch of a slot to at least `epoch`, and returns it.
    fn raise(&self, slot: u32, epoch: u64) -> u64 {
        let mut epochs_min = self.epochs_min.lock();
        let epoch_min = epochs_min.entry(slot).or_default();
        *epoch_min = epoch.max(*epoch_min);
        *epoch_min
    }
}

impl Interceptor for EpochFence {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata();
        if metadata.contains_key(SLOT_HEADER) || metadata.contains_key(EPOCH_HEADER) {
            let slot = number(metadata, SLOT_HEADER)?;
            let epoch = number(metadata, EPOCH_HEADER)?;
            self.admit(slot, epoch)?;
            request.extensions_mut().insert(SlotEpoch { slot, epoch });
        }
        Ok(request)
    }
}

fn number<T: std::str::FromStr>(metadata: &MetadataMap, name: &str) -> Result<T, FenceError> {
    metadata.get(name).and_then(|value| value.to_str().ok()?.parse().ok()).ok_or(FenceError::Invalid)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn intercept(fence: &EpochFence, headers: &[(&'static str, &'static str)]) -> Result<Option<SlotEpoch>, Code> {
        let mut request = Request::new(());
        for (name, value) in headers {
            request.metadata_mut().insert(*name, tonic::metadata::MetadataValue::from_static(value));
        }
        let request = fence.clone().call(request).map_err(|status| status.code())?;
        Ok(request.extensions().get().copied())
    }

    #[test]
    fn rejects_older_epochs_of_the_same_slot() {
        let fence = EpochFence::default();
        let call = |slot, epoch| intercept(&fence, &[(SLOT_HEADER, slot), (EPOCH_HEADER, epoch)]);
        assert_eq!(call("3", "8"), Ok(Some(SlotEpoch { slot: 3, epoch: 8 })));
        assert_eq!(call("3", "8"), Ok(Some(SlotEpoch { slot: 3, epoch: 8 })));
        assert_eq!(call("3", "7"), Err(Code::Aborted));
        assert_eq!(call("4", "7"), Ok(Some(SlotEpoch { slot: 4, epoch: 7 })));
        assert_eq!(call("4096", "7"), Err(Code::InvalidArgument));
        assert_eq!(call("3", "-1"), Err(Code::InvalidArgument));
        assert_eq!(intercept(&fence, &[(SLOT_HEADER, "3")]), Err(Code::InvalidArgument));
        assert_eq!(intercept(&fence, &[]), Ok(None));
    }

    #[test]
    fn a_lost_slot_accepts_only_later_epochs() {
        let fence = EpochFence::default();
        fence.apply(&SlotChange { lost: vec![SlotEpoch { slot: 3, epoch: 8 }], gained: Vec::new() });
        assert_eq!(fence.admit(3, 8), Err(FenceError::Stale { slot: 3, epoch: 8 }));
        assert_eq!(fence.admit(3, 9), Ok(()));
    }
}

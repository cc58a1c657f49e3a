//! Operators' requests for a scrub, and the progress that they see.

use parking_lot::Mutex;
use tokio::sync::Notify;
use weft_proto::v1::{NodeScrub, ScrubPass};

use crate::Storage;

/// The default rate of a requested pass. An operator is waiting, but most of a disk's bandwidth is left to clients.
const REQUESTED_BYTES_PER_SECOND: u64 = 64 << 20;

/// What started a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trigger {
    Periodic,
    Requested,
}

/// The latest pass of each kind since the process started.
#[derive(Default)]
pub(crate) struct Passes {
    state: Mutex<PassesState>,
    wake: Notify,
}

#[derive(Default)]
struct PassesState {
    periodic: Option<ScrubPass>,
    requested: Option<ScrubPass>,
    /// A request that the scrub has not begun. It hides `requested`, which the interrupted pass can still update.
    pending: Option<ScrubPass>,
}

impl PassesState {
    fn pass_mut(&mut self, trigger: Trigger) -> &mut Option<ScrubPass> {
        match trigger {
            Trigger::Periodic => &mut self.periodic,
            Trigger::Requested => &mut self.requested,
        }
    }
}

impl Passes {
    /// Waits for a request, records its pass as the running one, and returns its rate.
    pub(super) async fn next_request(&self) -> u64 {
        loop {
            self.wake.notified().await;
            let mut state = self.state.lock();
            if let Some(pass) = state.pending.take() {
                state.periodic.take_if(|periodic| periodic.finished_ms == 0);
                return state.requested.insert(pass).bytes_per_second;
            }
        }
    }

    pub(super) fn begin_periodic(&self, started_ms: i64, bytes_per_second: u64) {
        self.state.lock().periodic = Some(ScrubPass { started_ms, bytes_per_second, ..ScrubPass::default() });
    }

    pub(super) fn update(&self, trigger: Trigger, change: impl FnOnce(&mut ScrubPass)) {
        if let Some(pass) = self.state.lock().pass_mut(trigger) {
            change(pass);
        }
    }
}

impl Storage {
    /// Starts a pass over all stored data, in place of the running one. It also works if the periodic scrub is switched off.
    ///
    /// A rate of 0 selects 64 MiB/s, or the periodic scrub's rate if that is higher.
    pub fn start_scrub(&self, bytes_per_second: u64) {
        let inner = &self.inner;
        let bytes_per_second = match bytes_per_second {
            0 => inner.config.scrub_bytes_per_second.as_u64().max(REQUESTED_BYTES_PER_SECOND),
            rate => rate,
        };
        let pass = ScrubPass { started_ms: inner.host.wall().0, bytes_per_second, ..ScrubPass::default() };
        inner.scrub_passes.state.lock().pending = Some(pass);
        inner.scrub_passes.wake.notify_one();
    }

    /// Returns the progress and the results of the latest passes, without the node's name.
    pub fn scrub_status(&self) -> NodeScrub {
        let groups: Vec<_> = self.inner.groups.lock().values().cloned().collect();
        let damaged: usize = groups.iter().map(|group| group.files.damaged().len()).sum();
        let state = self.inner.scrub_passes.state.lock();
        NodeScrub {
            requested: state.pending.or(state.requested),
            periodic: state.periodic,
            damaged_segments: u32::try_from(damaged).unwrap_or(u32::MAX),
            ..NodeScrub::default()
        }
    }
}

//! Sends the window updates that become due when a connection shrinks its streams' windows.
//!
//! The h2 crate announces consumed bytes only once they reach a share of the stream's window, and checks this only when more are
//! consumed. If the window shrinks below the unannounced bytes, the client cannot send, so the check would never run again.

use std::collections::BTreeMap;
use std::sync::Arc;

use h2::{FlowControl, RecvStream};
use parking_lot::Mutex;

/// The receive windows of a connection's open requests, by stream ID. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct StreamWindows(Arc<Mutex<BTreeMap<u32, FlowControl>>>);

/// Keeps a request in [`StreamWindows`]. Drop it when the request ends, because it also keeps the stream open.
pub(super) struct TrackedWindow {
    windows: StreamWindows,
    stream_id: u32,
}

impl StreamWindows {
    /// Tracks the window of `body`, unless the client has finished sending it.
    pub(super) fn track(&self, body: &mut RecvStream) -> Option<TrackedWindow> {
        if body.is_end_stream() {
            return None;
        }
        let stream_id = body.stream_id().as_u32();
        self.0.lock().insert(stream_id, body.flow_control().clone());
        Some(TrackedWindow { windows: self.clone(), stream_id })
    }

    /// Queues a window update for each stream that is due one.
    pub(super) fn update(&self) {
        for window in self.0.lock().values_mut() {
            // Releasing nothing cannot fail.
            let _ = window.release_capacity(0);
        }
    }
}

impl Drop for TrackedWindow {
    fn drop(&mut self) {
        self.windows.0.lock().remove(&self.stream_id);
    }
}

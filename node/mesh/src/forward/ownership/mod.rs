//! Calls of owned services (P11). `weft_cluster_routing::ownership` describes the protocol.
//!
//! The client's node finds the key's owner and follows redirects (`routing`). The home node admits the call (`slots`) and runs it on
//! a task of its own, which outlives a client that cancels (`dispatch`).

mod dispatch;
mod method_kinds;
mod metrics;
mod pipe;
mod routing;
mod slots;

use weft_proto::v1::ErrorCode;

pub use method_kinds::MethodKindQuery;
pub(crate) use method_kinds::MethodKinds;
pub use metrics::OwnershipMetrics;
pub(crate) use routing::wait;
pub use slots::HeldSlots;

use crate::call::failure::{CallError, ProxyFailure};

impl ProxyFailure {
    /// Returns whether the call was rejected, unsent, because it was routed by outdated ownership.
    pub(crate) fn is_redirect(&self) -> bool {
        self.not_sent && self.error.code() == ErrorCode::NotOwner
    }
}

/// Returns a failure for which [`ProxyFailure::is_redirect`] holds.
pub(crate) fn redirect(reason: &str) -> CallError {
    CallError::refused(ErrorCode::NotOwner, reason)
}

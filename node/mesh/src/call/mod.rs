//! The protocol-independent parts of a call: its description, bodies, errors and verdict, and the traits that a protocol implements.

pub(crate) mod body;
pub(crate) mod failure;
pub(crate) mod in_place;
pub(crate) mod protocol;
pub(crate) mod relay;
pub(crate) mod run_limits;
pub(crate) mod trusted;
pub(crate) mod upload;
pub(crate) mod verdict;

use tokio::time::Instant;
use weft_cluster_base::caller::{ANONYMOUS, Caller, Trace};
use weft_cluster_routing::route::CallOrigin;

/// The target and options of a call. Its headers and body are passed separately.
#[derive(Clone, Debug)]
pub struct CallSpec<'a> {
    /// The caller's identity.
    pub caller: Caller,
    /// The name that the client reports for itself, or empty.
    pub client: &'a str,
    /// The namespace of the service. Empty means `default`.
    pub namespace: &'a str,
    /// The service name that clients call, such as `shop.Cart`.
    pub service: &'a str,
    /// The method name, such as `Get`.
    pub method: &'a str,
    /// The client's deadline.
    pub deadline: Option<Instant>,
    /// Whether the client marked the call as idempotent.
    pub idempotent: bool,
    /// Whether the call must run at most once even if its method is idempotent, because it has no response.
    pub once: bool,
    /// The `route::key_hash` of the call's key, for keyed load balancing.
    pub key: Option<u64>,
    /// The number of times that the call has already passed through Weft.
    pub hops: u32,
}

impl<'a> CallSpec<'a> {
    /// Returns a copy of the call that belongs to `trace`.
    pub(super) fn traced(&self, trace: &Trace) -> CallSpec<'a> {
        CallSpec { caller: self.caller.traced(trace.clone()), ..self.clone() }
    }

    /// Returns the party that the call's failures are attributed to.
    pub(super) fn origin(&self) -> CallOrigin {
        CallOrigin::new(&self.caller, self.client, self.key)
    }

    /// Returns the client's self-reported name, or else its authenticated one. Anonymous callers and nodes have no
    /// authenticated name.
    pub(super) fn client_name(&self) -> Option<&str> {
        let principal = &*self.caller.principal;
        let proved = Some(principal).filter(|name| *name != ANONYMOUS && !name.starts_with("node:"));
        Some(self.client).filter(|name| !name.is_empty()).or(proved)
    }
}

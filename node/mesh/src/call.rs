//! A call, as far as anything is decided by it.

use tokio::time::Instant;
use weft_cluster::caller::{ANONYMOUS, Caller, Trace};

/// Whom a call is for, and what its client allows. Its head and its body go beside it.
#[derive(Clone, Debug)]
pub struct CallSpec<'a> {
    /// Who asks.
    pub caller: Caller,
    /// What its client calls itself; empty: it does not say.
    pub client: &'a str,
    /// Where the service is looked up; empty: "default".
    pub namespace: &'a str,
    /// The service whose instances it is for, by the name that clients call: "shop.Cart".
    pub service: &'a str,
    /// The method: "Get".
    pub method: &'a str,
    /// When its client stops waiting.
    pub deadline: Option<Instant>,
    /// Its client says that it may run more than once.
    pub idempotent: bool,
    /// It must not run twice, whatever is said of its method: nobody waits for an answer that would tell.
    pub once: bool,
    /// By which an instance is chosen where the service is balanced so: `route::key_hash`.
    pub key: Option<u64>,
    /// How often it has gone through Weft before.
    pub hops: u32,
}

impl<'a> CallSpec<'a> {
    /// The same call, as part of this trace.
    pub(super) fn traced(&self, trace: &Trace) -> CallSpec<'a> {
        CallSpec { caller: self.caller.traced(trace.clone()), ..self.clone() }
    }

    /// The name that its client goes by: the one that it gives itself, or has proved. A node that acts by itself has none.
    pub(super) fn client_name(&self) -> Option<&str> {
        let principal = &*self.caller.principal;
        let proved = Some(principal).filter(|name| *name != ANONYMOUS && !name.starts_with("node:"));
        Some(self.client).filter(|name| !name.is_empty()).or(proved)
    }
}

//! One attempt over this node's own connections to an instance.

use std::sync::Arc;

use weft_cluster_base::caller::Caller;
use weft_proto::internal::v1::InstanceRecord;

use crate::CallProxy;
use crate::balance::balancer::Member;
use crate::balance::direct::Reach;
use crate::call::body::{BodySource, CallClient, ReplayableRequest};
use crate::call::failure::CallError;
use crate::call::protocol::{Head, Protocol};
use crate::call::trusted::TrustedHeaders;

impl<P: Protocol> CallProxy<P> {
    /// Sends a request to `member` on the shortest path that can take it.
    ///
    /// # Errors
    /// The error states accurately whether any byte may have reached the instance.
    pub(crate) async fn send_to(
        &self,
        member: &Member,
        caller: &Caller,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        let is_local = member.reach == Reach::Local || request.head().is_connection();
        let path = if is_local { None } else { self.direct_path(member).await };
        let own = is_local.then(|| self.pool(&member.instance));
        if let Some(pool) = own.as_ref().or(path.as_ref().map(|path| &path.pool)) {
            let result = send(pool, TrustedHeaders::of(caller), request, client).await;
            if !path.as_ref().is_some_and(|path| self.falls_back(path, &result)) || !request.is_replayable() {
                return result;
            }
            request.rewind();
        }
        drop(path);
        // Boxed, so that it does not enlarge the future of other calls.
        Box::pin(self.remote(member, caller, request, client)).await
    }

    /// Sends a request to an instance whose home is this node, or was when the call was forwarded here.
    pub(crate) async fn local(
        &self,
        instance: &InstanceRecord,
        trusted: TrustedHeaders<'_>,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        send(&self.pool(instance), trusted, request, client).await
    }
}

async fn send<P: Protocol>(
    pool: &Arc<P>,
    trusted: TrustedHeaders<'_>,
    request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
    client: &mut impl CallClient<P>,
) -> Result<(), CallError> {
    let mut again = true;
    loop {
        match pool.send(request, trusted, client).await {
            // A connection that was already closed does not imply that the instance is down, so try one more.
            Err(CallError::Failed(failed)) if again && failed.is_stale() && request.is_replayable() => {
                request.rewind();
                again = false;
            }
            ended => return ended,
        }
    }
}

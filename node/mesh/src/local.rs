//! One attempt on an instance whose home is this node, or was when the call was forwarded here.

use weft_proto::internal::v1::InstanceRecord;

use super::body::{BodySource, CallClient, ReplayableRequest};
use super::failure::CallError;
use super::{CallProxy, Protocol, TrustedHeaders};

impl<P: Protocol> CallProxy<P> {
    /// Sends a request to `instance`.
    ///
    /// # Errors
    /// The error states accurately whether any byte may have reached the instance.
    pub(super) async fn local(
        &self,
        instance: &InstanceRecord,
        trusted: TrustedHeaders<'_>,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        let mut again = true;
        loop {
            match self.pool(instance).send(request, trusted, client).await {
                // A connection that was already closed does not imply that the instance is down, so try one more.
                Err(CallError::Failed(failed)) if again && failed.is_stale() && request.is_replayable() => {
                    request.rewind();
                    again = false;
                }
                ended => return ended,
            }
        }
    }
}

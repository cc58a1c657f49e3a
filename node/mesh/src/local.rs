//! One attempt on an instance whose home is this node, or was when the call was forwarded here.

use weft_proto::internal::v1::InstanceRecord;

use super::body::{BodySource, CallClient, ReplayableRequest};
use super::failure::CallError;
use super::{CallProxy, Protocol};

impl<P: Protocol> CallProxy<P> {
    /// Brings a request to `instance`. `on_head` is told when its answer begins.
    ///
    /// # Errors
    /// Honest about what came to the instance.
    pub(super) async fn local(
        &self,
        instance: &InstanceRecord,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        client: &mut impl CallClient<P>,
        mut on_head: impl FnMut() + Send,
    ) -> Result<(), CallError> {
        let mut again = true;
        loop {
            match self.pool(instance).carry(request, client, &mut on_head).await {
                // A connection that had ended unseen says nothing about the instance: once more, over another.
                Err(CallError::Failed(failed)) if again && failed.is_stale() && request.is_replayable() => {
                    request.rewind();
                    again = false;
                }
                ended => return ended,
            }
        }
    }
}

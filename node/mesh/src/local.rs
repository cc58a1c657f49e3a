//! One attempt at an instance whose home is this node, or was when the call was sent here.

use weft_proto::internal::v1::InstanceRecord;

use super::body::{Client, Opening, Source};
use super::failure::Failure;
use super::{Calls, Protocol};

impl<P: Protocol> Calls<P> {
    /// Brings a request to `instance`. `on_head` is told when its answer begins.
    ///
    /// # Errors
    /// Honest about what came to the instance.
    pub(super) async fn local(
        &self,
        instance: &InstanceRecord,
        request: &mut Opening<'_, P, impl Source<P>>,
        client: &mut impl Client<P>,
        mut on_head: impl FnMut() + Send,
    ) -> Result<(), Failure> {
        let mut again = true;
        loop {
            match self.pool(instance).carry(request, client, &mut on_head).await {
                // A connection that had ended unseen says nothing about the instance: once more, over another.
                Err(Failure::Failed(failed)) if again && failed.is_stale() && request.is_replayable() => {
                    request.rewind();
                    again = false;
                }
                ended => return ended,
            }
        }
    }
}

//! Key lookups in compacted topics, for all frontends.

use weft_batch::EVENT_BYTES_MAX;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::over;
use weft_cluster_base::hashing::key_partition;
use weft_cluster_events::key_index::check_keyed_topic;
use weft_cluster_events::rejections::invalid;
use weft_cluster_registry::access::Resource;
use weft_host::BoxFuture;
use weft_proto::internal::v1::KeyQuery;
use weft_proto::v1::{Error, ErrorCode, GetKeyRequest, GetKeyResponse, Permission};

use super::{SessionManager, with_topic_name};

impl SessionManager {
    /// Returns the latest event of a key in a compacted topic. The read is linearizable, and requires the permission to subscribe.
    ///
    /// # Errors
    ///
    /// `FAILED_PRECONDITION` if the topic is not compacted, or `TOO_LARGE` if the partition's index exceeds its memory limit.
    pub fn get_key<'a>(
        &'a self,
        caller: &'a Caller,
        request: GetKeyRequest,
    ) -> BoxFuture<'a, Result<GetKeyResponse, Error>> {
        Box::pin(async move {
            let topic = self.topic(&request.namespace, &request.topic).await?;
            self.check(caller, Permission::Subscribe, Resource::Topic(&topic.namespace, &topic.name))?;
            check_keyed_topic(&topic, &self.inner.forward.view().registry)?;
            if request.key.is_empty() {
                return Err(invalid("`key` is empty; specify the key to look up"));
            }
            if request.key.len() > EVENT_BYTES_MAX {
                let message =
                    format!("`key` has {} bytes; no event has more than {EVENT_BYTES_MAX}", request.key.len());
                return Err(over(ErrorCode::TooLarge, "event_bytes_max", EVENT_BYTES_MAX as u64, message));
            }
            let query = KeyQuery { topic: topic.id, partition: key_partition(&topic, &request.key), key: request.key };
            let response = self.inner.forward.get_key(query, self.inner.config.open_timeout).await;
            response.map_err(|error| with_topic_name(error, &topic.name))
        })
    }
}

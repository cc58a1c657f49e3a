//! Kafka consumer groups below the frontends: validation, authorization, and requests to the groups' coordinators.

mod admin;
mod authorization;
mod consumer;
mod lag;
mod members;
mod offsets;
mod pattern;
mod restarts;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use weft_api::{checks, error};
use weft_broker::forward::Forwarder;
use weft_cluster_kafka::group::GROUP_ID_BYTES_MAX;
use weft_cluster_registry::registry::names;
use weft_proto::internal::v1::kafka_group_request::Request;
use weft_proto::internal::v1::{
    KafkaDescribe, KafkaGroupDescription, KafkaGroupError, KafkaGroupRequest, KafkaGroupResponse,
};
use weft_proto::v1::{self, ErrorCode};

use super::MetadataStore;
use super::kafka_transactions::KafkaTransactionAdmin;
pub use admin::{ListedKafkaGroup, kafka_lag};
pub use consumer::HeartbeatError;
pub use lag::KafkaLagExporter;
pub use offsets::{CommittedOffsets, ConsumableTopic};
pub use pattern::PatternError;

/// How long a request waits for a coordinator, failover included. It is shorter than the default timeouts of all clients.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(5);

/// The validated namespace and ID of a Kafka group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KafkaGroupId<'a> {
    namespace: &'a str,
    name: &'a str,
}

impl<'a> KafkaGroupId<'a> {
    /// Validates a group ID, which can be any text. An empty namespace means `default`.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the namespace name is invalid, or the ID is empty or too long.
    pub fn new(namespace: &'a str, name: &'a str) -> Result<KafkaGroupId<'a>, v1::Error> {
        let namespace = names::namespace_or_default(namespace);
        checks::name("namespace", namespace)?;
        if !(1..=GROUP_ID_BYTES_MAX).contains(&name.len()) {
            let message = format!("the Kafka group ID has {} bytes: use 1 to {GROUP_ID_BYTES_MAX}", name.len());
            return Err(error(ErrorCode::InvalidArgument, message));
        }
        Ok(KafkaGroupId { namespace, name })
    }
}

impl fmt::Display for KafkaGroupId<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Kafka group {}", names::shown(&format!("{}/{}", self.namespace, self.name)))
    }
}

/// Serves the members and the administrators of Kafka groups. Cheap to clone.
///
/// Every method can fail with `NOT_READY` and with the error of an unavailable coordinator.
/// A coordinator's own decision is a [`KafkaGroupError`] in the result. The `authorization` module has the access rules.
#[derive(Clone)]
pub struct KafkaGroupAdmin {
    store: MetadataStore,
    forward: Forwarder,
}

impl KafkaGroupAdmin {
    /// Creates the API on top of `store`.
    pub fn new(store: MetadataStore, forward: Forwarder) -> KafkaGroupAdmin {
        KafkaGroupAdmin { store, forward }
    }

    /// Returns the API for Kafka transactions, which commit the offsets of groups too.
    pub fn transactions(&self) -> KafkaTransactionAdmin {
        KafkaTransactionAdmin::new(self.store.clone(), &self.forward, self.clone())
    }

    /// Sends a request that the caller has already authorized.
    async fn send(
        &self,
        group: KafkaGroupId<'_>,
        request: Request,
        timeout: Duration,
    ) -> Result<KafkaGroupResponse, v1::Error> {
        let request = KafkaGroupRequest {
            namespace: group.namespace.to_owned(),
            group: group.name.to_owned(),
            request: Some(request),
        };
        Box::pin(self.forward.kafka_group(request, timeout)).await
    }

    /// Reads a group without authorization. Returns `None` only if its coordinator confirms that it does not exist.
    async fn read(
        &self,
        group: KafkaGroupId<'_>,
        parts: KafkaDescribe,
    ) -> Result<Option<KafkaGroupDescription>, v1::Error> {
        let response = self.send(group, Request::Describe(parts), COORDINATOR_TIMEOUT).await?;
        match (response.error(), response.description) {
            (KafkaGroupError::None, Some(description)) => Ok(Some(description)),
            (KafkaGroupError::GroupIdNotFound, _) => Ok(None),
            (other, _) => Err(unexpected_response(group, other)),
        }
    }
}

fn unexpected_response(group: KafkaGroupId<'_>, response: KafkaGroupError) -> v1::Error {
    error(ErrorCode::Internal, format!("the coordinator of {group} unexpectedly returned {}", response.as_str_name()))
}

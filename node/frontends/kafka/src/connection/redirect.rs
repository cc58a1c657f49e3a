//! Moves a client to the cluster that has taken over. One that loses a connection requests metadata, which names the new brokers.

use std::time::Duration;

use tokio::time::Instant;
use weft_cluster_kafka::group::HEARTBEAT_INTERVAL_MS;
use weft_cluster_registry::registry::State;
use weft_kafka_wire::ApiKey;

/// A consumer must first learn from a heartbeat that it has lost its membership. Otherwise it would read new records that it cannot
/// commit, and then read them again.
const CONSUMER_DELAY: Duration = Duration::from_millis(HEARTBEAT_INTERVAL_MS as u64 + 1_000);

/// What a connection does with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestHandling {
    Respond,
    RespondAndClose,
    Close,
}

/// The progress of one connection's redirect.
#[derive(Default)]
pub(super) struct ConnectionRedirect {
    first_seen: Option<Instant>,
}

impl ConnectionRedirect {
    pub(super) fn handling(&mut self, api: ApiKey, registry: &State, has_load_balancer: bool) -> RequestHandling {
        let Some(redirect) = registry.redirect() else {
            self.first_seen = None;
            return RequestHandling::Respond;
        };
        let names_brokers = !has_load_balancer && !redirect.kafka_brokers.is_empty();
        let waited = self.first_seen.get_or_insert_with(Instant::now).elapsed();
        match api {
            ApiKey::Fetch | ApiKey::OffsetCommit if waited < CONSUMER_DELAY => RequestHandling::Respond,
            // These lead a member to its new coordinator. kafkajs and kafka-python give up if the connection closes meanwhile.
            ApiKey::Heartbeat | ApiKey::JoinGroup | ApiKey::FindCoordinator if names_brokers => {
                RequestHandling::Respond
            }
            ApiKey::Metadata | ApiKey::Heartbeat | ApiKey::ConsumerGroupHeartbeat => RequestHandling::RespondAndClose,
            // These fail with NOT_COORDINATOR, without which aiokafka keeps its coordinator.
            ApiKey::AddPartitionsToTxn | ApiKey::AddOffsetsToTxn => RequestHandling::RespondAndClose,
            _ => RequestHandling::Close,
        }
    }
}

//! Unsupported features fail at once with a clear error, and not with a timeout.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use super::all_of;
use super::endpoint::{Endpoint, KafkaClient};

/// Less than the 40 to 60 s for which clients retry.
pub(super) const FAILURE_TIME_MAX: Duration = Duration::from_secs(30);

/// Each client that has transactions, with a part of its error message.
const TRANSACTION_ERRORS: [(KafkaClient, &str); 5] = [
    (KafkaClient::Java, "TransactionalIdAuthorizationException"),
    (KafkaClient::Confluent, "not support"),
    (KafkaClient::Aiokafka, "TransactionalIdAuthorizationFailed"),
    (KafkaClient::Kafkajs, "coordinator"),
    (KafkaClient::FranzGo, "TRANSACTIONAL_ID_AUTHORIZATION_FAILED"),
];

pub(super) async fn check(kafka: &Endpoint<'_>) -> Result<()> {
    const TOPIC: &str = "unsupported";
    kafka.create_topic(TOPIC, 2, &[]).await?;
    let transact = async |client, expected: &str| {
        let job = kafka.start(client, json!({"action": "transact", "topic": TOPIC}))?;
        let error = job.failure(FAILURE_TIME_MAX).await?;
        ensure!(error.contains(expected), "a transaction failed without {expected:?}: {error}");
        Ok(())
    };
    all_of(TRANSACTION_ERRORS.map(|(client, expected)| (client.name(), transact(client, expected)))).await
}

//! Requests to the Kafka listener, for the access matrix.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::time::sleep;
use weft_kafka_wire::ErrorCode as KafkaCode;
use weft_kafka_wire::messages::create_topics::{CreatableTopic, CreateTopicsRequest};
use weft_kafka_wire::messages::find_coordinator::FindCoordinatorRequest;
use weft_kafka_wire::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};

use super::matrix::{DENIED, UNKNOWN};
use super::operations::{READ, REQUEST_INTERVAL, WRITTEN};
use super::probe::{Credential, Outcome, Probe};
use crate::kafka::batch::WireBatch;
use crate::kafka::connection::{KafkaConnection, KafkaError};

const GROUP: &str = "kafka";
/// Longer than the check waits, so a revocation must interrupt the fetch.
const LONG_POLL: Duration = Duration::from_secs(600);
const DENIALS: [KafkaCode; 3] = [
    KafkaCode::TOPIC_AUTHORIZATION_FAILED,
    KafkaCode::GROUP_AUTHORIZATION_FAILED,
    KafkaCode::SASL_AUTHENTICATION_FAILED,
];

#[derive(Clone, Copy)]
pub(super) enum KafkaRequest {
    Produce,
    Fetch,
    Commit,
    CreateTopic,
}

/// Repeats a request until the node denies it or closes the connection.
pub(super) async fn repeat(probe: Probe, request: KafkaRequest) -> Result<()> {
    let mut was_served = false;
    let error = serve(&probe, request, &mut was_served).await.err().context("the requests ended without an error")?;
    let is_denied = denial(&error).is_some();
    if !is_denied && !error.is::<std::io::Error>() {
        return Err(error);
    }
    if was_served && matches!(probe.credential, Credential::Certificate(_)) {
        bail!(Outcome::Ended);
    }

    // Most responses have no message, and Kafka's codes do not separate an unknown client from one without a role. A client
    // library learns the reason when it reconnects.
    let Err(second) = reconnect(&probe).await else { bail!(if is_denied { DENIED } else { Outcome::Ended }) };
    match denial(&second) {
        Some(message) if message.contains("has no role") || message.contains("may not") => bail!(DENIED),
        Some(_) => bail!(UNKNOWN),
        None => Err(second),
    }
}

fn denial(error: &anyhow::Error) -> Option<&str> {
    error.downcast_ref::<KafkaError>().filter(|error| DENIALS.contains(&error.code)).map(|error| &*error.message)
}

async fn connect(probe: &Probe) -> Result<KafkaConnection> {
    let mut connection = KafkaConnection::new(probe.connect(&probe.ports.kafka).await?);
    if let Credential::Token(token) = &probe.credential {
        connection.authenticate(token).await?;
    }
    Ok(connection)
}

async fn reconnect(probe: &Probe) -> Result<()> {
    let response =
        connect(probe).await?.call(&FindCoordinatorRequest { key: GROUP.into(), ..Default::default() }).await?;
    KafkaError::check(response.error_code, response.error_message)
}

async fn serve(probe: &Probe, request: KafkaRequest, was_served: &mut bool) -> Result<()> {
    let mut connection = connect(probe).await?;
    loop {
        match request {
            KafkaRequest::Produce => drop(connection.produce(WRITTEN, 0, WireBatch::of_value("v").encode()).await?),
            KafkaRequest::Fetch => {
                let wait_ms = if *was_served { LONG_POLL.as_millis().try_into()? } else { 0 };
                connection.fetch(READ, &[(0, 0)], wait_ms).await?;
            }
            KafkaRequest::Commit => commit(&mut connection).await?,
            KafkaRequest::CreateTopic => validate_topic(&mut connection).await?,
        }
        *was_served = true;
        probe.mark_served();
        sleep(REQUEST_INTERVAL).await;
    }
}

async fn commit(connection: &mut KafkaConnection) -> Result<()> {
    let partitions = vec![OffsetCommitRequestPartition { committed_offset: 0, ..Default::default() }];
    let topics = vec![OffsetCommitRequestTopic { name: READ.into(), partitions }];
    let request = OffsetCommitRequest { group_id: GROUP.into(), topics, ..OffsetCommitRequest::default() };
    let topic = connection.call(&request).await?.topics.pop();
    let partition = topic.and_then(|mut topic| topic.partitions.pop()).context("the response has no partition")?;
    KafkaError::check(partition.error_code, None)
}

async fn validate_topic(connection: &mut KafkaConnection) -> Result<()> {
    let topic =
        CreatableTopic { name: "vault-new".into(), num_partitions: 1, replication_factor: -1, ..Default::default() };
    let request = CreateTopicsRequest { topics: vec![topic], validate_only: true, ..CreateTopicsRequest::default() };
    let result = connection.call(&request).await?.topics.pop().context("the response has no topic")?;
    KafkaError::check(result.error_code, result.error_message)
}

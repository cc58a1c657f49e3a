//! Finds the keyed and queued calls that are running at a source, so that a planned switch keeps their responses.
//!
//! A running call has a claim in its service's topic of keys, which its node renews and finally replaces with the response. A read-only
//! source rejects that write, and the standby could then only report an unknown outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::time::{Instant, sleep};
use weft_common::call_topics::{KEYS_PREFIX, is_call_topic};
use weft_proto::internal::v1::KeyedCallRecord;
use weft_proto::v1::{CallState, Topic};
use weft_sdk::{Client, StartAt, SubscriberBuilder};

use crate::concurrent::try_all;
use crate::error::Error;
use crate::source::reader::describe_fully;

/// How long a claim lasts unless it is renewed: the nodes' `CALL_CLAIM_LEASE_MS`.
const CLAIM_LEASE_MS: u32 = 10_000;
const CLAIM_LEASE: Duration = Duration::from_millis(CLAIM_LEASE_MS as u64);
const POLL_PAUSE: Duration = Duration::from_millis(200);

/// Follows the claims of all services.
pub(super) struct RunningCalls {
    client: Client,
    /// Topics that are not copied, as `NAMESPACE/NAME`.
    excluded: BTreeSet<String>,
    /// By topic ID.
    services: BTreeMap<u32, ServiceClaims>,
    /// Whether `wait` has seen the end of all calls.
    is_drained: bool,
}

/// The claims in one topic of keys.
#[derive(Default)]
struct ServiceClaims {
    /// As `NAMESPACE/NAME`.
    service: String,
    /// The first unread offset, by partition.
    next: BTreeMap<u32, u64>,
    /// When the last write of each claim was read, by its key.
    claims: BTreeMap<Bytes, Instant>,
}

impl RunningCalls {
    pub(super) fn new(client: &Client, excluded: &BTreeSet<String>) -> RunningCalls {
        RunningCalls {
            client: client.clone(),
            excluded: excluded.clone(),
            services: BTreeMap::new(),
            is_drained: false,
        }
    }

    /// Waits until every claim is replaced or abandoned, which takes at most `drain` and one lease. No clocks are compared.
    ///
    /// # Errors
    /// `Refused` if a claim is renewed after `drain`.
    pub(super) async fn wait(&mut self, drain: Duration) -> Result<(), Error> {
        // This lets the nodes learn of the write mode.
        sleep(POLL_PAUSE).await;
        self.read().await?;
        let began = Instant::now();
        while self.services.values().any(|service| !service.claims.is_empty()) {
            sleep(POLL_PAUSE).await;
            let read_at = Instant::now();
            self.read().await?;
            for service in self.services.values_mut() {
                service.claims.retain(|_, seen| read_at.duration_since(*seen) < CLAIM_LEASE);
            }
            if let Some(service) = self.service_with(|seen| seen.duration_since(began) > drain) {
                return Err(lost_response(
                    service,
                    &format!("is still running after {drain:?}"),
                    "pass a longer --drain",
                ));
            }
        }
        self.is_drained = true;
        Ok(())
    }

    /// Checks that no node has started a call after `wait`, because it learned of the switch late. The source must be sealed.
    pub(super) async fn confirm_ended(mut self) -> Result<(), Error> {
        if !self.is_drained {
            return Ok(());
        }
        self.read().await?;
        match self.service_with(|_| true) {
            Some(service) => Err(lost_response(service, "has started during the switch", "repeat the switch")),
            None => Ok(()),
        }
    }

    /// Returns a service with a claim whose last write was read at a matching time.
    fn service_with(&self, is_match: impl Fn(Instant) -> bool) -> Option<&str> {
        let found = self.services.values().find(|service| service.claims.values().copied().any(&is_match));
        found.map(|service| service.service.as_str())
    }

    async fn read(&mut self) -> Result<(), Error> {
        let mut topics = self.client.in_namespace("*").topics().list().await?;
        topics.retain(|Topic { namespace, name, .. }| {
            name.starts_with(KEYS_PREFIX)
                && is_call_topic(name)
                && !self.excluded.contains(&format!("{namespace}/{name}"))
        });

        let mut known = std::mem::take(&mut self.services);
        let mut reads = Vec::with_capacity(topics.len());
        for topic in &topics {
            let service = known.remove(&topic.id).unwrap_or_else(|| ServiceClaims::new(topic));
            reads.push(service.read(self.client.in_namespace(&topic.namespace), topic));
        }
        let services = try_all(reads).await?;
        self.services = topics.iter().map(|topic| topic.id).zip(services).collect();
        Ok(())
    }
}

fn lost_response(service: &str, state: &str, remedy: &str) -> Error {
    Error::Refused(format!(
        "a keyed or queued call of service {service} {state}, and would lose its response; {remedy}"
    ))
}

impl ServiceClaims {
    fn new(topic: &Topic) -> ServiceClaims {
        let name = topic.name.strip_prefix(KEYS_PREFIX).unwrap_or(&topic.name);
        ServiceClaims { service: format!("{}/{name}", topic.namespace), ..ServiceClaims::default() }
    }

    /// Reads the records that were written since the last call.
    async fn read(mut self, client: Client, topic: &Topic) -> Result<ServiceClaims, Error> {
        for partition in describe_fully(&client, &topic.name).await?.partitions {
            let index = partition.partition;
            let mut end = partition.end_offset();
            let subscriber = || client.subscriber(&topic.name).partition(index).until_end();
            let start = match self.next.get(&index) {
                Some(next) if *next >= end => continue,
                Some(next) => StartAt::Offset(*next),
                None => start_of_last_lease(subscriber()).await?,
            };

            let mut observer = subscriber().start(start).observe().await?;
            while let Some(observed) = observer.next().await? {
                end = end.max(observed.offset + 1);
                let event = observed.event()?;
                // A tombstone decodes as a record without a state.
                if KeyedCallRecord::decode(event.data).is_ok_and(|record| record.state() == CallState::Running) {
                    // A slice would keep its whole batch in memory.
                    self.claims.insert(Bytes::copy_from_slice(&event.key), Instant::now());
                } else {
                    self.claims.remove(&event.key);
                }
            }
            self.next.insert(index, end);
        }
        Ok(self)
    }
}

/// Returns the position before which all claims are abandoned: one lease before the partition's last record.
async fn start_of_last_lease(subscriber: SubscriberBuilder) -> Result<StartAt, Error> {
    let mut observer = subscriber.start(StartAt::Last(1)).observe().await?;
    Ok(match observer.next_batch().await? {
        Some(last) => StartAt::Time(last.batch.header().log_time_ms - i64::from(CLAIM_LEASE_MS)),
        None => StartAt::Earliest,
    })
}

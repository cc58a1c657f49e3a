//! Publishes the outputs of acks from the shards that this node leads. `weft_cluster_events::outputs` describes the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use prometheus_client::metrics::counter::Counter;
use tokio::time::{Instant, sleep, sleep_until};
use weft_batch::Header;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{PartitionId, ShardId};
use weft_cluster_events::outputs::{OutputAttempt, OutputRelay};
use weft_cluster_events::rejections::bad_batch;
use weft_cluster_events::shard::{OutputQueues, output_producer};
use weft_cluster_registry::registry::State;
use weft_host::{BoxFuture, Tasks};
use weft_proto::v1::{Ack, Error};
use weft_registry::RegistryHandle;
use weft_shard::{ShardManager, ShardOutputs};

use crate::forward::{BatchPublisher, Forwarder};

/// How long a batch is retried before the failure is reported. It is then retried again.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a shard is taken up again, after it did not commit.
const RESTART_PAUSE: Duration = Duration::from_millis(100);

/// The metrics of publishing outputs.
#[derive(Clone, Default)]
pub struct OutputMetrics {
    published: Counter,
    discarded: Counter,
    failures: Counter,
}

impl OutputMetrics {
    /// Registers the metrics as `weft_outputs_*`.
    pub fn register(&self, registry: &mut prometheus_client::registry::Registry) {
        let mut add = |name: &str, help: &str, counter: &Counter| registry.register(name, help, counter.clone());
        add("weft_outputs_published", "Number of outputs of acks that were stored in their topics", &self.published);
        add(
            "weft_outputs_discarded",
            "Number of outputs of acks whose topic was deleted before they were stored",
            &self.discarded,
        );
        add(
            "weft_outputs_failures",
            "Number of failed attempts to publish a batch of outputs, which are retried",
            &self.failures,
        );
    }
}

/// Publishes the outputs of this node's shards until shutdown.
pub fn start(shards: ShardManager, forward: Forwarder, registry: RegistryHandle, tasks: &Tasks) -> OutputMetrics {
    let metrics = OutputMetrics::default();
    tasks.spawn("outputs", OutputPublisher { shards, forward, registry, metrics: metrics.clone() }.run());
    metrics
}

struct OutputPublisher {
    shards: ShardManager,
    forward: Forwarder,
    registry: RegistryHandle,
    metrics: OutputMetrics,
}

impl OutputPublisher {
    async fn run(self) {
        let mut changed = self.shards.outboxes();
        let mut active = BTreeSet::new();
        let mut running = FuturesUnordered::new();
        loop {
            changed.mark_unchanged();
            let waiting = self.shards.with_outputs().into_iter();
            running.extend(waiting.filter(|shard| active.insert(*shard)).map(|shard| self.serve(shard)));
            tokio::select! {
                biased;
                Some(shard) = running.next() => drop(active.remove(&shard)),
                changed = changed.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Runs until this node no longer leads the shard, or the shard fails to commit.
    async fn serve(&self, shard: ShardId) -> ShardId {
        if let Some(outputs) = self.shards.outputs(shard) {
            let caller: Caller = self.registry.node_caller();
            let publisher = self.forward.publisher(caller);
            let relay = OutputRelay::default();
            ShardPublisher { node: self, shard, relay, publisher, blocked: BTreeMap::new() }.run(outputs).await;
        }
        sleep(RESTART_PAUSE).await;
        shard
    }
}

/// Publishes the outputs of one shard.
struct ShardPublisher<'a> {
    node: &'a OutputPublisher,
    shard: ShardId,
    relay: OutputRelay,
    publisher: BatchPublisher<OutputAttempt>,
    /// The destinations whose last publish failed, each with the subject under which that is reported.
    blocked: BTreeMap<PartitionId, String>,
}

impl ShardPublisher<'_> {
    async fn run(mut self, mut outputs: ShardOutputs) {
        let mut views = self.node.registry.view();
        let mut committing: Option<BoxFuture<'static, Result<(), Error>>> = None;
        let mut checked_registry = None;
        loop {
            let view = views.borrow_and_update().clone();
            let registry = &view.registry;
            let checks_idle =
                committing.is_none() && checked_registry.replace(registry.applied()) != Some(registry.applied());
            let Some(batches) = outputs.read(|queues, held_from| {
                self.relay.held_from = held_from;
                if committing.is_none() {
                    self.discard_deleted(registry, queues, checks_idle);
                }
                let is_known = |destination: PartitionId| registry.topic_by_id(destination.topic).is_some();
                self.relay.next_batches(Instant::now().into_std(), queues, is_known)
            }) else {
                return;
            };
            let deadline = Instant::now() + PUBLISH_TIMEOUT;
            for (attempt, packed) in batches {
                match Header::read(&packed) {
                    Ok(header) => {
                        let producer = Some(output_producer(self.shard, attempt.epoch, attempt.first_sequence));
                        let packed = Header { producer, ..header }.replace_in(packed);
                        self.publisher.push(attempt.destination, packed, Ack::Committed, deadline, attempt);
                    }
                    Err(error) => self.finish(attempt, Err(bad_batch(error))),
                }
            }
            if committing.is_none() {
                let progress = self.relay.take_progress();
                committing = (!progress.is_empty()).then(|| outputs.commit(progress));
            }

            let retry_at = self.relay.next_deadline().map(Instant::from_std);
            tokio::select! {
                biased;
                Some(committed) = OptionFuture::from(committing.as_mut()) => {
                    if committed.is_err() {
                        return;
                    }
                    committing = None;
                }
                results = self.publisher.next_results() => {
                    results.into_iter().for_each(|(attempt, outcome)| self.finish(attempt, outcome.map(drop)));
                }
                () = outputs.changed() => {}
                changed = views.changed() => if changed.is_err() { return },
                () = sleep_until(retry_at.unwrap_or(deadline)), if retry_at.is_some() => {}
            }
        }
    }

    /// Drops the destinations whose topics were deleted: those with pending outputs, and with `checks_idle` the others too.
    fn discard_deleted(&mut self, registry: &State, queues: &OutputQueues, checks_idle: bool) {
        for (destination, queue) in queues.waiting().filter(|(destination, _)| registry.topic_gone(destination.topic)) {
            self.node.metrics.discarded.inc_by(queue.iter().map(|batch| u64::from(batch.count)).sum());
            self.relay.deleted(destination);
            self.unblock(destination);
        }
        if checks_idle {
            let deleted = queues.destinations().filter(|destination| registry.topic_gone(destination.topic));
            deleted.for_each(|destination| self.relay.deleted(destination));
        }
    }

    fn finish(&mut self, attempt: OutputAttempt, outcome: Result<(), Error>) {
        let destination = attempt.destination;
        let is_stored =
            self.relay.finished(Instant::now().into_std(), attempt, outcome.as_ref().copied().map_err(Error::code));
        let Some(error) = outcome.err().filter(|_| !is_stored) else {
            self.node.metrics.published.inc_by(attempt.count.into());
            return self.unblock(destination);
        };
        let view = self.node.forward.view();
        let Some(topic) = view.registry.topic_by_id(destination.topic) else { return };
        let subject = format!(
            "outputs of shard {} for partition {} of topic {}/{}",
            self.shard, destination.index, topic.namespace, topic.name
        );
        self.node.metrics.failures.inc();
        self.node.shards.stalls().failed(&subject, &error.message);
        self.blocked.insert(destination, subject);
    }

    fn unblock(&mut self, destination: PartitionId) {
        if let Some(subject) = self.blocked.remove(&destination) {
            self.node.shards.stalls().recovered(&subject);
        }
    }
}

impl Drop for ShardPublisher<'_> {
    fn drop(&mut self) {
        self.blocked.values().for_each(|subject| self.node.shards.stalls().recovered(subject));
    }
}

//! The shard leader's task. It combines queued work into proposals, with up to `raft.in_flight_max` in flight.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::future::{MaybeDone, maybe_done};
use tokio::sync::watch;
use tokio::task::coop::unconstrained;
use tokio::time::Instant;
use weft_cluster_base::Feature;
use weft_cluster_base::errors;
use weft_cluster_base::ids::{Epoch, NodeId};
use weft_cluster_events::rejections;
use weft_cluster_events::shard::{AppendResult, Appended, Outcome, Refusal};
use weft_cluster_registry::registry;
use weft_cluster_registry::view::ClusterView;
use weft_host::{BoxFuture, Stage};
use weft_proto::internal::v1::{Append as AppendCommand, KafkaGroupError, ShardEntry, Skipped};
use weft_proto::v1::{Ack as AckLevel, DuplicateEvent, Error, ErrorCode, Receipt, RestoreProgress};
use weft_raft::{Command, CommittedProposal, Leadership, ProposeError, RaftReplica};

use super::append_group::{AppendOutcome, Witnesses};
use super::queue::{Ack, Append, KafkaGroupWrite, OutboxProgress, Restore, TimerWork, Trim, Work};
use super::replica::ShardReplica;
use super::settings::{self, SETTINGS_MAX};
use super::state_gauges::ShardGaugeShare;
use super::topic_metrics::TopicCounterCache;
use super::{bytes_of, conditions};

/// How long to wait for the outcome of proposals in flight after leadership is lost. Callers that can retry safely do
/// not wait.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after a failed proposal, unless the leadership changes first.
const FAILURE_PAUSE: Duration = Duration::from_millis(10);
/// After a proposal with at least this many work items, the task yields, so that responses are sent and new requests
/// join the next proposal. Under light load nothing is delayed.
const YIELD_WORKS_MIN: usize = 4;

/// Proposes the shard's queued work whenever this node leads it, until the replica stops.
pub(super) async fn run(replica: Arc<ShardReplica>) {
    let (Some(group), Some(leadership)) = (replica.group().cloned(), replica.leaderships()) else { return };
    let view = replica.shared.view.clone();
    let gauges = ShardGaugeShare::new(replica.shared.metrics.state_gauges.clone());
    let synced_registry = None;
    let topics = TopicCounterCache::default();
    let in_flight = InFlightProposals::default();
    let mut owner = Owner { replica, group, leadership, view, synced_registry, gauges, topics, in_flight };
    while owner.turn().await {}
}

/// Rejects all queued work, because the replica has stopped.
pub(super) fn leave(replica: &ShardReplica) {
    reject_queued(replica, None);
}

struct Owner {
    replica: Arc<ShardReplica>,
    group: RaftReplica,
    leadership: watch::Receiver<Leadership>,
    view: watch::Receiver<Arc<ClusterView>>,
    /// A registry state whose settings the shard is known to have, and the epoch in which that was established.
    synced_registry: Option<(Epoch, Arc<registry::State>)>,
    gauges: ShardGaugeShare,
    /// Cached per-topic counters. Reset when the registry changes, because a topic's labels may have been released.
    topics: TopicCounterCache,
    in_flight: InFlightProposals,
}

impl Owner {
    /// Proposes as much as is allowed, then waits for an outcome or for more work. Returns false once the group has
    /// stopped.
    async fn turn(&mut self) -> bool {
        let leadership = self.leadership.borrow_and_update().clone();
        if self.in_flight.epoch().is_some_and(|epoch| !leadership.acting || epoch != leadership.epoch) {
            return self.wait(false).await;
        }
        if !leadership.acting {
            self.synced_registry = None;
            self.gauges.clear();
            let me = self.replica.shared.me();
            reject_queued(&self.replica, leadership.leader.filter(|leader| *leader != me));
            return tokio::select! {
                biased;
                changed = self.leadership.changed() => changed.is_ok(),
                () = self.replica.queue.notified() => true,
            };
        }
        self.replica.record_acting(leadership.epoch);
        while self.can_propose() {
            let mut works = self.replica.queue.take(bytes_of(self.replica.shared.config.proposal_bytes_max));
            if works.iter().any(Work::is_conditional) {
                // Conditions are evaluated against the applied state, which lacks the proposals in flight.
                if !self.in_flight.0.is_empty() {
                    self.replica.queue.put_back(works);
                    break;
                }
                works = Box::pin(conditions::evaluate(&self.replica, works)).await;
                if works.is_empty() {
                    continue;
                }
            }
            let (entry, round) = self.gather(leadership.epoch, works);
            if round.is_empty() {
                return self.wait(true).await;
            }
            self.propose(Command::of(&entry), round).await;
        }
        self.wait(false).await
    }

    /// Whether another proposal may be sent. None may follow unapplied settings, because it would contain them again.
    /// None is sent while this node's disk is far behind.
    fn can_propose(&self) -> bool {
        let proposals = &self.in_flight.0;
        proposals.len() < self.group.in_flight_max()
            && proposals.back().is_none_or(|last| last.round.settings == 0)
            && !self.group.is_ahead_of_disk()
    }

    async fn propose(&mut self, entry: Command, round: Round) {
        let metrics = &self.replica.shared.metrics;
        metrics.proposals.inc();
        metrics.queued_bytes.set(self.replica.shared.queued_bytes());
        let bytes = entry.bytes();
        metrics.proposal_bytes.observe(bytes as f64);
        self.replica.load.record_proposal(bytes);
        // With a proposal in flight, the group is either not quiescent or has no majority.
        if self.in_flight.0.is_empty() {
            self.group.wake().await;
        }
        let group = self.group.clone();
        let outcome =
            maybe_done(Box::pin(async move { group.propose(entry).await }) as BoxFuture<'static, ProposalResult>);
        self.in_flight.0.push_back(Proposal { round, outcome });
    }

    /// Waits for the outcome of the oldest proposal, or for more work if `can_propose` is set.
    async fn wait(&mut self, can_propose: bool) -> bool {
        let Some(epoch) = self.in_flight.epoch() else {
            return tokio::select! {
                biased;
                changed = self.leadership.changed() => changed.is_ok(),
                () = self.group.disk_caught_up(), if !can_propose => true,
                () = self.replica.queue.notified(), if can_propose => true,
                // When the last view is gone the node is stopping, and this task is about to be cancelled.
                changed = self.view.changed() => changed.is_ok(),
            };
        };
        tokio::select! {
            biased;
            Some((round, proposed)) = self.in_flight.next() => return self.finish_proposal(round, proposed).await,
            () = self.group.deposed(epoch) => self.detach_in_flight(),
            () = self.replica.queue.notified(), if can_propose => {}
        }
        true
    }

    async fn finish_proposal(&mut self, round: Round, proposed: ProposalResult) -> bool {
        let failed = proposed.is_err();
        let works = round.works.len();
        if !failed && round.settings < SETTINGS_MAX {
            self.synced_registry = Some((round.epoch, round.registry.clone()));
        }
        Stage::Receipt.run(|| round.answer(&self.replica, &self.view.borrow(), proposed));
        self.replica.shared.metrics.queued_bytes.set(self.replica.shared.queued_bytes());
        if failed && self.in_flight.0.is_empty() {
            // A leader whose lease has expired still counts as acting, but its proposals fail immediately. Settings are
            // proposed again on every turn, so without a pause this task would spin.
            return tokio::select! {
                biased;
                changed = self.leadership.changed() => changed.is_ok(),
                () = tokio::time::sleep(FAILURE_PAUSE) => true,
            };
        }
        if works >= YIELD_WORKS_MIN {
            tokio::task::yield_now().await;
        }
        true
    }

    /// Combines work and pending settings into an entry.
    fn gather(&mut self, epoch: Epoch, works: Vec<Work>) -> (ShardEntry, Round) {
        let view = self.view.borrow_and_update().clone();
        let mut settings = 0;
        let mut entry = ShardEntry::default();
        let previous;
        {
            let state = self.replica.state();
            let settled = self.synced_registry.take().filter(|(of, _)| *of == epoch).map(|(_, settled)| settled);
            if settled.as_ref().is_none_or(|settled| settled.applied() != view.registry.applied()) {
                let shard = self.replica.shard;
                settings = settings::add(&mut entry, &view.registry, settled.as_deref(), shard, &state.shard);
                self.topics = TopicCounterCache::default();
                if state.shard.outbox().records().len() > 0 || state.shard.outputs().events() > 0 {
                    // These records were left by a previous leader, or were waiting for a topic that may now exist.
                    self.replica.shared.outboxes.send_replace(());
                }
            }
            // If settings were added, the shard is in sync only once they are committed.
            self.synced_registry = (settings == 0).then(|| (epoch, view.registry.clone()));
            self.gauges.update(&state.shard);
            previous = state.shard.log_time();
        }
        entry.log_time_ms = self.replica.log_time(previous).0;
        entry.rewinds_log_time = entry.log_time_ms < previous.0;
        entry.indexes_delayed = true;
        entry.keeps_ids = view.registry.supports(Feature::BatchedIds);
        for work in &works {
            match work {
                Work::Append(append) => {
                    self.topics.register(append.partition.topic, &self.replica.shared.metrics.by_topic, &view.registry);
                    // The sender may know of the level before this node does.
                    entry.keeps_ids |= append.ids.is_some();
                    entry.appends.push(AppendCommand {
                        topic: append.partition.topic.0,
                        partition: append.partition.index,
                        packed: append.packed.clone(),
                        accepted: append.reply.is_none(),
                        awaited: append.awaited.clone(),
                        dedup_delayed: append.dedup_delayed,
                        ids: append.ids.as_deref().cloned(),
                        sequencing: append.sequencing,
                        verdict: append.condition.as_ref().map(|condition| condition.verdict),
                        skipped: append.skipped.as_deref().cloned(),
                    });
                }
                Work::Ack(ack) => entry.acks.push(ack.command.clone()),
                Work::Outbox(outbox) => {
                    entry.outbox_routes.extend(outbox.routes.iter().cloned());
                    entry.outbox_sent.extend((!outbox.sent.ids.is_empty()).then(|| outbox.sent.clone()));
                    entry.output_progress.extend_from_slice(&outbox.outputs);
                }
                Work::Timed(timed) => timed.add_to(&mut entry),
                Work::Trim(trim) => {
                    entry.trims.extend(&trim.trims);
                    entry.expire_producers = trim.expire_producers.or(entry.expire_producers);
                }
                Work::Restore(restore) => entry.restores.push(restore.command.clone()),
                Work::KafkaGroups(write) => entry.kafka_groups.extend_from_slice(&write.commands),
                Work::Transaction(write) => entry.transactions.push(write.command.clone()),
            }
        }
        let registry = view.registry.clone();
        let topics = self.topics.clone();
        let round = Round { epoch, works, settings, registry, topics };
        if !round.is_empty() {
            entry.handled_told = std::mem::take(&mut *self.replica.reported_outcomes.lock());
        }
        (entry, round)
    }

    /// Moves the proposals in flight to a background task after leadership is lost. The next leader may or may not
    /// commit them. Their callers get the outcome if this replica learns it within `OUTCOME_TIMEOUT`, and
    /// `OUTCOME_UNKNOWN` otherwise.
    fn detach_in_flight(&mut self) {
        let replica = self.replica.clone();
        let view = self.view.clone();
        let mut open = std::mem::take(&mut self.in_flight);
        self.replica.spawn("open proposals", async move {
            let deadline = Instant::now() + OUTCOME_TIMEOUT;
            let answer = |round: Round, proposed| round.answer(&replica, &view.borrow().clone(), proposed);
            while let Ok(Some((round, proposed))) = tokio::time::timeout_at(deadline, open.next()).await {
                answer(round, proposed);
            }
            open.0.into_iter().for_each(|proposal| answer(proposal.round, Err(ProposeError::Unknown)));
        });
    }
}

type ProposalResult = Result<CommittedProposal<Outcome>, ProposeError>;

/// Proposals in flight, oldest first. All belong to one epoch.
#[derive(Default)]
struct InFlightProposals(VecDeque<Proposal>);

struct Proposal {
    round: Round,
    outcome: MaybeDone<BoxFuture<'static, ProposalResult>>,
}

impl InFlightProposals {
    fn epoch(&self) -> Option<Epoch> {
        self.0.front().map(|first| first.round.epoch)
    }

    /// Waits for the outcome of the oldest proposal. Returns `None` if none is in flight. Cancel-safe.
    async fn next(&mut self) -> Option<(Round, ProposalResult)> {
        // Proposals enter the log in the order in which they are polled. So poll all of them in order, and outside
        // tokio's cooperative budget, which could defer one.
        let next = poll_fn(|cx| {
            for proposal in &mut self.0 {
                let _ = Pin::new(&mut proposal.outcome).poll(cx);
            }
            let Some(first) = self.0.front_mut() else { return Poll::Ready(None) };
            match Pin::new(&mut first.outcome).take_output() {
                Some(proposed) => Poll::Ready(self.0.pop_front().map(|first| (first.round, proposed))),
                None => Poll::Pending,
            }
        });
        unconstrained(next).await
    }
}

/// The contents of one proposal.
struct Round {
    epoch: Epoch,
    works: Vec<Work>,
    settings: usize,
    /// The registry state from which the settings were taken.
    registry: Arc<registry::State>,
    /// The per-topic counters for its events.
    topics: TopicCounterCache,
}

impl Round {
    fn is_empty(&self) -> bool {
        self.works.is_empty() && self.settings == 0
    }

    /// Responds to each work item with the proposal's outcome.
    fn answer(self, replica: &ShardReplica, view: &ClusterView, proposed: ProposalResult) {
        let error = match proposed {
            // A receipt must list the nodes that have the entry. Without them, the outcome is reported as unknown.
            Ok(committed) if !committed.fsynced.is_empty() => return self.committed(replica, view, committed),
            Err(ProposeError::NotLeader(hint)) => rejections::elsewhere(hint),
            Err(ProposeError::Stopped(_)) => rejections::elsewhere(None),
            Ok(_) | Err(ProposeError::Unknown) => {
                replica.shared.metrics.unknown.inc_by(self.works.len() as u64);
                rejections::outcome_unknown("the shard leader lost leadership before the commit was confirmed")
            }
        };
        for work in self.works {
            work.reject(&error);
        }
    }

    fn committed(self, replica: &ShardReplica, view: &ClusterView, committed: CommittedProposal<Outcome>) {
        let Some(outcome) = committed.applied else {
            // The entry is stored, but it arrived in a snapshot, so its offsets are not known here.
            let error = rejections::outcome_unknown("the entry was applied as part of a snapshot");
            return self.works.into_iter().for_each(|work| work.reject(&error));
        };
        let witnesses = Arc::new(Witnesses::new(view, &committed.fsynced));
        let mut appends = outcome.appends.into_iter().enumerate();
        let mut duplicates = outcome.duplicates;
        let mut acks = outcome.acks.into_iter();
        let mut restores = outcome.restores.into_iter();
        let mut kafka_groups = outcome.kafka_groups.into_iter();
        let mut transactions = outcome.transactions.into_iter();
        let metrics = &replica.shared.metrics;
        outcome.trimmed.iter().for_each(|trimmed| metrics.trimmed(trimmed));
        metrics.expired_producers.inc_by(outcome.expired_producers);
        if outcome.evicted_active_producer {
            let detail = "a partition evicts the sessions of active producers, so it cannot deduplicate their retries";
            weft_host::capacity::reached(weft_cluster_events::shard::EVICTED_PRODUCER_LIMIT, detail);
        }
        for _ in 0..outcome.evicted_transactional_ids {
            let detail = "a shard evicts idle Kafka transactional IDs before they expire, so it cannot confirm their last commits; \
                          reuse IDs, as Flink's POOLING strategy does";
            weft_host::capacity::reached("kafka_transactional_ids_max", detail);
        }
        for work in self.works {
            match work {
                Work::Append(mut append) => {
                    let (index, result) = appends.next().expect("an outcome for each append");
                    let duplicates = duplicates.remove(&index).unwrap_or_default();
                    if let AppendResult::Stored(stored) = &result {
                        metrics.batches.inc();
                        metrics.events.inc_by(u64::from(stored.count));
                        metrics.bytes.inc_by(append.packed.len() as u64);
                        metrics.plain_bytes.inc_by(append.plain_bytes);
                        self.topics.stored(append.partition.topic, stored.count, append.packed.len());
                    }
                    let skipped = append.skipped.take();
                    let failure = append.condition.take().and_then(|condition| condition.failure);
                    append.answer(|| match receipt(result, skipped, duplicates) {
                        Ok(appended) => Ok((appended, Some(witnesses.clone()))),
                        Err(error) => Err(explained(error, failure)),
                    });
                }
                Work::Ack(ack) => {
                    metrics.acks.inc();
                    ack.answer(acks.next().expect("an outcome for each ack").map_err(to_error));
                }
                Work::Outbox(outbox) => outbox.answer(Ok(())),
                Work::Timed(timed) => timed.answer(Ok(())),
                Work::Trim(trim) => trim.answer(Ok(())),
                Work::Restore(restore) => {
                    let result = restores.next().expect("an outcome for each restore");
                    restore.answer(result.map(|restored| restored.progress).map_err(to_error));
                }
                Work::KafkaGroups(write) => {
                    let results = kafka_groups.by_ref().take(write.commands.len()).collect();
                    write.answer(Ok(results));
                }
                Work::Transaction(write) => write.answer(Ok(transactions.next().expect("a result for each command"))),
            }
        }
        assert!(appends.next().is_none(), "each append outcome must have a work item");
        assert!(acks.next().is_none(), "each ack outcome must have a work item");
    }
}

/// Returns the response to an append, without its witnesses. `skipped` lists the events that the append itself skips.
fn receipt(
    result: AppendResult,
    mut skipped: Option<Box<Skipped>>,
    duplicates: Vec<DuplicateEvent>,
) -> Result<Appended, Error> {
    let (partition, offset, count, epoch, duplicate, ticket) = match result {
        AppendResult::Stored(stored) => (stored.partition, stored.base_offset, stored.count, stored.epoch, false, None),
        AppendResult::Duplicate { partition, base_offset, count, epoch, ticket, skipped: original } => {
            skipped = original;
            (partition, base_offset, count, epoch, true, ticket)
        }
        AppendResult::Delayed { partition, ticket, stored } => {
            (partition, stored.base_offset, stored.count, stored.epoch, false, Some(ticket))
        }
        AppendResult::Skipped { partition, epoch, skipped: all } => {
            skipped = Some(all);
            (partition, Default::default(), 0, epoch, false, None)
        }
        AppendResult::Refused(refusal) => return Err(to_error(refusal)),
    };
    // A single event has no list of duplicates.
    if let (0, [DuplicateEvent { receipt: Some(receipt), .. }]) = (count, &duplicates[..]) {
        return Ok(Appended { receipt: receipt.clone(), skipped });
    }
    let receipt = Receipt {
        partition: partition.index,
        offset: (ticket.is_none() && count > 0).then_some(offset.0),
        count,
        epoch: epoch.0,
        ack: AckLevel::Committed.into(),
        fsynced_nodes: Vec::new(),
        fsynced_zones: Vec::new(),
        duplicate,
        ticket,
        handled: Vec::new(),
        duplicates,
    };
    Ok(Appended { receipt, skipped })
}

/// Replaces the rejection of a void verdict with the reason why the condition could not be evaluated.
fn explained(rejection: Error, failure: Option<Error>) -> Error {
    failure.filter(|_| rejection.code() == ErrorCode::NotReady).unwrap_or(rejection)
}

fn to_error(refusal: Refusal) -> Error {
    let Some((limit, max)) = refusal.limit else { return errors::error(refusal.code, refusal.message) };
    let error = errors::over(refusal.code, limit, max, refusal.message);
    weft_host::capacity::record(&error);
    error
}

fn reject_queued(replica: &ShardReplica, hint: Option<NodeId>) {
    let error = rejections::elsewhere(hint);
    for work in replica.queue.take_all() {
        work.reject(&error);
    }
}

impl Work {
    pub(super) fn reject(self, error: &Error) {
        match self {
            Work::Append(append) => append.answer(|| Err(error.clone())),
            Work::Ack(ack) => ack.answer(Err(error.clone())),
            Work::Outbox(outbox) => outbox.answer(Err(error.clone())),
            Work::Timed(timed) => timed.answer(Err(error.clone())),
            Work::Trim(trim) => trim.answer(Err(error.clone())),
            Work::Restore(restore) => restore.answer(Err(error.clone())),
            Work::KafkaGroups(write) => write.answer(Err(error.clone())),
            Work::Transaction(write) => write.answer(Err(error.clone())),
        }
    }
}

impl Append {
    // Release the permit before responding, so that a caller who sees the response finds the capacity free.
    fn answer(self, result: impl FnOnce() -> AppendOutcome) {
        drop(self.permit);
        if let Some(reply) = self.reply {
            reply.send(result());
        }
    }
}

impl OutboxProgress {
    fn answer(self, result: Result<(), Error>) {
        drop(self.permit);
        let _ = self.reply.send(result);
    }
}

impl TimerWork {
    fn add_to(&self, entry: &mut ShardEntry) {
        let all = entry.timed.get_or_insert_default();
        let more = self.commands.clone();
        all.cancel_tickets.extend(more.cancel_tickets);
        all.fires.extend(more.fires);
        all.ticks.extend(more.ticks);
        all.rate_permits.extend(more.rate_permits);
    }

    fn answer(self, result: Result<(), Error>) {
        drop(self.permit);
        let _ = self.reply.send(result);
    }
}

impl Trim {
    fn answer(self, result: Result<(), Error>) {
        drop(self.permit);
        let _ = self.reply.send(result);
    }
}

impl Restore {
    fn answer(self, result: Result<RestoreProgress, Error>) {
        drop(self.permit);
        let _ = self.reply.send(result);
    }
}

impl KafkaGroupWrite {
    fn answer(self, result: Result<Vec<Result<KafkaGroupError, Refusal>>, Error>) {
        drop(self.permit);
        let _ = self.reply.send(result);
    }
}

impl Ack {
    fn answer(self, result: Result<(), Error>) {
        drop(self.permit);
        let _ = self.reply.send(result);
    }
}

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
use weft_cluster_base::errors;
use weft_cluster_base::ids::{Epoch, NodeId};
use weft_cluster_events::rejections;
use weft_cluster_events::shard::{AppendResult, Appended, Outcome, Refusal};
use weft_cluster_registry::registry;
use weft_cluster_registry::view::ClusterView;
use weft_host::{BoxFuture, Stage};
use weft_proto::internal::v1::{Append as AppendCommand, KafkaGroupError, ShardEntry, Skipped};
use weft_proto::v1::{Ack as AckLevel, Error, ErrorCode, Receipt, RestoreProgress};
use weft_raft::{Command, Committed, Leadership, ProposeError, RaftReplica};

use super::queue::{Ack, Append, KafkaGroupWrite, OutboxProgress, Restore, Timed, Trim, Work};
use super::replica::ShardReplica;
use super::settings::{self, SETTINGS_MAX};
use super::state_gauges::Held;
use super::topic_metrics::Topics;
use super::{bytes_of, conditions};

/// How long those wait whose outcome is open when leadership is lost. Callers do not wait where it is safe to send again.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the owner waits after a proposal that failed, unless its leadership changes before.
const REFUSED_PAUSE: Duration = Duration::from_millis(10);
/// After a proposal with so many pieces of work, what is ready has its turn before the next: answers leave, and what has arrived
/// goes with what waits. What comes alone is not held up.
const GATHERED_MIN: usize = 4;

/// Owns the shard whenever this node acts for it, until the replica is gone.
pub(super) async fn run(replica: Arc<ShardReplica>) {
    let (Some(group), Some(leadership)) = (replica.group().cloned(), replica.leaderships()) else { return };
    let view = replica.shared.view.clone();
    let held = Held::new(replica.shared.metrics.held.clone());
    let settled = None;
    let topics = Topics::default();
    let under_way = UnderWay::default();
    let mut owner = Owner { replica, group, leadership, view, settled, held, topics, under_way };
    while owner.turn().await {}
}

/// Refuses what is waiting: this node is no longer the owner.
pub(super) fn leave(replica: &ShardReplica) {
    refuse(replica, None);
}

struct Owner {
    replica: Arc<ShardReplica>,
    group: RaftReplica,
    leadership: watch::Receiver<Leadership>,
    view: watch::Receiver<Arc<ClusterView>>,
    /// The registry whose settings the shard has, and under which epoch that was seen.
    settled: Option<(Epoch, Arc<registry::State>)>,
    held: Held,
    /// Looked up anew when the registry has changed: a topic's place among the metrics may be given up.
    topics: Topics,
    under_way: UnderWay,
}

impl Owner {
    /// Proposes what may be proposed, and waits for an outcome or for more to do. False when the group has stopped.
    async fn turn(&mut self) -> bool {
        let leadership = self.leadership.borrow_and_update().clone();
        if self.under_way.epoch().is_some_and(|epoch| !leadership.acting || epoch != leadership.epoch) {
            return self.wait(false).await;
        }
        if !leadership.acting {
            self.settled = None;
            self.held.clear();
            let me = self.replica.shared.me();
            refuse(&self.replica, leadership.leader.filter(|leader| *leader != me));
            return tokio::select! {
                biased;
                changed = self.leadership.changed() => changed.is_ok(),
                () = self.replica.queue.rung() => true,
            };
        }
        self.replica.acts(leadership.epoch);
        while self.has_room() {
            let mut works = self.replica.queue.take(bytes_of(self.replica.shared.config.proposal_bytes_max));
            if works.iter().any(Work::is_conditional) {
                // Conditions are evaluated against the applied state, which lacks the proposals in flight.
                if !self.under_way.0.is_empty() {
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

    /// Whether another proposal may leave. None follows settings before they are applied: it would hold them again. Nor does
    /// one leave while this node's disk is far behind.
    fn has_room(&self) -> bool {
        let proposals = &self.under_way.0;
        proposals.len() < self.group.in_flight_max()
            && proposals.back().is_none_or(|last| last.round.settings == 0)
            && !self.group.is_ahead_of_disk()
    }

    async fn propose(&mut self, entry: Command, round: Round) {
        let metrics = &self.replica.shared.metrics;
        metrics.proposals.inc();
        metrics.queued_bytes.set(self.replica.shared.queued_bytes());
        metrics.proposal_bytes.observe(entry.bytes() as f64);
        // With a proposal under way the group is awake, or has no majority.
        if self.under_way.0.is_empty() {
            self.group.wake().await;
        }
        let group = self.group.clone();
        let outcome = maybe_done(Box::pin(async move { group.propose(entry).await }) as BoxFuture<'static, Proposed>);
        self.under_way.0.push_back(Proposal { round, outcome });
    }

    /// Waits for the outcome of the oldest proposal, and for more work if there is room for it.
    async fn wait(&mut self, has_room: bool) -> bool {
        let Some(epoch) = self.under_way.epoch() else {
            return tokio::select! {
                biased;
                changed = self.leadership.changed() => changed.is_ok(),
                () = self.group.disk_caught_up(), if !has_room => true,
                () = self.replica.queue.rung(), if has_room => true,
                // When the last view is gone the node is stopping, and this task is about to be cancelled.
                changed = self.view.changed() => changed.is_ok(),
            };
        };
        tokio::select! {
            biased;
            Some((round, proposed)) = self.under_way.next() => return self.ended(round, proposed).await,
            () = self.group.deposed(epoch) => self.leave_open(),
            () = self.replica.queue.rung(), if has_room => {}
        }
        true
    }

    async fn ended(&mut self, round: Round, proposed: Proposed) -> bool {
        let refused = proposed.is_err();
        let works = round.works.len();
        if !refused && round.settings < SETTINGS_MAX {
            self.settled = Some((round.epoch, round.registry.clone()));
        }
        Stage::Receipt.run(|| round.answer(&self.replica, &self.view.borrow(), proposed));
        self.replica.shared.metrics.queued_bytes.set(self.replica.shared.queued_bytes());
        if refused && self.under_way.0.is_empty() {
            // A leader whose lease has expired acts still and refuses at once. What is proposed anew at each turn, as settings
            // are, would keep this task busy until it is over.
            return tokio::select! {
                biased;
                changed = self.leadership.changed() => changed.is_ok(),
                () = tokio::time::sleep(REFUSED_PAUSE) => true,
            };
        }
        if works >= GATHERED_MIN {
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
            let settled = self.settled.take().filter(|(of, _)| *of == epoch).map(|(_, settled)| settled);
            if settled.as_ref().is_none_or(|settled| settled.applied() != view.registry.applied()) {
                let shard = self.replica.shard;
                settings = settings::add(&mut entry, &view.registry, settled.as_deref(), shard, &state.shard);
                self.topics = Topics::default();
                if state.shard.outbox().records().len() > 0 {
                    // Of an owner before this one, or for a topic that was not there.
                    self.replica.shared.outboxes.send_replace(());
                }
            }
            // What is missing has to be committed first.
            self.settled = (settings == 0).then(|| (epoch, view.registry.clone()));
            self.held.look(&state.shard);
            previous = state.shard.log_time();
        }
        entry.log_time_ms = self.replica.log_time(previous).0;
        for work in &works {
            match work {
                Work::Append(append) => {
                    self.topics.meet(append.partition.topic, &self.replica.shared.metrics.named, &view.registry);
                    entry.appends.push(AppendCommand {
                        topic: append.partition.topic.0,
                        partition: append.partition.index,
                        packed: append.packed.clone(),
                        accepted: append.reply.is_none(),
                        awaited: append.awaited.clone(),
                        dedup_delayed: append.dedup_delayed,
                        sequencing: append.sequencing,
                        verdict: append.condition.as_ref().map(|condition| condition.verdict),
                        skipped: append.skipped.as_deref().cloned(),
                    });
                }
                Work::Ack(ack) => entry.acks.push(ack.command.clone()),
                Work::Outbox(outbox) => {
                    entry.outbox_routes.extend(outbox.routes.iter().cloned());
                    entry.outbox_sent.push(outbox.sent.clone());
                }
                Work::Timed(timed) => timed.add_to(&mut entry),
                Work::Trim(trim) => entry.trims.extend(&trim.trims),
                Work::Restore(restore) => entry.restores.push(restore.command.clone()),
                Work::KafkaGroups(write) => entry.kafka_groups.extend_from_slice(&write.commands),
            }
        }
        let registry = view.registry.clone();
        let topics = self.topics.clone();
        let round = Round { epoch, works, settings, registry, topics };
        if !round.is_empty() {
            entry.handled_told = std::mem::take(&mut *self.replica.told.lock());
        }
        (entry, round)
    }

    /// Leadership is lost while rounds are under way: the next leader commits them, or they never are. Whoever waits is told
    /// what becomes of them, if this replica hears of that in time. Nothing else waits for it.
    fn leave_open(&mut self) {
        let replica = self.replica.clone();
        let view = self.view.clone();
        let mut open = std::mem::take(&mut self.under_way);
        self.replica.shared.tasks.spawn("open proposals", async move {
            let deadline = Instant::now() + OUTCOME_TIMEOUT;
            let answer = |round: Round, proposed| round.answer(&replica, &view.borrow().clone(), proposed);
            while let Ok(Some((round, proposed))) = tokio::time::timeout_at(deadline, open.next()).await {
                answer(round, proposed);
            }
            open.0.into_iter().for_each(|proposal| answer(proposal.round, Err(ProposeError::Unknown)));
        });
    }
}

type Proposed = Result<Committed<Outcome>, ProposeError>;

/// Proposals without an answer, the oldest first. All are of one epoch.
#[derive(Default)]
struct UnderWay(VecDeque<Proposal>);

struct Proposal {
    round: Round,
    outcome: MaybeDone<BoxFuture<'static, Proposed>>,
}

impl UnderWay {
    fn epoch(&self) -> Option<Epoch> {
        self.0.front().map(|first| first.round.epoch)
    }

    /// The oldest, once it has an outcome; `None` if there is none. Cancel-safe.
    async fn next(&mut self) -> Option<(Round, Proposed)> {
        // They come to the log in the order in which they are polled: so all are, in their order, and none is put off.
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

/// What one proposal carries.
struct Round {
    epoch: Epoch,
    works: Vec<Work>,
    settings: usize,
    /// Whose settings these are.
    registry: Arc<registry::State>,
    /// Where its events are counted.
    topics: Topics,
}

impl Round {
    fn is_empty(&self) -> bool {
        self.works.is_empty() && self.settings == 0
    }

    /// Tells everybody what came of it.
    fn answer(self, replica: &ShardReplica, view: &ClusterView, proposed: Proposed) {
        let error = match proposed {
            // A receipt says who has it.
            Ok(committed) if !committed.fsynced.is_empty() => return self.committed(replica, view, committed),
            Err(ProposeError::NotLeader(hint)) => rejections::elsewhere(hint),
            Err(ProposeError::Stopped(_)) => rejections::elsewhere(None),
            Ok(_) | Err(ProposeError::Unknown) => {
                replica.shared.metrics.unknown.inc_by(self.works.len() as u64);
                rejections::outcome_unknown("the shard leader lost leadership before the commit was confirmed")
            }
        };
        for work in self.works {
            work.refuse(&error);
        }
    }

    fn committed(self, replica: &ShardReplica, view: &ClusterView, committed: Committed<Outcome>) {
        let Some(outcome) = committed.applied else {
            // It was applied as part of a snapshot: stored, but where is not known here.
            let error = rejections::outcome_unknown("the entry was applied as part of a snapshot");
            return self.works.into_iter().for_each(|work| work.refuse(&error));
        };
        let witnesses = Witnesses::new(view, &committed.fsynced);
        let mut appends = outcome.appends.into_iter();
        let mut acks = outcome.acks.into_iter();
        let mut restores = outcome.restores.into_iter();
        let mut kafka_groups = outcome.kafka_groups.into_iter();
        let metrics = &replica.shared.metrics;
        outcome.trimmed.iter().for_each(|trimmed| metrics.trimmed(trimmed));
        for work in self.works {
            match work {
                Work::Append(mut append) => {
                    let result = appends.next().expect("an outcome for each append");
                    if let AppendResult::Stored(stored) = &result {
                        metrics.batches.inc();
                        metrics.events.inc_by(u64::from(stored.count));
                        metrics.bytes.inc_by(append.packed.len() as u64);
                        metrics.plain_bytes.inc_by(append.plain_bytes);
                        self.topics.stored(append.partition.topic, stored.count, append.packed.len());
                    }
                    let skipped = append.skipped.take();
                    let failure = append.condition.take().and_then(|condition| condition.failure);
                    append.answer(|| receipt(result, skipped, &witnesses).map_err(|error| explained(error, failure)));
                }
                Work::Ack(ack) => {
                    metrics.acks.inc();
                    ack.answer(acks.next().expect("an outcome for each ack").map_err(refused));
                }
                Work::Outbox(outbox) => outbox.answer(Ok(())),
                Work::Timed(timed) => timed.answer(Ok(())),
                Work::Trim(trim) => trim.answer(Ok(())),
                Work::Restore(restore) => {
                    let result = restores.next().expect("an outcome for each restore");
                    restore.answer(result.map(|restored| restored.progress).map_err(refused));
                }
                Work::KafkaGroups(write) => {
                    let results = kafka_groups.by_ref().take(write.commands.len()).collect();
                    write.answer(Ok(results));
                }
            }
        }
        assert!(appends.next().is_none(), "an entry holds no append that its round did not ask for");
        assert!(acks.next().is_none(), "an entry holds no ack that its round did not ask for");
    }
}

/// Who is known to have a round fsynced.
struct Witnesses {
    nodes: Vec<String>,
    zones: Vec<String>,
}

impl Witnesses {
    fn new(view: &ClusterView, nodes: &[NodeId]) -> Self {
        let zone = |node: &NodeId| {
            let member = view.members.get(node).map(|member| member.zone.clone());
            member.or_else(|| view.registry.node(*node).map(|record| record.zone.clone()))
        };
        let mut zones: Vec<String> = nodes.iter().filter_map(zone).collect();
        zones.sort();
        zones.dedup();
        Witnesses { nodes: nodes.iter().map(|node| view.name_of(*node)).collect(), zones }
    }
}

/// Returns the response to an append. `skipped` is what the append itself asked to skip.
fn receipt(result: AppendResult, mut skipped: Option<Box<Skipped>>, witnesses: &Witnesses) -> Result<Appended, Error> {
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
        AppendResult::Refused(refusal) => return Err(refused(refusal)),
    };
    let receipt = Receipt {
        partition: partition.index,
        offset: (ticket.is_none() && count > 0).then_some(offset.0),
        count,
        epoch: epoch.0,
        ack: AckLevel::Committed.into(),
        fsynced_nodes: witnesses.nodes.clone(),
        fsynced_zones: witnesses.zones.clone(),
        duplicate,
        ticket,
        handled: Vec::new(),
    };
    Ok(Appended { receipt, skipped })
}

/// Replaces the rejection of a void verdict with the reason why the condition could not be evaluated.
fn explained(rejection: Error, failure: Option<Error>) -> Error {
    failure.filter(|_| rejection.code() == ErrorCode::NotReady).unwrap_or(rejection)
}

fn refused(refusal: Refusal) -> Error {
    match refusal.limit {
        Some((limit, max)) => errors::over(refusal.code, limit, max, refusal.message),
        None => errors::error(refusal.code, refusal.message),
    }
}

fn refuse(replica: &ShardReplica, hint: Option<NodeId>) {
    let error = rejections::elsewhere(hint);
    for work in replica.queue.take_all() {
        work.refuse(&error);
    }
}

impl Work {
    pub(super) fn refuse(self, error: &Error) {
        match self {
            Work::Append(append) => append.answer(|| Err(error.clone())),
            Work::Ack(ack) => ack.answer(Err(error.clone())),
            Work::Outbox(outbox) => outbox.answer(Err(error.clone())),
            Work::Timed(timed) => timed.answer(Err(error.clone())),
            Work::Trim(trim) => trim.answer(Err(error.clone())),
            Work::Restore(restore) => restore.answer(Err(error.clone())),
            Work::KafkaGroups(write) => write.answer(Err(error.clone())),
        }
    }
}

impl Append {
    // The room is given back before the answer, so that whoever sees the answer finds the room.
    fn answer(self, result: impl FnOnce() -> Result<Appended, Error>) {
        drop(self.permit);
        if let Some(reply) = self.reply {
            // A caller that has gone does not want to know.
            let _ = reply.send(result());
        }
    }
}

impl OutboxProgress {
    fn answer(self, result: Result<(), Error>) {
        drop(self.permit);
        let _ = self.reply.send(result);
    }
}

impl Timed {
    fn add_to(&self, entry: &mut ShardEntry) {
        let all = entry.timed.get_or_insert_default();
        let more = self.commands.clone();
        all.cancel_tickets.extend(more.cancel_tickets);
        all.fires.extend(more.fires);
        all.ticks.extend(more.ticks);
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

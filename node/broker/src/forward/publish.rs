//! Sends the batches of one publish stream to their shard leaders and collects the results.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture};
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_stream::wrappers::WatchStream;
use weft_batch::{BatchError, Header};
use weft_cluster_base::Feature;
use weft_cluster_base::caller::{Caller, Trace};
use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::forward::{Batch, Effect, Input, Window};
use weft_cluster_events::rejections::bad_batch;
use weft_cluster_events::shard::{Appended, EventId, SkippedEvents, publisher_hash};
use weft_cluster_registry::access::publisher_identity;
use weft_cluster_registry::view::ClusterView;
use weft_host::Unordered;
use weft_proto::internal::v1::BatchIds;
use weft_proto::v1::{Ack, Condition, DuplicateEvent, Error, Receipt};

use super::Forwarder;
use super::attempt::{AppendOptions, Origin};
use super::mailbox::{FinishedAttempt, Mailbox};
use super::moved_ids::MovedIds;

/// A batch's tag and its result.
type TaggedResult<T> = (T, Result<Receipt, Error>);

/// An attempt that was not sent to another node.
struct InFlightAttempt {
    partition: PartitionId,
    attempt: u64,
    response: BoxFuture<'static, Result<Appended, Error>>,
}

impl Future for InFlightAttempt {
    type Output = FinishedAttempt;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<FinishedAttempt> {
        self.response.poll_unpin(cx).map(|outcome| (self.partition, self.attempt, outcome))
    }
}

/// What a batch carries from attempt to attempt.
struct BatchTag<T> {
    caller_tag: T,
    /// `None` at feature level 6.
    ids: Option<BatchIds>,
}

/// A batch that waits for a lookup of its IDs in other partitions, or behind a batch that does.
struct HeldBatch<T> {
    partition: PartitionId,
    batch: Batch<BatchTag<T>>,
    lookup: Option<BoxFuture<'static, Result<Vec<DuplicateEvent>, Error>>>,
}

/// Finds the trace context of a batch in its tag.
type TraceOf<T> = fn(&T) -> Option<&Trace>;

/// Finds the options of a batch in its tag.
type OptionsOf<T> = fn(&mut T) -> Option<&mut AppendOptions>;

/// Publishes one stream's batches in order per partition, and retries them through failovers.
///
/// `T` is the caller's tag for matching results. The publisher makes progress only while [`BatchPublisher::next_results`] is awaited.
pub struct BatchPublisher<T> {
    origin: Origin,
    trace_of: Option<TraceOf<T>>,
    options_of: Option<OptionsOf<T>>,
    /// The options of batches whose tags have none.
    default_options: AppendOptions,
    forward: Forwarder,
    /// Yields the views that change after the publisher is created.
    views: WatchStream<Arc<ClusterView>>,
    held: VecDeque<HeldBatch<T>>,
    windows: BTreeMap<PartitionId, Window<BatchTag<T>>>,
    /// The windows that have had input since their last tick. Only these are ticked, because a topic may have thousands
    /// of idle partitions.
    touched: Vec<PartitionId>,
    /// No window has a deadline before this.
    due: Option<Instant>,
    /// Wakes the publisher at `due`. It is kept, because registering a timer takes a lock that all tasks share.
    timer: Option<Pin<Box<Sleep>>>,
    attempts: Unordered<InFlightAttempt>,
    /// Receives the results of attempts at other nodes.
    mailbox: Mailbox,
    effects: Vec<Effect<BatchTag<T>>>,
    results: Vec<TaggedResult<T>>,
}

impl Forwarder {
    /// Creates a publisher for one stream of `caller`.
    pub fn publisher<T>(&self, caller: Caller) -> BatchPublisher<T> {
        let mut view = self.inner.view.clone();
        view.mark_unchanged();
        BatchPublisher {
            origin: Origin { caller, groups: Vec::new() },
            trace_of: None,
            options_of: None,
            default_options: AppendOptions::default(),
            forward: self.clone(),
            views: WatchStream::from_changes(view),
            held: VecDeque::new(),
            windows: BTreeMap::new(),
            touched: Vec::new(),
            due: None,
            timer: None,
            attempts: Unordered::default(),
            mailbox: Mailbox::default(),
            effects: Vec::new(),
            results: Vec::new(),
        }
    }

    /// Returns the deadline for a publish whose client sets none.
    pub fn publish_deadline(&self) -> Instant {
        Instant::now() + self.inner.config.publish_timeout
    }
}

impl<T> BatchPublisher<T> {
    /// Sets the IDs of the groups that batches published with HANDLED wait for. Empty means all groups.
    pub fn waits_for(self, groups: Vec<u32>) -> BatchPublisher<T> {
        BatchPublisher { origin: Origin { groups, ..self.origin }, ..self }
    }

    /// If tracing is enabled, sends each batch with the trace context that `trace_of` finds in its tag.
    pub(crate) fn traced_by(self, trace_of: TraceOf<T>) -> BatchPublisher<T> {
        BatchPublisher { trace_of: self.forward.tracer().is_on().then_some(trace_of), ..self }
    }

    /// Sends each batch with the options that `options_of` finds in its tag, and updates them from its receipt.
    pub(crate) fn with_options(self, options_of: OptionsOf<T>) -> BatchPublisher<T> {
        BatchPublisher { options_of: Some(options_of), ..self }
    }

    /// Sends every batch with this condition.
    pub(crate) fn conditional(self, condition: Option<Condition>) -> BatchPublisher<T> {
        BatchPublisher { default_options: AppendOptions { condition, ..self.default_options }, ..self }
    }

    /// Stores all events, even if their IDs repeat.
    pub(crate) fn keeping_duplicates(mut self) -> BatchPublisher<T> {
        self.default_options.keeps_duplicates = true;
        self
    }

    /// Queues a packed batch, which is retried until `deadline`. The caller must limit how many it queues.
    pub fn push(&mut self, partition: PartitionId, packed: Bytes, ack: Ack, deadline: Instant, mut tag: T) {
        let options = self.options_of.and_then(|options_of| options_of(&mut tag));
        let span = options.as_ref().and_then(|it| it.skipped.as_ref()).map(|it| (it.producer(), it.span));
        let keeps_duplicates = self.default_options.keeps_duplicates || options.is_some_and(|it| it.keeps_duplicates);
        let (ids, moved) = match self.read_ids(partition, &packed, keeps_duplicates) {
            Ok(read) => read,
            Err(error) => return self.results.push((tag, Err(bad_batch(error)))),
        };

        let may_compact = Header::is_compressed(&packed) && Header::read(&packed).is_ok_and(|it| it.log_time_ms == 0);
        let packed = if may_compact { super::compact::compacted(packed) } else { packed };
        let tag = BatchTag { caller_tag: tag, ids };
        let batch = Batch { packed, span, ack, deadline: deadline.into_std(), tag };
        let lookup = moved.map(|moved| moved.resolve(self.forward.clone(), self.origin.caller.clone(), deadline));
        if lookup.is_none() && self.held.is_empty() {
            self.enqueue(partition, batch);
        } else {
            self.held.push_back(HeldBatch { partition, batch, lookup });
        }
    }

    /// Returns the IDs that the shard deduplicates, and those of them that other partitions may have.
    fn read_ids(
        &self,
        partition: PartitionId,
        packed: &Bytes,
        keeps_duplicates: bool,
    ) -> Result<(Option<BatchIds>, Option<MovedIds>), BatchError> {
        let view = self.forward.view();
        if !view.registry.supports(Feature::BatchedIds) {
            return Ok((None, None));
        }
        // A topic that is newer than the view may deduplicate.
        let topic = view.registry.topic_by_id(partition.topic);
        if keeps_duplicates || packed.is_empty() || topic.is_some_and(|topic| topic.dedup_window_ms == 0) {
            return Ok((Some(BatchIds::default()), None));
        }

        let batch = weft_batch::Batch::parse(packed.clone())?;
        let publisher = publisher_identity(&view, &self.origin.caller).map_or(0, publisher_hash);
        let mut ids = EventId::read_all(&batch)?;
        ids.iter_mut().for_each(|id| id.publisher = publisher);
        let moved = match topic {
            Some(topic) if !ids.is_empty() => {
                MovedIds::of(topic, partition, &batch, &ids, self.forward.inner.host.wall())?
            }
            _ => None,
        };
        Ok((Some(EventId::to_proto(&ids)), moved))
    }

    fn enqueue(&mut self, partition: PartitionId, batch: Batch<BatchTag<T>>) {
        let window = self.windows.entry(partition).or_default();
        window.handle(Instant::now().into_std(), Input::Publish(batch), &mut self.effects);
        self.touched.push(partition);
    }

    /// Releases the first held batch, whose lookup has ended, and those behind it that need none.
    fn on_lookup_finished(&mut self, found: Result<Vec<DuplicateEvent>, Error>) {
        let HeldBatch { partition, mut batch, .. } = self.held.pop_front().expect("a lookup belongs to a held batch");
        match found {
            Ok(elsewhere) => {
                batch.tag.ids.get_or_insert_default().elsewhere = elsewhere;
                self.enqueue(partition, batch);
            }
            Err(error) => self.results.push((batch.tag.caller_tag, Err(error))),
        }
        while let Some(held) = self.held.pop_front_if(|held| held.lookup.is_none()) {
            self.enqueue(held.partition, held.batch);
        }
    }

    /// Returns the number of a partition's batches that have no result yet.
    pub fn waiting(&self, partition: PartitionId) -> usize {
        let held = self.held.iter().filter(|held| held.partition == partition).count();
        held + self.windows.get(&partition).map_or(0, Window::len)
    }

    /// Whether no batch has been queued for a partition yet.
    pub(crate) fn is_new(&self, partition: PartitionId) -> bool {
        !self.windows.contains_key(&partition)
    }

    /// Drops the state of the idle partitions of deleted topics, and passes each to `forgotten`. Does so only when the number of
    /// partitions is a power of two, so that the cost per new partition is constant.
    pub(crate) fn forget_deleted(&mut self, view: &ClusterView, mut forgotten: impl FnMut(PartitionId)) {
        if !self.windows.len().is_power_of_two() {
            return;
        }
        let is_obsolete = |partition: &PartitionId, window: &mut Window<BatchTag<T>>| {
            window.is_empty() && view.registry.topic_gone(partition.topic)
        };
        self.windows.extract_if(.., is_obsolete).for_each(|(partition, _)| forgotten(partition));
        self.touched.retain(|partition| self.windows.contains_key(partition));
    }

    /// Whether every batch's result has been returned.
    pub(crate) fn is_idle(&self) -> bool {
        self.windows.values().all(Window::is_empty) && self.held.is_empty() && self.results.is_empty()
    }

    /// Sends and retries batches until results are available, and returns them all. Never resolves while idle. Cancel-safe.
    pub async fn next_results(&mut self) -> Vec<TaggedResult<T>> {
        loop {
            self.pump();
            if !self.results.is_empty() {
                return std::mem::take(&mut self.results);
            }
            if self.timer.as_ref().map(|timer| timer.deadline()) != self.due {
                self.timer = self.due.map(|due| Box::pin(sleep_until(due)));
            }
            let lookup = OptionFuture::from(self.held.front_mut().and_then(|held| held.lookup.as_mut()));
            tokio::select! {
                biased;
                Some(ended) = self.attempts.next(), if !self.attempts.is_empty() => self.on_attempt_finished(ended),
                () = self.mailbox.filled() => {}
                Some(found) = lookup => self.on_lookup_finished(found),
                // The stream of views ends when the node shuts down.
                Some(view) = self.views.next() => self.on_view_changed(&view),
                Some(()) = OptionFuture::from(self.timer.as_mut()) => self.timer = None,
            }
        }
    }

    /// Handles finished attempts and sends the batches that are ready, without waiting.
    fn pump(&mut self) {
        if self.due.take_if(|due| *due <= Instant::now()).is_some() {
            self.touch_all();
        }
        loop {
            while !self.attempts.is_empty()
                && let Some(Some(ended)) = self.attempts.next().now_or_never()
            {
                self.on_attempt_finished(ended);
            }
            for ended in self.mailbox.take() {
                self.on_attempt_finished(ended);
            }
            if self.touched.is_empty() {
                return;
            }
            let now = Instant::now();
            let mut touched = std::mem::take(&mut self.touched);
            touched.sort_unstable();
            touched.dedup();
            touched.drain(..).for_each(|partition| self.tick(now, partition));
            self.touched = touched;
        }
    }

    fn tick(&mut self, now: Instant, partition: PartitionId) {
        let window = self.windows.get_mut(&partition).expect("a touched partition has a window");
        window.handle(now.into_std(), Input::Tick, &mut self.effects);
        for effect in self.effects.drain(..) {
            let (attempt, packed, ack, deadline, redirect) = match effect {
                Effect::Send { attempt, packed, ack, deadline, redirect } => {
                    (attempt, packed, ack, Instant::from_std(deadline), redirect)
                }
                Effect::Respond(tag, outcome) => {
                    self.results.push((tag.caller_tag, outcome));
                    continue;
                }
            };
            let timeout = self.forward.inner.config.attempt_timeout;
            let timeout = timeout.min(deadline.saturating_duration_since(now));
            let tag = window.tag_mut(attempt).expect("the attempt has just begun");
            let traced = self.trace_of.and_then(|trace_of| trace_of(&tag.caller_tag)).map(|trace| Origin {
                caller: self.origin.caller.traced(trace.clone()),
                groups: self.origin.groups.clone(),
            });
            let origin = traced.as_ref().unwrap_or(&self.origin);
            let options = self.options_of.and_then(|options_of| options_of(&mut tag.caller_tag));
            let options = options.as_deref().unwrap_or(&self.default_options).clone();
            let batch = (packed, tag.ids.clone(), options);
            let slot = || self.mailbox.slot(partition, attempt);
            let started = self.forward.attempt(origin, (partition, slot), batch, ack, timeout, redirect);
            window.sent(attempt, started.node, started.owner);
            if let Some(response) = started.response {
                self.attempts.push(InFlightAttempt { partition, attempt, response });
            }
        }
        self.due = self.due.into_iter().chain(window.next_deadline().map(Instant::from_std)).min();
    }

    fn touch_all(&mut self) {
        self.touched
            .extend(self.windows.iter().filter(|(_, window)| !window.is_empty()).map(|(partition, _)| *partition));
    }

    fn on_attempt_finished(&mut self, (partition, attempt, outcome): FinishedAttempt) {
        let Some(window) = self.windows.get_mut(&partition) else { return };
        let outcome = outcome.map(|appended| {
            let tag = window.tag_mut(attempt).map(|tag| &mut tag.caller_tag);
            if let Some(options) = self.options_of.and_then(|options_of| options_of(tag?)) {
                options.skipped = appended.skipped;
            }
            with_witnesses_in_duplicates(appended.receipt)
        });
        let roll = if outcome.is_err() { self.forward.jitter() } else { 0.0 };
        if outcome.is_err() {
            self.forward.inner.metrics.retries.inc();
            window.set_cluster_retired(self.forward.view().registry.redirect().is_some());
        }
        // Any resulting effects stay in `effects` until the next `tick` drains them.
        window.handle(Instant::now().into_std(), Input::Ended { attempt, outcome, roll }, &mut self.effects);
        self.touched.push(partition);
    }

    fn on_view_changed(&mut self, view: &ClusterView) {
        let now = Instant::now().into_std();
        for (partition, window) in &mut self.windows {
            if let Some(owner) = view.owner_of(*partition) {
                window.handle(now, Input::View(owner), &mut self.effects);
            }
        }
        self.touch_all();
    }
}

/// Completes the receipts of a batch's duplicates. Their originals precede the batch's entry, so its replicas have them too.
fn with_witnesses_in_duplicates(mut receipt: Receipt) -> Receipt {
    for original in receipt.duplicates.iter_mut().filter_map(|duplicate| duplicate.receipt.as_mut()) {
        if original.partition == receipt.partition {
            original.fsynced_nodes.clone_from(&receipt.fsynced_nodes);
            original.fsynced_zones.clone_from(&receipt.fsynced_zones);
        }
    }
    receipt
}

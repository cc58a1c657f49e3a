//! Sends the batches of one publish stream to their shard leaders and collects the results.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture};
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_stream::wrappers::WatchStream;
use weft_batch::Header;
use weft_cluster_base::caller::{Caller, Trace};
use weft_cluster_base::ids::PartitionId;
use weft_cluster_events::forward::{Batch, Effect, Input, Window};
use weft_cluster_events::shard::{Appended, SkippedEvents};
use weft_cluster_registry::view::ClusterView;
use weft_host::Unordered;
use weft_proto::v1::{Ack, Condition, Error, Receipt};

use super::Forwarder;
use super::attempt::{AppendOptions, Origin};
use super::mailbox::{FinishedAttempt, Mailbox};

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
    /// The condition of batches without options.
    condition: Option<Condition>,
    forward: Forwarder,
    /// Yields the views that change after the publisher is created.
    views: WatchStream<Arc<ClusterView>>,
    windows: BTreeMap<PartitionId, Window<T>>,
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
    effects: Vec<Effect<T>>,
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
            condition: None,
            forward: self.clone(),
            views: WatchStream::from_changes(view),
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
        BatchPublisher { condition, ..self }
    }

    /// Queues a packed batch, which is retried until `deadline`. The caller must limit how many it queues.
    pub fn push(&mut self, partition: PartitionId, packed: Bytes, ack: Ack, deadline: Instant, mut tag: T) {
        let skipped = self.options_of.and_then(|options_of| options_of(&mut tag)?.skipped.as_deref());
        let span = skipped.map(|skipped| (skipped.producer(), skipped.span));
        let may_compact = Header::is_compressed(&packed) && Header::read(&packed).is_ok_and(|it| it.log_time_ms == 0);
        let packed = if may_compact { super::compact::compacted(packed) } else { packed };
        let batch = Batch { packed, span, ack, deadline: deadline.into_std(), tag };
        let window = self.windows.entry(partition).or_default();
        window.handle(Instant::now().into_std(), Input::Publish(batch), &mut self.effects);
        self.touched.push(partition);
    }

    /// Returns the number of a partition's batches that have no result yet.
    pub fn waiting(&self, partition: PartitionId) -> usize {
        self.windows.get(&partition).map_or(0, Window::len)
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
        let is_obsolete = |partition: &PartitionId, window: &mut Window<T>| {
            window.is_empty() && view.registry.topic_gone(partition.topic)
        };
        self.windows.extract_if(.., is_obsolete).for_each(|(partition, _)| forgotten(partition));
        self.touched.retain(|partition| self.windows.contains_key(partition));
    }

    /// Whether every batch's result has been returned.
    pub(crate) fn is_idle(&self) -> bool {
        self.windows.values().all(Window::is_empty) && self.results.is_empty()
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
            tokio::select! {
                biased;
                Some(ended) = self.attempts.next(), if !self.attempts.is_empty() => self.on_attempt_finished(ended),
                () = self.mailbox.filled() => {}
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
                    self.results.push((tag, outcome));
                    continue;
                }
            };
            let timeout = self.forward.inner.config.attempt_timeout;
            let timeout = timeout.min(deadline.saturating_duration_since(now));
            let traced = self.trace_of.and_then(|trace_of| trace_of(window.tag_mut(attempt)?)).map(|trace| Origin {
                caller: self.origin.caller.traced(trace.clone()),
                groups: self.origin.groups.clone(),
            });
            let origin = traced.as_ref().unwrap_or(&self.origin);
            let options = self.options_of.and_then(|options_of| options_of(window.tag_mut(attempt)?).cloned());
            let options = options.unwrap_or(AppendOptions { condition: self.condition, ..AppendOptions::default() });
            let slot = || self.mailbox.slot(partition, attempt);
            let started = self.forward.attempt(origin, (partition, slot), (packed, options), ack, timeout, redirect);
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
            if let Some(options) = self.options_of.and_then(|options_of| options_of(window.tag_mut(attempt)?)) {
                options.skipped = appended.skipped;
            }
            appended.receipt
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

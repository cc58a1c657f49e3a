//! The queue of finished spans that wait for export.

use std::collections::VecDeque;

use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;
use weft_proto::opentelemetry::proto::common::v1::KeyValue;
use weft_proto::opentelemetry::proto::trace::v1::Span;

/// Maximum memory for waiting spans: about 30,000 typical ones.
const QUEUE_BYTES_MAX: usize = 24 << 20;
/// Memory of the spans in one request. Their encoding is smaller, and so far below the 4 MiB that collectors accept.
const BATCH_BYTES: usize = 2 << 20;

/// A byte-limited queue with many producers and one consumer.
#[derive(Default)]
pub(crate) struct SpanQueue {
    waiting: Mutex<WaitingSpans>,
    /// Notified when the queue stops being empty, and when it reaches a full batch.
    grown: Notify,
}

#[derive(Default)]
struct WaitingSpans {
    /// Each span with its size in memory.
    spans: VecDeque<(Span, usize)>,
    bytes: usize,
}

impl SpanQueue {
    /// Adds a span. Returns false and drops it if the queue is full.
    pub(crate) fn push(&self, span: Span) -> bool {
        let bytes = size_of::<Span>() + span.attributes.capacity() * size_of::<KeyValue>() + span.encoded_len();
        let mut waiting = self.waiting.lock();
        let before = waiting.bytes;
        if before + bytes > QUEUE_BYTES_MAX {
            return false;
        }
        waiting.bytes += bytes;
        waiting.spans.push_back((span, bytes));
        if before == 0 || (before < BATCH_BYTES && waiting.bytes >= BATCH_BYTES) {
            self.grown.notify_one();
        }
        true
    }

    /// Waits until the queue is not empty.
    pub(crate) async fn wait_for_span(&self) {
        self.wait_for_bytes(1).await;
    }

    /// Waits until the queue holds a full batch.
    pub(crate) async fn wait_for_batch(&self) {
        self.wait_for_bytes(BATCH_BYTES).await;
    }

    async fn wait_for_bytes(&self, bytes: usize) {
        while self.waiting.lock().bytes < bytes {
            self.grown.notified().await;
        }
    }

    /// Removes the oldest spans, up to one batch.
    pub(crate) fn take_batch(&self) -> Vec<Span> {
        let mut waiting = self.waiting.lock();
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while batch_bytes < BATCH_BYTES
            && let Some((span, bytes)) = waiting.spans.pop_front()
        {
            batch.push(span);
            batch_bytes += bytes;
        }
        waiting.bytes -= batch_bytes;
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_and_its_batches_are_limited_in_bytes() {
        let queue = SpanQueue::default();
        let span = Span { name: "n".repeat(1 << 20), ..Span::default() };
        let accepted = (0..100).filter(|_| queue.push(span.clone())).count();
        assert_eq!(accepted, 23);
        assert_eq!(queue.take_batch().len(), 2);
        assert!(queue.push(span));
    }
}

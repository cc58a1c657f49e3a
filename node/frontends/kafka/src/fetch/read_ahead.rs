//! Prepares the next records of a consumer that reads a backlog, while it processes the last ones.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Instant, sleep};
use weft_net::budget::MemoryGrant;

use super::partition::{PartitionFetch, PartitionStatus};
use super::space::ResponseSpace;
use super::{PendingFetch, TopicFetch};

/// How long prepared records are kept. A consumer that pauses for longer gains little from them, and gets none.
const KEPT_FOR: Duration = Duration::from_secs(1);

/// The partitions that a connection's latest responses have left unfinished, by topic and index.
#[derive(Default)]
pub(crate) struct ReadAhead(Mutex<BTreeMap<(u32, u32), Continuation>>);

struct Continuation {
    offset: u64,
    responded_at: Instant,
    /// Locked until the read has finished.
    prepared: Weak<AsyncMutex<Option<Prepared>>>,
}

struct Prepared {
    partitions: BTreeMap<(u32, u32), PartitionFetch>,
    grant: MemoryGrant,
}

impl PendingFetch<'_> {
    /// Gives the partitions the records that were prepared for them.
    pub(super) async fn take_prepared(&mut self) {
        for partition in self.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            let Some(last) = self.context.read_ahead.0.lock().remove(&partition.id()) else { continue };
            partition.is_sequential = last.offset == partition.query.offset && last.responded_at.elapsed() < KEPT_FOR;
            let Some(prepared) = last.prepared.upgrade() else { continue };
            if let Some(Prepared { partitions, grant }) = &mut *prepared.lock().await
                && let Some(next) = partitions.remove(&partition.id())
            {
                grant.resize(grant.bytes() - next.bytes());
                partition.adopt(next, &mut self.space);
            }
        }
    }

    /// Starts to read what the consumer will request next, unless memory is getting short.
    pub(super) fn prepare_next(&self) {
        let mut known = self.context.read_ahead.0.lock();
        known.retain(|_, last| last.responded_at.elapsed() < KEPT_FOR);
        let unfinished = Vec::from_iter(self.partitions().filter(|it| it.status == PartitionStatus::Limited));
        if unfinished.is_empty() {
            return;
        }

        let prepared = Arc::new(AsyncMutex::new(None));
        let mut partitions = Vec::new();
        for partition in unfinished {
            let mut next =
                Continuation { offset: partition.query.offset, responded_at: Instant::now(), prepared: Weak::new() };
            if partition.is_sequential {
                next.prepared = Arc::downgrade(&prepared);
                partitions.push(partition.successor());
            }
            known.insert(partition.id(), next);
        }
        let backends = &self.context.frontend.backends;
        if partitions.is_empty() || backends.memory.left() < backends.memory.bytes_max() / 2 {
            return;
        }

        let context = self.context.clone();
        let source = self.source;
        let space = ResponseSpace::new(backends.memory.grant(), self.space.bytes_max());
        let mut result = prepared.clone().try_lock_owned().expect("only this connection's next request locks it");
        backends.tasks.spawn("Kafka read-ahead", async move {
            let topics = vec![TopicFetch { name: String::new(), id: Default::default(), partitions }];
            let mut fetch = PendingFetch { context: &context, topics, space, source };
            fetch.read().await;
            let partitions =
                fetch.topics.into_iter().flat_map(|topic| topic.partitions).map(|it| (it.id(), it)).collect();
            *result = Some(Prepared { partitions, grant: fetch.space.into_grant() });
            drop((result, context));
            sleep(KEPT_FOR).await;
            drop(prepared);
        });
    }
}

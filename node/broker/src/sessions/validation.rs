//! Schedules schema validation. Cheap validation runs on the caller's task. The rest runs on a few blocking threads, in turns, so
//! that it cannot delay other clients.

use std::borrow::Borrow;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use prost::Message;
use weft_batch::Batch;
use weft_cluster_base::ids::TopicId;
use weft_proto::v1::{Error, Event};

use super::SessionManager;
use super::schemas::TopicSchema;

/// Blocking threads that validate at once. Each can hold a parsed event of tens of megabytes.
pub(super) const THREADS_MAX: usize = 4;
/// Steps that one request or frame may take on the caller's task: about 2 ms.
const INLINE_STEPS: u64 = 200_000;
/// Steps after which a thread serves the next waiting client, once the current event is finished.
const TURN_STEPS: u64 = 2_000_000;

/// The errors of invalid events, by their index.
pub(super) type Violations = BTreeMap<usize, Error>;

/// The validation of some events.
pub(super) enum Validation {
    /// It finished on the caller's task, in this many steps.
    Done { violations: Violations, steps: u64 },
    /// It continues on other threads while the future is polled.
    Pending(BoxFuture<'static, Violations>),
}

impl Validation {
    /// Returns a result that took no work.
    pub(super) fn of(violations: Violations) -> Validation {
        Validation::Done { violations, steps: 0 }
    }

    pub(super) async fn finish(self) -> Violations {
        match self {
            Validation::Done { violations, .. } => violations,
            Validation::Pending(pending) => pending.await,
        }
    }
}

/// The events that remain to be validated.
struct Job {
    schema: Arc<TopicSchema>,
    events: VecDeque<(usize, Event)>,
    violations: Violations,
    /// One invalid event rejects all, so the others need no validation.
    is_atomic: bool,
}

impl Job {
    fn is_decided(&self) -> bool {
        self.is_atomic && !self.violations.is_empty()
    }

    fn run_turn(mut self) -> Job {
        let mut allowance = u64::MAX;
        while u64::MAX - allowance < TURN_STEPS
            && !self.is_decided()
            && let Some((index, event)) = self.events.pop_front()
        {
            let result = self.schema.check(&event, &mut allowance).expect("the allowance is unlimited");
            self.violations.extend(result.err().map(|error| (index, error)));
        }
        self
    }
}

impl SessionManager {
    /// Validates an event that will be published later.
    ///
    /// # Errors
    ///
    /// `SCHEMA_MISMATCH`.
    pub async fn validate_event(&self, topic: TopicId, event: &Event) -> Result<(), Error> {
        let validation = self.validate_events(topic, std::slice::from_ref(event));
        validation.finish().await.into_values().next().map_or(Ok(()), Err)
    }

    /// Validates each event against the topic's schema, if it has one.
    pub(super) fn validate_events<'a>(
        &self,
        topic: TopicId,
        events: impl IntoIterator<Item = &'a Event>,
    ) -> Validation {
        let Some(schema) = self.schema_of(topic) else { return Validation::of(Violations::new()) };
        self.validate(schema, events.into_iter(), false)
    }

    /// Validates the events of a batch that has passed [`super::records::check`], up to the first invalid one.
    pub(super) fn validate_batch(&self, topic: TopicId, plain: &Batch) -> Validation {
        self.validate_records(topic, plain, true)
    }

    /// Validates the events of an uncompressed batch. With `is_atomic`, it stops at the first invalid one.
    pub(super) fn validate_records(&self, topic: TopicId, plain: &Batch, is_atomic: bool) -> Validation {
        let Some(schema) = self.schema_of(topic) else { return Validation::of(Violations::new()) };
        let records = plain.records().expect("it is not compressed");
        self.validate(schema, records.map(|(_, record)| Event::decode(record).unwrap_or_default()), is_atomic)
    }

    fn validate<E: Borrow<Event>>(
        &self,
        schema: Arc<TopicSchema>,
        events: impl Iterator<Item = E>,
        is_atomic: bool,
    ) -> Validation {
        let mut allowance = INLINE_STEPS;
        let mut is_inline = schema.is_compiled();
        let mut job = Job { schema, events: VecDeque::new(), violations: Violations::new(), is_atomic };
        for (index, event) in events.enumerate() {
            let event: &Event = event.borrow();
            match is_inline.then(|| job.schema.check(event, &mut allowance)).flatten() {
                Some(result) => job.violations.extend(result.err().map(|error| (index, error))),
                None => {
                    is_inline = false;
                    // Omit the headers, because decoded they take far more memory than the publish has reserved.
                    let Event { key, data, r#type, datacontenttype, .. } = event.clone();
                    job.events.push_back((index, Event { key, data, r#type, datacontenttype, ..Event::default() }));
                }
            }
            if job.is_decided() {
                break;
            }
        }
        if job.events.is_empty() {
            return Validation::Done { violations: job.violations, steps: INLINE_STEPS - allowance };
        }
        Validation::Pending(self.clone().run_on_threads(job).boxed())
    }

    async fn run_on_threads(self, mut job: Job) -> Violations {
        while !job.events.is_empty() && !job.is_decided() {
            let permit = self.inner.schemas.threads.clone().acquire_owned().await;
            let turn = move || {
                // The thread holds the permit, because it runs on if the client leaves.
                let _permit = permit;
                job.run_turn()
            };
            job = self.inner.host.run_blocking(turn).await;
        }
        job.violations
    }
}

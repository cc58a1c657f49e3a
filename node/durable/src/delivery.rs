//! Works on one request from a queue, until its call has ended or is postponed.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::policy::{CallTarget, route_matches};
use weft_cluster_registry::registry::{CALL_QUEUE_GROUP, SWITCHED_MESSAGE, call_queue_topic, names};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::durable::{self, AttemptOutcome, BLOCKED_QUEUE_PREFIX, CLAIM_LEASE, DeliveryStep};
use weft_cluster_routing::route::{self, Availability, RoutedCall, Subsets};
use weft_common::Backoff;
use weft_proto::internal::v1::{CallWhole, KeyedCallRecord};
use weft_proto::v1::{CallState, Error, GroupSettings, HeaderRoute};

use crate::attempt::{AttemptReport, AttemptRules, requested_pause};
use crate::call_id::CallId;
use crate::claim::KeyClaim;
use crate::pacing::{CallTurn, QueuePacer};
use crate::plan::CallPlan;
use crate::report::public_response;
use crate::request::BufferedCall;
use crate::store::{POLL_BACKOFF, RecordChange, STORE_TIMEOUT, StoredRecord};
use crate::{DurableCalls, is_switching};

/// The pauses before a consumer joins again, and before a call that did not run is tried again.
pub(crate) const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(5));
/// The number of tries after which a call that keeps waiting is logged.
const WARN_AFTER_TRIES: u32 = 10;
/// The longest pause that an instance can request.
const REQUESTED_PAUSE_MAX: Duration = Duration::from_secs(300);

/// What the consumer does with a request.
pub(crate) enum Settlement {
    Ack,
    /// Returns it to the queue for this long. Only the later calls of its key wait for it.
    Postpone(Duration),
}

/// The result of one step.
enum Progress {
    Ended,
    /// The next step follows after this pause.
    Continue(Duration),
    /// The call has to wait for at least `pause`.
    Blocked {
        reason: String,
        pause: Duration,
    },
}

/// What a worker has seen of a call's record.
#[derive(Default)]
struct RecordWatch {
    offset: u64,
    unchanged_since: Option<Instant>,
    polls: u32,
}

impl RecordWatch {
    /// Returns whether a record has not changed for as long as a claim lasts. That is measured on this node's clock alone, because
    /// giving up on a running call lets the next call of its key start.
    fn is_abandoned(&mut self, stored: &StoredRecord) -> bool {
        if std::mem::replace(&mut self.offset, stored.offset) != stored.offset {
            self.unchanged_since = None;
        }
        self.unchanged_since.get_or_insert_with(Instant::now).elapsed() >= CLAIM_LEASE
    }
}

/// A request that this node's consumer holds.
pub(crate) struct QueuedDelivery {
    pub(crate) durable: DurableCalls,
    pub(crate) pacer: Arc<QueuePacer>,
    pub(crate) id: CallId,
    pub(crate) call: BufferedCall,
    /// Stops the work, but not a call that has started.
    pub(crate) stop: CancellationToken,
}

impl QueuedDelivery {
    /// Returns `None` if the work is stopped. `tries` counts the earlier deliveries.
    pub(crate) async fn run(&self, mut tries: u32) -> Option<Settlement> {
        let mut watch = RecordWatch::default();
        while !self.stop.is_cancelled() {
            let pause = match self.step(&mut watch).await {
                Ok(Progress::Ended) => {
                    // Calls that were never blocked are no evidence about those that are.
                    if tries > 0 {
                        self.report_recovery();
                    }
                    return Some(Settlement::Ack);
                }
                Ok(Progress::Continue(pause)) => pause,
                Ok(Progress::Blocked { reason, pause }) => {
                    self.report_stall(&reason);
                    if tries == WARN_AFTER_TRIES {
                        let key = &self.id.key;
                        tracing::warn!(
                            namespace = key.namespace,
                            service = key.service,
                            reason,
                            "a queued call is still waiting"
                        );
                    }
                    let pause = pause.max(self.durable.next_pause(BACKOFF, &mut tries));
                    // With a limit on deliveries, the group would dead-letter a call for waiting.
                    if self.group_settings(&self.durable.view()).is_none_or(|it| it.max_deliveries() == 0) {
                        return Some(Settlement::Postpone(pause));
                    }
                    pause
                }
                Err(failure) => {
                    self.report_stall(&failure.message);
                    self.durable.next_pause(BACKOFF, &mut tries)
                }
            };
            self.stop.run_until_cancelled(sleep(pause)).await;
        }
        None
    }

    /// Advances the call by one state.
    ///
    /// # Errors
    /// Its record is unavailable.
    async fn step(&self, watch: &mut RecordWatch) -> Result<Progress, Error> {
        let QueuedDelivery { durable: calls, id: CallId { key, secret }, .. } = self;
        let host = &calls.0.parts.host;
        let Some(read) = calls.read(key).await? else { return Ok(Progress::Ended) };
        let abandoned = watch.is_abandoned(&read).then(|| read.record.clone());
        let next_step = |record: Option<&KeyedCallRecord>| {
            durable::on_delivery(
                record,
                secret,
                self.call.options.idempotent,
                record == abandoned.as_ref(),
                host.wall(),
            )
        };
        let turn = match next_step(Some(&read.record)) {
            DeliveryStep::Claim if is_switching(&calls.view()) => {
                return Ok(Progress::Blocked { reason: SWITCHED_MESSAGE.to_owned(), pause: Duration::ZERO });
            }
            DeliveryStep::Claim => {
                if let Some(failure) = self.empty_subset() {
                    return Ok(Progress::Blocked {
                        reason: failure.message,
                        pause: self.pacer.retry_delay(Duration::ZERO),
                    });
                }
                self.stop.run_until_cancelled(self.wait_for_turn()).await.flatten()
            }
            _ => None,
        };

        let _open = calls.0.open.subscribe();
        let since = Instant::now();
        let id = host.random_id();
        let mut is_replaced = false;
        let mut decide = |record: Option<&KeyedCallRecord>| match next_step(record) {
            DeliveryStep::Claim if turn.is_some() => {
                RecordChange::put(record.map(|record| durable::claimed(record, id, host.wall())))
            }
            DeliveryStep::Replace(record) => {
                is_replaced = true;
                RecordChange::Put(self.kept_for_redrive(*record).into())
            }
            DeliveryStep::Ack => RecordChange::put(record.and_then(|record| self.with_missing_request(record))),
            DeliveryStep::Claim | DeliveryStep::Wait => RecordChange::Keep,
        };
        // A claim whose commit is unconfirmed must not be left behind, or the call would count as lost.
        let stored = calls.update(key, Some(read), since + 6 * STORE_TIMEOUT, &mut decide).await?;

        let Some(stored) = stored.filter(|it| durable::submission_of(&it.record, secret).is_some()) else {
            return Ok(Progress::Ended);
        };
        if durable::is_final(stored.record.state()) {
            if is_replaced {
                calls.0.metrics.count_queued(stored.record.state());
            }
            return Ok(Progress::Ended);
        }
        if !durable::is_claimed_by(&stored.record, id) {
            return Ok(Progress::Continue(calls.next_pause(POLL_BACKOFF, &mut watch.polls)));
        }
        self.make_call(KeyClaim { key, stored, since }, turn).await
    }

    /// Waits until the call may start. While the whole queue has to wait, returns `None` now and then, because the call may have ended.
    async fn wait_for_turn(&self) -> Option<CallTurn<'_>> {
        let mut views = self.durable.0.view.clone();
        let is_paused = |view: &ClusterView| self.group_settings(view).is_some_and(GroupSettings::paused);
        let is_open = |view: &Arc<ClusterView>| {
            let service = view.registry.service(&self.id.key.namespace, &self.id.key.service);
            !is_paused(view) && service.is_some_and(|service| route::callable(view, service).next().is_some())
        };
        let view = self.durable.view();
        if !is_open(&view) {
            if !is_paused(&view) {
                self.report_stall("the service has no healthy instance");
            }
            timeout(BACKOFF.max, async { views.wait_for(is_open).await.ok().map(drop) }).await.ok()??;
            self.report_recovery();
        }

        let turn = self.pacer.turn(Duration::from_micros(self.call.head.timeout_us)).await;
        let view = self.durable.view();
        (is_open(&view) && !is_switching(&view) && self.empty_subset().is_none()).then_some(turn)
    }

    /// Returns the mesh's error if the service has instances, but none for this call. In the mesh, the call would wait for one while it
    /// holds a turn.
    fn empty_subset(&self) -> Option<Error> {
        let view = self.durable.view();
        let call = &self.call;
        let service = view.registry.service(&self.id.key.namespace, &self.id.key.service)?;
        route::callable(&view, service).next()?;

        let path = if self.id.key.service.starts_with(names::HTTP) { call.path() } else { "" };
        let policy =
            service.call_policy(&CallTarget { service: &call.options.service, method: &call.options.method, path });
        let matches = |route: &HeaderRoute| call.header_values(&route.header).any(|value| route_matches(route, value));
        let routed = RoutedCall {
            policy,
            turn: 0,
            key: call.options.key,
            matches: &matches,
            availability: &|_| Availability::Available,
        };
        Subsets::new(&view, service, route::callable(&view, service).map(Arc::as_ref)).eligible(&routed).err()
    }

    async fn make_call(&self, claim: KeyClaim<'_>, turn: Option<CallTurn<'_>>) -> Result<Progress, Error> {
        let QueuedDelivery { durable: calls, call, .. } = self;
        let id = claim.stored.record.claim;
        let since = claim.since;
        let plan = CallPlan::new(&calls.view(), &call.spec(), call.path()).ok().flatten();
        let rules = AttemptRules {
            not_run_statuses: plan
                .as_ref()
                .map_or(&call.options.not_run_statuses, |plan| &plan.settings.not_run_statuses),
            attempts_max: Some(durable::attempts_left(&claim.stored.record)),
        };
        let settle = |claim: &KeyedCallRecord, report: &AttemptReport| {
            let now = calls.0.parts.host.wall();
            let next =
                durable::after_queued_attempt(claim, &report.outcome, report.failed_runs, call.options.idempotent, now);
            Some(self.kept_for_redrive(next))
        };
        let (outcome, recorded) = calls.call_under(claim, call, rules, turn, &settle).await;

        let state = recorded?.filter(|stored| stored.record.claim == id).map(|stored| stored.record.state());
        let (reason, pause) = match (state, outcome) {
            (Some(state), _) if durable::is_final(state) => {
                calls.0.metrics.count_queued(state);
                return Ok(Progress::Ended);
            }
            (Some(CallState::Queued), AttemptOutcome::NotSent(failure) | AttemptOutcome::Unknown(failure)) => {
                (failure.message, Duration::from_millis(failure.retry_after_ms.into()).min(BACKOFF.max))
            }
            (Some(CallState::Queued), AttemptOutcome::NotRun(response)) => {
                let status = public_response(&self.id.key.service, &response).status;
                (format!("the instances respond with status {status}"), self.pause_after(&response))
            }
            _ => return Ok(Progress::Continue(Duration::ZERO)),
        };
        Ok(Progress::Blocked { reason, pause: pause.max(self.pacer.retry_delay(since.elapsed())) })
    }

    fn pause_after(&self, response: &CallWhole) -> Duration {
        let now = SystemTime::UNIX_EPOCH + Duration::from_millis(self.durable.0.parts.host.wall().0.unsigned_abs());
        requested_pause(response, now).unwrap_or_default().min(REQUESTED_PAUSE_MAX)
    }

    fn kept_for_redrive(&self, record: KeyedCallRecord) -> KeyedCallRecord {
        if durable::has_failed(&record) {
            return durable::with_request(record, self.call.to_stored());
        }
        record
    }

    /// A client that reads a call can record its expiry, but only the queue has its request.
    fn with_missing_request(&self, record: &KeyedCallRecord) -> Option<KeyedCallRecord> {
        if record.request.is_some() || durable::submission_of(record, &self.id.secret).is_none() {
            return None;
        }
        Some(self.kept_for_redrive(record.clone())).filter(|record| record.request.is_some())
    }

    fn group_settings<'v>(&self, view: &'v ClusterView) -> Option<&'v GroupSettings> {
        let topic = view.registry.topic(&self.id.key.namespace, &call_queue_topic(&self.id.key.service))?;
        view.registry.group(TopicId(topic.id), CALL_QUEUE_GROUP)?.settings.as_ref()
    }

    fn report_stall(&self, reason: &str) {
        self.durable.0.metrics.postponed.inc();
        self.durable.0.parts.forward.stall_tracker().failed(&self.stall_subject(), reason);
    }

    fn report_recovery(&self) {
        self.durable.0.parts.forward.stall_tracker().recovered(&self.stall_subject());
    }

    fn stall_subject(&self) -> String {
        format!("{BLOCKED_QUEUE_PREFIX}{}/{}", self.id.key.namespace, self.id.key.service)
    }
}

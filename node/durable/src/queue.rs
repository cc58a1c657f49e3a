//! Submits, reads and cancels queued calls.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::access;
use weft_cluster_registry::policy::CallTarget;
use weft_cluster_registry::registry::{call_queue_topic, names, queue_ttl_ms};
use weft_cluster_routing::durable;
use weft_cluster_routing::route;
use weft_host::BoxFuture;
use weft_mesh::{BodySource, CallError, CallSpec, Head, Http1Pool, HttpRequest};
use weft_proto::internal::v1::{CallHeader, CallProtocol, CallSubmission, KeyedCallRecord, QueuedRequest, StoredCall};
use weft_proto::v1::{CallState, Error, ErrorCode, Event, PublishRequest};

use crate::DurableCalls;
use crate::call_id::{CallId, SECRET_BYTES};
use crate::headers::{self, IDEMPOTENCY_KEY, PREFER};
use crate::plan::CallPlan;
use crate::report::CallReport;
use crate::request::{BufferedCall, stored_header};
use crate::store::{self, POLL_BACKOFF, RecordChange, RecordKey, STORE_TIMEOUT, StoredRecord};

/// The longest time that a request waits for a call to end.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The header whose value orders queued calls.
pub(crate) const ORDER_KEY: &str = "weft-key";

impl DurableCalls {
    /// Queues a request that the HTTP proxy has received.
    ///
    /// # Errors
    /// As for [`DurableCalls::submit`].
    pub async fn submit_proxied(
        &self,
        plan: &CallPlan,
        call: &CallSpec<'_>,
        head: &HttpRequest,
        body: impl BodySource<Http1Pool>,
    ) -> Result<CallReport, CallError> {
        self.0.parts.http.admit(call, head.path())?;
        let call = self.read_call::<Http1Pool>(call, head, body).await?;
        self.enqueue(plan, call).await.map_err(CallError::of_outcome)
    }

    /// Stores the call's record and then its request. A retry of the submission completes whichever step is missing.
    pub(crate) async fn enqueue(&self, plan: &CallPlan, mut call: BufferedCall) -> Result<CallReport, Error> {
        let host = &self.0.parts.host;
        let key = match headers::idempotency_key(call.header_values(IDEMPOTENCY_KEY))? {
            Some(key) => key,
            None => {
                let key = format!("{:016x}{:016x}", host.random_id(), host.random_id());
                call.head.headers.push(CallHeader { name: IDEMPOTENCY_KEY.into(), value: key.clone().into() });
                key
            }
        };
        let lookup = self.look_up(plan, &call, &key).await?;
        let new = self.queued_record(plan, &call, lookup.new.clone());
        let secret = new.submission.as_ref().map(|it| it.secret.clone()).unwrap_or_default();
        let is_own = |record: &KeyedCallRecord| durable::submission_of(record, &secret).is_some();
        let mut decide = |record: Option<&KeyedCallRecord>| {
            let is_free = record.map_or(lookup.moved.is_none(), |it| !is_own(it) && lookup.digests.may_replace(it));
            RecordChange::put(is_free.then(|| new.clone()))
        };
        let until = Instant::now() + STORE_TIMEOUT;
        let stored = self.update(&lookup.key, lookup.moved.clone(), until, &mut decide).await;
        let stored = stored.map_err(store::unavailable)?.ok_or_else(durable::in_progress)?;
        let record = &stored.record;
        if !is_own(record) {
            lookup.digests.check(record)?;
        }
        let Some(submission) = &record.submission else {
            let message =
                "this idempotency key belongs to a call that was not queued; repeat that call to get its response";
            return Err(error(ErrorCode::IdempotencyKeyReused, message));
        };

        let id = CallId { key: lookup.key.clone(), secret: submission.secret.clone() };
        if record.state() == CallState::Queued {
            self.confirm_unique(&lookup, is_own(record).then_some(&stored)).await?;
            self.publish_request(&id, to_queued(plan, call), until).await?;
        }
        if is_own(record) {
            self.0.metrics.count_queued(CallState::Queued);
        }
        Ok(CallReport::new(&id, stored.record))
    }

    fn queued_record(&self, plan: &CallPlan, call: &BufferedCall, new: KeyedCallRecord) -> KeyedCallRecord {
        let host = &self.0.parts.host;
        let now_ms = host.wall().0;
        let mut secret = [0; SECRET_BYTES];
        host.entropy(&mut secret);
        let submission = CallSubmission {
            secret: Bytes::copy_from_slice(&secret),
            principal: call.caller.principal.to_string(),
            service: call.options.service.clone(),
            method: call.options.method.clone(),
            path: if call.head.protocol() == CallProtocol::Http { call.path().to_owned() } else { String::new() },
            submitted_ms: now_ms,
            expires_ms: now_ms + i64::from(queue_ttl_ms(&plan.settings)),
            attempts: 0,
        };
        KeyedCallRecord { state: CallState::Queued.into(), written_ms: now_ms, submission: Some(submission), ..new }
    }

    pub(crate) async fn publish_request(&self, id: &CallId, call: StoredCall, until: Instant) -> Result<(), Error> {
        let order = stored_header(&call, ORDER_KEY).map(route::key_hash).or(call.key);
        let request = QueuedRequest { digest: id.key.digest.clone(), secret: id.secret.clone(), call: Some(call) };
        let event = Event {
            key: order.map(|hash| format!("{hash:016x}").into()).unwrap_or_default(),
            data: request.encode_to_vec().into(),
            ..Event::default()
        };
        let topic = call_queue_topic(&id.key.service);
        let request =
            PublishRequest { topic, namespace: id.key.namespace.clone(), events: vec![event], ..Default::default() };

        let mut may_be_stored = false;
        let mut tries = 0;
        loop {
            let Err(failure) = self.publish(request.clone()).await else { return Ok(()) };
            may_be_stored |= matches!(failure.code(), ErrorCode::OutcomeUnknown | ErrorCode::Deadline);
            if store::is_transient(&failure) && Instant::now() < until {
                self.pause(POLL_BACKOFF, &mut tries).await;
            } else if may_be_stored {
                let message = "the call may or may not be queued; submit it again with the same idempotency key";
                return Err(error(ErrorCode::OutcomeUnknown, format!("{message}: {}", failure.message)));
            } else {
                return Err(failure);
            }
        }
    }

    /// Returns a queued call, after waiting up to `wait` for it to end.
    ///
    /// # Errors
    /// `NOT_FOUND` if the call is unknown or belongs to another principal.
    pub fn get<'a>(
        &'a self,
        caller: &'a Caller,
        id: &'a str,
        wait: Duration,
    ) -> BoxFuture<'a, Result<CallReport, Error>> {
        Box::pin(async move {
            let until = Instant::now() + wait.min(WAIT_MAX);
            loop {
                // The worker may not reach the call for a long time, so readers record the expiry.
                let (report, key, offset) = self.change_own(caller, id, durable::expired).await?;
                let left = until.saturating_duration_since(Instant::now());
                if durable::is_final(report.call.state()) || left.is_zero() || self.0.parts.draining.is_cancelled() {
                    return Ok(report);
                }
                self.await_change(&key, offset, left).await;
            }
        })
    }

    /// Cancels a queued call that has not started.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if it is too late, and the errors of [`DurableCalls::get`].
    pub fn cancel<'a>(&'a self, caller: &'a Caller, id: &'a str) -> BoxFuture<'a, Result<CallReport, Error>> {
        Box::pin(async move {
            let (report, ..) = self.change_own(caller, id, durable::cancelled).await?;
            let reason = match report.call.state() {
                CallState::Cancelled => return Ok(report),
                CallState::Queued | CallState::Running => "it has already started",
                _ => "it has already ended",
            };
            Err(error(ErrorCode::FailedPrecondition, format!("the call cannot be cancelled: {reason}")))
        })
    }

    /// Reads a call of `caller`, and replaces its record if `change` returns another. Also returns the record's key and offset.
    async fn change_own(
        &self,
        caller: &Caller,
        id: &str,
        change: fn(&KeyedCallRecord, Millis) -> Option<KeyedCallRecord>,
    ) -> Result<(CallReport, RecordKey, u64), Error> {
        let not_found = || {
            let message = format!(
                "there is no queued call {}: it belongs to another caller, or ended longer ago than the idempotency window",
                names::shown(id)
            );
            error(ErrorCode::NotFound, message)
        };
        let view = self.view();
        access::check_metadata(&view, caller, access::MetadataScope::OwnCalls)?;
        let id = CallId::parse(id).ok_or_else(not_found)?;
        let until = Instant::now() + STORE_TIMEOUT;
        let stored = match self.read_until(&id.key, until).await {
            Err(failure) if failure.code() == ErrorCode::UnknownTopic => return Err(not_found()),
            read => read.map_err(store::unavailable)?,
        };
        let submission = stored.as_ref().and_then(|stored| durable::submission_of(&stored.record, &id.secret));
        let submission = submission.filter(|it| it.principal == *caller.principal).ok_or_else(not_found)?;
        let target = CallTarget { service: &submission.service, method: &submission.method, path: &submission.path };
        access::check_call(&view, caller, &id.key.namespace, &id.key.service, &target)?;

        let is_this_call = |record: &KeyedCallRecord| durable::submission_of(record, &id.secret).is_some();
        let mut is_changed = false;
        let mut decide = |record: Option<&KeyedCallRecord>| {
            let next = record.filter(|it| is_this_call(it)).and_then(|it| change(it, self.0.parts.host.wall()));
            is_changed |= next.is_some();
            RecordChange::put(next)
        };
        let stored = self.update(&id.key, stored, until, &mut decide).await?;
        let StoredRecord { record, offset } = stored.filter(|it| is_this_call(&it.record)).ok_or_else(not_found)?;
        if is_changed && matches!(record.state(), CallState::Cancelled | CallState::Expired) {
            self.0.metrics.count_queued(record.state());
        }
        Ok((CallReport::new(&id, record), id.key, offset))
    }
}

/// Fixes the settings with which a queued call is made.
fn to_queued(plan: &CallPlan, mut call: BufferedCall) -> StoredCall {
    call.head.timeout_us = plan.client_timeout.unwrap_or(plan.service_timeout).as_micros() as u64;
    call.options.namespace.clone_from(&plan.namespace);
    call.options.idempotent = plan.may_repeat(&call);
    for header in call.head.headers.iter_mut().filter(|header| header.name == PREFER) {
        header.value = headers::other_preferences(&String::from_utf8_lossy(&header.value)).into();
    }
    call.head.headers.retain(|header| header.name != PREFER || !header.value.is_empty());
    call.options.not_run_statuses.clone_from(&plan.settings.not_run_statuses);
    call.to_stored()
}

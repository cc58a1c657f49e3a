//! Calls with an idempotency key, whose client waits for the response.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_cluster_base::errors::error;
use weft_cluster_registry::registry::SWITCHED_MESSAGE;
use weft_cluster_routing::durable::{self, AttemptOutcome, DuplicateStep};
use weft_mesh::{BodyPart, BodySource, CallClient, CallError, CallProxy, CallSpec, Fields, Head, Protocol};
use weft_proto::internal::v1::{CallHeader, CallWhole, KeyedCallRecord};
use weft_proto::v1::{Error, ErrorCode};

use crate::attempt::{AttemptReport, AttemptRules};
use crate::claim::KeyClaim;
use crate::headers::{self, IDEMPOTENCY_KEY, REPLAYED};
use crate::plan::CallPlan;
use crate::request::BufferedCall;
use crate::store::{self, POLL_BACKOFF, RecordChange, STORE_TIMEOUT};
use crate::{DurableCalls, is_switching};

/// How long a retry waits for the earlier call with its key.
const DUPLICATE_WAIT: Duration = Duration::from_secs(5);

impl DurableCalls {
    /// Proxies a call like [`CallProxy::proxy`], but starts it at most once per idempotency key if its method has a window.
    /// Dropping the future does not cancel such a call.
    ///
    /// # Errors
    /// Also `CALL_IN_PROGRESS`, `IDEMPOTENCY_KEY_REUSED`, `NOT_READY` during a planned switch, and the errors of the topic that
    /// holds the keys.
    pub async fn proxy<P: Protocol>(
        &self,
        calls: &CallProxy<P>,
        call: &CallSpec<'_>,
        head: &P::Request,
        body: impl BodySource<P>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        let plan = if head.header(IDEMPOTENCY_KEY).is_some() { self.plan(call, head.path()).await? } else { None };
        let Some(plan) = plan else { return Box::pin(calls.proxy(call, head, body, client)).await };
        calls.admit(call, head.path())?;
        let key = headers::idempotency_key(head.header_values(IDEMPOTENCY_KEY))?.unwrap_or_default();
        let response = self.spawn_keyed(plan, self.read_call::<P>(call, head, body).await?, key);
        let stopped = || error(ErrorCode::OutcomeUnknown, "the node stopped during the call");
        let response = tokio::select! {
            biased;
            response = response => response.unwrap_or_else(|_| Err(stopped())),
            Err(gone) = client.due() => return Err(gone),
        };
        match response {
            Ok(response) => send_response::<P>(response, client).await,
            Err(failure) => Err(CallError::of_outcome(failure)),
        }
    }

    fn spawn_keyed(
        &self,
        plan: CallPlan,
        mut call: BufferedCall,
        key: String,
    ) -> oneshot::Receiver<Result<CallWhole, Error>> {
        // A client that times out will retry for the response, so its deadline must not cut the call short.
        call.head.timeout_us = plan.service_timeout.max(plan.client_timeout.unwrap_or_default()).as_micros() as u64;
        let (respond, response) = oneshot::channel();
        let durable = self.clone();
        let open = self.0.open.subscribe();
        self.0.parts.tasks.spawn("keyed call", async move {
            let _open = open;
            let result = durable.call_once(&plan, &call, &key, &respond).await;
            durable.0.metrics.count_keyed(result.as_ref().map(|(_, is_replay)| *is_replay));
            let marked = result.map(|(mut response, is_replay)| {
                if is_replay {
                    response.headers.retain(|header| header.name != REPLAYED);
                    response.headers.push(CallHeader { name: REPLAYED.into(), value: "true".into() });
                }
                response
            });
            // The client may have left.
            let _ = respond.send(marked);
        });
        response
    }

    /// Returns the key's response, and whether an earlier request produced it.
    async fn call_once(
        &self,
        plan: &CallPlan,
        call: &BufferedCall,
        key: &str,
        respond: &oneshot::Sender<Result<CallWhole, Error>>,
    ) -> Result<(CallWhole, bool), Error> {
        let host = &self.0.parts.host;
        let lookup = self.look_up(plan, call, key).await?;
        let key = &lookup.key;
        let is_idempotent = plan.may_repeat(call);
        let id = host.random_id();
        let wait_until = Instant::now() + DUPLICATE_WAIT;
        let mut known = lookup.moved.clone();
        let mut before = None;
        let mut polls = 0;
        let claim = loop {
            let since = Instant::now();
            let mut decide = |record: Option<&KeyedCallRecord>| {
                let now = host.wall();
                let is_taken = |record: &KeyedCallRecord| {
                    durable::is_claimed_by(record, id)
                        || durable::on_duplicate(record, &lookup.digests, is_idempotent, now) != DuplicateStep::Repeat
                };
                if record.map_or(lookup.moved.is_some(), is_taken) {
                    return RecordChange::Keep;
                }
                before = record.cloned();
                RecordChange::Put(durable::claimed(&lookup.new, id, now).into())
            };
            let is_read_only = is_switching(&self.view());
            let stored = match is_read_only {
                true => self.read_until(key, since + STORE_TIMEOUT).await,
                false => self.update(key, known, since + STORE_TIMEOUT, &mut decide).await,
            };
            let Some(stored) = stored.map_err(store::unavailable)? else {
                return Err(if is_read_only { switching() } else { durable::in_progress() });
            };
            if durable::is_claimed_by(&stored.record, id) {
                break KeyClaim { key, stored, since };
            }
            match durable::on_duplicate(&stored.record, &lookup.digests, is_idempotent, host.wall()) {
                DuplicateStep::Replay(response) => return Ok((response.clone(), true)),
                DuplicateStep::Reject(failure) => return Err(failure),
                DuplicateStep::Repeat if is_read_only => return Err(switching()),
                _ if Instant::now() >= wait_until || respond.is_closed() => return Err(durable::in_progress()),
                DuplicateStep::Wait => self.await_change(key, stored.offset, wait_until - Instant::now()).await,
                DuplicateStep::Repeat => self.pause(POLL_BACKOFF, &mut polls).await,
            }
            known = self.read_until(key, wait_until).await.map_err(store::unavailable)?;
        };

        self.confirm_unique(&lookup, before.is_none().then_some(&claim.stored)).await?;

        self.0.parts.grpc.refund(&call.spec());
        let settle = |claim: &KeyedCallRecord, report: &AttemptReport| {
            durable::after_attempt(claim, before.as_ref(), &report.outcome, host.wall())
        };
        // An idempotent call keeps its deadline and its hedging, because a timeout does not use up its key.
        let rules = AttemptRules {
            not_run_statuses: &plan.settings.not_run_statuses,
            attempts_max: (!is_idempotent).then_some(1),
        };
        let (outcome, recorded) = self.call_under(claim, call, rules, None, &settle).await;
        let record = recorded.ok().flatten().map(|stored| stored.record).unwrap_or_default();
        // If an idempotent call was repeated meanwhile, the response that was stored is the one that counts.
        let is_own = record.claim == id
            || (is_idempotent && lookup.digests.check(&record).is_ok() && !lookup.digests.may_replace(&record));
        let stored = record.response.filter(|_| is_own);
        match (stored, outcome) {
            (Some(response), _) => Ok((response, record.claim != id)),
            (None, AttemptOutcome::NotRun(response)) => Ok((response, false)),
            (None, AttemptOutcome::NotSent(failure) | AttemptOutcome::Unknown(failure)) => Err(failure),
            (None, AttemptOutcome::Response(_)) => {
                Err(error(ErrorCode::OutcomeUnknown, "the call has run, but its response could not be stored"))
            }
        }
    }
}

fn switching() -> Error {
    error(ErrorCode::NotReady, SWITCHED_MESSAGE)
}

/// Sends a stored response to a client.
///
/// # Errors
/// The client has left, or the response does not belong to its protocol.
pub async fn send_response<P: Protocol>(response: CallWhole, client: &mut impl CallClient<P>) -> Result<(), CallError> {
    let CallWhole { status, headers, trailers, data } = response;
    let unreadable = |reason| error(ErrorCode::Internal, format!("the stored response is invalid: {reason}"));
    let head = P::Response::read(Fields { status, headers, ..Fields::default() }).map_err(unreadable)?;
    let has_trailers = !trailers.is_empty();
    let trailers = P::Trailers::read(Fields { headers: trailers, ..Fields::default() }).map_err(unreadable)?;
    client.head(head, data.is_empty() && !has_trailers).await?;
    if !data.is_empty() {
        client.put(BodyPart::Data(data, !has_trailers)).await?;
    }
    if has_trailers {
        client.put(BodyPart::Trailers(trailers)).await?;
    }
    Ok(())
}

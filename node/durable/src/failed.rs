//! Lists and redrives the queued calls that have failed or expired, or whose outcome is unknown.

use std::time::Duration;

use prost::Message;
use tokio::time::Instant;
use weft_broker::sessions::polled::{SessionFrames, SubscriptionOpener};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::registry::{call_keys_topic, names};
use weft_cluster_routing::{durable, route};
use weft_host::BoxFuture;
use weft_proto::internal::v1::KeyedCallRecord;
use weft_proto::v1::subscribe_response::Frame;
use weft_proto::v1::{
    CallState, Error, ErrorCode, FailedCall, ListFailedCallsRequest, ListFailedCallsResponse, Permission,
    RedriveCallRequest, StartAt, StoredEvent, SubscribeOpen,
};

use crate::DurableCalls;
use crate::call_id::CallId;
use crate::headers::IDEMPOTENCY_KEY;
use crate::report::CallReport;
use crate::request::stored_header;
use crate::store::{self, RecordChange, RecordKey, STORE_TIMEOUT};

/// A page ends after this many calls, after this long, or with its partition.
const PAGE_CALLS_MAX: usize = 50;
const PAGE_TIME_MAX: Duration = Duration::from_secs(1);

impl DurableCalls {
    /// Returns one page of a service's failed, expired and unknown calls.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, `UNKNOWN_SERVICE`, or `FAILED_PRECONDITION` if the service has no queue.
    pub fn list_failed<'a>(
        &'a self,
        caller: &'a Caller,
        request: &'a ListFailedCallsRequest,
    ) -> BoxFuture<'a, Result<ListFailedCallsResponse, Error>> {
        Box::pin(async move {
            let namespace = names::namespace_or_default(&request.namespace);
            self.check_administrator(caller, "list failed calls", namespace, &request.service)?;
            let view = self.view();
            let service = match view.registry.service(namespace, &request.service) {
                Some(service) => service,
                None => route::service(&view, namespace, &request.service)?,
            };
            let service = &service.record().name;
            let topic = view.registry.topic(namespace, &call_keys_topic(service));
            let topic =
                topic.ok_or_else(|| error(ErrorCode::FailedPrecondition, format!("service {service} has no queue")))?;
            let position = parse_page_token(&request.page_token).filter(|(partition, _)| *partition < topic.partitions);
            let (partition, offset) = position.ok_or_else(|| {
                error(ErrorCode::InvalidArgument, "page_token is invalid: use the previous page's next_page_token")
            })?;

            let mut page = match self.read_page(namespace, service, partition, offset).await {
                Err(failure) if failure.code() == ErrorCode::OffsetTrimmed => {
                    self.read_page(namespace, service, partition, 0).await?
                }
                page => page?,
            };
            if page.next_page_token.is_empty() && partition + 1 < topic.partitions {
                page.next_page_token = format!("{}-0", partition + 1);
            }
            Ok(page)
        })
    }

    async fn read_page(
        &self,
        namespace: &str,
        service: &str,
        partition: u32,
        offset: u64,
    ) -> Result<ListFailedCallsResponse, Error> {
        let parts = &self.0.parts;
        let opener = SubscriptionOpener { sessions: parts.sessions.clone(), tasks: parts.tasks.clone() };
        let open = SubscribeOpen {
            topic: call_keys_topic(service),
            namespace: namespace.to_owned(),
            start: if offset == 0 { StartAt::Earliest } else { StartAt::Offset }.into(),
            partition: Some(partition),
            offset,
            until_end: true,
            plain: true,
            ..SubscribeOpen::default()
        };
        let (mut frames, _) = SessionFrames::open(&opener, parts.caller.clone(), open).await?;

        let began = Instant::now();
        let mut page = ListFailedCallsResponse::default();
        loop {
            let events = match frames.next().await? {
                Frame::Events(frame) => frame.events,
                Frame::End(_) => return Ok(page),
                _ => continue,
            };
            for event in events {
                let next_offset = event.offset + 1;
                page.calls.extend(self.failed_call(namespace, service, event).await?);
                if page.calls.len() >= PAGE_CALLS_MAX || began.elapsed() >= PAGE_TIME_MAX {
                    page.next_page_token = format!("{partition}-{next_offset}");
                    return Ok(page);
                }
            }
        }
    }

    /// Returns the failed call that an event records, unless the event has been replaced or has expired.
    async fn failed_call(
        &self,
        namespace: &str,
        service: &str,
        stored: StoredEvent,
    ) -> Result<Option<FailedCall>, Error> {
        let event = stored.event.unwrap_or_default();
        let Some(record) = KeyedCallRecord::decode(event.data).ok().filter(durable::has_failed) else {
            return Ok(None);
        };
        let key = RecordKey { namespace: namespace.to_owned(), service: service.to_owned(), digest: event.key };
        if self.read(&key).await?.is_none_or(|current| current.offset != stored.offset) {
            return Ok(None);
        }

        let submission = record.submission.clone().unwrap_or_default();
        let idempotency_key = record.request.as_ref().and_then(|request| stored_header(request, IDEMPOTENCY_KEY));
        let idempotency_key = String::from_utf8_lossy(idempotency_key.unwrap_or_default()).into_owned();
        let report =
            CallReport::new(&CallId { key, secret: submission.secret }, KeyedCallRecord { response: None, ..record });
        Ok(Some(FailedCall {
            call: Some(report.call),
            principal: submission.principal,
            path: submission.path,
            idempotency_key,
        }))
    }

    /// Queues a failed, expired or unknown call again. A retry completes a redrive that was interrupted.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, `NOT_FOUND`, or `FAILED_PRECONDITION` if the call is in another state or its request was not kept.
    pub fn redrive<'a>(
        &'a self,
        caller: &'a Caller,
        request: &'a RedriveCallRequest,
    ) -> BoxFuture<'a, Result<CallReport, Error>> {
        Box::pin(async move {
            let parts = &self.0.parts;
            let not_found =
                || error(ErrorCode::NotFound, format!("there is no queued call {}", names::shown(&request.id)));
            let id = CallId::parse(&request.id).ok_or_else(not_found)?;
            let RecordKey { namespace, service, .. } = &id.key;
            self.check_administrator(caller, "redrive call", namespace, service)?;

            let redrive = if request.request_id == 0 { parts.host.random_id() } else { request.request_id };
            let is_this_call = |record: &KeyedCallRecord| durable::submission_of(record, &id.secret).is_some();
            let mut decide = |record: Option<&KeyedCallRecord>| {
                let record = record.filter(|record| is_this_call(record));
                RecordChange::put(record.and_then(|record| durable::redriven(record, redrive, parts.host.wall())))
            };
            let until = Instant::now() + STORE_TIMEOUT;
            let stored = match self.read_until(&id.key, until).await {
                Err(failure) if failure.code() == ErrorCode::UnknownTopic => None,
                read => read.map_err(store::unavailable)?,
            };
            let stored = self.update(&id.key, stored, until, &mut decide).await?;
            let record = stored.map(|stored| stored.record).filter(is_this_call).ok_or_else(not_found)?;

            match &record.request {
                Some(call) if record.state() == CallState::Queued => {
                    parts.audit.record(caller, "redrive call", || format!("service {namespace}/{service}"), None);
                    self.publish_request(&id, call.clone(), until).await?;
                }
                _ if record.redrive == redrive => {}
                _ => {
                    let reason = if durable::has_failed(&record) {
                        "its request was too large to keep, or has not left the queue yet"
                    } else {
                        "it has not failed"
                    };
                    return Err(error(ErrorCode::FailedPrecondition, format!("the call cannot be redriven: {reason}")));
                }
            }
            Ok(CallReport::new(&id, record))
        })
    }

    /// These operations concern the calls of all callers, so they need the same permission as their topic.
    pub(crate) fn check_administrator(
        &self,
        caller: &Caller,
        action: &str,
        namespace: &str,
        service: &str,
    ) -> Result<(), Error> {
        let topic = call_keys_topic(service);
        let checked = access::check(&self.view(), caller, Permission::Admin, Resource::Topic(namespace, &topic));
        if let Err(denial) = &checked {
            self.0.parts.audit.record(caller, action, || format!("service {}", names::shown(service)), Some(denial));
        } else {
            self.0.parts.audit.ledger().record(&self.view(), caller, Permission::Admin, Resource::Cluster);
        }
        checked
    }
}

/// Returns the partition and the offset at which a page begins.
fn parse_page_token(token: &str) -> Option<(u32, u64)> {
    if token.is_empty() {
        return Some((0, 0));
    }
    let (partition, offset) = token.split_once('-')?;
    Some((partition.parse().ok()?, offset.parse().ok()?))
}

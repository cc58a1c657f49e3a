//! Checks, encodes and records the calls of a Thrift session. The frontend relays their bytes.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use tokio::io::AsyncWriteExt;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::policy::ResponseStatus;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route::RetryPlan;
use weft_host::Io;
use weft_net::endpoint::thrift;
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{Error, ErrorCode, ThriftInstance};
use weft_telemetry::GaugeGuard;
use weft_thrift_wire::MessageDecoder;

use super::{ThriftPool, ThriftRequest, exchange};
use crate::CallProxy;
use crate::balance::balancer::BalancerPool;
use crate::balance::instance_stats::SessionLoad;
use crate::call::CallSpec;
use crate::call::body::ReplayableRequest;
use crate::call::failure::CallError;
use crate::call::protocol::Head;
use crate::call::trusted::TrustedHeaders;
use crate::call::upload::UploadProgress;
use crate::call::verdict::ResponseProgress;
use crate::proxy::attempt::{AttemptContext, AttemptStart, AttemptState};
use crate::proxy::buffered::{Body, ResponseBuffer};
use crate::proxy::outcome::{CallRecord, SuspendedRecord};
use crate::stats::AwaitedResponse;

/// One client's connection to an instance.
pub struct ThriftSession {
    pub(super) calls: CallProxy<ThriftPool>,
    /// The service as it was when the session began. The session outlives the deregistration of its instance and of that service.
    pub(super) first_rotation: Arc<BalancerPool>,
    pub(super) instance: Arc<InstanceRecord>,
    pub(super) pool: Arc<ThriftPool>,
    pub(super) format: Arc<ThriftInstance>,
    pub(super) _held: (SessionLoad, OwnedSemaphorePermit, GaugeGuard),
}

/// An admitted call. It holds its place under the concurrency limits until it is passed to [`ThriftSession::finish`].
pub struct SessionCall {
    rotation: Arc<BalancerPool>,
    instance: InstanceId,
    record: SuspendedRecord,
    sent: Instant,
    awaited: Option<AwaitedResponse>,
    _open: GaugeGuard,
}

impl SessionCall {
    /// Returns when the call was admitted.
    pub fn sent(&self) -> Instant {
        self.sent
    }
}

impl ThriftSession {
    /// Returns a decoder for the instance's responses.
    pub fn decoder(&self) -> MessageDecoder {
        MessageDecoder::new(thrift::transport(&self.format), self.pool.limits())
    }

    /// Applies roles, quotas, limits and fault injection to a call. Returns it with its message in the instance's format.
    ///
    /// # Errors
    /// The call is rejected, and has been recorded.
    pub async fn begin(
        &self,
        call: &CallSpec<'_>,
        head: &ThriftRequest,
        arguments: &Bytes,
        seqid: i32,
    ) -> Result<(SessionCall, Vec<u8>), CallError> {
        let router = &*self.calls.router;
        let span = router.span(call);
        let traced = span.as_ref().and_then(|span| head.traced(span.trace()));
        let mut record = CallRecord::new(router, call, head.path(), span);
        let encoded = self.admit(head, &mut record).await.and_then(|(rotation, instance)| {
            let anonymous = rotation.service.is_external().then(Caller::anonymous);
            let trusted = TrustedHeaders::of(anonymous.as_ref().unwrap_or(&call.caller));
            let head = traced.as_ref().unwrap_or(head);
            Ok((rotation, instance, exchange::message(&self.pool, &self.format, head, trusted, arguments, seqid)?))
        });

        match encoded {
            Ok((rotation, instance, message)) => {
                let sent = if rotation.service.record().policies.is_empty() { record.began } else { Instant::now() };
                let _open = GaugeGuard::new(router.shared.metrics.open.clone());
                let member = rotation.members.iter().find(|member| member.id() == instance);
                let awaited = member.map(|member| member.stats.meter.responses.begin());
                Ok((SessionCall { rotation, instance, record: record.suspend(), sent, awaited, _open }, message))
            }
            Err(failure) => {
                record.finish(Some(&Err(failure.clone())));
                Err(failure)
            }
        }
    }

    async fn admit(
        &self,
        head: &ThriftRequest,
        record: &mut CallRecord<'_>,
    ) -> Result<(Arc<BalancerPool>, InstanceId), CallError> {
        let router = &*self.calls.router;
        let CallRecord { call, path, began, .. } = *record;
        router.check_hops(call)?;
        router.check_quota(call, path, began)?;
        let view = router.view.borrow().clone();
        if view.enforces_access {
            router.authorize(&view, call, path)?;
        }

        let (rotation, instance) = self.destination(&view, call)?;
        record.count_once(&rotation);
        router.check_reach(call, rotation.service.record(), Some(&self.instance))?;
        if !rotation.service.record().policies.is_empty() {
            let mut request = ReplayableRequest::new(head, call.deadline, Body(None));
            Box::pin(self.calls.apply_policies(&rotation, &mut request, &mut ResponseBuffer::new(), record)).await?;
        }
        Ok((rotation, instance))
    }

    /// Returns the call's service and its instance at the session's server, which can serve several multiplexed services.
    fn destination(
        &self,
        view: &Arc<ClusterView>,
        call: &CallSpec<'_>,
    ) -> Result<(Arc<BalancerPool>, InstanceId), Error> {
        let own = &self.instance;
        let own_id = InstanceId(own.id);
        let rotation = match self.calls.router.balancer_pools.get(view, call.namespace, call.service) {
            Ok(rotation) => rotation,
            Err(_) if call.service == own.service => return Ok((self.first_rotation.clone(), own_id)),
            Err(unknown) => return Err(unknown),
        };
        let service = rotation.service.record();
        if service.namespace == own.namespace {
            if service.name == own.service {
                return Ok((rotation, own_id));
            }
            if let Some(instance) = rotation.service.instance_at(&own.address) {
                return Ok((rotation, instance));
            }
        }
        Err(self.foreign_service_error(call.service))
    }

    /// Returns the error for a call to a service that the session's server does not serve.
    pub fn foreign_service_error(&self, service: &str) -> Error {
        let InstanceRecord { service: own, address, .. } = &*self.instance;
        let message = format!(
            "this connection has a session with {own} at {address}, which is not an instance of {service}: use another connection"
        );
        error(ErrorCode::FailedPrecondition, message)
    }

    /// Returns whether a running call can lose its permission.
    pub fn enforces_access(&self) -> bool {
        self.calls.router.view.borrow().enforces_access
    }

    /// Checks that a running call is still permitted.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
    pub fn authorize(&self, call: &CallSpec<'_>, head: &ThriftRequest) -> Result<(), Error> {
        let router = &self.calls.router;
        // `finish` counts the denial.
        if self.enforces_access() { router.authorize(&router.view.borrow(), call, head.path()) } else { Ok(()) }
    }

    /// Records the end of a call. `call` and `head` are those that it began with.
    pub fn finish(
        &self,
        call: &CallSpec<'_>,
        head: &ThriftRequest,
        running: SessionCall,
        outcome: Result<ResponseStatus, CallError>,
    ) {
        let router = &*self.calls.router;
        let SessionCall { rotation, instance, record, sent, awaited, .. } = running;
        let response = match outcome {
            Ok(status) => {
                let now = Instant::now();
                if let Some(awaited) = awaited {
                    awaited.arrived(now - sent);
                }
                ResponseProgress { began: Some(now), upload_idle: now - sent, status: Some(status), timed_out: false }
            }
            Err(_) => ResponseProgress::default(),
        };
        let result = outcome.map(drop);
        let state = AttemptState { instance: Some(instance), response };

        let upload = UploadProgress::new(sent);
        let plan = RetryPlan::new(None, false, 1);
        let context =
            AttemptContext::<ThriftPool> { router, rotation: &rotation, call, head, upload: &upload, plan, turn: 0 };
        context.record(AttemptStart { choice: None, may_retry: false, number: 1, at: sent }, state, Some(&result));
        CallRecord::resume(router, call, head.path(), record, state).finish(Some(&result));
    }

    /// Closes the session's connection to the instance. Many short sessions do not exhaust the ports.
    pub fn close(&self, mut server: Box<dyn Io>) {
        weft_net::endpoint::skip_time_wait(&mut server);
        if self.pool.endpoint.tls {
            // Sends TLS's closing alert, unless the server has stopped reading.
            let _ = server.shutdown().now_or_never();
        }
    }

    /// Reports that the connection ended with calls in flight, so that the instance is health-checked immediately.
    pub fn report_failure(&self, reason: &str) {
        self.pool.failed(&format!("{}: {reason}", self.pool.endpoint));
    }
}

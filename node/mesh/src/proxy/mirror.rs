//! Sends copies of idempotent calls to a mirror subset, and discards their responses.
//!
//! A copy starts after the real call's first attempt and runs in its own task, so it cannot delay or fail that call. It is
//! never retried, and is dropped if there is no capacity for it.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::policy::ResponseStatus;
use weft_cluster_routing::route;
use weft_proto::internal::v1::CallHeader;
use weft_proto::v1::CallResult;
use weft_telemetry::GaugeGuard;

use super::buffered::Body;
use crate::CallProxy;
use crate::balance::balancer::{BalancerPool, Member};
use crate::call::CallSpec;
use crate::call::body::{BodyPart, BodySink, BodySource, CallClient, ReplayableRequest};
use crate::call::failure::CallError;
use crate::call::protocol::{CLIENT_HEADER, Fields, Head, Protocol};
use crate::checks::authorization::is_reflection;

/// Maximum number of copies in flight on one node. Each holds a request of at most 64 KiB.
pub(crate) const MIRRORS_MAX: usize = 256;
/// An instance with this many calls in flight gets no copy, so that a stalled mirror leaves capacity for those of other services.
const INSTANCE_IN_FLIGHT_MAX: u32 = 64;
/// The deadline of a copy.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(10);
/// The header that marks a copy.
const MIRROR_HEADER: &str = "weft-mirror";

impl BalancerPool {
    /// Returns whether call number `turn` is copied. A copy runs the call twice, so only idempotent calls qualify (P8).
    #[inline]
    pub(crate) fn mirrors(&self, call: &CallSpec<'_>, path: &str, turn: u64) -> bool {
        !self.subsets.is_unrestricted()
            && self.subsets.mirror(&call.policy(&self.service, path), turn).is_some()
            && !call.once
            && (call.idempotent || self.service.is_idempotent(call.service, call.method))
            && !is_reflection(call, path)
    }

    /// Chooses the member for a copy, by the service's load-balancing policy.
    fn choose_mirror(&self, call: &CallSpec<'_>, path: &str, turn: u64, roll: u64) -> Option<usize> {
        let indexes = self.subsets.mirror(&call.policy(&self.service, path), turn)?;
        let candidate = |position: usize| {
            let member = &self.members[indexes[position]];
            let candidate = member.stats.candidate(true, member.instance.weight, member.hash, 0);
            route::Candidate { open: candidate.in_flight < INSTANCE_IN_FLIGHT_MAX, ..candidate }
        };
        let position = route::choose(self.service.record().balance(), call.key, indexes.len(), candidate, turn, roll)?;
        candidate(position).open.then(|| indexes[position])
    }
}

impl<P: Protocol> CallProxy<P> {
    /// Starts a copy of a call whose attempt has ended, and rewinds `request`.
    pub(crate) fn mirror(
        &self,
        rotation: &Arc<BalancerPool>,
        call: &CallSpec<'_>,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        turn: u64,
    ) {
        let mut body = None;
        if request.is_replayable() {
            request.rewind();
            body = request.take_whole();
        }
        if body.and_then(|body| self.spawn_copy(rotation, call, request.head(), turn, &body)).is_none() {
            self.metrics().traffic.mirrors_dropped.inc();
        }
    }

    fn spawn_copy(
        &self,
        rotation: &Arc<BalancerPool>,
        call: &CallSpec<'_>,
        head: &P::Request,
        turn: u64,
        body: &[Bytes],
    ) -> Option<()> {
        let permit = self.router.mirror_permits.clone().try_acquire_owned().ok()?;
        let index = rotation.choose_mirror(call, head.path(), turn, self.router.random())?;
        if !self.router.may_reach(call, rotation.service.record(), &rotation.members[index].instance) {
            return None;
        }
        let head = marked_copy(head)?;
        // Copied, because the parts can keep large read buffers alive.
        let body = Bytes::from(body.concat());
        let proxy = self.clone();
        let rotation = rotation.clone();
        let caller = call.caller.clone();
        self.router.shared.tasks.spawn("call mirror", async move {
            let _permit = permit;
            proxy.send_copy(&rotation.members[index], &caller, &head, body).await;
        });
        Some(())
    }

    async fn send_copy(&self, member: &Member, caller: &Caller, head: &P::Request, body: Bytes) {
        let metrics = &self.metrics().traffic;
        metrics.mirrored.inc();
        let _open = GaugeGuard::new(&metrics.mirrors_open);
        let _in_flight = member.stats.enter();
        let began = Instant::now();
        let deadline = began + MIRROR_TIMEOUT;
        let mut request = ReplayableRequest::new(head, Some(deadline), Body(Some(body)));
        let mut client = DiscardingClient { request: head, responded: None, status: None };
        let attempt = Box::pin(async {
            request.gather()?;
            self.send_to(member, caller, &mut request, &mut client).await
        });
        let is_complete = matches!(timeout_at(deadline, attempt).await, Ok(Ok(())));

        let succeeded = is_complete && !client.status.is_some_and(ResponseStatus::is_failure);
        let result = if succeeded { CallResult::Success } else { CallResult::Failure };
        member.stats.meter.record(result, client.responded.unwrap_or_else(Instant::now) - began);
    }
}

/// Returns a copy of a request with the mirror header, or `None` for a protocol upgrade, which needs a client.
fn marked_copy<H: Head>(head: &H) -> Option<H> {
    if head.header("upgrade").is_some() {
        return None;
    }
    let Fields { path, authority, status, headers } = head.fields();
    // The calls of one Thrift connection run in order, so the client's next call could wait for a copy that names it.
    let omitted = [MIRROR_HEADER.as_bytes(), CLIENT_HEADER.as_bytes()];
    let headers = headers.filter(|(name, _)| !omitted.contains(name)).chain([(MIRROR_HEADER.as_bytes(), &b"true"[..])]);
    let headers = headers
        .map(|(name, value)| CallHeader { name: Bytes::copy_from_slice(name), value: Bytes::copy_from_slice(value) })
        .collect();
    H::read(Fields { path: path.to_owned(), authority: authority.to_owned(), status, headers }).ok()
}

/// The client of a copy. It keeps only the status, for the instance's statistics.
struct DiscardingClient<'a, P: Protocol> {
    request: &'a P::Request,
    responded: Option<Instant>,
    status: Option<ResponseStatus>,
}

impl<P: Protocol> BodySink<P> for DiscardingClient<'_, P> {
    async fn put(&mut self, part: BodyPart<P>) -> Result<(), CallError> {
        self.status = match part {
            BodyPart::Data(data, _) => self.status.or_else(|| self.request.status_in_response(&data)),
            BodyPart::Trailers(trailers) => trailers.response_status().or(self.status),
            BodyPart::End => self.status,
        };
        Ok(())
    }

    async fn due(&mut self) -> Result<(), CallError> {
        pending().await
    }
}

impl<P: Protocol> CallClient<P> for DiscardingClient<'_, P> {
    async fn head(&mut self, head: P::Response, _end: bool) -> Result<(), CallError> {
        self.responded = Some(Instant::now());
        self.status = head.response_status();
        Ok(())
    }

    fn is_answered(&self) -> bool {
        self.responded.is_some()
    }
}

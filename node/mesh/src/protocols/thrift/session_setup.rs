//! Selects the instance for a Thrift session, and connects to it from the client's node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::Instant;
use weft_cluster_registry::policy::Outcome;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route::RetryPlan;
use weft_host::{BoxFuture, Io, capacity};
use weft_net::endpoint::thrift;
use weft_proto::v1::{ErrorCode, ThriftInstance};
use weft_telemetry::GaugeGuard;
use weft_thrift_wire::Transport;

use super::{ThriftPool, ThriftRequest, ThriftSession};
use crate::CallProxy;
use crate::balance::balancer::{BalancerPool, Member};
use crate::balance::direct::{is_host_scoped, shares_host};
use crate::balance::selection::Alternatives;
use crate::call::CallSpec;
use crate::call::failure::CallError;
use crate::call::protocol::Head;
use crate::call::upload::UploadProgress;
use crate::pool::concurrency::stream_permit;
use crate::pool::host_watch::WatchedConnection;
use crate::proxy::attempt::{AttemptContext, AttemptStart, AttemptState};
use crate::proxy::buffered::ResponseBuffer;
use crate::proxy::instance_wait::InstanceWait;
use crate::proxy::outcome::CallRecord;

/// A session and its connection to the instance, or `None` if the instance's calls must be pooled.
type Opened = Option<(ThriftSession, Box<dyn Io>)>;

/// Returns false for HTTP servers, which keep no state on a connection and may close it after any response.
pub(super) fn can_carry_session(format: &ThriftInstance) -> bool {
    thrift::transport(format) != Transport::Http
}

impl CallProxy<ThriftPool> {
    /// Returns whether a service's clients get sessions, or this node does not know the service yet.
    pub fn may_use_sessions(&self, namespace: &str, service: &str) -> bool {
        let view = self.router.view.borrow().clone();
        self.router.balancer_pools.get(&view, namespace, service).ok().is_none_or(|rotation| rotation.uses_sessions)
    }

    /// Opens a session for a client's first call, without sending that call. Returns `None` if the service has no sessions, or
    /// the instance uses HTTP.
    ///
    /// # Errors
    /// Fails if the call is denied, or no instance can be reached. The call is then recorded as failed.
    pub fn open_session<'a>(
        &'a self,
        call: &'a CallSpec<'a>,
        head: &'a ThriftRequest,
    ) -> BoxFuture<'a, Result<Opened, CallError>> {
        Box::pin(async move {
            let mut record = CallRecord::new(&self.router, call, head.path(), None);
            let mut last_rotation = None;
            let opened = self.connect_to_any(head, &mut record, &mut last_rotation).await;
            match &opened {
                // The call is recorded when the session sends it.
                Ok(_) => drop(record.suspend()),
                Err(failure) => {
                    if let Some(rotation) = last_rotation {
                        record.count_once(&rotation);
                    }
                    record.finish(Some(&Err(failure.clone())));
                }
            }
            opened
        })
    }

    /// Tries instances until one accepts a connection.
    async fn connect_to_any(
        &self,
        head: &ThriftRequest,
        record: &mut CallRecord<'_>,
        last_rotation: &mut Option<Arc<BalancerPool>>,
    ) -> Result<Opened, CallError> {
        let router = &*self.router;
        let call = record.call;
        router.check_hops(call)?;
        let upload = UploadProgress::new(record.began);
        let mut wait = InstanceWait::default();
        let mut session_number = None;
        loop {
            let view = router.view.borrow().clone();
            if view.enforces_access {
                router.authorize(&view, call, head.path())?;
            }
            let rotation = match router.balancer_pools.get(&view, call.namespace, call.service) {
                Ok(rotation) if rotation.uses_sessions => rotation,
                Ok(_) => return Ok(None),
                Err(unknown) => {
                    let mut client = ResponseBuffer::<ThriftPool>::new();
                    router.wait_for_instance(&view, call, &mut wait, unknown, &mut client).await?;
                    continue;
                }
            };
            *last_rotation = Some(rotation.clone());
            let turn = *session_number.get_or_insert_with(|| rotation.state.sessions.fetch_add(1, Ordering::Relaxed));
            let plan = RetryPlan::new(None, false, router.shared.config.attempts_max);
            let context =
                AttemptContext::<ThriftPool> { router, rotation: &rotation, call, head, upload: &upload, plan, turn };

            let history = &mut record.history;
            let now = Instant::now();
            let choice = match context.selection(&history.tried, now).choose(router.random()) {
                Ok(choice) => choice,
                Err(no_instance) => {
                    let mut client = ResponseBuffer::<ThriftPool>::new();
                    router.wait_for_instance(&view, call, &mut wait, no_instance, &mut client).await?;
                    continue;
                }
            };
            router.note_choice(call, &rotation, choice, router.micros(now));
            let member = &rotation.members[choice.index];
            history.attempts += 1;
            history.last = AttemptState { instance: Some(member.id()), ..AttemptState::default() };

            let failure = match self.connect(&view, &rotation, member, head).await {
                Ok(opened) => {
                    if choice.is_probe {
                        rotation.state.ejections.finish_probe(&rotation, member, Outcome::Success, router.now_us());
                    }
                    return Ok(opened);
                }
                Err(failure) => failure,
            };
            let start = AttemptStart { choice: Some(choice), may_retry: false, number: history.attempts, at: now };
            context.record(start, history.last, Some(&Err(failure.clone())));
            history.mark_tried(Some(member.id()));
            if context.selection(&history.tried, Instant::now()).alternatives() == Alternatives::None {
                return Err(failure);
            }
        }
    }

    async fn connect(
        &self,
        view: &ClusterView,
        rotation: &Arc<BalancerPool>,
        member: &Member,
        head: &ThriftRequest,
    ) -> Result<Opened, CallError> {
        let shared = &self.router.shared;
        // Counted at once, so that clients that connect together are spread over the instances.
        let load = member.stats.enter_session();
        if member.instance.thrift.as_ref().is_some_and(|format| !can_carry_session(format)) {
            return Ok(None);
        }
        let pool = self.pool(&member.instance);
        if member.home != view.me && !shares_host(view, &member.instance) {
            let mut addresses = shared.dialer.look_up(&pool.endpoint).await;
            addresses.extend(pool.endpoint.address.parse::<std::net::SocketAddr>());
            if addresses.iter().any(is_host_scoped) {
                let message = format!(
                    "{} is local to the host of node {}, but a session connects from the client's node: register an address \
                     that all nodes reach, or a stateless server with the metadata thrift-connections=pooled",
                    pool.endpoint,
                    view.name_of(member.home)
                );
                return Err(CallError::refused(ErrorCode::FailedPrecondition, message));
            }
        }

        let format = pool.format(head).await?;
        if !can_carry_session(&format) {
            return Ok(None);
        }
        let permit = stream_permit(shared).ok_or_else(|| {
            let message = "sessions and streams use three quarters of calls.connections_total_max".to_owned();
            capacity::overloaded("calls.connections_total_max", shared.config.connections_total_max.into(), message)
        })?;
        let io = WatchedConnection::new(pool.dial(&format).await?, self.router.view.clone(), member.id());

        let session = ThriftSession {
            calls: self.clone(),
            first_rotation: rotation.clone(),
            instance: member.instance.clone(),
            pool,
            format,
            _held: (load, permit, GaugeGuard::new(shared.metrics.connections_open.clone())),
        };
        Ok(Some((session, Box::new(io))))
    }
}

//! Supervises direct connections that are already open: those that tables or another node have admitted, and those that a server's agent reports.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use weft_auth::is_refusal;
use weft_cluster_base::caller::{ANONYMOUS, Caller, Claims, Credential};
use weft_cluster_base::ids::{InstanceId, Millis};
use weft_cluster_registry::access;
use weft_cluster_registry::registry::names::{self, shown};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::call_stats::CallerTicket;
use weft_host::BoxFuture;
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{CallResult, Error, ErrorCode};
use weft_telemetry::GaugeGuard;
use weft_tunnel::messages::{AgentInstance, CallerIdentity, GrantRequest};

use super::{TcpCaller, connect_call, dialling, find_instance};
use crate::balance::instance_stats::SessionLoad;
use crate::balance::overload::Admission;
use crate::call::CallSpec;
use crate::call::failure::CallError;
use crate::checks::authorization::allowed_and_recorded;
use crate::protocols::http1::Http1Pool;
use crate::proxy::outcome::OK;
use crate::stats::{FinishedCall, ServiceMeter};
use crate::{CallProxy, CallRouter};

const RENEWAL_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Counts a connection in the limits, the load balancing and the statistics, without counting another call.
struct AdoptedConnection {
    meter: Arc<ServiceMeter>,
    ticket: Option<CallerTicket>,
    _held: (Option<Admission>, Option<SessionLoad>, GaugeGuard),
}

impl Drop for AdoptedConnection {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            self.meter.release(ticket);
        }
    }
}

impl CallProxy<Http1Pool> {
    /// Counts a connection that the agents' tables have admitted, and the permission that it has used.
    pub fn count_tcp(&self, caller: &Caller, target: &AgentInstance) {
        let router = &self.router;
        let view = router.view.borrow().clone();
        let call = connect_call(dialling(caller.clone(), target), &target.namespace, &target.service);
        let Ok(rotation) = router.balancer_pools.get(&view, call.namespace, call.service) else { return };
        if allowed_and_recorded(&view, &call, "", router.audit.ledger()).is_err() {
            return;
        }

        let member = rotation.members.iter().find(|member| member.instance.address == target.address);
        let finished = FinishedCall {
            caller,
            caller_name: call.client_name(),
            namespace: call.namespace,
            service: call.service,
            method: call.method,
            path: "",
            instance: member.map(|member| member.id()),
            attempts: 1,
            result: CallResult::Success,
            code: OK,
            status: None,
            error: None,
            latency: Duration::ZERO,
        };
        let meter = &rotation.state.meter;
        rotation.state.calls_metric.inc();
        meter.record(meter.begin(caller, finished.caller_name), &finished);
        if let Some(member) = member {
            member.stats.meter.record(finished.result, finished.latency);
            meter.tap(&finished);
        }
    }

    /// Takes over an open connection of `client`. Resolves when it is no longer permitted. The server's agent receives the client's
    /// credential, unless it `is_known` there.
    pub fn adopt_tcp<'a>(
        &'a self,
        client: &'a TcpCaller,
        target: &'a AgentInstance,
        is_known: bool,
    ) -> BoxFuture<'a, Error> {
        Box::pin(async move {
            let call = connect_call(dialling(client.caller.clone(), target), &target.namespace, &target.service);
            let adopted = async {
                let _adopted = self.router.adopt(&call, target);
                self.renew(client, target, is_known).await
            };
            let denial = tokio::select! {
                biased;
                denial = self.router.revoked(&call, target) => denial,
                never = adopted => match never {},
            };
            self.router.audit.record(
                &call.caller,
                "call",
                || format!("service {}", shown(call.service)),
                Some(&denial),
            );
            denial
        })
    }

    /// Resolves when the caller that a server's agent has reported may no longer reach it.
    pub fn watch_tcp<'a>(&'a self, caller: &'a CallerIdentity, target: &'a AgentInstance) -> BoxFuture<'a, Error> {
        Box::pin(async move {
            let call = connect_call(dialling(caller_of(caller), target), &target.namespace, &target.service);
            self.router.revoked(&call, target).await
        })
    }

    /// Tells the instance's agent the caller's current credential, and again whenever the instance is registered anew.
    async fn renew(&self, client: &TcpCaller, target: &AgentInstance, is_known: bool) -> std::convert::Infallible {
        let mut renewed = find_instance(&self.view(), target).filter(|_| is_known).map(|it| InstanceId(it.id));
        loop {
            let instance = self.router.await_registration(target, renewed).await;
            let renewal = GrantRequest {
                caller: Some(client.identity(&self.view())),
                caller_id: weft_tunnel::caller_id(&client.agent_id).into(),
                is_renewal: true,
                instance: Some(target.clone()),
                ..GrantRequest::default()
            };
            let pool = self.pool(&instance);
            match &pool.grants {
                Some(grants) if grants.request(&pool, &renewal).await.is_err() => sleep(RENEWAL_RETRY_INTERVAL).await,
                _ => renewed = Some(InstanceId(instance.id)),
            }
        }
    }
}

impl CallRouter {
    fn adopt(&self, call: &CallSpec<'_>, target: &AgentInstance) -> Option<AdoptedConnection> {
        let view = self.view.borrow().clone();
        let rotation = self.balancer_pools.get(&view, call.namespace, call.service).ok()?;
        call.caller.via.count_for(call.namespace, u64::MAX);

        let admission = rotation.limits.as_ref().map(|limits| limits.adopt(&rotation.service, call));
        let member = rotation.members.iter().find(|member| member.instance.address == target.address);
        let load = member.map(|member| member.stats.enter_session());
        let meter = rotation.state.meter.clone();
        let ticket = Some(meter.begin(&call.caller, call.client_name()));
        Some(AdoptedConnection {
            meter,
            ticket,
            _held: (admission, load, GaugeGuard::new(self.shared.metrics.open.clone())),
        })
    }

    /// Resolves when roles or network rules deny the call. A missing service or instance does not end it.
    async fn revoked(&self, call: &CallSpec<'_>, target: &AgentInstance) -> Error {
        tokio::select! {
            biased;
            denial = self.denied_by_roles(call) => denial,
            denial = self.denied_by_network(call, target) => denial,
        }
    }

    async fn denied_by_roles(&self, call: &CallSpec<'_>) -> Error {
        if !self.view.borrow().enforces_access {
            return pending().await;
        }
        let mut views = self.view.clone();
        loop {
            let view = views.borrow_and_update().clone();
            if let Err(denial) = access::check_call(&view, &call.caller, call.namespace, call.service, &call.target(""))
                && is_refusal(&denial)
                && !may_be_open(&view, call, &denial)
            {
                return denial;
            }
            drop(view);
            if views.changed().await.is_err() {
                return pending().await;
            }
        }
    }

    async fn denied_by_network(&self, call: &CallSpec<'_>, target: &AgentInstance) -> Error {
        if self.network_rules(call).is_some() {
            let instance = self.await_registration(target, None).await;
            let service = self.view.borrow().registry.service(call.namespace, call.service).cloned();
            if let Some(service) = service
                && let CallError::Failed(failed) = self.excluded(call, service.record(), &instance).await
            {
                return failed.error;
            }
        }
        pending().await
    }

    /// Waits until `target` is registered with another ID than `except`.
    async fn await_registration(&self, target: &AgentInstance, except: Option<InstanceId>) -> Arc<InstanceRecord> {
        let mut views = self.view.clone();
        loop {
            let found = find_instance(&views.borrow_and_update(), target).cloned();
            if let Some(instance) = found.filter(|instance| Some(InstanceId(instance.id)) != except) {
                return instance;
            }
            if views.changed().await.is_err() {
                return pending().await;
            }
        }
    }
}

/// Returns whether a pod's connection may need no role. The registry lacks the pods that have started without a majority.
fn may_be_open(view: &ClusterView, call: &CallSpec<'_>, denial: &Error) -> bool {
    let address = call.caller.dialled_instance.as_deref().unwrap_or_default();
    denial.code() == ErrorCode::PermissionDenied
        && access::bound_pod(&call.caller).is_some()
        && names::pod_port_of(call.service).is_some()
        && view.registry.pod_agents_at(call.namespace, address).next().is_none()
}

/// The inverse of [`TcpCaller::identity`]. The result serves only to check permissions, never to act.
fn caller_of(identity: &CallerIdentity) -> Caller {
    let credential = if identity.principal == ANONYMOUS {
        Credential::None
    } else if identity.token_id.is_empty() {
        Credential::Claims(Arc::new(Claims {
            groups: identity.groups.clone(),
            until: Millis(if identity.until_ms == 0 { i64::MAX } else { identity.until_ms }),
            pod: (!identity.pod.is_empty()).then(|| identity.pod.as_str().into()),
            ..Claims::default()
        }))
    } else {
        Credential::Token(identity.token_id.as_str().into())
    };
    Caller {
        remote: identity.address.parse().ok(),
        has_agent: true,
        ..Caller::authenticated(&identity.principal, credential)
    }
}

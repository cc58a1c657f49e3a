//! Connects agents' control connections to the mesh.

use std::future::pending;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use weft_api::error;
use weft_cluster_agent::is_server;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::access;
use weft_cluster_registry::registry::names;
use weft_cluster_routing::route::accepts_grants;
use weft_host::BoxFuture;
use weft_listener::{CapturedAddresses, ControlAgent, ControlBackend, DirectConnection, TunnelRejection};
use weft_mesh::{TcpCaller, TcpConnection, TcpPath};
use weft_proto::v1::{Error, ErrorCode};
use weft_tunnel::TunnelRequest;
use weft_tunnel::messages::{AgentInstance, Bypass, CallerIdentity, NodeMessage, PodAgent, Supervise, TableVersion};

use super::agent_feed::is_current;
use super::destinations;
use super::tunnels::MeshTunnels;

impl MeshTunnels {
    pub(super) fn tcp_caller(&self, agent: &ControlAgent, caller: Caller) -> TcpCaller {
        let time_left = agent.certificate_expires_at.map(|at| at - Instant::now());
        let certificate_expiry =
            time_left.map(|left| Millis(self.host.wall().0.saturating_add(left.as_millis() as i64)));
        TcpCaller { caller, agent_id: agent.request.agent_id.clone(), certificate_expiry, dialled_ip: None }
    }

    /// An outdated registry could deny a valid caller.
    async fn await_current(&self) {
        if self.view.clone().wait_for(|view| is_current(view)).await.is_err() {
            pending().await
        }
    }
}

impl ControlBackend for MeshTunnels {
    fn check_current(&self, accepts_isolated: Option<TableVersion>) -> Result<(), Error> {
        let view = self.view.borrow();
        if is_current(&view) || accepts_isolated.is_some_and(|version| self.feed.has_last_known_rules(&view, version)) {
            return Ok(());
        }
        Err(error(ErrorCode::NotReady, "this node has not caught up with its cluster"))
    }

    fn send_table<'a>(&'a self, agent: &'a ControlAgent, outgoing: &'a mpsc::Sender<NodeMessage>) -> BoxFuture<'a, ()> {
        Box::pin(self.follow_table(agent, outgoing))
    }

    fn count(&self, caller: &Caller, to: &AgentInstance) {
        if to.service.starts_with(names::TCP) {
            self.calls.count_tcp(caller, to);
        }
    }

    fn identity(&self, caller: &Caller) -> Vec<String> {
        access::identity(&self.view.borrow(), caller)
    }

    fn open_direct<'a>(
        &'a self,
        agent: &'a ControlAgent,
        caller: Caller,
        request: &'a TunnelRequest,
    ) -> BoxFuture<'a, Result<Option<DirectConnection>, TunnelRejection>> {
        Box::pin(async move {
            let found = self.find_destination(&caller, request).await?;
            if !found.is_tcp() || !found.candidates(&self.view.borrow()).all(accepts_grants) {
                return Ok(None);
            }

            let dialled_ip = found.other_ip(request);
            let dialled_instance = found.instance.clone().or_else(|| found.affine_pod(&self.view.borrow(), request));
            let caller = Caller { dialled_instance, ..caller };
            let caller = TcpCaller { dialled_ip, ..self.tcp_caller(agent, caller) };
            let connected = self.calls.connect_tcp(caller, found.service, true).await;
            let TcpConnection { path, ended } = connected.map_err(TunnelRejection::of_tcp_service)?;
            let TcpPath::Direct(route, open) = path else { unreachable!("a direct path was requested") };
            Ok(Some(DirectConnection { route, open, ended }))
        })
    }

    fn probe<'a>(&'a self, caller: &'a Caller, request: &'a TunnelRequest) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let view = self.view.borrow().clone();
            let found = destinations::find(&view, &self.addresses, caller, request).await?;
            let found = found.ok_or_else(|| error(ErrorCode::UnknownService, "no service has this address"))?;
            found.check_up(&view, caller)?;
            if !found.is_tcp() {
                return Ok(());
            }
            let caller = Caller { dialled_instance: found.instance.clone(), ..caller.clone() };
            self.calls.check_tcp(&view, caller, &found.service, found.candidates(&view))
        })
    }

    fn adopt<'a>(&'a self, agent: &'a ControlAgent, caller: Caller, open: &'a Supervise) -> BoxFuture<'a, Error> {
        Box::pin(async move {
            let to = &open.instance.clone().unwrap_or_default();
            if !to.service.starts_with(names::TCP) {
                return error(ErrorCode::PermissionDenied, "only TCP services have direct connections");
            }
            self.await_current().await;
            self.calls.adopt_tcp(&self.tcp_caller(agent, caller), to, open.has_current_identity).await
        })
    }

    fn watch<'a>(
        &'a self,
        agent: &'a ControlAgent,
        caller: &'a CallerIdentity,
        to: &'a AgentInstance,
    ) -> BoxFuture<'a, Error> {
        Box::pin(async move {
            // Only a service's servers may learn who can call it.
            let mut views = self.view.clone();
            if views.wait_for(|view| is_current(view) && is_server(view, &agent.caller, to)).await.is_err() {
                return pending().await;
            }
            self.calls.watch_tcp(caller, to).await
        })
    }

    fn announce<'a>(&'a self, caller: &'a Caller, agent: PodAgent) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(self.announcements.record(caller, agent))
    }

    fn captured_addresses(&self) -> watch::Receiver<Option<CapturedAddresses>> {
        self.feed.captured()
    }

    fn record_bypasses(&self, agent: &ControlAgent, bypasses: Vec<Bypass>) {
        let namespace = names::namespace_or_default(&agent.request.namespace);
        self.calls.stats().record_bypasses(&agent.caller, namespace, bypasses);
    }
}

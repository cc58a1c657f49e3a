//! Watches the callers that have direct connections: whether their hosts are alive, and whether they are still permitted.
//!
//! A caller's agent closes its connections when a node tells it to. The server's agent asks as well, because the other one may be cut
//! off from the nodes, or not obey.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use weft_sdk::ErrorCode;
use weft_tunnel::messages::{AgentInstance, CallerIdentity, GrantRequest};

use super::grants::Peer;
use super::workload::WorkloadPort;
use crate::AgentTasks;
use crate::control::ControlConnection;
use crate::heartbeats::{HostWatch, Silence};
use crate::weak_map::WeakMap;

/// A caller whose connections all end sooner is not reported to a node.
const WATCH_AFTER: Duration = Duration::from_secs(1);
/// How long an invalid credential may await its renewal. After an outage, the two agents reach the nodes at different times.
const RENEWAL_WAIT: Duration = Duration::from_secs(10);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

/// A caller's agent, the service, and the caller's principal and groups.
type PermissionKey = (Vec<u8>, String, String, Vec<String>);

pub(super) struct Callers {
    tasks: AgentTasks,
    control: Arc<ControlConnection>,
    permissions: WeakMap<PermissionKey, Permission>,
    /// By the caller's agent, and by whether a node relays for it.
    hosts: WeakMap<(Vec<u8>, bool), HostWatch>,
}

/// The permission that one agent's connections to a service share.
pub(super) struct Permission {
    identity: watch::Sender<CallerIdentity>,
    pub(super) revoked: CancellationToken,
    _stop: DropGuard,
}

fn instance<'a>(request: &'a GrantRequest, port: &'a WorkloadPort) -> &'a AgentInstance {
    request.instance.as_ref().unwrap_or(&port.instance)
}

fn permission_key(request: &GrantRequest, port: &WorkloadPort) -> PermissionKey {
    let CallerIdentity { principal, groups, .. } = request.caller.clone().unwrap_or_default();
    (request.caller_id.to_vec(), instance(request, port).service.clone(), principal, groups)
}

impl Callers {
    pub(super) fn new(tasks: AgentTasks, control: Arc<ControlConnection>) -> Callers {
        Callers { tasks, control, permissions: WeakMap::default(), hosts: WeakMap::default() }
    }

    /// Returns the permission of a grant, or `None` if its node relays the connection and supervises it alone.
    pub(super) fn admit(&self, request: &GrantRequest, port: &WorkloadPort) -> Option<Arc<Permission>> {
        if request.caller_id.is_empty() {
            return None;
        }
        self.renew(request, port);
        let is_valid = |permission: &Permission| !permission.revoked.is_cancelled();
        Some(self.permissions.get_or_insert(permission_key(request, port), is_valid, || self.watch(request, port)))
    }

    /// Gives the request's credential to the connections of the same agent, principal and groups.
    pub(super) fn renew(&self, request: &GrantRequest, port: &WorkloadPort) {
        if let Some(permission) = self.permissions.get(&permission_key(request, port))
            && let Some(identity) = request.caller.clone().filter(|it| *it != *permission.identity.borrow())
        {
            permission.identity.send_replace(identity);
        }
    }

    fn watch(&self, request: &GrantRequest, port: &WorkloadPort) -> Permission {
        let (identity, identities) = watch::channel(request.caller.clone().unwrap_or_default());
        let revoked = CancellationToken::new();
        let stop = CancellationToken::new();
        let denied = await_denial(self.control.clone(), identities, instance(request, port).clone());
        let watching = stop.clone().run_until_cancelled_owned(denied);
        let verdict = revoked.clone();
        self.tasks.all.spawn("permission watch", async move {
            if watching.await.is_some() {
                verdict.cancel();
            }
        });
        Permission { identity, revoked, _stop: stop.drop_guard() }
    }

    pub(super) fn watch_host(&self, request: &GrantRequest, peer: &Peer) -> Arc<HostWatch> {
        let released = self.tasks.released.clone();
        let address = request.caller.as_ref().map(|caller| caller.address.clone()).unwrap_or_default();
        let watch = move |silence: Arc<Silence>| async move {
            // After that, new heartbeats reach the successor.
            released.run_until_cancelled(silence.count(&address)).await;
            silence.end();
        };
        let key = (request.caller_id.to_vec(), peer.is_relayed);
        let host = self.hosts.get_or_insert(key, |_| true, || HostWatch::start(&self.tasks.all, watch));
        host.silence.end();
        host
    }

    /// Serves a caller's heartbeats until it ends them. It may need them for longer than this agent does.
    pub(super) async fn return_heartbeats(&self, mut peer: Peer, caller_id: Vec<u8>) -> io::Result<()> {
        let key = (caller_id, peer.is_relayed);
        // A node has authenticated a caller that it relays for.
        if !peer.is_relayed && self.hosts.get(&key).is_none() {
            return Err(io::Error::other("it sends heartbeats, but has no connection"));
        }
        let mut heartbeat = [0];
        while timeout(HEARTBEAT_TIMEOUT, peer.io.read(&mut heartbeat)).await?? > 0 {
            if let Some(host) = self.hosts.get(&key) {
                host.silence.end();
            }
            peer.io.write_all(&heartbeat).await?;
            peer.io.flush().await?;
        }
        Ok(())
    }
}

async fn await_denial(
    control: Arc<ControlConnection>,
    mut identities: watch::Receiver<CallerIdentity>,
    instance: AgentInstance,
) {
    sleep(WATCH_AFTER).await;
    loop {
        let identity = identities.borrow_and_update().clone();
        let mut supervised = control.watch(identity, instance.clone());
        let code = tokio::select! {
            biased;
            Ok(()) = identities.changed() => continue,
            code = supervised.revoked() => code,
        };
        if code != ErrorCode::Unauthenticated || timeout(RENEWAL_WAIT, identities.changed()).await.is_err() {
            return tracing::info!(service = instance.service, ?code, "closing the connections of a caller");
        }
    }
}

//! Sends an agent its table, and signs its identity (ADR 055).

use std::time::Duration;

use prost::Message;
use tokio::sync::mpsc;
use tokio::time::timeout;
use weft_cluster_agent::{Sections, Subscriber, pod_hash};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access;
use weft_cluster_registry::registry::names;
use weft_cluster_registry::view::ClusterView;
use weft_listener::ControlAgent;
use weft_mesh::{NetworkRules, TcpCaller};
use weft_proto::internal::v1::{InstanceRecord, ServiceRecord};
use weft_tunnel::messages::{IssuedIdentity, NodeMessage, SignedIdentity, node_message};

use super::tunnels::MeshTunnels;

const HOUR_MS: i64 = 3_600_000;
/// An identity is renewed every hour, so it lasts for a day after the last node has gone.
const IDENTITY_HOURS: i64 = 26;
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(60);

impl MeshTunnels {
    /// Ends when the agent or the node has gone.
    pub(super) async fn follow_table(&self, agent: &ControlAgent, outgoing: &mpsc::Sender<NodeMessage>) {
        let subscriber = Subscriber {
            caller: &agent.caller,
            namespace: names::namespace_or_default(&agent.request.namespace),
            fingerprint: &agent.request.fingerprint,
        };
        if let Some(version) = agent.request.accepts_isolated {
            self.feed.witness(&self.view.borrow(), version);
        }
        let client = self.tcp_caller(agent, agent.caller.clone());
        let mut sources = self.feed.tables();
        let mut sent = Sections::default();
        let mut sent_state = None;
        let mut signed = SignedIdentity::default();
        loop {
            let source = sources.borrow_and_update().clone();
            if let Some(source) = source {
                let network = |caller: &Caller, service: &ServiceRecord, instance: &InstanceRecord| {
                    self.network_policies.as_ref().is_none_or(|it| it.check(caller, service, Some(instance)).is_ok())
                };
                let mut table = source.directory.table_of(subscriber, &network);
                let identity = self.identity_of(agent, &client, source.directory.view()).encode_to_vec();
                if signed.identity != identity {
                    signed = self.sign(identity).unwrap_or_default();
                }
                table.set_identity(&signed);

                let state = source.state;
                let mut changes = table.changes_since(&sent, state.clone());
                if sent_state.as_ref().is_some_and(|known| changes == std::slice::from_ref(known)) {
                    changes.clear();
                }
                (sent, sent_state) = (table, Some(state));
                for change in changes {
                    if outgoing
                        .send(NodeMessage { id: 0, kind: Some(node_message::Kind::Table(change)) })
                        .await
                        .is_err()
                    {
                        return;
                    }
                }
            }
            if let Ok(Err(_)) = timeout(RENEWAL_CHECK_INTERVAL, sources.changed()).await {
                return;
            }
            // Many agents share this thread with calls.
            tokio::task::yield_now().await;
        }
    }

    fn identity_of(&self, agent: &ControlAgent, client: &TcpCaller, view: &ClusterView) -> IssuedIdentity {
        let caller = &agent.caller;
        let pod = match access::bound_pod(caller) {
            Some((namespace, name)) => Some(pod_hash(namespace, name)),
            None => self.network_policies.as_ref().zip(caller.remote).and_then(|(it, remote)| it.pod_at(remote.ip())),
        };
        IssuedIdentity {
            caller: Some(client.identity(view)),
            fingerprint: agent.request.fingerprint.clone(),
            caller_id: weft_tunnel::caller_id(&agent.request.agent_id).into(),
            expires_ms: (self.host.wall().0 / HOUR_MS + IDENTITY_HOURS) * HOUR_MS,
            pod: pod.unwrap_or_default(),
        }
    }

    fn sign(&self, identity: Vec<u8>) -> Option<SignedIdentity> {
        let signature = self.dialer.sign(&identity)?;
        Some(SignedIdentity {
            identity: identity.into(),
            signature: signature.bytes.into(),
            scheme: signature.scheme.into(),
            chain: signature.chain.iter().map(|certificate| certificate.to_vec().into()).collect(),
        })
    }
}

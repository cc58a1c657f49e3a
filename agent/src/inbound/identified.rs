//! Admits the connections of other agents by their signed identities and this agent's table (ADR 055).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;
use rustls::RootCertStore;
use rustls::pki_types::UnixTime;
use weft_cluster_agent::{NodeLink, Refusal, Visitor};
use weft_tls::self_issued::{Fingerprint, peer_fingerprint};
use weft_tls::{HostClock, Signature};
use weft_tunnel::messages::{AgentInstance, GrantRequest, IdentifiedRequest, IssuedIdentity, SignedIdentity};
use weft_tunnel::{agent_tls_name, pod_tls_name};

use super::InboundRelay;
use super::grants::Peer;
use super::workload::WorkloadPort;

/// The most identities whose signatures are remembered.
const VERIFIED_MAX: usize = 1_024;

/// Verifies identities against the cluster's CAs.
pub(super) struct Signatures {
    roots: Arc<RootCertStore>,
    /// The signer of each.
    verified: Mutex<BTreeMap<Vec<u8>, String>>,
}

impl Signatures {
    pub(super) fn new(roots: Arc<RootCertStore>) -> Signatures {
        Signatures { roots, verified: Mutex::default() }
    }

    fn signer(&self, signed: &SignedIdentity, now: UnixTime) -> Option<String> {
        if let Some(signer) = self.verified.lock().get(&signed.identity[..]) {
            return Some(signer.clone());
        }
        let signature = Signature {
            chain: signed.chain.iter().map(|certificate| certificate.to_vec().into()).collect(),
            scheme: signed.scheme.try_into().ok()?,
            bytes: signed.signature.to_vec(),
        };
        let signer = signature.signer(&signed.identity, &self.roots, now)?;
        let mut verified = self.verified.lock();
        if verified.len() >= VERIFIED_MAX {
            verified.pop_first();
        }
        verified.insert(signed.identity.to_vec(), signer.clone());
        Some(signer)
    }
}

impl InboundRelay {
    pub(super) async fn serve_identified(&self, mut peer: Peer, request: IdentifiedRequest) -> io::Result<()> {
        let is_probe = request.is_probe;
        match Box::pin(self.admit(peer_fingerprint(peer.io.get_ref().1), request)).await {
            Ok((grant, port)) => {
                let serving = self.grants.serve_admitted(grant, port, peer, is_probe);
                self.tasks.connections.track_future(serving).await
            }
            Err(refusal) => peer.send_verdict(refusal.to_string()).await,
        }
    }

    /// Returns the grant that a node would have sent.
    async fn admit(
        &self,
        fingerprint: Option<Fingerprint>,
        request: IdentifiedRequest,
    ) -> Result<(GrantRequest, Arc<WorkloadPort>), Refusal> {
        let signed = request.identity.unwrap_or_default();
        let signatures = self.for_nodes.borrow().as_ref().map(|configs| configs.signatures.clone());
        let now = UnixTime::since_unix_epoch(HostClock(self.host.clone()).since_epoch());
        let signer = signatures.and_then(|signatures| signatures.signer(&signed, now)).ok_or(Refusal::Identity)?;
        let identity = IssuedIdentity::decode(signed.identity).or(Err(Refusal::Identity))?;
        let fingerprint = fingerprint.ok_or(Refusal::Identity)?;

        let instance = request.instance.unwrap_or_default();
        let visitor =
            Visitor { identity: &identity, signer: &signer, fingerprint: &fingerprint, is_dialled: request.is_dialled };
        let link = self.control.link();
        let rule = self.control.table.borrow().admit(&visitor, &instance, self.host.wall(), link)?;
        if link == NodeLink::Absent && !request.is_dialled && !self.ports.is_ready(!rule.is_unready).await {
            return Err(Refusal::Unready);
        }
        let tls_name = match u16::try_from(rule.pod_port) {
            Ok(port @ 1..) => pod_tls_name(port),
            _ => agent_tls_name(&instance.namespace, &instance.service),
        };
        let port = self.ports.select(&tls_name).ok_or(Refusal::Denied)?;
        // The agent would otherwise connect to any host that a caller names.
        let ip = &request.dialled_ip;
        if !ip.is_empty() && !rule.ips.contains(ip) && !ip.parse().is_ok_and(|ip| port.has_address(ip)) {
            return Err(Refusal::Denied);
        }
        let grant = GrantRequest {
            caller: identity.caller,
            caller_id: identity.caller_id,
            instance: Some(AgentInstance { pod_port: rule.pod_port, ..instance }),
            dialled_ip: request.dialled_ip,
            ..GrantRequest::default()
        };
        Ok((grant, port))
    }
}

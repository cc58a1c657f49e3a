//! The server's decision: whether a caller may connect to one of the agent's instances.

use weft_cluster_base::ids::Millis;
use weft_cluster_registry::access::SERVICE_ACCOUNT;
use weft_proto::internal::v1::{AgentInstance, CallerIdentity, IssuedIdentity, NetworkRule, PortRule, TableSigners};

use crate::{NodeLink, Table, keys};

/// A caller whose identity has a valid signature.
#[derive(Clone, Debug)]
pub struct Visitor<'a> {
    /// What the signer has verified.
    pub identity: &'a IssuedIdentity,
    /// The name of the node that has signed it.
    pub signer: &'a str,
    /// The fingerprint of the CA with which the caller has completed TLS.
    pub fingerprint: &'a [u8],
    /// Whether it has dialled the instance's own address, at which readiness does not matter.
    pub is_dialled: bool,
}

/// The reason why a table does not admit a connection. A node may know better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The identity is not valid for this connection.
    #[error("the caller's identity has expired, belongs to another agent, or is from an unknown node")]
    Identity,
    /// The table has no rule for the instance, or the rule does not admit the caller.
    #[error("the last known roles and NetworkPolicies do not admit the caller")]
    Denied,
    /// The instance is a pod that must not get its Service's connections.
    #[error("the pod is not ready")]
    Unready,
}

impl Table {
    /// Returns the rule that admits `visitor` to an instance. If it `is_unready`, the pod's probes must pass too.
    ///
    /// # Errors
    /// The reason why there is none.
    pub fn admit(
        &self,
        visitor: &Visitor<'_>,
        to: &AgentInstance,
        now: Millis,
        link: NodeLink,
    ) -> Result<PortRule, Refusal> {
        let identity = visitor.identity;
        let caller = identity.caller.as_ref().ok_or(Refusal::Identity)?;
        let signers: TableSigners = self.get(keys::SIGNERS).unwrap_or_default();
        // Without a node, the caller could not have its renewed credential signed.
        let has_expired = link == NodeLink::Current && caller.until_ms != 0 && caller.until_ms <= now.0;
        if has_expired
            || identity.expires_ms <= now.0
            || identity.fingerprint != visitor.fingerprint
            || !signers.names.iter().any(|name| name == visitor.signer)
        {
            return Err(Refusal::Identity);
        }

        let mut rule: PortRule = self.get(&keys::rule(to)).ok_or(Refusal::Denied)?;
        rule.is_unready &= !visitor.is_dialled;
        let is_reachable = rule.network.as_ref().is_none_or(|network| self.is_reachable(network, &identity.pod));
        if !is_reachable || !has_role(&rule, caller) {
            return Err(Refusal::Denied);
        }
        if rule.is_unready && link == NodeLink::Current { Err(Refusal::Unready) } else { Ok(rule) }
    }

    fn is_reachable(&self, rule: &NetworkRule, pod: &[u8]) -> bool {
        if pod.is_empty() {
            return rule.admits_hosts;
        }
        self.bytes(&keys::pod(pod)).is_some_and(|class| !rule.denied_classes.iter().any(|denied| denied == class))
    }
}

fn has_role(rule: &PortRule, caller: &CallerIdentity) -> bool {
    if rule.is_unrestricted {
        return true;
    }
    if !caller.token_id.is_empty() {
        return rule.tokens.contains(&caller.token_id);
    }
    rule.admits_everyone
        || (rule.admits_pods && !caller.pod.is_empty() && caller.principal.starts_with(SERVICE_ACCOUNT))
        || rule.principals.contains(&caller.principal)
        || caller.groups.iter().any(|group| rule.groups.contains(group))
}

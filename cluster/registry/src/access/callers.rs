//! Lists the callers of a TCP service, so that its agents can admit them without a node.

use weft_cluster_base::caller::ANONYMOUS;
use weft_proto::internal::v1::PortRule;
use weft_proto::v1::{Permission, Role};

use super::methods::covers;
use super::{GROUP, Resource, allows_in, is_expired, roles};
use crate::policy::CallTarget;
use crate::view::ClusterView;

/// Returns the part of a rule that follows from roles. It admits the callers that [`check_call`](super::check_call) admits by theirs.
pub fn tcp_callers(view: &ClusterView, namespace: &str, service: &str) -> PortRule {
    if !view.enforces_access {
        return PortRule { is_unrestricted: true, ..PortRule::default() };
    }
    let registry = &*view.registry;
    let target = CallTarget { service, method: "CONNECT", path: "" };
    let permits = |role: &Role| {
        allows_in(registry, role, Permission::Call, Resource::Service(namespace, service)) && covers(role, &target)
    };

    let mut rule = PortRule::default();
    for grant in registry.grants().filter(|grant| registry.granted_to(&grant.to).any(permits)) {
        match grant.to.strip_prefix(GROUP) {
            Some(group) => rule.groups.push(group.to_owned()),
            None if grant.to == ANONYMOUS => rule.admits_everyone = true,
            None => rule.principals.push(grant.to),
        }
    }
    for names in [&mut rule.groups, &mut rule.principals] {
        names.sort();
        names.dedup();
    }
    let valid = registry.tokens().filter(|token| !is_expired(token, view.as_of));
    let admitted = valid.filter(|token| roles(registry, &token.principal, &token.groups).any(permits));
    rule.tokens = admitted.map(|token| token.id.clone()).collect();
    rule
}

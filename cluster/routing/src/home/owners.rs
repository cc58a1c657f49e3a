//! Ties an instance without a lease to the identity that registered it. A lease needs no owner, because its renewals are authorized,
//! unless its instance can outlast it as a member of the mesh.

use std::sync::Arc;

use weft_cluster_base::Feature;
use weft_cluster_base::caller::{Caller, Claims, Credential};
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::view::ClusterView;
use weft_common::instance_metadata::AGENT_DOMAIN;
use weft_proto::internal::v1::{InstanceOwner, InstanceRecord, TokenRecord};
use weft_proto::v1::Permission;

/// Returns the owner to store with a registration. Without a lease, the instances of nodes and cluster administrators have none, so that
/// replacing an administrator's token stops no service.
pub fn owner_of(view: &ClusterView, caller: &Caller, instance: &InstanceRecord) -> Option<InstanceOwner> {
    if (instance.ttl_ms > 0 && !instance.tls_name.ends_with(AGENT_DOMAIN))
        || !view.registry.supports(Feature::InstanceOwners)
        || (instance.ttl_ms == 0 && access::permits(view, caller, Permission::Admin, Resource::Cluster))
    {
        return None;
    }
    let mut names = access::identity(view, caller).into_iter();
    let token = match &caller.credential {
        Credential::Token(id) => id.to_string(),
        _ => String::new(),
    };
    Some(InstanceOwner { principal: names.next()?, groups: names.collect(), token })
}

/// Returns whether the lease of a member of the mesh may have expired only because its agent reaches no node.
pub fn may_outlast_lease(view: &ClusterView, instance: &InstanceRecord) -> bool {
    let Some(owner) = instance.owner.as_deref() else { return !view.enforces_access || !instance.healthy };
    let is_valid = |token: &TokenRecord| token.expires_ms == 0 || view.as_of.0 < token.expires_ms;
    let has_token = owner.token.is_empty() || view.registry.token(&owner.token).is_some_and(is_valid);
    (has_token || !instance.healthy) && may_serve(view, owner, instance)
}

/// Returns why an instance must be removed, if its owner could not register it again. A credential's expiry is no reason.
pub fn revocation(view: &ClusterView, instance: &InstanceRecord) -> Option<String> {
    let owner = instance.owner.as_deref().filter(|_| instance.ttl_ms == 0 || !instance.healthy)?;
    let InstanceOwner { principal, token, .. } = owner;
    // A rotation replaces a token, but not its identity.
    if view.registry.is_revoked(token) && !view.registry.tokens().any(|other| other.principal == *principal) {
        return Some(format!("the token {token} of {principal} was revoked, and it has no other"));
    }
    (!may_serve(view, owner, instance)).then(|| format!("{principal} has lost the permission to register it"))
}

fn may_serve(view: &ClusterView, owner: &InstanceOwner, instance: &InstanceRecord) -> bool {
    let claims = Claims { groups: owner.groups.clone(), until: Millis(i64::MAX), ..Claims::default() };
    let owner = Caller::authenticated(&owner.principal, Credential::Claims(Arc::new(claims)));
    access::permits(view, &owner, Permission::Serve, Resource::Service(&instance.namespace, &instance.service))
}

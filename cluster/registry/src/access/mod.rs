//! Authorization: decides whether a caller may make a request, from the node's current view.
//!
//! A caller has the roles that are granted to it, to its groups and to everybody. Each role lists permissions, and the topics,
//! services and methods that they apply to. A node that does not enforce access permits everything.

mod callers;
mod command;
mod consumer_groups;
mod handler_paths;
mod metadata;
mod methods;
mod pods;
mod services;
mod token;
mod trial;

use std::fmt;

use weft_cluster_base::caller::{ANONYMOUS, Caller, Credential};
use weft_cluster_base::errors::error;
use weft_cluster_base::filter::glob;
use weft_cluster_base::ids::Millis;
use weft_common::call_topics::holds_calls;
use weft_proto::internal::v1::TokenRecord;
use weft_proto::v1::{Error, ErrorCode, Permission, Role};

pub use callers::tcp_callers;
pub use command::{audit_action, audit_object, dead_letter_resources, required_permission};
pub use consumer_groups::{GroupRequest, GroupUse, check_group, new_group_owner};
pub use handler_paths::{is_handler_path, may_be_below};
pub use metadata::{
    MetadataScope, check_metadata, check_namespace_metadata, check_topic_metadata, may_see_namespace, metadata_scope,
};
pub use methods::{check_call, check_call_roles, may_call_all};
pub use pods::{bound_pod, is_open_port, is_open_to, needs_no_role};
use services::allows_in;
pub use services::{lists_service, to_register};
pub use token::{Token, is_token, without_secrets};
pub use trial::{TrialRoles, trial_roles};

use crate::registry::names::{namespace_or_default, shown};
use crate::registry::{ADMIN, State};
use crate::view::ClusterView;

/// The prefix of a group's name in a grant.
pub const GROUP: &str = "group:";
/// The prefix of a Kubernetes ServiceAccount's principal. `NAMESPACE:NAME` follows.
pub const SERVICE_ACCOUNT: &str = "system:serviceaccount:";
/// The group of all Kubernetes ServiceAccounts.
pub const SERVICE_ACCOUNTS: &str = "system:serviceaccounts";

/// The resource that a request accesses. An empty namespace stands for "default".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource<'a> {
    /// A topic: its namespace and its name.
    Topic(&'a str, &'a str),
    /// At least one topic of this namespace.
    AnyTopic(&'a str),
    /// A service: its namespace and its name.
    Service(&'a str, &'a str),
    /// Nodes, shards, and access control itself.
    Cluster,
    /// Any resource: the permission alone is enough.
    Anything,
}

/// Authorizes a request. Only nodes may publish to the audit topic, even if access is not enforced, because its records
/// would otherwise prove nothing.
///
/// # Errors
/// `UNAUTHENTICATED` if the caller has not authenticated, or its token has expired or was revoked. `PERMISSION_DENIED`
/// otherwise, naming a role that would allow the request.
pub fn check(view: &ClusterView, caller: &Caller, wants: Permission, on: Resource<'_>) -> Result<(), Error> {
    if wants == Permission::Publish
        && caller.credential != Credential::Node
        && let Resource::Topic(namespace, name) = on
        && view.is_audit(namespace, name)
    {
        return Err(error(
            ErrorCode::PermissionDenied,
            format!("{on} is the audit topic: only nodes may publish to it"),
        ));
    }
    if view.enforces_access { decide(view, caller, wants, on) } else { Ok(()) }
}

/// Returns whether a caller's roles allow a request. Unlike [`check`] it builds no error, so it suits the filtering of lists.
pub fn permits(view: &ClusterView, caller: &Caller, wants: Permission, on: Resource<'_>) -> bool {
    !view.enforces_access
        || caller.credential == Credential::Node
        || groups(view, caller).is_ok_and(|groups| may(&view.registry, &caller.principal, groups, wants, on))
}

/// Returns whether a caller may publish to, read or administer a topic.
pub fn may_see_topic(view: &ClusterView, caller: &Caller, namespace: &str, name: &str) -> bool {
    let permissions = [Permission::Read, Permission::Publish, Permission::Admin];
    permissions.into_iter().any(|wants| permits(view, caller, wants, Resource::Topic(namespace, name)))
}

/// Returns a caller's principal and then its groups, or nothing if access is not enforced. Callers with equal results have equal
/// permissions.
pub fn identity(view: &ClusterView, caller: &Caller) -> Vec<String> {
    if !view.enforces_access {
        return Vec::new();
    }
    [&[caller.principal.to_string()][..], groups(view, caller).unwrap_or_default()].concat()
}

/// Returns the identity to which a caller's event IDs and producer names belong, or `None` if all publishers share theirs.
///
/// All nodes are one publisher, because another one retries an output after a failover.
pub fn publisher_identity<'a>(view: &ClusterView, caller: &'a Caller) -> Option<&'a str> {
    if !view.enforces_access || !view.registry.supports(weft_cluster_base::Feature::TenantScopes) {
        return None;
    }
    Some(if caller.credential == Credential::Node { weft_cluster_base::caller::NODE } else { &caller.principal })
}

/// Checks that a caller's token is still valid.
///
/// # Errors
/// `UNAUTHENTICATED` if it has expired or was revoked.
pub fn check_credential(view: &ClusterView, caller: &Caller) -> Result<(), Error> {
    groups(view, caller).map(drop)
}

/// Implements [`check`] if access is enforced.
fn decide(view: &ClusterView, caller: &Caller, wants: Permission, on: Resource<'_>) -> Result<(), Error> {
    if caller.credential == Credential::Node {
        return Ok(());
    }
    // An isolated node already sends event clients elsewhere, in the way that each protocol expects.
    if !matches!(wants, Permission::Publish | Permission::Subscribe | Permission::Read) {
        check_registry_is_current(view)?;
    }
    let registry = &*view.registry;
    let groups = groups(view, caller)?;
    if may(registry, &caller.principal, groups, wants, on) {
        return Ok(());
    }
    let action = format!("{} {on}", verb(wants));
    if caller.credential == Credential::None {
        return Err(authentication_required(&action));
    }
    let who = &caller.principal;
    let message =
        format!("{who} may not {action}: {}", suggest_grant(registry, who, on, |role| allows(role, wants, on)));
    Err(error(ErrorCode::PermissionDenied, message))
}

/// A stale registry may lack a revocation. Other nodes are known to be ahead, so the client can use one of them.
fn check_registry_is_current(view: &ClusterView) -> Result<(), Error> {
    if view.is_registry_stale() {
        return Err(error(
            ErrorCode::NotReady,
            "this node's registry is stale, so it cannot check permissions; use another node",
        ));
    }
    Ok(())
}

/// Describes a grant that would allow a request. For a topic or service it never recommends `admin`, which is the first
/// role.
fn suggest_grant(registry: &State, who: &str, on: Resource<'_>, permits: impl Fn(&Role) -> bool) -> String {
    let role = registry.roles().skip(1).find(|role| !role.trial && permits(role)).map(|role| role.name.as_str());
    match (role, on) {
        (None, Resource::Topic(..) | Resource::AnyTopic(_) | Resource::Service(..)) => {
            "only the role admin would allow it; create a narrower role with `weft role set`".to_owned()
        }
        (role, _) => {
            let role = role.unwrap_or(ADMIN);
            let quote = if who.contains(' ') { "\"" } else { "" };
            format!("the role {role} would allow it (`weft grant add {role} {quote}{who}{quote}`)")
        }
    }
}

/// Whether a principal or one of its groups has a role that allows a request.
pub(crate) fn may(registry: &State, principal: &str, groups: &[String], wants: Permission, on: Resource<'_>) -> bool {
    roles(registry, principal, groups).any(|role| allows_in(registry, role, wants, on))
        || (wants == Permission::Serve && services::is_declared_server(registry, principal, on))
}

/// Whether a role is for administrators of the cluster.
pub(crate) fn administers(role: &Role) -> bool {
    allows(role, Permission::Admin, Resource::Cluster)
}

/// Returns a caller's groups, after checking that its token or user is still valid.
fn groups<'a>(view: &'a ClusterView, caller: &'a Caller) -> Result<&'a [String], Error> {
    let who = &caller.principal;
    let id = match &caller.credential {
        Credential::Token(id) => id,
        Credential::Claims(claims) if claims.until <= view.as_of => {
            return Err(error(ErrorCode::Unauthenticated, format!("the token of {who} has expired: get a new one")));
        }
        Credential::Claims(claims) => return Ok(&claims.groups),
        Credential::User(id) if view.registry.user(who).is_none_or(|user| user.id != *id) => {
            return Err(error(ErrorCode::Unauthenticated, format!("the user {who} was deleted")));
        }
        Credential::None | Credential::Node | Credential::Certificate | Credential::User(_) => return Ok(&[]),
    };
    let why = match view.registry.token(id) {
        None => format!("the token {id} of {who} was revoked"),
        Some(token) if is_expired(token, view.as_of) => {
            let ended = shown_time(Millis(token.expires_ms));
            format!("the token {id} of {who} expired at {ended}; create a new one with `weft token create {who}`")
        }
        Some(token) => return Ok(&token.groups),
    };
    Err(error(ErrorCode::Unauthenticated, why))
}

/// Whether a token has expired at this time.
pub(crate) fn is_expired(token: &TokenRecord, at: Millis) -> bool {
    token.expires_ms != 0 && token.expires_ms <= at.0
}

/// Formats a time in UTC.
fn shown_time(at: Millis) -> String {
    jiff::Timestamp::from_millisecond(at.0).map_or_else(|_| format!("{at} ms"), |time| time.to_string())
}

fn roles<'a>(registry: &'a State, principal: &'a str, groups: &'a [String]) -> impl Iterator<Item = &'a Role> {
    own_roles(registry, principal, groups).chain(registry.granted_to(ANONYMOUS))
}

/// Returns the roles of a principal and its groups, without those of everybody.
fn own_roles<'a>(registry: &'a State, principal: &'a str, groups: &'a [String]) -> impl Iterator<Item = &'a Role> {
    let of_principal = (principal != ANONYMOUS).then(|| registry.granted_to(principal));
    let of_groups = groups.iter().flat_map(move |group| registry.granted_to(&format!("{GROUP}{group}")));
    of_principal.into_iter().flatten().chain(of_groups)
}

/// Returns whether a role has a permission on a resource.
pub fn allows(role: &Role, wants: Permission, on: Resource<'_>) -> bool {
    let in_namespace = |namespace: &str| covers_namespace(role, namespace);
    let is_for_all = role.topics.is_empty() && role.services.is_empty();
    role.allows().any(|held| includes(held, wants))
        && match on {
            // These hold the requests and responses of all callers.
            Resource::Topic(_, name) if holds_calls(name) => administers(role),
            Resource::Topic(namespace, name) => in_namespace(namespace) && (is_for_all || fits(&role.topics, name)),
            Resource::AnyTopic(namespace) => in_namespace(namespace) && (is_for_all || !role.topics.is_empty()),
            Resource::Service(namespace, name) => in_namespace(namespace) && (is_for_all || fits(&role.services, name)),
            Resource::Cluster => is_for_all && covers_all_namespaces(role),
            Resource::Anything => true,
        }
}

fn fits(patterns: &[String], name: &str) -> bool {
    patterns.iter().any(|pattern| glob::matches(pattern, name))
}

fn covers_namespace(role: &Role, namespace: &str) -> bool {
    fits(&role.namespaces, namespace_or_default(namespace))
}

fn covers_all_namespaces(role: &Role) -> bool {
    role.namespaces.iter().any(|pattern| pattern == "*")
}

fn includes(held: Permission, wants: Permission) -> bool {
    held == wants
        || matches!(
            (held, wants),
            (Permission::Register, Permission::Serve) | (Permission::Subscribe, Permission::Read)
        )
}

fn authentication_required(action: &str) -> Error {
    let message = format!(
        "authentication is required: to {action}, send a token (`authorization: Bearer weft_...`, `weft --token`, a SASL password) \
             or present a client certificate"
    );
    error(ErrorCode::Unauthenticated, message)
}

fn verb(wants: Permission) -> &'static str {
    match wants {
        Permission::Publish => "publish to",
        Permission::Subscribe | Permission::Read => "subscribe to",
        Permission::Call => "call",
        Permission::Register | Permission::Serve => "register instances of",
        Permission::Tap => "tap",
        Permission::Admin | Permission::Unspecified => "administer",
    }
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = |namespace: &str, name: &str| shown(&format!("{}/{name}", namespace_or_default(namespace)));
        match self {
            Resource::Topic(namespace, name) => write!(out, "topic {}", named(namespace, name)),
            Resource::AnyTopic(namespace) => {
                write!(out, "any topic of namespace {}", shown(namespace_or_default(namespace)))
            }
            Resource::Service(namespace, name) => write!(out, "service {}", named(namespace, name)),
            Resource::Cluster => out.write_str("the cluster"),
            Resource::Anything => out.write_str("anything"),
        }
    }
}

#[cfg(test)]
mod tests;

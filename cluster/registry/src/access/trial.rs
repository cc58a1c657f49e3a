//! Evaluates requests against trial roles, which grant nothing.

use weft_cluster_base::caller::{ANONYMOUS, Caller};
use weft_proto::v1::{Permission, Role};

use super::methods::covers;
use super::services::is_declared_server;
use super::{GROUP, Resource, allows_in, covers_all_namespaces, covers_namespace, groups};
use crate::policy::CallTarget;
use crate::registry::State;
use crate::view::ClusterView;

/// The trial roles of one principal.
pub struct TrialRoles<'a> {
    registry: &'a State,
    principal: &'a str,
    roles: Vec<&'a Role>,
}

/// Returns a caller's trial roles, if it has any.
#[inline]
pub fn trial_roles<'a>(view: &'a ClusterView, caller: &'a Caller) -> Option<TrialRoles<'a>> {
    if !view.registry.has_trial_roles() {
        return None;
    }
    TrialRoles::of(&view.registry, &caller.principal, groups(view, caller).ok()?)
}

impl<'a> TrialRoles<'a> {
    /// Returns the trial roles of a principal, its groups and everybody, if there are any.
    pub fn of(registry: &'a State, principal: &'a str, groups: &[String]) -> Option<TrialRoles<'a>> {
        let of_groups = groups.iter().flat_map(|group| registry.held_by(&format!("{GROUP}{group}")));
        let held = registry.held_by(principal).chain(of_groups).chain(registry.held_by(ANONYMOUS));
        let roles: Vec<&Role> = held.filter(|role| role.trial).collect();
        (!roles.is_empty()).then_some(TrialRoles { registry, principal, roles })
    }

    /// Returns whether a request would be permitted if these were the principal's only roles. `call` is set for a call.
    pub fn allow(&self, wants: Permission, on: Resource<'_>, call: Option<&CallTarget<'_>>) -> bool {
        match wants {
            Permission::Unspecified => match on {
                Resource::AnyTopic(namespace) => self.roles.iter().any(|role| covers_namespace(role, namespace)),
                Resource::Cluster => self.roles.iter().any(|role| covers_all_namespaces(role)),
                Resource::Topic(..) | Resource::Service(..) | Resource::Anything => true,
            },
            Permission::Serve if is_declared_server(self.registry, self.principal, on) => true,
            _ => self
                .roles
                .iter()
                .any(|role| allows_in(self.registry, role, wants, on) && call.is_none_or(|call| covers(role, call))),
        }
    }
}

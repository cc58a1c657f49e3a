//! Who may use a consumer group, among the callers that may subscribe to its topic.
//!
//! A group belongs to its creator. Anybody else needs `admin` on the topic, or a role that names the group. A group that does not
//! exist yet, or is from below feature level 7 and so has no owner, can be joined by every subscriber until a role names it.

use weft_cluster_base::Feature;
use weft_cluster_base::caller::{ANONYMOUS, Caller, Credential};
use weft_cluster_base::errors::error;
use weft_cluster_base::filter::glob;
use weft_proto::internal::v1::{GroupRecord, TopicRecord};
use weft_proto::v1::{Error, ErrorCode, Permission, Role};

use super::{Resource, allows, fits, groups, permits, roles};
use crate::registry::ADMIN;
use crate::registry::names::shown;
use crate::view::ClusterView;

/// What a request does with a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupUse {
    /// Creates the group, or receives and acks its events.
    Join,
    /// Changes its settings or position, or deletes it.
    Manage,
}

/// A use of a group on one topic.
#[derive(Clone, Copy, Debug)]
pub struct GroupRequest<'a> {
    pub topic: Resource<'a>,
    pub name: &'a str,
    /// The principals that the group belongs to. Empty names are ignored.
    pub owners: &'a [String],
    pub usage: GroupUse,
}

impl<'a> GroupRequest<'a> {
    /// Describes a use of a group in the registry.
    pub fn of(topic: &'a TopicRecord, group: &'a GroupRecord, usage: GroupUse) -> GroupRequest<'a> {
        let topic = Resource::Topic(&topic.namespace, &topic.name);
        GroupRequest { topic, name: &group.name, owners: std::slice::from_ref(&group.owner), usage }
    }

    /// Describes the creation of a group.
    pub fn to_create(topic: Resource<'a>, name: &'a str) -> GroupRequest<'a> {
        GroupRequest { topic, name, owners: &[], usage: GroupUse::Join }
    }
}

/// Returns the owner to store for a group that `caller` creates. It is empty below feature level 7.
///
/// Without access control the creator is unknown, so the group is the administrator's once the cluster is secured.
pub fn new_group_owner(view: &ClusterView, caller: &Caller) -> String {
    if !view.registry.supports(Feature::GroupOwners) {
        String::new()
    } else if view.enforces_access && caller.credential != Credential::Node {
        caller.principal.to_string()
    } else {
        ADMIN.to_owned()
    }
}

/// Checks that a caller who may subscribe to the topic may also use the group. Returns the permission that allows it.
///
/// # Errors
/// `PERMISSION_DENIED`, or `UNAUTHENTICATED` if the caller's token has expired or was revoked.
pub fn check_group(view: &ClusterView, caller: &Caller, request: GroupRequest<'_>) -> Result<Permission, Error> {
    let GroupRequest { topic, name, owners, usage } = request;
    let registry = &view.registry;
    // Below this level no creator is stored, and no role can name a group.
    if !view.enforces_access || caller.credential == Credential::Node || !registry.supports(Feature::GroupOwners) {
        return Ok(Permission::Subscribe);
    }

    let who = &caller.principal;
    let mut held = roles(registry, who, groups(view, caller)?);
    if owners.iter().any(|owner| **owner == **who || owner == ANONYMOUS)
        || held.any(|role| fits(&role.groups, name) && allows(role, Permission::Subscribe, topic))
    {
        return Ok(Permission::Subscribe);
    }

    let reason = match owners.iter().find(|owner| !owner.is_empty()) {
        Some(owner) => format!("it belongs to {owner}"),
        None if usage == GroupUse::Manage => "it has no owner".to_owned(),
        None => match registry.roles().find(|role| reserves(role, topic, name)) {
            Some(role) => format!("it is reserved for the role {}", role.name),
            None => return Ok(Permission::Subscribe),
        },
    };
    if permits(view, caller, Permission::Admin, topic) {
        return Ok(Permission::Admin);
    }
    let verb = if usage == GroupUse::Join { "join" } else { "change" };
    let message = format!(
        "{who} may not {verb} the group {} of {topic}: {reason}; use another group, or a role that names it \
         (`weft role set --group`)",
        shown(name)
    );
    Err(error(ErrorCode::PermissionDenied, message))
}

/// A role for all groups, such as an operator's, does not keep others from having their own.
fn reserves(role: &Role, topic: Resource<'_>, name: &str) -> bool {
    role.groups.iter().any(|pattern| pattern != "*" && glob::matches(pattern, name))
        && !role.trial
        && allows(role, Permission::Subscribe, topic)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_proto::internal::v1::RegistryState;

    use super::super::tests::{role, texts, view, with_certificate};
    use super::GroupUse::{Join, Manage};
    use super::*;
    use crate::registry::State;

    const ORDERS: Resource<'static> = Resource::Topic("default", "orders");

    fn cluster(level: u32) -> ClusterView {
        let naming = |name: &str, topic: &str, group: &str| Role {
            groups: texts(&[group]),
            ..role(name, &[Permission::Subscribe], [&["default"], &[topic], &[]])
        };
        let roles = vec![
            naming("billing", "orders", "billing*"),
            naming("operator", "orders", "*"),
            naming("elsewhere", "clicks", "reports"),
            Role { trial: true, ..naming("next", "orders", "reports") },
        ];
        let grants =
            [("billing", "bill"), ("operator", "olga"), ("elsewhere", "bob"), ("next", "bob"), ("admin", "root")];
        let view = view(roles, &grants);
        let state = RegistryState { level, ..view.registry.to_proto() };
        ClusterView { registry: Arc::new(State::from_proto(state).expect("a good state")), ..view }
    }

    fn may(view: &ClusterView, who: &str, usage: GroupUse, name: &str, owner: &str) -> bool {
        let request = GroupRequest { topic: ORDERS, name, owners: &texts(&[owner]), usage };
        check_group(view, &with_certificate(who), request).is_ok()
    }

    #[test]
    fn a_group_belongs_to_its_creator_and_to_the_roles_that_name_it() {
        let view = cluster(Feature::GroupOwners.level());
        for (name, owner, joiners, managers) in [
            ("reports", "ann", "ann olga root", "ann olga root"),
            ("billing-eu", "ann", "ann bill olga root", "ann bill olga root"),
            ("reports", "", "ann bill bob olga root", "olga root"),
            ("billing", "", "bill olga root", "bill olga root"),
            ("reports", ANONYMOUS, "ann bill bob olga root", "ann bill bob olga root"),
        ] {
            for (usage, expected) in [(Join, joiners), (Manage, managers)] {
                let mut permitted = vec!["ann", "bill", "bob", "olga", "root"];
                permitted.retain(|who| may(&view, who, usage, name, owner));
                assert_eq!(permitted.join(" "), expected, "{usage:?} {name} of {owner:?}");
            }
        }
    }

    #[test]
    fn each_group_of_a_finalized_cluster_gets_an_owner() {
        let view = cluster(Feature::GroupOwners.level());
        let open = ClusterView { enforces_access: false, ..view.clone() };
        let upgrading = cluster(Feature::GroupOwners.level() - 1);
        let ann = with_certificate("ann");
        for (view, caller, owner) in [
            (&view, &ann, "ann"),
            (&view, &with_certificate("root"), "root"),
            (&view, &Caller::node("n1"), ADMIN),
            (&open, &Caller::anonymous(), ADMIN),
            (&upgrading, &ann, ""),
        ] {
            assert_eq!(new_group_owner(view, caller), owner);
        }
        assert!(may(&upgrading, "ann", Manage, "reports", "") && may(&open, "ann", Manage, "reports", "bob"));
    }
}

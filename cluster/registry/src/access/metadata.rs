//! Who may read metadata: the names, settings and positions of topics, services and nodes.
//!
//! A role of a caller's own allows it for the role's namespaces. A **visitor** has only the roles of everybody, and learns only
//! what it needs to use them.

use weft_cluster_base::caller::{ANONYMOUS, Caller, Credential};
use weft_cluster_base::errors::error;
use weft_proto::v1::{Error, ErrorCode, Permission, Role};

use super::{
    Resource, SERVICE_ACCOUNTS, allows, authentication_required, covers_all_namespaces, covers_namespace, groups,
    may_see_topic, own_roles,
};
use crate::registry::names::{namespace_or_default, shown};
use crate::view::ClusterView;

/// How much metadata a caller may read. Each scope includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MetadataScope {
    /// The node's version, and the caller's own queued calls.
    OwnCalls,
    /// The nodes' client addresses, and the topics that the caller may use.
    OwnTopics,
    /// Nodes and shards, and the contents of the namespaces for which [`may_see_namespace`] is true.
    OwnNamespaces,
    Everything,
}

impl MetadataScope {
    /// Returns the scope that a method of Weft's gRPC or Thrift API requires. Each method also authorizes its own object.
    pub fn of_method(name: &str) -> MetadataScope {
        const CALLS: &str = "CallMethod CancelCall GetCall GetVersion Ping SubmitCall WatchMembers";
        const TOPICS: &str = "\
            Ack AckAndPublish AckWithResult CancelTicket ConfigureGroup ConfigureService CreateGroup CreateSchedule \
            DeleteGroup DeleteKafkaGroup DeleteSchedule DeregisterInstance DescribeGroup DescribeKafkaGroup \
            DescribeTicket DescribeTopic Extend FinishEvent FireSchedule GetKey Leave ListPendingEvents Nack \
            CancelDelayedEvent ListDelayedEvents Observe OpenProducer Park PauseSchedule Poll Publish PublishMany \
            PublishStream RedeliverEvents RegisterInstance RenewInstance Reply Request RequestMany SeekGroup \
            SetKafkaGroupOffsets SettleEvents SkipEvents Subscribe TapService WatchSlots CancelJob DescribeJob";
        let is_in = |methods: &str| methods.split(' ').any(|method| method.eq_ignore_ascii_case(name));
        if is_in(CALLS) {
            MetadataScope::OwnCalls
        } else if is_in(TOPICS) {
            MetadataScope::OwnTopics
        } else {
            MetadataScope::OwnNamespaces
        }
    }

    fn of_own_role(role: &Role) -> MetadataScope {
        if covers_all_namespaces(role) { MetadataScope::Everything } else { MetadataScope::OwnNamespaces }
    }

    fn of_public_role(role: &Role) -> MetadataScope {
        if role.allows().all(|permission| permission == Permission::Call) {
            return MetadataScope::OwnCalls;
        }
        let is_broad = |permission| permission == Permission::Admin || allows(role, permission, Resource::Cluster);
        if role.allows().any(is_broad) { MetadataScope::of_own_role(role) } else { MetadataScope::OwnTopics }
    }
}

/// Returns how much metadata a caller may read.
///
/// # Errors
/// `UNAUTHENTICATED` or `PERMISSION_DENIED` if it has no valid credentials with a role, and no role is granted to everybody.
pub fn metadata_scope(view: &ClusterView, caller: &Caller) -> Result<MetadataScope, Error> {
    if !view.enforces_access || caller.credential == Credential::Node {
        return Ok(MetadataScope::Everything);
    }
    let groups = groups(view, caller)?;
    // A pod that only serves, or only dials destinations outside the mesh, has no role. Its agent still needs the nodes.
    let of_agent = groups.iter().any(|group| group == SERVICE_ACCOUNTS).then_some(MetadataScope::OwnTopics);
    let of_roles = scopes(view, caller, groups).map(|(_, scope)| scope);
    of_roles.chain(of_agent).max().ok_or_else(|| denial(caller, "read anything"))
}

/// Returns each of a caller's roles with the scope that it gives.
fn scopes<'a>(
    view: &'a ClusterView,
    caller: &'a Caller,
    groups: &'a [String],
) -> impl Iterator<Item = (&'a Role, MetadataScope)> {
    let own = own_roles(&view.registry, &caller.principal, groups).map(|role| (role, MetadataScope::of_own_role(role)));
    own.chain(view.registry.granted_to(ANONYMOUS).map(|role| (role, MetadataScope::of_public_role(role))))
}

/// Returns whether a caller may read all metadata of a namespace.
pub fn may_see_namespace(view: &ClusterView, caller: &Caller, namespace: &str) -> bool {
    if !view.enforces_access || caller.credential == Credential::Node {
        return true;
    }
    let Ok(groups) = groups(view, caller) else { return false };
    scopes(view, caller, groups)
        .any(|(role, scope)| scope >= MetadataScope::OwnNamespaces && covers_namespace(role, namespace))
}

/// Checks that a caller may read all metadata of a namespace.
///
/// # Errors
/// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
pub fn check_namespace_metadata(view: &ClusterView, caller: &Caller, namespace: &str) -> Result<(), Error> {
    if may_see_namespace(view, caller, namespace) {
        return Ok(());
    }
    check_metadata(view, caller, MetadataScope::OwnNamespaces)?;
    let namespace = shown(namespace_or_default(namespace));
    if caller.credential == Credential::None {
        return Err(authentication_required(&format!("read namespace {namespace}")));
    }
    let message = format!(
        "{} has no role in namespace {namespace}: choose another namespace, or have an administrator grant one with \
         `weft grant add`",
        caller.principal
    );
    Err(error(ErrorCode::PermissionDenied, message))
}

/// Checks that a caller may read the metadata of a scope.
///
/// # Errors
/// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
pub fn check_metadata(view: &ClusterView, caller: &Caller, needed: MetadataScope) -> Result<(), Error> {
    match metadata_scope(view, caller)? {
        scope if scope >= needed => Ok(()),
        MetadataScope::OwnNamespaces if caller.credential != Credential::None => {
            let message = format!(
                "{} may not make this request: it concerns all namespaces, so it needs a role with `--in '*'`",
                caller.principal
            );
            Err(error(ErrorCode::PermissionDenied, message))
        }
        _ => Err(denial(caller, "make this request")),
    }
}

/// Checks that a caller may read the settings and offsets of a topic, which need not exist.
///
/// # Errors
/// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
pub fn check_topic_metadata(view: &ClusterView, caller: &Caller, namespace: &str, name: &str) -> Result<(), Error> {
    if may_see_topic(view, caller, namespace, name) {
        return Ok(());
    }
    check_namespace_metadata(view, caller, namespace)
}

fn denial(caller: &Caller, action: &str) -> Error {
    if caller.credential == Credential::None {
        return authentication_required(action);
    }
    let message = format!("{} has no role: an administrator can grant one with `weft grant add`", caller.principal);
    error(ErrorCode::PermissionDenied, message)
}

#[cfg(test)]
mod tests {
    use super::MetadataScope::{Everything, OwnCalls, OwnNamespaces, OwnTopics};
    use super::*;
    use crate::access::tests::{role, view, with_certificate};

    #[test]
    fn a_role_of_everybody_reveals_only_what_its_use_needs() {
        let cases: [(Permission, [&[&str]; 3], MetadataScope); 6] = [
            (Permission::Call, [&["default"], &[], &["http:site"]], OwnCalls),
            (Permission::Call, [&["*"], &[], &[]], OwnCalls),
            (Permission::Subscribe, [&["*"], &["prices"], &[]], OwnTopics),
            (Permission::Publish, [&["default"], &[], &[]], OwnTopics),
            (Permission::Subscribe, [&["*"], &[], &[]], Everything),
            (Permission::Admin, [&["default"], &[], &[]], OwnNamespaces),
        ];
        for (permission, patterns, expected) in cases {
            let view = view(vec![role("r", &[permission], patterns)], &[("r", "alice"), ("r", ANONYMOUS)]);
            for visitor in [Caller::anonymous(), with_certificate("bob")] {
                assert_eq!(metadata_scope(&view, &visitor), Ok(expected), "{permission:?} {patterns:?}");
                assert_eq!(check_topic_metadata(&view, &visitor, "", "prices").is_ok(), expected >= OwnTopics);
                assert_eq!(
                    check_topic_metadata(&view, &visitor, "finance", "salaries").is_ok(),
                    expected == Everything
                );
            }
            assert!(may_see_namespace(&view, &with_certificate("alice"), ""));
        }
    }

    #[test]
    fn a_role_reveals_only_its_namespaces() {
        let roles = vec![
            role("shop", &[Permission::Publish], [&["shop-*"], &["clicks"], &[]]),
            role("dashboard", &[Permission::Read], [&["*"], &["prices"], &[]]),
            role("site", &[Permission::Call], [&["bank"], &[], &[]]),
        ];
        let view = view(roles, &[("shop", "group:ops"), ("dashboard", "dora"), ("site", ANONYMOUS)]);
        let tenant = Caller::authenticated("carol", Credential::Token("7".into()));
        assert_eq!(metadata_scope(&view, &tenant), Ok(OwnNamespaces));
        assert_eq!(check_topic_metadata(&view, &tenant, "shop-eu", "orders"), Ok(()));
        for other in ["", "bank", "*"] {
            let denial = check_topic_metadata(&view, &tenant, other, "orders").expect_err(other);
            assert!(denial.message.contains("carol has no role in namespace"), "{denial:?}");
        }
        assert!(check_metadata(&view, &tenant, Everything).is_err_and(|denial| denial.message.contains("--in '*'")));

        assert_eq!(metadata_scope(&view, &with_certificate("dora")), Ok(Everything));
        assert_eq!(check_namespace_metadata(&view, &with_certificate("dora"), "bank"), Ok(()));
    }
}

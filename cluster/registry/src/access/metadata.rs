//! Who may read metadata: the names, settings and positions of topics, services and nodes.
//!
//! Any role of a caller's own allows it. A **visitor** has only the roles of everybody, and learns only what it needs to use them.

use weft_cluster_base::caller::{ANONYMOUS, Caller, Credential};
use weft_cluster_base::errors::error;
use weft_proto::v1::{Error, ErrorCode, Permission, Role};

use super::{Resource, SERVICE_ACCOUNTS, allows, authentication_required, groups, may_see_topic, roles};
use crate::view::ClusterView;

/// How much metadata a caller may read. Each scope includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MetadataScope {
    /// The node's version, and the caller's own queued calls.
    OwnCalls,
    /// The nodes' client addresses, and the topics that the caller may use.
    OwnTopics,
    Everything,
}

impl MetadataScope {
    /// Returns the scope that a method of Weft's gRPC or Thrift API requires. The listed methods authorize their own object.
    pub fn of_method(name: &str) -> MetadataScope {
        const CALLS: &str = "CallMethod CancelCall GetCall GetVersion Ping SubmitCall WatchMembers";
        const TOPICS: &str = "\
            Ack AckAndPublish AckWithResult CancelTicket ConfigureGroup ConfigureService CreateGroup CreateSchedule \
            DeleteGroup DeleteKafkaGroup DeleteSchedule DeregisterInstance DescribeGroup DescribeKafkaGroup \
            DescribeTicket DescribeTopic Extend FinishEvent FireSchedule GetKey Leave ListPendingEvents Nack \
            CancelDelayedEvent ListDelayedEvents Observe OpenProducer Park PauseSchedule Poll Publish PublishMany \
            PublishStream RedeliverEvents RegisterInstance RenewInstance Reply Request RequestMany SeekGroup \
            SetKafkaGroupOffsets SettleEvents SkipEvents Subscribe TapService WatchSlots";
        let is_in = |methods: &str| methods.split(' ').any(|method| method.eq_ignore_ascii_case(name));
        if is_in(CALLS) {
            MetadataScope::OwnCalls
        } else if is_in(TOPICS) {
            MetadataScope::OwnTopics
        } else {
            MetadataScope::Everything
        }
    }

    fn of_public_role(role: &Role) -> MetadataScope {
        if role.allows().all(|permission| permission == Permission::Call) {
            return MetadataScope::OwnCalls;
        }
        let is_broad = |permission| permission == Permission::Admin || allows(role, permission, Resource::Cluster);
        if role.allows().any(is_broad) { MetadataScope::Everything } else { MetadataScope::OwnTopics }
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
    let public = || view.registry.granted_to(ANONYMOUS);
    let has_own_role = roles(&view.registry, &caller.principal, groups(view, caller)?).nth(public().count()).is_some();
    if has_own_role {
        return Ok(MetadataScope::Everything);
    }
    // A pod that only serves, or only dials destinations outside the mesh, has no role. Its agent still needs the nodes.
    let of_agent =
        groups(view, caller)?.iter().any(|group| group == SERVICE_ACCOUNTS).then_some(MetadataScope::OwnTopics);
    public().map(MetadataScope::of_public_role).chain(of_agent).max().ok_or_else(|| denial(caller, "read anything"))
}

/// Checks that a caller may read the metadata of a scope.
///
/// # Errors
/// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
pub fn check_metadata(view: &ClusterView, caller: &Caller, needed: MetadataScope) -> Result<(), Error> {
    if metadata_scope(view, caller)? >= needed { Ok(()) } else { Err(denial(caller, "make this request")) }
}

/// Checks that a caller may read the settings and offsets of a topic, which need not exist.
///
/// # Errors
/// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
pub fn check_topic_metadata(view: &ClusterView, caller: &Caller, namespace: &str, name: &str) -> Result<(), Error> {
    if may_see_topic(view, caller, namespace, name) {
        return Ok(());
    }
    check_metadata(view, caller, MetadataScope::Everything)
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
    use super::MetadataScope::{Everything, OwnCalls, OwnTopics};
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
            (Permission::Admin, [&["default"], &[], &[]], Everything),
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
            assert_eq!(metadata_scope(&view, &with_certificate("alice")), Ok(Everything));
        }
    }
}

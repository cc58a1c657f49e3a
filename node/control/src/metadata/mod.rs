//! The protocol-independent admin API that frontends call.
//!
//! Each submodule covers one kind of resource. All of them use [`MetadataStore`], which authorizes and audits changes and makes
//! them visible to the next request on this node.

pub mod access;
pub mod backups;
pub mod cluster;
pub mod handlers;
pub mod kafka_groups;
pub mod kafka_transactions;
mod member_watch;
pub mod ownership;
mod quorum;
pub mod schedules;
pub mod schemas;
pub mod services;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod topics;
pub mod traffic;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use weft_api::error;
use weft_auth::{AuditLog, is_refusal};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::{self as rules, GroupRequest, Resource};
use weft_cluster_registry::registry::{self, State, names};
use weft_cluster_registry::view::ClusterView;
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{RegistryCommand, RegistryOutcome};
use weft_proto::v1::{self, ErrorCode, Permission};
use weft_registry::RegistryHandle;

/// Timeout for a registry change, including failovers.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a read from the registry's leader, after which `newest` falls back to the local state.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The registry operations that [`MetadataStore`] needs.
pub trait RegistryBackend: Send + Sync + 'static {
    /// Fails with `NOT_READY` until this node has caught up with its cluster.
    fn settled(&self) -> Result<(), v1::Error>;
    /// Commits a command for `caller`. A rejection is an `Err`.
    fn propose<'a>(
        &'a self,
        caller: &'a Caller,
        command: RegistryCommand,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<RegistryOutcome, v1::Error>>;
    /// Returns a state that includes everything committed before the call.
    fn read(&self, timeout: Duration) -> BoxFuture<'_, Result<Arc<State>, v1::Error>>;
}

impl RegistryBackend for RegistryHandle {
    fn settled(&self) -> Result<(), v1::Error> {
        RegistryHandle::check_caught_up(self)
    }

    fn propose<'a>(
        &'a self,
        caller: &'a Caller,
        command: RegistryCommand,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<RegistryOutcome, v1::Error>> {
        Box::pin(RegistryHandle::propose(self, caller, command, timeout))
    }

    fn read(&self, timeout: Duration) -> BoxFuture<'_, Result<Arc<State>, v1::Error>> {
        Box::pin(RegistryHandle::read(self, timeout))
    }
}

/// Authorized access to the registry and to this node's view of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct MetadataStore {
    registry: Arc<dyn RegistryBackend>,
    view: watch::Receiver<Arc<ClusterView>>,
    audit: AuditLog,
}

impl MetadataStore {
    /// Creates a store without an audit log.
    pub fn new(registry: Arc<dyn RegistryBackend>, view: watch::Receiver<Arc<ClusterView>>) -> MetadataStore {
        MetadataStore { registry, view, audit: AuditLog::default() }
    }

    /// Records administrative changes and denied requests in `audit`.
    pub fn audited(self, audit: AuditLog) -> MetadataStore {
        MetadataStore { audit, ..self }
    }

    /// Returns this node's current view of the cluster.
    pub fn view(&self) -> Arc<ClusterView> {
        self.view.borrow().clone()
    }

    /// Returns a receiver for view changes.
    pub(crate) fn views(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.view.clone()
    }

    /// Checks that this node has caught up with its cluster.
    ///
    /// # Errors
    /// `NOT_READY` if it has not. Clients then try another node.
    pub fn settled(&self) -> Result<(), v1::Error> {
        self.registry.settled()
    }

    /// Authorizes a request, and audits it if it is denied.
    ///
    /// # Errors
    /// As for `weft_cluster_registry::access::check`.
    pub fn check(&self, caller: &Caller, wants: Permission, on: Resource<'_>) -> Result<(), v1::Error> {
        self.audit.check(&self.view.borrow(), caller, wants, on)
    }

    /// Authorizes a use of a consumer group, which includes the permission to subscribe to its topic. Audits a denial.
    fn check_group(&self, caller: &Caller, request: GroupRequest<'_>) -> Result<(), v1::Error> {
        self.check(caller, Permission::Subscribe, request.topic)?;
        self.audit.check_group(&self.view.borrow(), caller, request)
    }

    /// Checks that a caller may read the metadata of a namespace, or with `*` that of all. Audits a denial.
    fn check_namespace(&self, caller: &Caller, namespace: &str) -> Result<(), v1::Error> {
        let view = self.view();
        let (checked, on) = if namespace == names::ALL_NAMESPACES {
            (rules::check_metadata(&view, caller, rules::MetadataScope::Everything), Resource::Cluster)
        } else {
            (rules::check_namespace_metadata(&view, caller, namespace), Resource::AnyTopic(namespace))
        };
        checked.inspect_err(|denial| self.audit.record(caller, "look", || on.to_string(), Some(denial)))?;
        self.record_use(caller, Permission::Unspecified, on);
        Ok(())
    }

    /// Checks that a caller may read the metadata of a topic, which need not exist. Audits a denial.
    fn check_topic(&self, caller: &Caller, namespace: &str, topic: &str) -> Result<(), v1::Error> {
        if rules::may_see_topic(&self.view(), caller, namespace, topic) {
            return Ok(());
        }
        self.check_namespace(caller, namespace)
    }

    /// Records the use of a permission that [`MetadataStore::check`] has not seen, if the caller has it.
    fn record_use(&self, caller: &Caller, wants: Permission, on: Resource<'_>) {
        let view = self.view.borrow();
        if wants == Permission::Unspecified || rules::permits(&view, caller, wants, on) {
            self.audit.ledger().record(&view, caller, wants, on);
        }
    }

    /// Audits a denial that another component returned.
    fn audit_denial(&self, caller: &Caller, action: &str, failure: &v1::Error) {
        if is_refusal(failure) {
            self.audit.record(caller, action, String::new, Some(failure));
        }
    }

    /// Authorizes a registry command.
    async fn check_change(&self, caller: &Caller, command: &Command) -> Result<(), v1::Error> {
        let view = self.view();
        if view.is_open() {
            return Ok(());
        }
        let mut registry = view.registry.clone();
        if rules::required_permission(&registry, command).is_none() {
            // The command may refer to an object that is newer than this node's copy of the registry.
            registry = self.newest().await;
        }
        let missing = || error(ErrorCode::NotFound, "the object of this request no longer exists");
        let (wants, on) = rules::required_permission(&registry, command).ok_or_else(missing)?;
        rules::check(&view, caller, wants, on)?;
        for parks_in in rules::dead_letter_resources(&registry, command) {
            rules::check(&view, caller, Permission::Publish, parks_in)?;
            self.record_use(caller, Permission::Publish, parks_in);
        }
        self.record_use(caller, wants, on);
        Ok(())
    }

    /// Whether a request that claims to restore a backup is exempt from the checks of new settings.
    fn may_restore(&self, caller: &Caller) -> bool {
        self.check(caller, Permission::Admin, Resource::Cluster).is_ok()
    }

    /// Authorizes and commits a command, then waits until this node has applied it, so that the next request here sees the
    /// change.
    ///
    /// # Errors
    /// Returns authorization errors and the registry's rejections and timeouts.
    pub fn change<'a>(&'a self, caller: &'a Caller, command: Command) -> BoxFuture<'a, Result<Outcome, v1::Error>> {
        Box::pin(async move {
            if !self.audit.is_audited(caller) {
                return self.run(caller, command).await;
            }
            // Describe the object first, because a deleted one has no name afterwards.
            let registry = self.view().registry.clone();
            let action = rules::audit_action(&command);
            let on = rules::audit_object(&registry, &command);
            let is_administration =
                rules::required_permission(&registry, &command).is_none_or(|(wants, _)| wants == Permission::Admin);
            let changed = self.run(caller, command).await;
            let failure = changed.as_ref().err();
            if is_administration || failure.is_some_and(is_refusal) {
                self.audit.record(caller, action, || on, failure);
            }
            changed
        })
    }

    async fn run(&self, caller: &Caller, command: Command) -> Result<Outcome, v1::Error> {
        self.check_change(caller, &command).await?;
        if let Command::ConfigureTopic(change) = &command {
            self.newest().await.check_compacted_growth(change)?;
        }
        let command = registry::command(command);
        let RegistryOutcome { index, outcome } = self.registry.propose(caller, command, CHANGE_TIMEOUT).await?;
        let seen = |view: &Arc<ClusterView>| view.registry.applied().is_some_and(|applied| applied.index >= index);
        let mut view = self.view.clone();
        let waited = tokio::time::timeout(CHANGE_TIMEOUT, view.wait_for(seen)).await;
        if !matches!(waited, Ok(Ok(_))) {
            tracing::warn!(index, "a change is committed, but this node's registry replica has not applied it yet");
        }
        match outcome {
            Some(Outcome::Error(error)) => Err(error),
            Some(outcome) => Ok(outcome),
            None => Err(unexpected()),
        }
    }

    /// Returns a state that includes everything committed before the call.
    ///
    /// # Errors
    /// Fails if the registry's leader does not respond within 2 seconds.
    pub fn read(&self) -> BoxFuture<'_, Result<Arc<State>, v1::Error>> {
        Box::pin(async move { self.registry.read(READ_TIMEOUT).await })
    }

    /// Returns the latest state if the registry's leader responds, otherwise the local one.
    pub async fn newest(&self) -> Arc<State> {
        self.read().await.unwrap_or_else(|_| self.view().registry.clone())
    }

    /// Returns the local state if it satisfies `has`, otherwise the latest state.
    ///
    /// # Errors
    /// As for `read`.
    pub async fn with(&self, has: impl Fn(&State) -> bool) -> Result<Arc<State>, v1::Error> {
        let registry = self.view().registry.clone();
        if has(&registry) { Ok(registry) } else { self.read().await }
    }
}

/// The error for a registry outcome that does not match its command.
fn unexpected() -> v1::Error {
    error(ErrorCode::Internal, "the registry's response does not match the command")
}

#[cfg(test)]
mod tests {
    use weft_proto::internal::v1::{CreateGroup, CreateTopic};
    use weft_proto::v1::GroupSettings;

    use super::testing::FakeRegistry;
    use super::*;

    #[tokio::test]
    async fn rejects_audit_topic_as_dead_letter_topic() {
        let fake = FakeRegistry::bootstrapped();
        let name = "orders".to_owned();
        let event_bytes_max = 1 << 20;
        fake.run(Command::CreateTopic(CreateTopic { name, partitions: 1, event_bytes_max, ..CreateTopic::default() }));
        fake.change(|view| view.audit_topic = "audit".into());
        let store = fake.store();
        let caller = Caller::anonymous();
        let parking = |name: &str| {
            let settings = GroupSettings { dead_letter_topic: Some(name.into()), ..GroupSettings::default() };
            Command::CreateGroup(CreateGroup {
                topic: 1,
                name: "g".into(),
                start: 1,
                settings: Some(settings),
                ..CreateGroup::default()
            })
        };
        let refused = store.change(&caller, parking("audit")).await.expect_err("the audit topic is protected");
        assert_eq!(refused.code(), ErrorCode::PermissionDenied, "{}", refused.message);
        store.change(&caller, parking("parked")).await.expect("any other topic will do");
    }
}

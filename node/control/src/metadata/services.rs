//! The admin API for services and their instances.

mod describe;

use std::sync::Arc;

use weft_api::{checks, error};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::access::{Resource, may_see_namespace, to_register};
use weft_cluster_registry::registry::{Service, configure_command, names};
use weft_cluster_registry::view::ClusterView;
pub use weft_cluster_routing::home::Holder;
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{ConfigureService, InstanceRecord, PutInstance};
use weft_proto::v1::{self, ErrorCode, Permission};

use super::{MetadataStore, unexpected};
use crate::instances::InstanceManager;

/// The instance operations that [`ServiceAdmin`] needs.
pub trait InstanceBackend: Send + Sync + 'static {
    /// Registers an instance; this node becomes its home.
    fn register<'a>(&'a self, caller: &'a Caller, put: PutInstance)
    -> BoxFuture<'a, Result<InstanceRecord, v1::Error>>;
    /// Renews a lease for a holder's ID, which may be 0, and returns its duration in milliseconds.
    fn renew<'a>(&'a self, caller: &'a Caller, id: InstanceId, holder: u64) -> BoxFuture<'a, Result<u32, v1::Error>>;
    /// Ends a holder's share of a lease, and deregisters the instance unless other holders remain.
    fn release<'a>(
        &'a self,
        caller: &'a Caller,
        id: InstanceId,
        holder: Holder,
    ) -> BoxFuture<'a, Result<(), v1::Error>>;
    /// Deregisters an instance.
    fn deregister<'a>(&'a self, caller: &'a Caller, id: InstanceId) -> BoxFuture<'a, Result<(), v1::Error>>;
}

impl InstanceBackend for InstanceManager {
    fn register<'a>(
        &'a self,
        caller: &'a Caller,
        put: PutInstance,
    ) -> BoxFuture<'a, Result<InstanceRecord, v1::Error>> {
        Box::pin(InstanceManager::register(self, caller, put))
    }

    fn renew<'a>(&'a self, caller: &'a Caller, id: InstanceId, holder: u64) -> BoxFuture<'a, Result<u32, v1::Error>> {
        Box::pin(InstanceManager::renew(self, caller, id, holder))
    }

    fn release<'a>(
        &'a self,
        caller: &'a Caller,
        id: InstanceId,
        holder: Holder,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(InstanceManager::release(self, caller, id, holder))
    }

    fn deregister<'a>(&'a self, caller: &'a Caller, id: InstanceId) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(InstanceManager::deregister(self, caller, id))
    }
}

/// Manages services and their instances. Cheap to clone.
///
/// Every method returns `NOT_READY` until this node has caught up with its cluster. Clients then try another node.
#[derive(Clone)]
pub struct ServiceAdmin {
    store: MetadataStore,
    instances: Arc<dyn InstanceBackend>,
}

impl ServiceAdmin {
    /// Creates the API on top of `store`.
    pub fn new(store: MetadataStore, instances: Arc<dyn InstanceBackend>) -> ServiceAdmin {
        ServiceAdmin { store, instances }
    }

    /// Registers an instance or updates its settings. This node becomes its home.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, and the registry's rejections.
    pub fn register<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::RegisterInstanceRequest,
        holder: Option<Holder>,
    ) -> BoxFuture<'a, Result<v1::RegisterInstanceResponse, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let put = checks::register_instance(request)?;
            let (permission, resource) = to_register(&self.store.view().registry, &put);
            self.store.check(caller, permission, resource)?;
            let record = self.instances.register(caller, put).await?;
            if record.ttl_ms > 0 {
                self.store.audit.ledger().record_lease(caller, &record.namespace, &record.service);
            }
            if let Some(holder) = holder.filter(|_| record.ttl_ms > 0) {
                // The instance is registered either way, and the client's first renewal records the holder too.
                let _ = self.instances.renew(caller, InstanceId(record.id), holder.id).await;
            }
            let home = self.store.view().name_of(NodeId(record.home));
            let InstanceRecord { id, ttl_ms, healthy, reason, .. } = record;
            Ok(v1::RegisterInstanceResponse { instance: id, home, ttl_ms, healthy, reason })
        })
    }

    /// Renews an instance's lease and returns its duration in milliseconds.
    ///
    /// # Errors
    /// `NOT_FOUND` if the instance is no longer registered.
    pub fn renew<'a>(
        &'a self,
        caller: &'a Caller,
        id: InstanceId,
        holder: Option<Holder>,
    ) -> BoxFuture<'a, Result<u32, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            self.check_instance(caller, id).await?;
            if let Some(instance) = self.store.view().registry.instance(id) {
                self.store.audit.ledger().record_lease(caller, &instance.namespace, &instance.service);
            }
            self.instances.renew(caller, id, holder.map_or(0, |holder| holder.id)).await
        })
    }

    /// Deregisters an instance by ID or address. It stays while holders other than `holder` remain.
    ///
    /// # Errors
    /// `NOT_FOUND` or `UNKNOWN_SERVICE` if it does not exist.
    pub fn deregister<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::DeregisterInstanceRequest,
        holder: Option<Holder>,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            checks::deregister_instance(&request)?;
            let v1::DeregisterInstanceRequest { instance, service, namespace, address } = request;
            let id = if instance != 0 {
                self.check_instance(caller, InstanceId(instance)).await?;
                InstanceId(instance)
            } else {
                let registry = self.store.read().await?;
                let known = registry.service(&namespace, &service);
                let known = known.ok_or_else(|| unknown_service(&namespace, &service))?;
                self.store.check(caller, Permission::Serve, Resource::Service(&namespace, &known.record().name))?;
                let missing =
                    || error(ErrorCode::NotFound, format!("service {service:?} has no instance at {address}"));
                known.instance_at(&address).ok_or_else(missing)?
            };
            match holder {
                Some(holder) => self.instances.release(caller, id, holder).await,
                None => self.instances.deregister(caller, id).await,
            }
        })
    }

    /// Changes a service's load balancing, policies and other settings.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, and the registry's rejections.
    pub fn configure<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ConfigureServiceRequest,
    ) -> BoxFuture<'a, Result<v1::Service, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let request = checks::configure_service(request)?;
            let mut command = configure_command(request);
            if command.set_descriptors {
                let registry = self.store.newest().await;
                let known = registry.service(&command.namespace, &command.service);
                command.descriptors = checks::check_descriptors(&command.descriptors, &grpc_services(&command, known))?;
            }
            let Outcome::Service(record) = self.store.change(caller, Command::ConfigureService(command)).await? else {
                return Err(unexpected());
            };
            let view = self.store.view();
            let known = view.registry.service(&record.namespace, &record.name);
            Ok(describe::service(&view, &record, known))
        })
    }

    /// Lists a namespace's services, sorted by name. `*` means all namespaces that the caller may see.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the namespace name is invalid.
    pub fn list<'a>(
        &'a self,
        caller: &'a Caller,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<Vec<v1::Service>, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let all = namespace == names::ALL_NAMESPACES;
            if !all {
                checks::name("namespace", names::namespace_or_default(namespace))?;
                self.store.check_namespace(caller, namespace)?;
            }
            let view = self.newest().await;
            let shown = |service: &Service| describe::service(&view, service.record(), Some(service));
            let is_visible = |service: &&Service| may_see_namespace(&view, caller, &service.record().namespace);
            Ok(match all {
                true => view.registry.services_all().filter(is_visible).map(shown).collect(),
                false => view.registry.services(namespace).map(shown).collect(),
            })
        })
    }

    /// Returns a service with its instances, looked up by its name or one of its gRPC service names.
    ///
    /// # Errors
    /// `UNKNOWN_SERVICE`.
    pub fn describe<'a>(
        &'a self,
        caller: &'a Caller,
        namespace: &'a str,
        service: &'a str,
    ) -> BoxFuture<'a, Result<v1::ServiceDescription, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            checks::service(namespace, service)?;
            self.store.check_namespace(caller, namespace)?;
            let view = self.newest().await;
            let registry = &view.registry;
            let known = registry.service(namespace, service).or_else(|| registry.service_of_grpc(namespace, service));
            Ok(describe::description(&view, known.ok_or_else(|| unknown_service(namespace, service))?))
        })
    }

    /// Returns the protobuf descriptors registered for a service.
    ///
    /// # Errors
    /// `UNKNOWN_SERVICE`, or an authorization error if `caller` cannot call the service.
    pub fn descriptors(&self, caller: &Caller, namespace: &str, name: &str) -> Result<bytes::Bytes, v1::Error> {
        self.store.check(caller, Permission::Call, Resource::Service(namespace, name))?;
        let view = self.store.view();
        let known = view.registry.service(namespace, name).ok_or_else(|| unknown_service(namespace, name))?;
        Ok(known.record().descriptors.clone())
    }

    /// Checks that the caller may register instances of the service that instance `id` belongs to.
    async fn check_instance(&self, caller: &Caller, id: InstanceId) -> Result<(), v1::Error> {
        if !self.store.view().enforces_access {
            return Ok(());
        }
        let registry = self.store.with(|registry| registry.instance(id).is_some()).await?;
        let missing = || error(ErrorCode::NotFound, format!("no instance has the ID {id}"));
        let InstanceRecord { namespace, service, .. } = &**registry.instance(id).ok_or_else(missing)?;
        self.store.check(caller, Permission::Serve, Resource::Service(namespace, service))
    }

    /// Returns this node's view with the latest registry state available.
    async fn newest(&self) -> ClusterView {
        let registry = self.store.newest().await;
        ClusterView { registry, ..ClusterView::clone(&self.store.view()) }
    }
}

/// Returns the gRPC service names that a service has after a command, or none if the registry will reject its descriptors.
fn grpc_services(command: &ConfigureService, known: Option<&Service>) -> Vec<String> {
    match known {
        Some(known) => [known.grpc_services(), &command.grpc_services].concat(),
        None if !command.create || !names::is_grpc(&command.service) => Vec::new(),
        None if command.grpc_services.is_empty() => vec![command.service.clone()],
        None => command.grpc_services.clone(),
    }
}

fn unknown_service(namespace: &str, service: &str) -> v1::Error {
    let namespace = names::namespace_or_default(namespace);
    error(ErrorCode::UnknownService, format!("there is no service {namespace}/{service}"))
}

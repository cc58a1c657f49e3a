//! The API for the slots of owned services.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::watch;
use weft_api::{checks, error};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::access::Resource;
use weft_cluster_registry::registry::{Service, State, names};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::ownership::{self, slot_of};
use weft_cluster_routing::route::key_hash;
use weft_host::BoxFuture;
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{self, ErrorCode, Permission};

use super::MetadataStore;

/// Describes and watches slots. Cheap to clone.
///
/// Every method returns `NOT_READY` until this node has caught up with its cluster.
#[derive(Clone)]
pub struct OwnershipAdmin {
    store: MetadataStore,
}

impl OwnershipAdmin {
    /// Creates the API on top of `store`.
    pub fn new(store: MetadataStore) -> OwnershipAdmin {
        OwnershipAdmin { store }
    }

    /// Returns the owners of a service's slots, or of one key's slot.
    ///
    /// # Errors
    /// `UNKNOWN_SERVICE`, or `FAILED_PRECONDITION` if the service is not owned.
    pub fn describe<'a>(
        &'a self,
        caller: &'a Caller,
        request: &'a v1::DescribeSlotsRequest,
    ) -> BoxFuture<'a, Result<v1::DescribeSlotsResponse, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            checks::service(&request.namespace, &request.service)?;
            self.store.check_namespace(caller, &request.namespace)?;
            let registry = self.store.newest().await;
            let service = find_service(&registry, &request.namespace, &request.service)?;
            let mut description = ownership::describe(&registry, service).ok_or_else(|| {
                let name = &service.record().name;
                let message =
                    format!("service {name} has no slots; run `weft service configure {name} --balance owned`");
                error(ErrorCode::FailedPrecondition, message)
            })?;
            if let Some(key) = &request.key {
                let slot = slot_of(key_hash(key), description.slots_total);
                description.slots.retain(|owner| owner.slot == slot);
            }
            Ok(description)
        })
    }

    /// Streams an instance's slots and then their changes. A slow reader gets the net change since its last update.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `UNKNOWN_SERVICE` or `NOT_FOUND`. Both the request and the stream fail if `caller` may not register
    /// instances of the service, and with `NOT_READY` while the cluster redirects its clients.
    pub fn watch<'a>(
        &'a self,
        caller: Caller,
        request: &'a v1::WatchSlotsRequest,
    ) -> BoxFuture<'a, Result<BoxStream<'static, Result<v1::SlotsUpdate, v1::Error>>, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            // Read the latest state, so that a reconnecting client is not sent slots that it has already lost.
            let registry = self.store.read().await?;
            registry.check_not_redirected()?;
            let instance = find_instance(&registry, request)?.clone();
            let store = self.store.clone();
            let watch = SlotWatch { views: store.views(), store, caller, instance, registry, reported: None };
            watch.authorize()?;
            let next = |mut watch: SlotWatch| async move { Ok(watch.next().await?.map(|update| (update, watch))) };
            Ok(futures::stream::try_unfold(watch, next).boxed())
        })
    }
}

struct SlotWatch {
    store: MetadataStore,
    views: watch::Receiver<Arc<ClusterView>>,
    caller: Caller,
    instance: Arc<InstanceRecord>,
    registry: Arc<State>,
    /// The number of slots and the instance's epochs by slot, as of the last update.
    reported: Option<(u32, BTreeMap<u32, u64>)>,
}

impl SlotWatch {
    fn authorize(&self) -> Result<(), v1::Error> {
        let InstanceRecord { namespace, service, .. } = &*self.instance;
        self.store.check(&self.caller, Permission::Serve, Resource::Service(namespace, service))
    }

    async fn next(&mut self) -> Result<Option<v1::SlotsUpdate>, v1::Error> {
        let id = InstanceId(self.instance.id);
        loop {
            let table = self.registry.slot_table(&self.instance.namespace, &self.instance.service);
            let current = (table.map_or(0, |table| table.slots.len() as u32), ownership::slots_of(table, id));
            if self.reported.as_ref() != Some(&current) {
                let (_, before) = self.reported.take().unwrap_or_default();
                let update = ownership::update(&before, &current.1, current.0);
                self.reported = Some(current);
                return Ok(Some(update));
            }
            if current.1.is_empty() && self.registry.instance(id).is_none() {
                return Ok(None);
            }
            self.await_newer_registry().await?;
        }
    }

    async fn await_newer_registry(&mut self) -> Result<(), v1::Error> {
        loop {
            let registry = self.views.borrow_and_update().registry.clone();
            self.authorize()?;
            if registry.applied() > self.registry.applied() {
                registry.check_not_redirected()?;
                self.registry = registry;
                return Ok(());
            }
            self.views.changed().await.map_err(|_| error(ErrorCode::NotReady, "this node is shutting down"))?;
        }
    }
}

fn find_service<'a>(registry: &'a State, namespace: &str, name: &str) -> Result<&'a Service, v1::Error> {
    registry.service(namespace, name).or_else(|| registry.service_of_grpc(namespace, name)).ok_or_else(|| {
        let namespace = names::namespace_or_default(namespace);
        error(ErrorCode::UnknownService, format!("there is no service {namespace}/{name}"))
    })
}

fn find_instance<'a>(
    registry: &'a State,
    request: &v1::WatchSlotsRequest,
) -> Result<&'a Arc<InstanceRecord>, v1::Error> {
    let v1::WatchSlotsRequest { instance, service, namespace, address, .. } = request;
    if *instance != 0 {
        let missing = || error(ErrorCode::NotFound, format!("no instance has the ID {instance}"));
        return registry.instance(InstanceId(*instance)).ok_or_else(missing);
    }
    if service.is_empty() || address.is_empty() {
        return Err(error(ErrorCode::InvalidArgument, "set either `instance`, or both `service` and `address`"));
    }
    checks::service(namespace, service)?;
    let id = find_service(registry, namespace, service)?.instance_at(address);
    id.and_then(|id| registry.instance(id)).ok_or_else(|| {
        let message = format!("service {service} has no instance at {}; register it first", names::shown(address));
        error(ErrorCode::NotFound, message)
    })
}

#[cfg(test)]
mod tests;

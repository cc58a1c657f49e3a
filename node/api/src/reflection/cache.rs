//! Caches the descriptors of users' services. An entry is refreshed when the service's instances or registered descriptors change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use prost_reflect::ServiceDescriptor;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::Permission;

use super::{DescribeError, GrpcChannel, describe};

/// The maximum total size of cached descriptors. Above it, the oldest are evicted.
const DESCRIPTORS_BYTES_MAX: usize = 16 << 20;
/// The lifetime of an entry. An instance can restart with different descriptors too quickly for health checks to
/// notice.
const ENTRY_TTL: Duration = Duration::from_secs(60);

/// A cache of gRPC service descriptors. Cheap to clone.
#[derive(Clone)]
pub struct DescriptorCache {
    view: watch::Receiver<Arc<ClusterView>>,
    services: Arc<Mutex<BTreeMap<(String, String), Entry>>>,
    bytes: Gauge,
}

struct Entry {
    service: ServiceDescriptor,
    bytes: usize,
    fetched_at: Instant,
    sources: Sources,
}

/// The registry data that an entry was built from. The entry is invalid once this changes.
struct Sources {
    instances: Vec<Arc<InstanceRecord>>,
    /// The descriptors that the service was registered with.
    descriptors: Bytes,
}

impl DescriptorCache {
    /// Creates an empty cache that learns of instance changes from `view`.
    pub fn new(view: watch::Receiver<Arc<ClusterView>>) -> DescriptorCache {
        DescriptorCache { view, services: Arc::default(), bytes: Gauge::default() }
    }

    /// Registers the metric for the cache's size.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_reflection_kept_bytes",
            "Bytes of cached descriptors of users' gRPC services",
            self.bytes.clone(),
        );
    }

    /// Returns a service's descriptor, and fetches it through `grpc` on a cache miss.
    ///
    /// If `caller` may not call the service, the cache is bypassed so that `grpc` returns the authorization error.
    ///
    /// # Errors
    /// Returns the errors of `describe`.
    pub async fn service(
        &self,
        caller: &Caller,
        grpc: GrpcChannel,
        namespace: &str,
        name: &str,
        metadata: &MetadataMap,
    ) -> Result<ServiceDescriptor, DescribeError> {
        let sources = self.sources(namespace, name);
        let key = (namespace.to_owned(), name.to_owned());
        let cached =
            self.services.lock().get(&key).filter(|entry| entry.is_valid_for(&sources)).map(|it| it.service.clone());
        if let Some(service) = cached.filter(|_| self.may_call(caller, namespace, name)) {
            return Ok(service);
        }
        let (service, bytes) = describe(grpc, name, metadata).await?;
        self.insert(key, Entry { service: service.clone(), bytes, fetched_at: Instant::now(), sources });
        Ok(service)
    }

    fn may_call(&self, caller: &Caller, namespace: &str, name: &str) -> bool {
        let view = self.view.borrow();
        let service = view.registry.service_of_grpc(namespace, name);
        service.is_none_or(|service| {
            let on = Resource::Service(namespace, &service.record().name);
            access::check(&view, caller, Permission::Call, on).is_ok()
        })
    }

    fn sources(&self, namespace: &str, name: &str) -> Sources {
        let view = self.view.borrow();
        let service = view.registry.service_of_grpc(namespace, name);
        Sources {
            instances: service.into_iter().flat_map(|service| view.registry.instances_of(service)).cloned().collect(),
            descriptors: service.map(|service| service.record().descriptors.clone()).unwrap_or_default(),
        }
    }

    fn insert(&self, key: (String, String), entry: Entry) {
        let mut services = self.services.lock();
        services.insert(key, entry);
        let bytes = |services: &BTreeMap<_, Entry>| services.values().map(|entry| entry.bytes).sum::<usize>();
        while bytes(&services) > DESCRIPTORS_BYTES_MAX {
            let oldest = services.iter().min_by_key(|(_, entry)| entry.fetched_at).map(|(key, _)| key.clone());
            oldest.and_then(|key| services.remove(&key));
        }
        self.bytes.set(i64::try_from(bytes(&services)).unwrap_or(i64::MAX));
    }
}

impl Entry {
    fn is_valid_for(&self, sources: &Sources) -> bool {
        let same = |(one, other): (&Arc<InstanceRecord>, _)| Arc::ptr_eq(one, other);
        self.fetched_at.elapsed() < ENTRY_TTL
            && self.sources.descriptors == sources.descriptors
            && self.sources.instances.len() == sources.instances.len()
            && self.sources.instances.iter().zip(&sources.instances).all(same)
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use prost_reflect::DescriptorPool;
    use tonic::Status;
    use tonic::body::Body;
    use tower::service_fn;
    use weft_cluster_base::ids::NodeId;
    use weft_cluster_registry::registry::State;
    use weft_proto::internal::v1::{RegistryState, ServiceRecord};

    use super::*;

    const SERVICE: &str = "test.Echo";

    /// Whether an anonymous caller receives a descriptor that is already cached.
    async fn is_served_to_anonymous(enforces_access: bool) -> bool {
        let service = ServiceRecord {
            namespace: "default".into(),
            name: "echo".into(),
            grpc_services: vec![SERVICE.into()],
            ..ServiceRecord::default()
        };
        let state = RegistryState { services: vec![service], ..RegistryState::default() };
        let registry = Arc::new(State::from_proto(state).expect("a valid state"));
        let view = ClusterView { registry, enforces_access, ..ClusterView::empty(NodeId(1)) };
        let cache = DescriptorCache::new(watch::channel(Arc::new(view)).1);
        let pool = DescriptorPool::decode(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET).expect("good descriptors");
        let service = pool.services().next().expect("there is one");
        let sources = cache.sources("", SERVICE);
        cache.insert(
            (String::new(), SERVICE.to_owned()),
            Entry { service, bytes: 1, fetched_at: Instant::now(), sources },
        );
        let rejects = |_: Request<Body>| async { Err::<Response<Body>, _>(Status::unauthenticated("no token")) };
        let grpc = GrpcChannel::new(service_fn(rejects));
        cache.service(&Caller::anonymous(), grpc, "", SERVICE, &MetadataMap::new()).await.is_ok()
    }

    #[tokio::test]
    async fn cached_descriptors_require_call_permission() {
        assert!(is_served_to_anonymous(false).await);
        assert!(!is_served_to_anonymous(true).await);
    }
}

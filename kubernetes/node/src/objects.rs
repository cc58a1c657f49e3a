//! The watches of the objects that nodes read. Each drops the fields that nodes do not need, so that they take no memory.

use std::collections::BTreeMap;

use futures::stream::BoxStream;
use k8s_openapi::api::core::v1 as core_v1;
pub(crate) use k8s_openapi::api::core::v1::{ContainerPort, ObjectReference, PodIP, Service, ServicePort};
pub(crate) use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
pub(crate) use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{ApiResource, Object, ObjectMeta, PartialObjectMeta};
use kube::core::NamespaceResourceScope;
use kube::{Api, Client, Resource};
use serde::Deserialize;
use weft_kubernetes_base::api::{Event, watch};

use crate::policies::PodFacts;

/// Labels, annotations or metadata by key.
pub(crate) type Labels = BTreeMap<String, String>;
pub(crate) type Changes<T> = BoxStream<'static, Event<T>>;

/// The prefix of Weft's annotations.
pub(crate) const PREFIX: &str = "weft.dev/";
/// The label of pods that have an agent.
pub(crate) const AGENT_LABEL: &str = "weft.dev/agent";

/// Returns the value of an optional field, or an empty string.
pub(crate) fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

/// Returns the items of an optional list.
pub(crate) fn items<T>(field: &Option<Vec<T>>) -> &[T] {
    field.as_deref().unwrap_or_default()
}

/// Returns whether a port's `protocol` is TCP, which is the default.
pub(crate) fn is_tcp(protocol: &Option<String>) -> bool {
    matches!(text(protocol), "" | "TCP")
}

pub(crate) type Namespace = PartialObjectMeta<core_v1::Namespace>;

/// Every node reads every pod, so most of its fields are not even decoded.
pub(crate) type Pod = Object<Option<PodSpec>, PodStatus>;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub(crate) host_network: bool,
    pub(crate) service_account_name: Option<String>,
    pub(crate) containers: Vec<Container>,
    pub(crate) init_containers: Vec<Container>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Container {
    pub(crate) name: String,
    pub(crate) args: Vec<String>,
    pub(crate) ports: Vec<ContainerPort>,
    pub(crate) restart_policy: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PodStatus {
    pub(crate) phase: Option<String>,
    #[serde(rename = "podIP")]
    pub(crate) pod_ip: Option<String>,
    #[serde(rename = "podIPs")]
    pub(crate) pod_ips: Vec<PodIP>,
}

/// Selects the objects of a kind in one namespace, or in all.
pub(crate) fn scoped<K>(namespace: Option<&str>) -> impl Fn(Client) -> Api<K> + Clone + use<K>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
{
    let namespace = namespace.unwrap_or_default().to_owned();
    move |client| Api::all(client).constrain(&namespace)
}

/// `kubectl apply` stores a copy of the object in an annotation, and the server another in `managedFields`.
fn reduce(metadata: ObjectMeta) -> ObjectMeta {
    let ObjectMeta { name, namespace, labels, mut annotations, .. } = metadata;
    if let Some(annotations) = &mut annotations {
        annotations.retain(|key, _| key.starts_with(PREFIX));
    }
    ObjectMeta { name, namespace, labels, annotations, ..ObjectMeta::default() }
}

pub(crate) fn watch_services(namespace: Option<&str>) -> Changes<Service> {
    watch(scoped(namespace), |service: Service| Service { metadata: reduce(service.metadata), status: None, ..service })
}

pub(crate) fn watch_slices(namespace: Option<&str>) -> Changes<EndpointSlice> {
    watch(scoped(namespace), |mut slice: EndpointSlice| {
        for endpoint in &mut slice.endpoints {
            let Endpoint { addresses, conditions, target_ref, zone, .. } = std::mem::take(endpoint);
            let target_ref =
                target_ref.map(|it| ObjectReference { kind: it.kind, name: it.name, ..Default::default() });
            *endpoint = Endpoint { addresses, conditions, target_ref, zone, ..Endpoint::default() };
        }
        slice.endpoints.shrink_to_fit();
        EndpointSlice { metadata: reduce(slice.metadata), ..slice }
    })
}

pub(crate) fn watch_pods(namespace: Option<&str>) -> Changes<PodFacts> {
    let namespace = namespace.unwrap_or_default().to_owned();
    let pods = ApiResource::erase::<core_v1::Pod>(&());
    watch(move |client| Api::<Pod>::all_with(client, &pods).constrain(&namespace), PodFacts::of)
}

/// The server sends only the pods' metadata.
pub(crate) fn watch_pod_labels(namespace: Option<&str>) -> Changes<PodFacts> {
    watch(scoped(namespace), |pod: PartialObjectMeta<core_v1::Pod>| {
        PodFacts::of(Pod { types: None, metadata: pod.metadata, spec: None, status: None })
    })
}

pub(crate) fn watch_policies(namespace: Option<&str>) -> Changes<NetworkPolicy> {
    watch(scoped(namespace), |policy: NetworkPolicy| NetworkPolicy { metadata: reduce(policy.metadata), ..policy })
}

pub(crate) fn watch_namespaces() -> Changes<ObjectMeta> {
    watch(Api::<Namespace>::all, |namespace| reduce(namespace.metadata))
}

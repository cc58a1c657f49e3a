//! A node's copy of the pods, namespaces and NetworkPolicies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube::api::ObjectMeta;
use weft_kubernetes_base::api::Event;

use super::pod::PodFacts;
use super::rules::{Party, PodView, Policies};
use crate::objects::{Labels, NetworkPolicy, text};

static NO_POLICIES: Policies = Policies::new();

/// The namespace of a watch, or `None` for all.
pub(super) type Scope = Option<String>;

/// Whether an event has changed a fact that the rules depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Changed,
    Unchanged,
}

#[derive(Default)]
pub(super) struct Inventory {
    /// The scopes whose pods have never been listed.
    unlisted_pods: BTreeSet<Scope>,
    /// The scopes whose pods have been listed since their watch last failed.
    current_pods: BTreeSet<Scope>,
    /// The scopes whose policies have never been listed.
    unlisted_policies: BTreeSet<Scope>,
    /// By namespace and name.
    pods: BTreeMap<String, BTreeMap<String, Arc<PodFacts>>>,
    pods_by_ip: BTreeMap<IpAddr, Vec<Arc<PodFacts>>>,
    policies: BTreeMap<String, Policies>,
    namespace_labels: BTreeMap<String, Labels>,
    /// The IP addresses of the instances that are registered with a host name, by their registered address.
    pub(super) resolved: BTreeMap<String, Vec<IpAddr>>,
}

fn covers(scope: &Scope, namespace: &str) -> bool {
    scope.as_ref().is_none_or(|own| own == namespace)
}

impl Inventory {
    /// Returns an inventory that has yet to read these scopes. Other namespaces count as having no policies.
    pub(super) fn new(scopes: &BTreeSet<Scope>) -> Inventory {
        Inventory { unlisted_pods: scopes.clone(), unlisted_policies: scopes.clone(), ..Inventory::default() }
    }

    pub(super) fn apply_pods(&mut self, scope: &Scope, event: Event<PodFacts>) -> Effect {
        match event {
            Event::Listed(pods) => {
                self.unlisted_pods.remove(scope);
                self.current_pods.insert(scope.clone());
                self.pods.retain(|namespace, _| !covers(scope, namespace));
                self.pods_by_ip.retain(|_, holders| {
                    holders.retain(|pod| !covers(scope, &pod.namespace));
                    !holders.is_empty()
                });
                for pod in pods {
                    self.insert_pod(pod);
                }
            }
            Event::Applied(pod) => {
                if self.pod(&pod.namespace, &pod.name) == Some(&pod) {
                    return Effect::Unchanged;
                }
                self.insert_pod(pod);
            }
            Event::Deleted(pod) => self.remove_pod(&pod.namespace, &pod.name),
            Event::Failed(_) => {
                self.current_pods.remove(scope);
                return Effect::Unchanged;
            }
        }
        Effect::Changed
    }

    fn insert_pod(&mut self, pod: PodFacts) {
        self.remove_pod(&pod.namespace, &pod.name);
        let pod = Arc::new(pod);
        for ip in &pod.ips {
            self.pods_by_ip.entry(*ip).or_default().push(pod.clone());
        }
        self.pods.entry(pod.namespace.clone()).or_default().insert(pod.name.clone(), pod);
    }

    fn remove_pod(&mut self, namespace: &str, name: &str) {
        let Some(pod) = remove_nested(&mut self.pods, namespace, name) else { return };
        for ip in &pod.ips {
            let holders = self.pods_by_ip.entry(*ip).or_default();
            holders.retain(|holder| !Arc::ptr_eq(holder, &pod));
            if holders.is_empty() {
                self.pods_by_ip.remove(ip);
            }
        }
    }

    pub(super) fn apply_policies(&mut self, scope: &Scope, event: Event<NetworkPolicy>) -> Effect {
        let added = match event {
            Event::Listed(policies) => {
                self.unlisted_policies.remove(scope);
                self.policies.retain(|namespace, _| !covers(scope, namespace));
                policies
            }
            Event::Applied(policy) => vec![policy],
            Event::Deleted(NetworkPolicy { metadata, .. }) => {
                remove_nested(&mut self.policies, text(&metadata.namespace), text(&metadata.name));
                Vec::new()
            }
            Event::Failed(_) => return Effect::Unchanged,
        };
        for NetworkPolicy { metadata, spec } in added {
            let of_namespace = self.policies.entry(metadata.namespace.unwrap_or_default()).or_default();
            of_namespace.insert(metadata.name.unwrap_or_default(), spec.unwrap_or_default());
        }
        Effect::Changed
    }

    pub(super) fn apply_namespaces(&mut self, scope: &Scope, event: Event<ObjectMeta>) -> Effect {
        let added = match event {
            Event::Listed(namespaces) => {
                self.namespace_labels.retain(|namespace, _| !covers(scope, namespace));
                namespaces
            }
            Event::Applied(namespace) => vec![namespace],
            Event::Deleted(namespace) => {
                self.namespace_labels.remove(text(&namespace.name));
                Vec::new()
            }
            Event::Failed(_) => return Effect::Unchanged,
        };
        for metadata in added {
            self.namespace_labels.insert(metadata.name.unwrap_or_default(), metadata.labels.unwrap_or_default());
        }
        Effect::Changed
    }

    fn pod(&self, namespace: &str, name: &str) -> Option<&PodFacts> {
        self.pods.get(namespace)?.get(name).map(Arc::as_ref)
    }

    /// Returns whether a pod exists, or `None` if it is unknown and this node could have missed it.
    pub(super) fn has_pod(&self, namespace: &str, name: &str, uid: &str) -> Option<bool> {
        if self.pod(namespace, name).is_some_and(|pod| pod.uid == uid) {
            return Some(true);
        }
        self.current_pods.iter().any(|scope| covers(scope, namespace)).then_some(false)
    }

    pub(super) fn pods(&self) -> impl Iterator<Item = &PodFacts> {
        self.pods.values().flat_map(BTreeMap::values).map(Arc::as_ref)
    }

    /// Returns whether an address that no known pod has could still belong to one in `namespace`.
    pub(super) fn lacks_pods_of(&self, namespace: &str) -> bool {
        self.unlisted_pods.iter().any(|scope| covers(scope, namespace))
    }

    /// Returns a pod of `namespace`, which this node may not know.
    pub(super) fn view<'a>(&'a self, namespace: &'a str, facts: Option<&'a PodFacts>) -> PodView<'a> {
        let is_listed = !self.unlisted_policies.iter().any(|scope| covers(scope, namespace));
        PodView {
            namespace,
            namespace_labels: self.namespace_labels.get(namespace),
            policies: is_listed.then(|| self.policies.get(namespace).unwrap_or(&NO_POLICIES)),
            facts,
        }
    }

    /// Returns the holder of an address.
    pub(super) fn party_at(&self, ip: IpAddr) -> Party<'_> {
        let holder = self.pods_by_ip.get(&ip).and_then(|holders| holders.iter().max_by_key(|pod| &pod.precedence));
        Party { pod: holder.map(|pod| self.view(&pod.namespace, Some(pod))), ip: Some(ip) }
    }

    /// Returns a pod as the peer of the address `peer`.
    pub(super) fn party_named<'a>(&'a self, namespace: &'a str, name: &str, peer: Option<IpAddr>) -> Party<'a> {
        match self.pod(namespace, name) {
            Some(pod) if pod.uses_host_network => Party { pod: None, ip: None },
            facts => Party { pod: Some(self.view(namespace, facts)), ip: facts.and_then(|pod| pod.ip_towards(peer)) },
        }
    }
}

/// Also removes a namespace that has become empty.
fn remove_nested<T>(all: &mut BTreeMap<String, BTreeMap<String, T>>, namespace: &str, name: &str) -> Option<T> {
    let of_namespace = all.get_mut(namespace)?;
    let removed = of_namespace.remove(name);
    if of_namespace.is_empty() {
        all.remove(namespace);
    }
    removed
}

#[cfg(test)]
mod tests {
    use weft_kubernetes_base::api::ApiError;

    use super::*;

    #[test]
    fn only_a_current_watch_shows_that_a_pod_is_gone() {
        let scope = Some("shop".to_owned());
        let mut inventory = Inventory::new(&[scope.clone()].into());
        let uids = |inventory: &Inventory| ["1", "2"].map(|uid| inventory.has_pod("shop", "web-0", uid));
        assert_eq!(uids(&inventory), [None, None]);

        let mut pod = PodFacts::default();
        pod.namespace = "shop".into();
        pod.name = "web-0".into();
        pod.uid = "1".into();
        inventory.apply_pods(&scope, Event::Listed(vec![pod]));
        assert_eq!(uids(&inventory), [Some(true), Some(false)]);
        assert_eq!(inventory.has_pod("bank", "web-0", "1"), None);

        inventory.apply_pods(&scope, Event::Failed(ApiError::Unreachable("down".into())));
        assert_eq!(uids(&inventory), [Some(true), None]);
    }
}

//! How a connection reached the node, which decides what its requests may say about their caller and destination.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use weft_cluster_base::caller::Caller;
use weft_cluster_routing::route;

use super::{ApiConfig, ListenerState};

const NAMESPACE: HeaderName = HeaderName::from_static("weft-namespace");
const DESTINATION: HeaderName = HeaderName::from_static(route::DESTINATION);

#[derive(Clone, Debug)]
pub(super) enum Origin {
    /// Each request has its own credentials.
    ClientPort,
    /// All requests are anonymous, and reach only public routes.
    PublicPort,
    Agent(Arc<Workload>),
}

/// The caller and destination of all requests in a tunnel.
#[derive(Debug)]
pub(super) struct Workload {
    pub(super) caller: Caller,
    pub(super) namespace: HeaderValue,
    /// An alias, the service of a dialled instance, or `None` for the node's own API.
    pub(super) destination: Option<HeaderValue>,
}

impl Origin {
    /// Replaces the headers that the connection determines.
    pub(super) fn rewrite(&self, headers: &mut HeaderMap) {
        match self {
            Origin::ClientPort => {}
            Origin::PublicPort => {
                weft_auth::remove_tokens(headers);
                let is_own = |name: &&HeaderName| ["weft-", "weft_"].iter().any(|it| name.as_str().starts_with(it));
                for name in headers.keys().filter(is_own).cloned().collect::<Vec<_>>() {
                    headers.remove(name);
                }
                // The result of a queued call is part of Weft's API.
                let queues = |value: &HeaderValue| {
                    String::from_utf8_lossy(value.as_bytes()).to_lowercase().contains("respond-async")
                };
                if headers.get_all("prefer").iter().any(queues) {
                    headers.remove("prefer");
                }
                headers.insert(DESTINATION, HeaderValue::from_static(route::PUBLIC_ROUTES));
            }
            Origin::Agent(workload) => {
                weft_auth::remove_tokens(headers);
                if let Some(destination) = &workload.destination {
                    headers.insert(DESTINATION, destination.clone());
                    headers.remove(NAMESPACE);
                }
                headers.entry(NAMESPACE).or_insert_with(|| workload.namespace.clone());
            }
        }
    }

    /// Returns whether the requests are those of a workload to another service.
    pub(super) fn is_between_workloads(&self) -> bool {
        matches!(self, Origin::Agent(workload) if workload.destination.is_some())
    }

    /// Returns the limits of its streams and headers.
    pub(super) fn limits<'a>(&self, listener: &'a ListenerState) -> &'a ApiConfig {
        if self.is_between_workloads() { &listener.workload_config } else { &listener.config }
    }

    /// Returns whether the node itself serves paths such as that of gRPC health checks.
    pub(super) fn reaches_own_api(&self) -> bool {
        match self {
            Origin::ClientPort => true,
            Origin::PublicPort => false,
            Origin::Agent(workload) => workload.destination.is_none(),
        }
    }
}

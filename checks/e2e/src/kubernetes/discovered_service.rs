//! A Kubernetes Service whose instances Weft discovers, without any registration.

use anyhow::{Context, Result, ensure};
use http::Method;
use serde_json::json;

use super::api::Api;
use crate::grpc::SERVICE;
use crate::python::Server;

/// An application namespace, separate from Weft's own.
const NAMESPACE: &str = "shop";
const NAME: &str = "echo";

/// The Service and its endpoints. Its programs run outside pods, so the check creates the EndpointSlices itself.
pub(super) struct DiscoveredService<'a> {
    api: &'a Api,
}

impl DiscoveredService<'_> {
    /// Creates the Service, annotated, with these programs behind it.
    pub(super) async fn create<'a>(api: &'a Api, servers: &[Server]) -> Result<DiscoveredService<'a>> {
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
        api.create("/api/v1/namespaces", &namespace).await?;
        let service = json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": NAME, "annotations": {"weft.dev/service": SERVICE, "weft.dev/check": "grpc"}},
            "spec": {"ports": [{"name": "grpc", "port": 80}]},
        });
        api.create(&format!("/api/v1/namespaces/{NAMESPACE}/services"), &service).await?;
        let offer = DiscoveredService { api };
        for server in servers {
            offer.add(server).await?;
        }
        Ok(offer)
    }

    /// Adds an endpoint. Each needs its own slice, because the programs share an IP address and differ only in their
    /// ports.
    pub(super) async fn add(&self, server: &Server) -> Result<()> {
        let (ip, port) = server.address.rsplit_once(':').context("host:port")?;
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"name": format!("{NAME}-{port}"), "labels": {"kubernetes.io/service-name": NAME}},
            "endpoints": [{"addresses": [ip], "conditions": {"ready": true}}],
            "ports": [{"name": "grpc", "port": port.parse::<u16>()?}],
        });
        let (status, response) = self.api.request(Method::POST, &slices(), Some(&slice)).await?;
        ensure!(status < 300, "an EndpointSlice is refused: {status} {}", response["message"]);
        Ok(())
    }

    /// Removes an endpoint, as if its pod had been deleted.
    pub(super) async fn remove(&self, server: &Server) -> Result<()> {
        let port = server.address.rsplit_once(':').context("host:port")?.1;
        self.api.delete(&format!("{}/{NAME}-{port}", slices()), &json!({})).await
    }
}

fn slices() -> String {
    format!("/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices")
}

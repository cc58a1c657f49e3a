//! Connects agents' tunnels to the mesh.

use std::path::PathBuf;
use std::sync::Arc;

use weft_api::error;
use weft_cluster_base::Feature;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::registry::names;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route;
use weft_host::{BoxFuture, Host};
use weft_listener::{TcpCall, TunnelBackend};
use weft_mesh::{CallProxy, Http1Pool};
use weft_proto::v1::{Error, ErrorCode};
use weft_tunnel::{TunnelRequest, TunnelResponse};

pub(super) struct MeshTunnels {
    pub(super) calls: CallProxy<Http1Pool>,
    pub(super) host: Arc<dyn Host>,
    /// `tls.ca`. It is read for each request, so that agents follow a rotation.
    pub(super) ca_file: PathBuf,
}

impl TunnelBackend for MeshTunnels {
    fn describe(&self) -> BoxFuture<'_, Result<TunnelResponse, Error>> {
        Box::pin(async move {
            let view = self.calls.view().clone();
            if !view.registry.supports(Feature::Workloads) {
                let message =
                    format!("agents require feature level {}: finalize the upgrade", Feature::Workloads.level());
                return Err(error(ErrorCode::FeatureLevel, message));
            }
            let usable = view.registry.nodes().filter(|node| !node.draining && view.usable(NodeId(node.id)));
            let zones = usable.map(|node| (node.client_address.clone(), node.zone.clone())).collect();

            let disk = self.host.disk();
            let file = self.ca_file.clone();
            let cas = self.host.run_blocking(move || weft_tls::read_certificates(&*disk, &file)).await;
            let cas = cas.map_err(|failure| error(ErrorCode::NotReady, failure.to_string()))?;
            Ok(TunnelResponse { error: None, zones, node_cas: cas.iter().map(|ca| ca.to_vec().into()).collect() })
        })
    }

    fn connect<'a>(
        &'a self,
        caller: Caller,
        request: &'a TunnelRequest,
    ) -> BoxFuture<'a, Result<Option<TcpCall>, Error>> {
        Box::pin(async move {
            let TunnelRequest { namespace, destination, .. } = request;
            let find = |view: &ClusterView| view.registry.service_at(namespace, destination).cloned();
            let mut service = find(&self.calls.view());
            if service.is_none() {
                service = self.calls.find_newest(find).await?;
            }
            let service = service.ok_or_else(|| route::unknown_alias("service", namespace, destination))?;
            if !service.record().name.starts_with(names::TCP) {
                return Ok(None);
            }
            let (io, ended) = self.calls.connect_tcp(caller, service).await?;
            Ok(Some(TcpCall { io, ended }))
        })
    }
}

//! An instance as text: an entry of `[[services]]` in a node's configuration, or an endpoint of a Kubernetes Service.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_cluster_registry::registry::check_put;
use weft_cluster_registry::registry::names::{self, THRIFT};
use weft_proto::internal::v1::{InstanceRecord, PutInstance};
use weft_proto::v1::HealthCheck;

use weft_api::checks;

/// An instance of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServiceConfig {
    /// A full gRPC service name, or an alias when `grpc_services` names some; "thrift:NAME" for a Thrift service, "http:NAME" for an
    /// HTTP service.
    pub name: String,
    /// The service's namespace. Empty means `default`.
    pub namespace: String,
    /// With an alias: the full gRPC service names that the instance serves.
    pub grpc_services: Vec<String>,
    /// The `host:port` at which nodes reach the instance.
    pub address: String,
    /// Whether calls use TLS.
    pub tls: bool,
    /// With TLS: PEM file of the CAs to trust. If empty, the default for all instances applies.
    pub tls_ca: PathBuf,
    /// With TLS: the name in the instance's certificate. If empty, the host of `address` is used.
    pub tls_name: String,
    /// Relative share of calls. 0 means 100.
    pub weight: u32,
    /// The instance's zone. If empty, this node's zone is used.
    pub zone: String,
    /// Metadata that Weft displays but does not interpret.
    pub metadata: BTreeMap<String, String>,
    /// The health check: `tcp`, `grpc`, `grpc:NAME`, `http:/PATH` or `thrift:METHOD`. Empty means `tcp`.
    pub check: String,
    /// A Thrift instance's protocol and transport, as for `weft service register --thrift`. If empty, the node detects them.
    pub thrift: String,
    /// For an HTTP service: the host to match. If empty, any host matches.
    pub host: String,
    /// For an HTTP service: the path prefix to match. If neither host nor path is set, it is the service's name.
    pub path: String,
    /// Interval between health checks. 0 means 2 s.
    #[serde(with = "humantime_serde")]
    pub check_interval: Duration,
}

impl ServiceConfig {
    /// Builds the registration. The caller must load the `tls_ca` file into the instance's `tls_ca_pem`.
    ///
    /// # Errors
    /// Returns a message that names the invalid setting and its valid values.
    pub fn registration(&self) -> Result<PutInstance, String> {
        let needs_tls = !self.tls_ca.as_os_str().is_empty() || !self.tls_name.is_empty();
        if needs_tls && !self.tls {
            return Err("tls_ca and tls_name require TLS; set tls = true, or remove them".into());
        }
        let how = if self.check.is_empty() { "tcp" } else { &self.check };
        let interval_ms = u32::try_from(self.check_interval.as_millis()).unwrap_or(u32::MAX);
        let check = HealthCheck { kind: Some(checks::check_kind(how)?), interval_ms, ..Default::default() };
        let is_thrift = self.name.starts_with(THRIFT) || !self.thrift.is_empty();
        let thrift = is_thrift.then(|| checks::thrift(&self.thrift)).transpose()?;
        let has_route = !self.host.is_empty() || !self.path.is_empty();
        let route = has_route.then(|| names::http_route(&self.host, &self.path));
        let put = PutInstance {
            namespace: self.namespace.clone(),
            service: self.name.clone(),
            grpc_services: self.grpc_services.iter().cloned().chain(route).collect(),
            instance: Some(InstanceRecord {
                address: self.address.clone(),
                tls: self.tls,
                tls_name: self.tls_name.clone(),
                weight: self.weight,
                zone: self.zone.clone(),
                metadata: self.metadata.clone().into_iter().collect(),
                check: Some(check),
                thrift,
                ..Default::default()
            }),
        };
        check_put(put).map_err(|error| error.message)
    }
}

//! Startup step 1: the node's certificates, ports and data directory.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use weft_auth::read_admin_token;
use weft_host::{Host, Tasks};
use weft_proto::internal::v1::{NodeRecord, TokenRecord};
use weft_storage::{Identity, RecoveredGroup, Storage};
use weft_telemetry::version_with_commit;
use weft_tls::Credentials;

use crate::addresses::Addresses;
use crate::config::{Config, ListenersTls, Role};
use crate::node_name;

/// The resources that a node opens before it contacts any other node.
pub(super) struct LocalResources {
    pub(super) me: NodeIdentity,
    pub(super) ports: Ports,
    /// The admin token, if `access.admin_token_file` is set.
    pub(super) admin_token: Option<TokenRecord>,
    pub(super) storage: Storage,
    /// The replicas recovered from the data directory.
    pub(super) recovered: Vec<RecoveredGroup>,
}

/// This node's identity.
pub(super) struct NodeIdentity {
    /// The record that the registry should hold for this node.
    pub(super) record: NodeRecord,
    /// The identity that this node presents in the link handshake.
    pub(super) hello: weft_link::LocalNode,
    /// The certificate and key that prove the identity.
    pub(super) credentials: Credentials,
}

/// The bound sockets of all listeners, except that of links.
pub(super) struct Ports {
    pub(super) addresses: Addresses,
    pub(super) tls: ListenersTls,
}

impl LocalResources {
    /// Reads the files that the configuration names, binds the ports and opens the data directory.
    ///
    /// # Errors
    /// Names the file, port or directory that cannot be used, and the reason.
    pub(super) async fn open(config: &Config, host: &Arc<dyn Host>, tasks: &Tasks) -> Result<LocalResources> {
        let open = config.unprotected_port_errors();
        ensure!(open.is_empty(), "{}", open.join("; "));
        let disk = host.disk();
        let files = config.tls.clone();
        let credentials = host.run_blocking(move || weft_tls::load(&*disk, &files)).await?;
        let name = node_name(config, &credentials.name)?;
        let tls_config = config.clone();
        let blocking_host = host.clone();
        let tls = host.run_blocking(move || ListenersTls::open(&blocking_host, &tls_config)).await?;
        for port in config.plaintext_port_warnings() {
            tracing::warn!("{port}");
        }
        let disk = host.disk();
        let file = config.access.admin_token_file.clone();
        let admin_token = host.run_blocking(move || read_admin_token(&*disk, &file)).await?;
        let addresses = Addresses::open(config, &**host).await?;
        let dir = &config.node.dir;
        let (storage, recovered) = Storage::open(host.clone(), dir.clone(), config.storage.clone(), tasks)
            .await
            .with_context(|| format!("open the data directory {}", dir.display()))?;
        let identity = storage.identity();
        if let Some(reason) = identity.lineage.rejection() {
            bail!(weft_replicas::old_copy_error(&name, reason));
        }
        let level_max = config.node.feature_level_max;
        ensure!(identity.level <= level_max, weft_registry::unsupported_level_message(identity.level, level_max));
        let record = record(config, &name, &identity, &addresses);
        let version = &record.version;
        tracing::info!(node = %identity.node, name, version, clients = addresses.client_address, "starting");
        // An edge node that still holds replicas from its time as a core node keeps links to all nodes, until it
        // restarts without replicas.
        let is_apart = record.edge && recovered.is_empty();
        let hello = hello(&record, &identity, addresses.peer_address, is_apart);
        let me = NodeIdentity { record, hello, credentials };
        let ports = Ports { addresses, tls };
        Ok(LocalResources { me, ports, admin_token, storage, recovered })
    }
}

fn record(config: &Config, name: &str, identity: &Identity, addresses: &Addresses) -> NodeRecord {
    NodeRecord {
        id: identity.node.0,
        name: name.to_owned(),
        zone: config.node.zone.clone(),
        generation: identity.generation.0,
        start: identity.start,
        client_address: addresses.client_address.clone(),
        peer_address: addresses.peer_address.to_string(),
        weight: config.node.weight,
        edge: config.node.role == Role::Edge,
        version: version_with_commit(),
        level_max: config.node.feature_level_max,
        ..NodeRecord::default()
    }
}

fn hello(record: &NodeRecord, identity: &Identity, peer_address: SocketAddr, edge: bool) -> weft_link::LocalNode {
    weft_link::LocalNode {
        id: identity.node,
        name: record.name.clone(),
        zone: record.zone.clone(),
        generation: identity.generation,
        start: identity.start,
        secret: identity.secret,
        cluster: identity.cluster.unwrap_or(0),
        client_address: record.client_address.clone(),
        peer_address,
        version: record.version.clone(),
        level_max: record.level_max,
        edge,
    }
}

//! Startup step 1: the node's certificates, ports and data directory.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use weft_auth::read_admin_token;
use weft_host::{Host, Tasks};
use weft_proto::internal::v1::{NodeRecord, TokenRecord};
use weft_storage::{Identity, RecoveredGroup, Storage};
use weft_telemetry::VERSION;
use weft_tls::Credentials;

use crate::addresses::Addresses;
use crate::config::{Config, PortsTls, Role};
use crate::node_name;

/// What a node has by itself.
pub(super) struct Local {
    pub(super) me: Me,
    pub(super) ports: Ports,
    /// The administrator's, if the configuration names one.
    pub(super) admin_token: Option<TokenRecord>,
    pub(super) storage: Storage,
    /// The replicas in the storage.
    pub(super) recovered: Vec<RecoveredGroup>,
}

/// Who this node is.
pub(super) struct Me {
    /// As the registry should know it.
    pub(super) record: NodeRecord,
    /// As it greets its peers.
    pub(super) hello: weft_link::Me,
    /// What proves it.
    pub(super) credentials: Credentials,
}

/// The bound sockets of all listeners, except that of links.
pub(super) struct Ports {
    pub(super) addresses: Addresses,
    pub(super) tls: PortsTls,
}

impl Local {
    /// Reads the files that the configuration names, binds the ports and opens the data folder.
    ///
    /// # Errors
    /// Names the file, the port or the folder that cannot be used, and why.
    pub(super) async fn open(config: &Config, host: &Arc<dyn Host>, tasks: &Tasks) -> Result<Local> {
        let open = config.open_doors();
        ensure!(open.is_empty(), "{}", open.join("; "));
        let disk = host.disk();
        let files = config.tls.clone();
        let credentials = host.run_blocking(move || weft_tls::load(&*disk, &files)).await?;
        let name = node_name(config, &credentials.name)?;
        let of_ports = config.clone();
        let reads = host.clone();
        let tls = host.run_blocking(move || PortsTls::open(&reads, &of_ports)).await?;
        for port in config.bare_ports() {
            tracing::warn!("{port}");
        }
        let disk = host.disk();
        let file = config.access.admin_token_file.clone();
        let admin_token = host.run_blocking(move || read_admin_token(&*disk, &file)).await;
        let admin_token = admin_token.map_err(anyhow::Error::msg)?;
        let addresses = Addresses::open(config, &**host).await?;
        let dir = &config.node.dir;
        let (storage, recovered) = Storage::open(host.clone(), dir.clone(), config.storage.clone(), tasks)
            .await
            .with_context(|| format!("open the data directory {}", dir.display()))?;
        let identity = storage.identity();
        if let Some(reason) = identity.lineage.rejection() {
            bail!(weft_replicas::old_copy_error(&name, reason));
        }
        let record = record(config, &name, &identity, &addresses);
        tracing::info!(node = %identity.node, name, version = VERSION, clients = addresses.client_address, "starting");
        // Who still holds replicas from another time has all links, until it is started without them.
        let is_apart = record.edge && recovered.is_empty();
        let hello = hello(&record, &identity, addresses.peer_address, is_apart);
        let me = Me { record, hello, credentials };
        let ports = Ports { addresses, tls };
        Ok(Local { me, ports, admin_token, storage, recovered })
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
        version: VERSION.to_owned(),
        level_max: config.node.feature_level_max,
        ..NodeRecord::default()
    }
}

fn hello(record: &NodeRecord, identity: &Identity, peer_address: SocketAddr, edge: bool) -> weft_link::Me {
    weft_link::Me {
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

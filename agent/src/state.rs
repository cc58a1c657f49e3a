//! The agent's key, and what it keeps to restart while no node responds.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use rustls::{ClientConfig, ServerConfig};
use weft_cluster_agent::Table;
use weft_host::Host;
use weft_proto::internal::v1::AgentState;
use weft_tls::self_issued::{self, Fingerprint};
use weft_tls::{Authority, IssuedCertificate, PkiError};
use weft_tunnel::IDENTIFIED_ALPN;

use crate::control::{Captured, ControlConnection};

/// The pause after each write, which batches the changes of a rollout.
const PAUSE: Duration = Duration::from_secs(1);

/// A private place that outlasts the agent's process. Both methods may block.
pub trait StateStore: Send + Sync {
    /// Returns the last bytes, or none.
    ///
    /// # Errors
    /// They cannot be read.
    fn load(&self) -> io::Result<Vec<u8>>;
    /// Replaces them atomically.
    ///
    /// # Errors
    /// They cannot be written.
    fn save(&self, bytes: &[u8]) -> io::Result<()>;
}

/// The agent's certificate, and the CA by which others know it.
pub(crate) struct OwnKey {
    pub(crate) ca_pem: String,
    ca_key_pem: String,
    pub(crate) certificate: IssuedCertificate,
    pub(crate) fingerprint: Fingerprint,
    /// The secret that all its tunnels share.
    pub(crate) agent_id: Vec<u8>,
    /// The two ends of connections that tables admit.
    pub(crate) client: ClientConfig,
    pub(crate) server: Arc<ServerConfig>,
}

impl OwnKey {
    pub(crate) fn generate(host: &Arc<dyn Host>, tls_names: &[String]) -> Result<OwnKey, PkiError> {
        let mut agent_id = vec![0; 16];
        host.entropy(&mut agent_id);
        OwnKey::new(host, &Authority::create(&**host, "agent")?, tls_names, agent_id)
    }

    fn new(
        host: &Arc<dyn Host>,
        authority: &Authority,
        tls_names: &[String],
        agent_id: Vec<u8>,
    ) -> Result<OwnKey, PkiError> {
        let certificate = authority.issue(&**host, "agent", tls_names, &[])?;
        let IssuedCertificate { cert_pem: ca_pem, key_pem: ca_key_pem } = authority.issued();
        let configs = self_issued::configs(host, &ca_pem, &certificate, IDENTIFIED_ALPN);
        let (client, server) = configs.map_err(|error| PkiError::Invalid(error.to_string()))?;
        let fingerprint = self_issued::fingerprint(&ca_pem).expect("the configurations have parsed it");
        Ok(OwnKey { ca_pem, ca_key_pem, certificate, fingerprint, agent_id, client, server: Arc::new(server) })
    }
}

pub(crate) struct StateKeeper {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) store: Arc<dyn StateStore>,
    /// The namespace with each configured server. A table belongs to an agent that shares one of them.
    pub(crate) owner: Vec<String>,
}

impl StateKeeper {
    /// Returns the last key with a certificate for `tls_names`, and the last state unless that is of other settings.
    pub(crate) async fn load(&self, tls_names: &[String]) -> (Option<OwnKey>, Option<AgentState>) {
        let store = self.store.clone();
        let loaded = self.host.run_blocking(move || io::Result::Ok(AgentState::decode(&*store.load()?)?)).await;
        let loaded = loaded.inspect_err(|error| tracing::warn!(%error, "cannot read the agent's last state"));
        let Some(state) = loaded.ok().filter(|state| !state.ca_pem.is_empty()) else { return (None, None) };

        let pem = IssuedCertificate { cert_pem: state.ca_pem.clone(), key_pem: state.ca_key_pem.clone() };
        let key = Authority::parse(pem, "its CA".as_ref(), "its key".as_ref())
            .and_then(|authority| OwnKey::new(&self.host, &authority, tls_names, state.agent_id.to_vec()));
        let key = key.inspect_err(|error| tracing::warn!(%error, "cannot use the agent's last state")).ok();
        let is_usable = key.is_some() && state.owner.split(' ').any(|it| self.owner.iter().any(|own| own == it));
        (key, is_usable.then_some(state))
    }

    /// Saves the state whenever it changes. Never returns.
    pub(crate) async fn keep(self, control: Arc<ControlConnection>) {
        let mut tables = control.table.subscribe();
        let mut captured = control.captured.subscribe();
        let mut resolved = control.resolved.subscribe();
        let mut descriptions = control.nodes.description.subscribe();
        let mut has_failed = false;
        loop {
            let key = &control.nodes.key;
            // A boot's rules need them before names can be resolved.
            let of_names = resolved.borrow_and_update().clone().unwrap_or_default();
            let state = AgentState {
                ca_pem: key.ca_pem.clone(),
                ca_key_pem: key.ca_key_pem.clone(),
                owner: self.owner.join(" "),
                agent_id: key.agent_id.clone().into(),
                description: descriptions.borrow_and_update().clone(),
                captured: captured.borrow_and_update().as_ref().map(|captured| captured.to_change(&of_names)),
                table: Some(tables.borrow_and_update().to_change()),
            };
            let store = self.store.clone();
            let saved = self.host.run_blocking(move || store.save(&state.encode_to_vec())).await;
            if let (Err(error), false) = (&saved, has_failed) {
                tracing::warn!(%error, "cannot save the agent's state, so it needs a node to restart");
            }
            has_failed = saved.is_err();

            tokio::time::sleep(PAUSE).await;
            tokio::select! {
                biased;
                Ok(()) = tables.changed() => {}
                Ok(()) = captured.changed() => {}
                Ok(()) = resolved.changed() => {}
                Ok(()) = descriptions.changed() => {}
            }
        }
    }
}

/// Returns the mesh's addresses in a store, or `None` if no agent has used it.
///
/// # Errors
/// The state cannot be read, or its agent has not reached a node.
pub fn saved_addresses(store: &dyn StateStore) -> io::Result<Option<Vec<SocketAddr>>> {
    let bytes = store.load()?;
    if bytes.is_empty() {
        return Ok(None);
    }
    let captured = AgentState::decode(&*bytes)?.captured.ok_or(io::Error::other("it has not reached a node"))?;
    Ok(Some(captured.added.iter().filter_map(|address| address.parse().ok()).collect()))
}

/// Gives an agent that has not contacted a node yet the knowledge of its predecessor.
pub(crate) fn restore(state: AgentState, control: &ControlConnection) {
    if let Some(description) = state.description {
        control.nodes.describe(description);
    }
    if let Some(change) = state.captured {
        control.apply(&mut Captured::default(), change);
    }
    control.table.send_replace(Table::from_change(state.table.unwrap_or_default()));
}

//! Startup step 3: authentication and the audit log.

use std::sync::Arc;

use anyhow::Result;
use tokio::sync::mpsc::Receiver;
use weft_auth::{AuditLog, AuditRecord, Authenticator, IdentityProvider};

use super::NodeContext;
use super::peers::Peers;

/// How callers are known.
pub(super) struct Callers {
    pub(super) access: Authenticator,
    pub(super) audit: AuditLog,
    /// What the audit notes, if there is a topic for it.
    pub(super) notes: Option<Receiver<AuditRecord>>,
}

impl Callers {
    /// Begins to follow the keys of the identity provider, if there is one.
    ///
    /// # Errors
    /// The file with these keys cannot be used.
    pub(super) async fn know(context: NodeContext<'_>, peers: &Peers) -> Result<Callers> {
        let NodeContext { config, host, tasks, reload, metrics, .. } = context;
        let audited = (!config.access.audit_topic.is_empty()).then(|| AuditLog::new(host.clone()));
        let (audit, notes) = audited.unzip();
        let audit = audit.unwrap_or_default();
        let registry = peers.registry.clone();
        let ending = Arc::new(move |end| registry.look_again_at(end));
        let provider = IdentityProvider::start(host, &config.access, ending, reload.clone(), tasks).await;
        let provider = provider.map_err(anyhow::Error::msg)?;
        metrics.register(|registry| provider.iter().for_each(|provider| provider.register(registry)));
        let access = Authenticator::new(peers.view.clone()).with(provider, audit.clone());
        Ok(Callers { access, audit, notes })
    }
}

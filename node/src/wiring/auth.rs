//! Startup step 3: authentication and the audit log.

use std::sync::Arc;

use anyhow::Result;
use tokio::sync::mpsc::Receiver;
use tokio::sync::watch;
use weft_auth::{AuditLog, AuditRecord, Authenticator, IdentityProviders};
use weft_cluster_routing::observed_access::AccessLedger;

use super::NodeContext;
use super::peers::Peers;

/// The components that authenticate callers and audit their actions.
pub(super) struct AuthComponents {
    pub(super) access: Authenticator,
    pub(super) audit: AuditLog,
    /// The audit records to publish, if `access.audit_topic` is set.
    pub(super) audit_records: Option<Receiver<AuditRecord>>,
}

impl AuthComponents {
    /// Creates the authenticator and the audit log, and starts refreshing the identity provider's keys if one is
    /// configured.
    ///
    /// # Errors
    /// Fails if the file with the provider's keys cannot be used.
    pub(super) async fn start(context: NodeContext<'_>, peers: &Peers, ledger: AccessLedger) -> Result<AuthComponents> {
        let NodeContext { config, host, tasks, reload, metrics, .. } = context;
        let audited = (!config.access.audit_topic.is_empty()).then(|| AuditLog::new(host.clone()));
        let (audit, audit_records) = audited.unzip();
        let audit = audit.unwrap_or_default().with_ledger(ledger);
        let registry = peers.registry.clone();
        let on_expiry = Arc::new(move |end| registry.recheck_access_at(end));
        let providers = IdentityProviders::start(host, &config.access, on_expiry, reload.clone(), tasks).await;
        let providers = providers.map_err(anyhow::Error::msg)?;
        metrics.register(|registry| providers.register(registry));

        let (caught_up, has_caught_up) = watch::channel(false);
        let registry = peers.registry.clone();
        tasks.spawn("authentication startup", async move {
            registry.ready().await;
            caught_up.send_replace(true);
        });
        let access =
            Authenticator::new(peers.view.clone()).with(providers, audit.clone()).starting_until(has_caught_up);
        Ok(AuthComponents { access, audit, audit_records })
    }
}

//! The issuers of JSON Web Tokens that a node trusts, and the names that belong to each.
//!
//! No issuer can name another's principals or groups: each configured one has a prefix, and Kubernetes has its own names.

use std::path::Path;
use std::sync::Arc;

use prometheus_client::registry::Registry;
use tokio::sync::Notify;
use weft_cluster_base::caller::{Caller, Claims, Credential};
use weft_cluster_registry::access::{SERVICE_ACCOUNT, SERVICE_ACCOUNTS};
use weft_cluster_registry::registry::check_principal;
use weft_cluster_registry::registry::names::shown;
use weft_host::{Disk, Host, InvalidSetting, Tasks};

use crate::config::JwtConfig;
use crate::jwt::{self, RejectReason, TokenRejection};
use crate::provider::{CredentialExpiry, IdentityProvider, ProviderMetrics};
use crate::{AccessConfig, AccessMode, key_source};

/// The directory in which Kubernetes gives a pod its token and the API server's CA.
const POD_CREDENTIALS: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The common prefix of the principals and groups of ServiceAccounts.
const KUBERNETES_NAMES: &str = "system:serviceaccount";

/// The names that an issuer's tokens can have.
#[derive(Clone, Debug)]
pub(crate) enum IssuerNames {
    /// Those with the issuer's prefix, except those with one of these prefixes.
    Except(Vec<String>),
    /// Those of ServiceAccounts.
    Kubernetes,
}

impl IssuerNames {
    /// Returns the caller of a verified token under its final names.
    pub(crate) fn apply(&self, prefix: &str, caller: Caller) -> Result<Caller, TokenRejection> {
        let Credential::Claims(claims) = &caller.credential else { return Ok(caller) };
        let principal = match self {
            IssuerNames::Except(_) => format!("{prefix}{}", caller.principal),
            IssuerNames::Kubernetes => caller.principal.to_string(),
        };
        let foreign = || TokenRejection(RejectReason::Subject, format!("its issuer cannot name {}", shown(&principal)));
        let groups = match self {
            IssuerNames::Kubernetes => {
                let account = principal.strip_prefix(SERVICE_ACCOUNT).and_then(|account| account.split_once(':'));
                let (namespace, _) = account.ok_or_else(foreign)?;
                vec![SERVICE_ACCOUNTS.to_owned(), format!("{SERVICE_ACCOUNTS}:{namespace}")]
            }
            IssuerNames::Except(reserved) => {
                let is_own = |name: &String| !reserved.iter().any(|prefix| name.starts_with(prefix));
                if !is_own(&principal) || check_principal(&principal).is_err() {
                    return Err(foreign());
                }
                claims.groups.iter().map(|group| format!("{prefix}{group}")).filter(is_own).collect()
            }
        };
        Ok(Caller::authenticated(&principal, Credential::Claims(Claims { groups, ..Claims::clone(claims) }.into())))
    }
}

impl AccessConfig {
    /// Returns the configured issuers, each with the key of its table.
    pub(crate) fn configured_issuers(&self) -> impl Iterator<Item = (String, &JwtConfig)> {
        let first = (!self.jwt.jwks.is_empty()).then(|| ("access.jwt".to_owned(), &self.jwt));
        let others =
            self.issuers.iter().enumerate().map(|(index, issuer)| (format!("access.issuers[{index}]"), issuer));
        first.into_iter().chain(others)
    }

    /// Returns the prefixes that belong to other issuers than the one in `table`.
    fn reserved_prefixes(&self, table: &str) -> Vec<String> {
        let others = self
            .configured_issuers()
            .filter(|(other, issuer)| other != table && (other == "access.jwt" || !issuer.prefix.is_empty()));
        others
            .map(|(_, issuer)| issuer.name_prefix().to_owned())
            .chain(self.service_accounts.then(|| KUBERNETES_NAMES.into()))
            .collect()
    }

    pub(crate) fn check_issuers(&self) -> Result<(), InvalidSetting> {
        for (table, issuer) in self.configured_issuers() {
            issuer.check(&table)?;
            let is_twin = |other: &JwtConfig| other.issuer == issuer.issuer && other.audience == issuer.audience;
            let (key, problem) = if issuer.jwks.is_empty() {
                ("jwks", "is empty: set it to the file or URL of the issuer's keys")
            } else if issuer.prefix.is_empty() && table != "access.jwt" {
                (
                    "prefix",
                    "is empty, so this issuer could name the users of another: set it to a text such as \"partner:\"",
                )
            } else if self.reserved_prefixes(&table).iter().any(|other| issuer.name_prefix().starts_with(other)) {
                ("prefix", "begins with the prefix of another issuer: use a different one")
            } else if self.configured_issuers().filter(|(_, other)| is_twin(other)).count() > 1 {
                ("issuer", "is listed twice with the same audience: remove one entry")
            } else {
                continue;
            };
            return Err(InvalidSetting::new(format!("{table}.{key}"), problem));
        }
        Ok(())
    }
}

/// Returns the settings for the Kubernetes cluster that this node runs in. Each cluster names its issuer differently, so the name
/// comes from the node's own token.
fn kubernetes_issuer(disk: &dyn Disk) -> Result<JwtConfig, String> {
    let token_file = Path::new(POD_CREDENTIALS).join("token");
    let unusable = |reason: String| {
        format!("access.service_accounts: {}: {reason}; outside a pod, use access.issuers", token_file.display())
    };
    let token = key_source::file_text(disk, &token_file, key_source::TOKEN_BYTES_MAX).map_err(unusable)?;
    let issuer = jwt::claimed_issuer(String::from_utf8_lossy(&token).trim());
    Ok(JwtConfig {
        issuer: issuer.ok_or_else(|| unusable("it is not a token with an issuer".into()))?,
        audience: "weft".into(),
        jwks: "https://kubernetes.default.svc/openid/v1/jwks".into(),
        jwks_token_file: token_file,
        tls_ca: Path::new(POD_CREDENTIALS).join("ca.crt"),
        ..JwtConfig::default()
    })
}

/// Verifies JSON Web Tokens with the keys of their issuers. Cheap to clone.
#[derive(Clone, Default)]
pub struct IdentityProviders(pub(crate) Arc<[Arc<IdentityProvider>]>);

impl IdentityProviders {
    /// Starts refreshing the keys of each issuer, every minute and on each `reload`.
    ///
    /// # Errors
    /// Returns a message if `access.mode` is `enforce` and a file is unreadable or has no usable key.
    /// An unreachable URL is not an error: its tokens are rejected until it responds.
    pub async fn start(
        host: &Arc<dyn Host>,
        config: &AccessConfig,
        on_expiry: CredentialExpiry,
        reload: Arc<Notify>,
        tasks: &Tasks,
    ) -> Result<IdentityProviders, String> {
        let is_enforced = config.mode == AccessMode::Enforce;
        let mut issuers = Vec::new();
        for (table, issuer) in config.configured_issuers() {
            issuers.push((IssuerNames::Except(config.reserved_prefixes(&table)), table, issuer.clone()));
        }
        if config.service_accounts {
            let disk = host.disk();
            match host.run_blocking(move || kubernetes_issuer(&*disk)).await {
                Ok(issuer) => {
                    // `access.jwt` may already trust this cluster, for the same or another audience.
                    for (names, ..) in
                        issuers.iter_mut().filter(|(.., it)| it.issuer == issuer.issuer && it.prefix.is_empty())
                    {
                        *names = IssuerNames::Kubernetes;
                    }
                    issuers.push((IssuerNames::Kubernetes, "access.service_accounts".into(), issuer));
                }
                Err(reason) if is_enforced => return Err(reason),
                Err(reason) => tracing::warn!(reason, "this node accepts no tokens of ServiceAccounts"),
            }
        }

        let metrics = ProviderMetrics::default();
        let mut providers = Vec::new();
        for (names, table, issuer) in issuers {
            let provider = IdentityProvider::new(host.clone(), issuer, on_expiry.clone());
            let provider = Arc::new(provider.among_others(table, names, metrics.clone()));
            if is_enforced {
                provider.load_file().await?;
            }
            tasks.spawn("keys of JSON Web Tokens", provider.clone().refresh_loop(reload.clone()));
            providers.push(provider);
        }
        Ok(IdentityProviders(providers.into()))
    }

    /// Registers the metrics, which all issuers share.
    pub fn register(&self, registry: &mut Registry) {
        if let Some(provider) = self.0.first() {
            provider.register(registry);
        }
    }

    /// Returns the provider that a token names, or else one that will reject it.
    pub(crate) fn of(&self, token: &str) -> Option<&IdentityProvider> {
        if let [_, _, ..] = *self.0
            && let Some(issuer) = jwt::claimed_issuer(token)
        {
            let mut named = self.0.iter().filter(|provider| provider.issuer() == issuer);
            if let Some(first) = named.next() {
                return Some(named.find(|other| other.is_claimed_audience(token)).unwrap_or(first));
            }
            // The provider of `access.service_accounts` is the last.
            if let Some(cluster) = self.0.iter().rfind(|provider| provider.is_of_existing_pod(token)) {
                return Some(cluster);
            }
        }
        self.0.first().map(Arc::as_ref)
    }
}

#[cfg(test)]
mod tests;

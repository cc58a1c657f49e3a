//! The admin API for roles, grants, tokens, users and namespace quotas.

mod users;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_auth::new_token;
use weft_cluster_base::Feature;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::{Resource, Token, without_secrets};
use weft_cluster_registry::registry::ADMIN;
use weft_host::{BoxFuture, Host};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    DeleteRole, GrantRole, PutToken, RevokeToken, SetAccessMode, SetQuota, SetRole, TokenRecord,
};
use weft_proto::v1::{self, ErrorCode, Permission};

use super::{MetadataStore, unexpected};

/// Delay between attempts to store the administrator's token or the access mode.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Manages roles, grants, tokens and quotas. Cheap to clone.
///
/// Every method returns `NOT_READY` until this node has caught up with its cluster. Clients then try another node.
#[derive(Clone)]
pub struct AccessAdmin {
    store: MetadataStore,
    host: Arc<dyn Host>,
}

impl AccessAdmin {
    /// Creates the API on top of `store`.
    pub fn new(store: MetadataStore, host: Arc<dyn Host>) -> AccessAdmin {
        AccessAdmin { store, host }
    }

    /// Creates a role or replaces its permissions.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the role is invalid. `FAILED_PRECONDITION` if the cluster would have no administrator left.
    pub fn set_role<'a>(&'a self, caller: &'a Caller, role: v1::Role) -> BoxFuture<'a, Result<v1::Role, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let name = role.name.clone();
            self.store.change(caller, Command::SetRole(SetRole { role: Some(role) })).await?;
            self.store.view().registry.role(&name).cloned().ok_or_else(unexpected)
        })
    }

    /// Lists all roles.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` unless the caller is a cluster administrator.
    pub fn roles<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<Vec<v1::Role>, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            let mut roles: Vec<v1::Role> = self.store.newest().await.roles().cloned().collect();
            // The built-in role permits everything, but lists only the permissions that released clients can decode.
            for role in roles.iter_mut().filter(|role| role.name == ADMIN) {
                role.allows.retain(|allowed| *allowed != i32::from(Permission::Tap));
            }
            Ok(roles)
        })
    }

    /// Deletes a role.
    ///
    /// # Errors
    /// `NOT_FOUND`, or as for `set_role`.
    pub fn delete_role<'a>(&'a self, caller: &'a Caller, name: String) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            self.store.change(caller, Command::DeleteRole(DeleteRole { name })).await.map(drop)
        })
    }

    /// Grants a role, or revokes it if `undo` is set.
    ///
    /// # Errors
    /// `NOT_FOUND`, or as for `set_role`.
    pub fn grant<'a>(
        &'a self,
        caller: &'a Caller,
        grant: v1::Grant,
        undo: bool,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            self.store.change(caller, Command::GrantRole(GrantRole { grant: Some(grant), undo })).await.map(drop)
        })
    }

    /// Lists all grants.
    ///
    /// # Errors
    /// As for `roles`.
    pub fn grants<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<Vec<v1::Grant>, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            Ok(self.store.newest().await.grants().collect())
        })
    }

    /// Creates a token. The response contains its secret, which cannot be retrieved later.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`.
    pub fn create_token<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::CreateTokenRequest,
    ) -> BoxFuture<'a, Result<v1::CreateTokenResponse, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::CreateTokenRequest { principal, groups, ttl_ms } = request;
            let text = new_token(&*self.host);
            let record = Token::read(&text).ok_or_else(unexpected)?.record(principal, groups);
            let record = TokenRecord { expires_ms: expiry_ms(&*self.host, ttl_ms), ..record };
            let id = record.id.clone();
            self.store.change(caller, Command::PutToken(PutToken { token: Some(record) })).await?;
            let view = self.store.view();
            let token = view.registry.token(&id).map(public_token).ok_or_else(unexpected)?;
            Ok(v1::CreateTokenResponse { token: Some(token), text })
        })
    }

    /// Lists all tokens, without their secrets.
    ///
    /// # Errors
    /// As for `roles`.
    pub fn tokens<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<Vec<v1::Token>, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            Ok(self.store.newest().await.tokens().map(public_token).collect())
        })
    }

    /// Revokes a token by its ID or full text. `last` allows revoking the last administrator token.
    ///
    /// # Errors
    /// `NOT_FOUND`, or `FAILED_PRECONDITION` if it is the last administrator token and `last` is false.
    pub fn revoke_token<'a>(
        &'a self,
        caller: &'a Caller,
        id: String,
        last: bool,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let id = without_secrets(&id);
            self.store.change(caller, Command::RevokeToken(RevokeToken { id, last })).await.map(drop)
        })
    }

    /// Sets whether every node that starts enforces access control.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the request has no mode, or `FEATURE_LEVEL`.
    pub fn set_mode<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::SetAccessModeRequest,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let missing = || error(ErrorCode::InvalidArgument, "`enforced` is missing: set it to true or false");
            let is_enforced = request.enforced.ok_or_else(missing)?;
            self.store.change(caller, Command::SetAccessMode(SetAccessMode { is_enforced })).await.map(drop)
        })
    }

    /// Records once that the cluster enforces access control, as soon as its feature level allows. `node` is this node's identity.
    pub fn store_enforced_mode(self, node: Caller) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut views = self.store.views();
            while views
                .wait_for(|view| view.settled() && view.registry.supports(Feature::ClusterAccessMode))
                .await
                .is_ok()
            {
                if self.store.view().registry.enforces_access() {
                    return;
                }
                match self.store.change(&node, Command::SetAccessMode(SetAccessMode { is_enforced: true })).await {
                    Ok(_) => return,
                    Err(error) => tracing::warn!(reason = error.message, "cannot store the access mode; will retry"),
                }
                sleep(RETRY_AFTER).await;
            }
        })
    }

    /// Replaces a namespace's quota.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, or `OVERLOADED` if too many namespaces have a quota.
    pub fn set_quota<'a>(&'a self, caller: &'a Caller, quota: v1::Quota) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            self.store.change(caller, Command::SetQuota(SetQuota { quota: Some(quota) })).await.map(drop)
        })
    }

    /// Lists all quotas.
    ///
    /// # Errors
    /// As for `roles`.
    pub fn quotas<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<Vec<v1::Quota>, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            Ok(self.store.newest().await.quotas().cloned().collect())
        })
    }

    /// Stores `token` and grants its principal the admin role, retrying until the registry accepts both.
    ///
    /// `node` is this node's identity. `settled` is cancelled on success or on a permanent rejection.
    pub fn install_admin_token(
        self,
        node: Caller,
        token: TokenRecord,
        settled: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let _ends = settled.clone().drop_guard();
            let grant = v1::Grant { role: ADMIN.into(), to: token.principal.clone() };
            loop {
                let attempt = async {
                    self.grant(&node, grant.clone(), false).await?;
                    self.store.change(&node, Command::PutToken(PutToken { token: Some(token.clone()) })).await
                };
                match attempt.await {
                    Ok(_) => return,
                    Err(refusal) => {
                        tracing::debug!(reason = refusal.message, "cannot store the administrator's token; will retry");
                        if refusal.retry() == v1::Retry::Never {
                            settled.cancel();
                        }
                    }
                }
                sleep(RETRY_AFTER).await;
            }
        })
    }

    fn check_admin(&self, caller: &Caller) -> Result<(), v1::Error> {
        self.store.settled()?;
        self.store.check(caller, Permission::Admin, Resource::Cluster)
    }
}

/// Returns the expiry time of a token created now with `ttl_ms`. 0 means that it never expires.
fn expiry_ms(host: &dyn Host, ttl_ms: u64) -> i64 {
    if ttl_ms == 0 { 0 } else { host.wall().0.saturating_add(i64::try_from(ttl_ms).unwrap_or(i64::MAX)) }
}

fn public_token(record: &TokenRecord) -> v1::Token {
    let TokenRecord { id, principal, groups, created_ms, expires_ms, .. } = record.clone();
    v1::Token { id, principal, groups, created_ms, expires_ms }
}

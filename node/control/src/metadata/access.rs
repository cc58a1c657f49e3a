//! Roles, whom they are granted to, tokens, and quotas of namespaces, in no protocol.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weft_cluster::access::{On, Token, without_secrets};
use weft_cluster::caller::Caller;
use weft_cluster::registry::ADMIN;
use weft_host::Host;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{DeleteRole, GrantRole, PutToken, RevokeToken, SetQuota, SetRole, TokenRecord};
use weft_proto::v1::{self, ErrorCode, Permission};

use super::{MetadataStore, unexpected};

/// Before a node tells the registry again of its administrator's token.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Who may do what. Cheap to clone.
///
/// Each method is `NOT_READY` while this node does not know its cluster: its client goes on to another one.
#[derive(Clone)]
pub struct AccessAdmin {
    catalogue: MetadataStore,
    host: Arc<dyn Host>,
}

impl AccessAdmin {
    /// Of this node.
    pub fn new(catalogue: MetadataStore, host: Arc<dyn Host>) -> AccessAdmin {
        AccessAdmin { catalogue, host }
    }

    /// Makes a role, or changes what it allows.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`; `FAILED_PRECONDITION`: nobody would be left who may administer the cluster.
    pub async fn set_role(&self, caller: &Caller, role: v1::Role) -> Result<v1::Role, v1::Error> {
        self.catalogue.settled()?;
        let name = role.name.clone();
        self.catalogue.change(caller, Command::SetRole(SetRole { role: Some(role) })).await?;
        self.catalogue.view().registry.role(&name).cloned().ok_or_else(unexpected)
    }

    /// All roles.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, as for all that only looks: who may do what is for administrators to see.
    pub async fn roles(&self, caller: &Caller) -> Result<Vec<v1::Role>, v1::Error> {
        self.may_look(caller)?;
        Ok(self.catalogue.newest().await.roles().cloned().collect())
    }

    /// Deletes a role.
    ///
    /// # Errors
    /// `NOT_FOUND`, or as of `set_role`.
    pub async fn delete_role(&self, caller: &Caller, name: String) -> Result<(), v1::Error> {
        self.catalogue.settled()?;
        self.catalogue.change(caller, Command::DeleteRole(DeleteRole { name })).await.map(drop)
    }

    /// Grants a role, or, with `undo`, takes it away.
    ///
    /// # Errors
    /// `NOT_FOUND`, or as of `set_role`.
    pub async fn grant(&self, caller: &Caller, grant: v1::Grant, undo: bool) -> Result<(), v1::Error> {
        self.catalogue.settled()?;
        self.catalogue.change(caller, Command::GrantRole(GrantRole { grant: Some(grant), undo })).await.map(drop)
    }

    /// Who has which roles.
    ///
    /// # Errors
    /// As of `roles`.
    pub async fn grants(&self, caller: &Caller) -> Result<Vec<v1::Grant>, v1::Error> {
        self.may_look(caller)?;
        Ok(self.catalogue.newest().await.grants().collect())
    }

    /// Makes a token, and answers with its text, which nobody can tell again.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`.
    pub async fn create_token(
        &self,
        caller: &Caller,
        request: v1::CreateTokenRequest,
    ) -> Result<v1::CreateTokenResponse, v1::Error> {
        self.catalogue.settled()?;
        let v1::CreateTokenRequest { principal, groups, ttl_ms } = request;
        let text = new_token(&*self.host);
        let record = Token::read(&text).ok_or_else(unexpected)?.record(principal, groups);
        let record = TokenRecord { expires_ms: end(&*self.host, ttl_ms), ..record };
        let id = record.id.clone();
        self.catalogue.change(caller, Command::PutToken(PutToken { token: Some(record) })).await?;
        let view = self.catalogue.view();
        let token = view.registry.token(&id).map(shown).ok_or_else(unexpected)?;
        Ok(v1::CreateTokenResponse { token: Some(token), text })
    }

    /// All tokens, without their texts.
    ///
    /// # Errors
    /// As of `roles`.
    pub async fn tokens(&self, caller: &Caller) -> Result<Vec<v1::Token>, v1::Error> {
        self.may_look(caller)?;
        Ok(self.catalogue.newest().await.tokens().map(shown).collect())
    }

    /// Revokes a token, by its id or by all of its text. `last`: also if no administrator has one then.
    ///
    /// # Errors
    /// `NOT_FOUND`; `FAILED_PRECONDITION`: it is the last of an administrator.
    pub async fn revoke_token(&self, caller: &Caller, id: String, last: bool) -> Result<(), v1::Error> {
        self.catalogue.settled()?;
        let id = without_secrets(&id);
        self.catalogue.change(caller, Command::RevokeToken(RevokeToken { id, last })).await.map(drop)
    }

    /// Says anew what the clients of a namespace may take.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`; `OVERLOADED`: too many namespaces have a quota.
    pub async fn set_quota(&self, caller: &Caller, quota: v1::Quota) -> Result<(), v1::Error> {
        self.catalogue.settled()?;
        self.catalogue.change(caller, Command::SetQuota(SetQuota { quota: Some(quota) })).await.map(drop)
    }

    /// All quotas.
    ///
    /// # Errors
    /// As of `roles`.
    pub async fn quotas(&self, caller: &Caller) -> Result<Vec<v1::Quota>, v1::Error> {
        self.may_look(caller)?;
        Ok(self.catalogue.newest().await.quotas().cloned().collect())
    }

    /// Sees to it that the holder of a token is an administrator: tells the registry until it has heard. `node`: this one.
    /// `settled` is cancelled when it has, or has refused for good.
    pub async fn keep_admin(self, node: Caller, token: TokenRecord, settled: CancellationToken) {
        let _ends = settled.clone().drop_guard();
        let grant = v1::Grant { role: ADMIN.into(), to: token.principal.clone() };
        loop {
            let told = async {
                self.grant(&node, grant.clone(), false).await?;
                self.catalogue.change(&node, Command::PutToken(PutToken { token: Some(token.clone()) })).await
            };
            match told.await {
                Ok(_) => return,
                Err(refusal) if refusal.code() == ErrorCode::FeatureLevel => {
                    return tracing::warn!(reason = refusal.message, "access.admin_token_file has no effect");
                }
                Err(refusal) => {
                    tracing::debug!(reason = refusal.message, "the administrator's token is told again");
                    if refusal.retry() == v1::Retry::Never {
                        settled.cancel();
                    }
                }
            }
            sleep(AGAIN_AFTER).await;
        }
    }

    fn may_look(&self, caller: &Caller) -> Result<(), v1::Error> {
        self.catalogue.settled()?;
        self.catalogue.check(caller, Permission::Admin, On::Cluster)
    }
}

/// The text of a token that nobody has yet.
pub fn new_token(host: &dyn Host) -> String {
    let mut secret = [0; 32];
    host.entropy(&mut secret);
    Token::write(host.random_id(), &secret)
}

/// When a token ends that is made now and good for so long; 0: never.
fn end(host: &dyn Host, ttl_ms: u64) -> i64 {
    if ttl_ms == 0 { 0 } else { host.wall().0.saturating_add(i64::try_from(ttl_ms).unwrap_or(i64::MAX)) }
}

fn shown(record: &TokenRecord) -> v1::Token {
    let TokenRecord { id, principal, groups, created_ms, expires_ms, .. } = record.clone();
    v1::Token { id, principal, groups, created_ms, expires_ms }
}

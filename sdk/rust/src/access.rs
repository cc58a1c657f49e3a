//! Access control: roles, grants, tokens and namespace quotas.

mod users;

use std::time::Duration;

use weft_proto::v1::access_client::AccessClient;
use weft_proto::v1::{
    CreateTokenRequest, CreateTokenResponse, DeleteRoleRequest, Grant, ListGrantsRequest, ListQuotasRequest,
    ListRolesRequest, ListTokensRequest, Quota, RevokeTokenRequest, Role, SetAccessModeRequest,
};

use crate::client::{Client, LIST_BYTES_MAX};
use crate::error::{Error, ErrorCode};

/// The feature level from which roles can name consumer groups.
const ROLE_GROUPS_LEVEL: u32 = 7;

/// Manages roles, grants, tokens, users and quotas. Requires an administrator. Created by [`Client::access`].
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// use std::time::Duration;
///
/// use weft_sdk::{Permission, Role};
///
/// let role = Role {
///     name: "order-writer".into(),
///     allows: vec![Permission::Publish.into()],
///     topics: vec!["orders".into()],
///     ..Role::default()
/// };
/// let access = client.access();
/// access.set_role(role).await?;
/// access.grant("order-writer", "checkout").await?;
/// let created = access.create_token("checkout", Vec::new(), Some(Duration::from_secs(86_400))).await?;
/// let token = weft_sdk::Token::new(&created.text)?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Access {
    client: Client,
}

impl Access {
    pub(crate) fn new(client: Client) -> Access {
        Access { client }
    }

    /// Creates or replaces a role. [`Role::methods`] limits its calls to some methods or HTTP paths.
    ///
    /// # Errors
    ///
    /// - `FailedPrecondition` if the cluster would be left without an administrator.
    /// - `FeatureLevel` if the role names groups before the upgrade to feature level 7 is finalized.
    pub async fn set_role(&self, role: Role) -> Result<Role, Error> {
        // A node of 0.6.0 would store the role without its groups.
        if !role.groups.is_empty() && self.client.cluster().version().await?.feature_level < ROLE_GROUPS_LEVEL {
            let message = format!(
                "naming groups needs feature level {ROLE_GROUPS_LEVEL}: upgrade all nodes, then run `weft cluster upgrade finalize`"
            );
            return Err(Error::refused(ErrorCode::FeatureLevel, message));
        }
        let set = |channel, role| async move { AccessClient::new(channel).set_role(role).await };
        self.client.rpc("set a role", role, set).await
    }

    /// Lists all roles. The built-in `admin` role comes first.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn roles(&self) -> Result<Vec<Role>, Error> {
        let list = |channel, request| async move {
            AccessClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_roles(request).await
        };
        Ok(self.client.rpc("list roles", ListRolesRequest::default(), list).await?.roles)
    }

    /// Deletes a role and all of its grants.
    ///
    /// # Errors
    ///
    /// - `NotFound` if the role does not exist.
    /// - `FailedPrecondition` if the cluster would be left without an administrator.
    pub async fn delete_role(&self, name: &str) -> Result<(), Error> {
        let delete = |channel, request| async move { AccessClient::new(channel).delete_role(request).await };
        self.client.rpc_once("delete a role", DeleteRoleRequest { name: name.to_owned() }, delete).await.map(drop)
    }

    /// Grants a role to a principal, a group of principals (`group:ops`) or every client (`anonymous`).
    ///
    /// # Errors
    ///
    /// `NotFound` if the role does not exist.
    pub async fn grant(&self, role: &str, to: &str) -> Result<(), Error> {
        let grant = |channel, request| async move { AccessClient::new(channel).grant_role(request).await };
        let request = Grant { role: role.to_owned(), to: to.to_owned() };
        self.client.rpc("grant a role", request, grant).await.map(drop)
    }

    /// Revokes a grant.
    ///
    /// # Errors
    ///
    /// - `NotFound` if the grant does not exist.
    /// - `FailedPrecondition` if the cluster would be left without an administrator.
    pub async fn revoke(&self, role: &str, from: &str) -> Result<(), Error> {
        let revoke = |channel, request| async move { AccessClient::new(channel).revoke_role(request).await };
        let request = Grant { role: role.to_owned(), to: from.to_owned() };
        self.client.rpc_once("revoke a role", request, revoke).await.map(drop)
    }

    /// Lists all grants.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn grants(&self) -> Result<Vec<Grant>, Error> {
        let list = |channel, request| async move {
            AccessClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_grants(request).await
        };
        Ok(self.client.rpc("list grants", ListGrantsRequest::default(), list).await?.grants)
    }

    /// Creates a token that authenticates `principal` as a member of `groups`.
    ///
    /// The token expires after `ttl`, or never with `None`. Its secret is returned only in this response.
    ///
    /// # Errors
    ///
    /// `InvalidArgument` if an argument is invalid.
    pub async fn create_token(
        &self,
        principal: &str,
        groups: Vec<String>,
        ttl: Option<Duration>,
    ) -> Result<CreateTokenResponse, Error> {
        let create = |channel, request| async move { AccessClient::new(channel).create_token(request).await };
        let ttl_ms = ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1));
        let request = CreateTokenRequest { principal: principal.to_owned(), groups, ttl_ms };
        self.client.rpc_once("create a token", request, create).await
    }

    /// Lists all tokens, without their secrets.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn tokens(&self) -> Result<Vec<weft_proto::v1::Token>, Error> {
        let list = |channel, request| async move {
            AccessClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_tokens(request).await
        };
        Ok(self.client.rpc("list tokens", ListTokensRequest::default(), list).await?.tokens)
    }

    /// Revokes a token. Set `last` to allow revoking the last administrator token.
    ///
    /// # Errors
    ///
    /// - `NotFound` if the token does not exist.
    /// - `FailedPrecondition` if it is the last administrator token and `last` is false.
    pub async fn revoke_token(&self, id: &str, last: bool) -> Result<(), Error> {
        let revoke = |channel, request| async move { AccessClient::new(channel).revoke_token(request).await };
        let request = RevokeTokenRequest { id: id.to_owned(), last };
        self.client.rpc_once("revoke a token", request, revoke).await.map(drop)
    }

    /// Sets whether every node that starts enforces access control, whatever its `access.mode`. Running nodes keep their mode.
    ///
    /// # Errors
    ///
    /// `FeatureLevel` until the upgrade to feature level 7 is finalized.
    pub async fn set_enforced(&self, enforced: bool) -> Result<(), Error> {
        let set = |channel, request| async move { AccessClient::new(channel).set_access_mode(request).await };
        self.client.rpc("set the access mode", SetAccessModeRequest { enforced: Some(enforced) }, set).await.map(drop)
    }

    /// Replaces a namespace's quota. A quota without any limit removes the quota.
    ///
    /// # Errors
    ///
    /// `InvalidArgument` if the quota is invalid.
    pub async fn set_quota(&self, quota: Quota) -> Result<Quota, Error> {
        let set = |channel, quota| async move { AccessClient::new(channel).set_quota(quota).await };
        self.client.rpc("set a quota", quota, set).await
    }

    /// Lists the quotas of all namespaces.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn quotas(&self) -> Result<Vec<Quota>, Error> {
        let list = |channel, request| async move {
            AccessClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_quotas(request).await
        };
        Ok(self.client.rpc("list quotas", ListQuotasRequest::default(), list).await?.quotas)
    }
}

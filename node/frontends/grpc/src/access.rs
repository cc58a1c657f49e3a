//! The `weft.v1.Access` service: tokens, users and roles.

use tonic::{Request, Response};
use weft_api::{caller, paginate, status};
use weft_control::metadata::access as backend;
use weft_proto::v1;
use weft_proto::v1::access_server::{self, AccessServer};

type RpcResult<T> = Result<Response<T>, tonic::Status>;

/// Implements `weft.v1.Access`. Cheap to clone.
#[derive(Clone)]
pub struct AccessService(backend::AccessAdmin);

impl AccessService {
    /// Creates the service over its backend.
    pub fn new(access: backend::AccessAdmin) -> AccessService {
        AccessService(access)
    }

    /// The gRPC service.
    pub fn service(&self) -> AccessServer<AccessService> {
        AccessServer::new(self.clone())
    }
}

#[tonic::async_trait]
impl access_server::Access for AccessService {
    async fn set_role(&self, request: Request<v1::Role>) -> RpcResult<v1::Role> {
        self.0.set_role(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn list_roles(&self, request: Request<v1::ListRolesRequest>) -> RpcResult<v1::ListRolesResponse> {
        let roles = self.0.roles(&caller(&request)).await.map_err(status)?;
        let page = request.get_ref();
        let (roles, next_page_token) = paginate(roles, page.page_size, &page.page_token).map_err(status)?;
        Ok(Response::new(v1::ListRolesResponse { roles, next_page_token }))
    }

    async fn delete_role(&self, request: Request<v1::DeleteRoleRequest>) -> RpcResult<v1::DeleteRoleResponse> {
        self.0.delete_role(&caller(&request), request.into_inner().name).await.map_err(status)?;
        Ok(Response::new(v1::DeleteRoleResponse {}))
    }

    async fn grant_role(&self, request: Request<v1::Grant>) -> RpcResult<v1::Grant> {
        let caller = caller(&request);
        let grant = request.into_inner();
        self.0.grant(&caller, grant.clone(), false).await.map_err(status)?;
        Ok(Response::new(grant))
    }

    async fn revoke_role(&self, request: Request<v1::Grant>) -> RpcResult<v1::RevokeRoleResponse> {
        self.0.grant(&caller(&request), request.into_inner(), true).await.map_err(status)?;
        Ok(Response::new(v1::RevokeRoleResponse {}))
    }

    async fn list_grants(&self, request: Request<v1::ListGrantsRequest>) -> RpcResult<v1::ListGrantsResponse> {
        let grants = self.0.grants(&caller(&request)).await.map_err(status)?;
        let page = request.get_ref();
        let (grants, next_page_token) = paginate(grants, page.page_size, &page.page_token).map_err(status)?;
        Ok(Response::new(v1::ListGrantsResponse { grants, next_page_token }))
    }

    async fn create_token(&self, request: Request<v1::CreateTokenRequest>) -> RpcResult<v1::CreateTokenResponse> {
        self.0.create_token(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn list_tokens(&self, request: Request<v1::ListTokensRequest>) -> RpcResult<v1::ListTokensResponse> {
        let tokens = self.0.tokens(&caller(&request)).await.map_err(status)?;
        let page = request.get_ref();
        let (tokens, next_page_token) = paginate(tokens, page.page_size, &page.page_token).map_err(status)?;
        Ok(Response::new(v1::ListTokensResponse { tokens, next_page_token }))
    }

    async fn revoke_token(&self, request: Request<v1::RevokeTokenRequest>) -> RpcResult<v1::RevokeTokenResponse> {
        let caller = caller(&request);
        let v1::RevokeTokenRequest { id, last } = request.into_inner();
        self.0.revoke_token(&caller, id, last).await.map_err(status)?;
        Ok(Response::new(v1::RevokeTokenResponse {}))
    }

    async fn set_user(&self, request: Request<v1::SetUserRequest>) -> RpcResult<v1::User> {
        self.0.set_user(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn list_users(&self, request: Request<v1::ListUsersRequest>) -> RpcResult<v1::ListUsersResponse> {
        let users = self.0.users(&caller(&request)).await.map_err(status)?;
        let page = request.get_ref();
        let (users, next_page_token) = paginate(users, page.page_size, &page.page_token).map_err(status)?;
        Ok(Response::new(v1::ListUsersResponse { users, next_page_token }))
    }

    async fn delete_user(&self, request: Request<v1::DeleteUserRequest>) -> RpcResult<v1::DeleteUserResponse> {
        self.0.delete_user(&caller(&request), request.into_inner().name).await.map_err(status)?;
        Ok(Response::new(v1::DeleteUserResponse {}))
    }

    async fn export_users(&self, request: Request<v1::ExportUsersRequest>) -> RpcResult<v1::SavedUsers> {
        self.0.export_users(&caller(&request)).await.map(Response::new).map_err(status)
    }

    async fn restore_users(&self, request: Request<v1::SavedUsers>) -> RpcResult<v1::RestoreUsersResponse> {
        self.0.restore_users(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::RestoreUsersResponse {}))
    }

    async fn set_access_mode(
        &self,
        request: Request<v1::SetAccessModeRequest>,
    ) -> RpcResult<v1::SetAccessModeResponse> {
        self.0.set_mode(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::SetAccessModeResponse {}))
    }

    async fn set_quota(&self, request: Request<v1::Quota>) -> RpcResult<v1::Quota> {
        let caller = caller(&request);
        let quota = request.into_inner();
        self.0.set_quota(&caller, quota.clone()).await.map_err(status)?;
        Ok(Response::new(quota))
    }

    async fn list_quotas(&self, request: Request<v1::ListQuotasRequest>) -> RpcResult<v1::ListQuotasResponse> {
        let quotas = self.0.quotas(&caller(&request)).await.map_err(status)?;
        let page = request.get_ref();
        let (quotas, next_page_token) = paginate(quotas, page.page_size, &page.page_token).map_err(status)?;
        Ok(Response::new(v1::ListQuotasResponse { quotas, next_page_token }))
    }
}

#[cfg(test)]
mod tests;

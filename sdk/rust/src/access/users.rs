//! The users with which Kafka clients authenticate by SCRAM.

use weft_proto::v1::access_client::AccessClient;
use weft_proto::v1::{DeleteUserRequest, ExportUsersRequest, ListUsersRequest, SavedUsers, SetUserRequest, User};

use super::Access;
use crate::client::LIST_BYTES_MAX;
use crate::error::Error;

impl Access {
    /// Creates or changes a user for Kafka clients. The password is valid for SCRAM-SHA-256 and SCRAM-SHA-512. An argument that is
    /// `None` leaves its setting unchanged.
    ///
    /// # Errors
    ///
    /// `NotFound` if a new user has no password.
    pub async fn set_user(
        &self,
        name: &str,
        password: Option<&str>,
        kafka_namespace: Option<&str>,
    ) -> Result<User, Error> {
        let request = SetUserRequest {
            name: name.to_owned(),
            password: password.unwrap_or_default().to_owned(),
            kafka_namespace: kafka_namespace.map(str::to_owned),
        };
        let set = |channel, request| async move { AccessClient::new(channel).set_user(request).await };
        self.client.rpc("set a user", request, set).await
    }

    /// Lists all users, by name.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn users(&self) -> Result<Vec<User>, Error> {
        let list = |channel, request| async move {
            AccessClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_users(request).await
        };
        Ok(self.client.rpc("list users", ListUsersRequest::default(), list).await?.users)
    }

    /// Deletes a user, and closes its connections. Its grants remain.
    ///
    /// # Errors
    ///
    /// `NotFound` if the user does not exist.
    pub async fn delete_user(&self, name: &str) -> Result<(), Error> {
        let delete = |channel, request| async move { AccessClient::new(channel).delete_user(request).await };
        self.client.rpc_once("delete a user", DeleteUserRequest { name: name.to_owned() }, delete).await.map(drop)
    }

    /// Returns all users with the keys that verify their passwords, for a backup.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn export_users(&self) -> Result<SavedUsers, Error> {
        let export = |channel, request| async move {
            AccessClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).export_users(request).await
        };
        self.client.rpc("export users", ExportUsersRequest {}, export).await
    }

    /// Applies the deletions in `saved`, and adds its users that neither exist nor were deleted.
    ///
    /// # Errors
    ///
    /// `InvalidArgument` for more than 1,000 users or 10,000 deletions.
    pub async fn restore_users(&self, saved: SavedUsers) -> Result<(), Error> {
        let restore = |channel, request| async move { AccessClient::new(channel).restore_users(request).await };
        self.client.rpc("restore users", saved, restore).await.map(drop)
    }
}

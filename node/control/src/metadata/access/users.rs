//! The admin API for the users that authenticate with SCRAM. Every method requires a cluster administrator.

use std::sync::Arc;

use weft_api::error;
use weft_auth::scram::credential_of_password;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::registry::State;
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{AlterUser, DeleteUser, RestoreUsers};
use weft_proto::v1::{self, ErrorCode, ScramMechanism};

use super::{AccessAdmin, unexpected};

const PASSWORD_BYTES_MAX: usize = 1_024;

impl AccessAdmin {
    /// Creates a user, or changes its password or namespace.
    ///
    /// # Errors
    /// As for `alter_user`.
    pub fn set_user<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::SetUserRequest,
    ) -> BoxFuture<'a, Result<v1::User, v1::Error>> {
        Box::pin(async move {
            // Before the password is hashed, which is expensive.
            self.check_admin(caller)?;
            let v1::SetUserRequest { name, password, kafka_namespace } = request;
            if password.len() > PASSWORD_BYTES_MAX {
                let message = format!("the password has {} bytes; use at most {PASSWORD_BYTES_MAX}", password.len());
                return Err(error(ErrorCode::InvalidArgument, message));
            }

            let mut change = AlterUser { name: name.clone(), kafka_namespace, ..AlterUser::default() };
            if !password.is_empty() {
                let salts =
                    [ScramMechanism::Sha256, ScramMechanism::Sha512].map(|mechanism| (mechanism, self.random()));
                let derive = move || salts.map(|(mechanism, salt)| credential_of_password(mechanism, &password, &salt));
                change.credentials = self.host.run_blocking(derive).await.into();
            }
            self.alter_user(caller, change).await?;
            self.store.view().registry.user(&name).map(public_user).ok_or_else(unexpected)
        })
    }

    /// Sets and removes credentials of a user. The random fields of `change` are filled in here.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `OVERLOADED` if there are too many users, or `NOT_FOUND` for a removed credential or a new
    /// user without any.
    pub fn alter_user<'a>(&'a self, caller: &'a Caller, change: AlterUser) -> BoxFuture<'a, Result<(), v1::Error>> {
        let change = AlterUser { new_id: self.host.random_id(), decoy_key: self.random().to_vec().into(), ..change };
        self.change_users(caller, Command::AlterUser(change))
    }

    /// Deletes a user.
    ///
    /// # Errors
    /// `NOT_FOUND`.
    pub fn delete_user<'a>(&'a self, caller: &'a Caller, name: String) -> BoxFuture<'a, Result<(), v1::Error>> {
        self.change_users(caller, Command::DeleteUser(DeleteUser { name }))
    }

    /// Returns the latest state of the registry that is available, if the caller may read its users.
    ///
    /// # Errors
    /// As for `roles`.
    pub fn user_registry<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<Arc<State>, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            Ok(self.store.newest().await)
        })
    }

    /// Lists all users, without their keys.
    ///
    /// # Errors
    /// As for `roles`.
    pub async fn users(&self, caller: &Caller) -> Result<Vec<v1::User>, v1::Error> {
        Ok(self.user_registry(caller).await?.users().map(public_user).collect())
    }

    /// Returns all users with their keys, and records that in the audit log.
    ///
    /// # Errors
    /// As for `roles`. Also fails if the registry's leader does not respond, because a stale state could lack a deletion.
    pub fn export_users<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<v1::SavedUsers, v1::Error>> {
        Box::pin(async move {
            self.check_admin(caller)?;
            let saved = self.store.read().await?.saved_users();
            self.store.audit.record(caller, "export users", || "the cluster".to_owned(), None);
            Ok(saved)
        })
    }

    /// Applies the deletions of a backup, and adds its users that neither exist nor were deleted.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` or `OVERLOADED`.
    pub fn restore_users<'a>(
        &'a self,
        caller: &'a Caller,
        saved: v1::SavedUsers,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        let restore = RestoreUsers { saved: Some(saved), decoy_key: self.random().to_vec().into() };
        self.change_users(caller, Command::RestoreUsers(restore))
    }

    fn change_users<'a>(&'a self, caller: &'a Caller, command: Command) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            self.store.change(caller, command).await.map(drop)
        })
    }

    fn random(&self) -> [u8; 32] {
        let mut random = [0; 32];
        self.host.entropy(&mut random);
        random
    }
}

fn public_user(user: &v1::SavedUser) -> v1::User {
    let mechanisms = user.credentials.iter().map(|credential| credential.mechanism).collect();
    v1::User { name: user.name.clone(), kafka_namespace: user.kafka_namespace.clone(), mechanisms }
}

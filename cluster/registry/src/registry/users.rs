//! Stores the users that authenticate with SCRAM. A user's name is a principal, to which roles are granted as to any other.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, Vector};
use weft_cluster_base::Feature;
use weft_cluster_base::errors::error;
use weft_proto::internal::v1::{AlterUser, RestoreUsers, UserTable};
use weft_proto::v1::{Error, ErrorCode, SavedUser, SavedUsers, ScramCredential, ScramMechanism};

use super::apply::{CommandResult, DONE, full, invalid};
use super::limits::{RESTORED_USERS_MAX, SCRAM_ITERATIONS, SCRAM_SALT_BYTES_MAX, USERS_MAX};
use super::{State, StateError, check_principal, names};

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Users {
    by_name: OrdMap<String, Arc<SavedUser>>,
    /// The IDs that a restore must not bring back, oldest first.
    deleted: Vector<u64>,
    decoy_key: Bytes,
}

impl State {
    /// Returns a user by name.
    pub fn user(&self, name: &str) -> Option<&SavedUser> {
        self.users.by_name.get(name).map(Arc::as_ref)
    }

    /// Returns all users, by name.
    pub fn users(&self) -> impl Iterator<Item = &SavedUser> {
        self.users.by_name.values().map(Arc::as_ref)
    }

    /// Returns the users and the deletions, for a backup.
    pub fn saved_users(&self) -> SavedUsers {
        self.users.saved()
    }

    /// Returns the secret from which the salts of unknown users are derived. It is empty until the first user exists.
    pub fn decoy_key(&self) -> &[u8] {
        &self.users.decoy_key
    }
}

impl Users {
    /// `level` is the cluster's feature level.
    pub(super) fn alter(&mut self, command: &AlterUser, level: u32) -> CommandResult {
        let name = &command.name;
        let mut user = match self.by_name.get(name) {
            Some(user) => SavedUser::clone(user),
            None if command.credentials.is_empty() => return Err(unknown_user(name)),
            None => SavedUser { id: command.new_id, name: name.clone(), ..SavedUser::default() },
        };
        let had_one_password = user.credentials.len() > 1 && !user.has_separate_passwords;
        for removed in &command.removed {
            let Some(position) = user.credentials.iter().position(|it| it.mechanism == *removed) else {
                let message = format!("the user {} has no password for this mechanism", names::shown(name));
                return Err(error(ErrorCode::NotFound, message));
            };
            user.credentials.remove(position);
        }

        user.credentials.retain(|old| command.credentials.iter().all(|new| new.mechanism != old.mechanism));
        let changes_password = !command.credentials.is_empty() || !command.removed.is_empty();
        if changes_password && level >= Feature::SeparatePasswords.level() {
            if had_one_password {
                // The old password would stay valid under the mechanism that the command does not name.
                user.credentials.clear();
            }
            user.has_separate_passwords = !user.credentials.is_empty();
        }
        user.credentials.extend_from_slice(&command.credentials);
        user.credentials.sort_by_key(|credential| credential.mechanism);
        if user.credentials.is_empty() {
            return self.delete(name);
        }
        user.kafka_namespace = command.kafka_namespace.clone().unwrap_or(user.kafka_namespace);
        self.put(user, &command.decoy_key)
    }

    pub(super) fn delete(&mut self, name: &str) -> CommandResult {
        let user = self.by_name.remove(name).ok_or_else(|| unknown_user(name))?;
        self.remember_deletion(user.id);
        DONE
    }

    /// Applies all of the command or nothing.
    pub(super) fn restore(&mut self, command: &RestoreUsers, level: u32) -> CommandResult {
        let Some(saved) = &command.saved else { return DONE };
        if saved.users.len() > RESTORED_USERS_MAX || saved.deleted.len() > USERS_MAX {
            return Err(invalid(format!(
                "a request restores at most {RESTORED_USERS_MAX} users and {USERS_MAX} deletions; split it"
            )));
        }

        let mut restored = self.clone();
        let mut deleted: BTreeSet<u64> = self.deleted.iter().copied().collect();
        for id in &saved.deleted {
            if deleted.insert(*id) {
                restored.remember_deletion(*id);
            }
        }
        for user in self.by_name.values().filter(|user| deleted.contains(&user.id)) {
            restored.by_name.remove(&user.name);
        }

        for user in &saved.users {
            let is_free = restored.by_name.get(&user.name).is_none_or(|known| saved.replaces && known.id == user.id);
            if !deleted.contains(&user.id) && is_free {
                let has_separate_passwords = user.has_separate_passwords && level >= Feature::SeparatePasswords.level();
                restored.put(SavedUser { has_separate_passwords, ..user.clone() }, &command.decoy_key)?;
            }
        }
        *self = restored;
        DONE
    }

    /// Returns `None` if there has never been a user, as in the states of earlier feature levels.
    pub(super) fn to_proto(&self) -> Option<UserTable> {
        (*self != Users::default()).then(|| UserTable { saved: Some(self.saved()), decoy_key: self.decoy_key.clone() })
    }

    pub(super) fn from_proto(table: UserTable) -> Result<Users, StateError> {
        let saved = table.saved.unwrap_or_default();
        let mut by_name = OrdMap::new();
        for user in saved.users {
            if by_name.insert(user.name.clone(), Arc::new(user)).is_some() {
                return Err(StateError("two users of one name".into()));
            }
        }
        Ok(Users { by_name, deleted: saved.deleted.into(), decoy_key: table.decoy_key })
    }

    fn saved(&self) -> SavedUsers {
        let users = self.by_name.values().map(|user| SavedUser::clone(user)).collect();
        SavedUsers { users, deleted: self.deleted.iter().copied().collect(), replaces: false }
    }

    fn put(&mut self, user: SavedUser, decoy_key: &[u8]) -> CommandResult {
        check_user(&user)?;
        if self.by_name.len() >= USERS_MAX && !self.by_name.contains_key(&user.name) {
            return Err(full("users", USERS_MAX));
        }
        if self.decoy_key.is_empty() {
            self.decoy_key = Bytes::copy_from_slice(decoy_key);
        }
        self.by_name.insert(user.name.clone(), Arc::new(user));
        DONE
    }

    fn remember_deletion(&mut self, id: u64) {
        self.deleted.push_back(id);
        if self.deleted.len() > USERS_MAX {
            self.deleted.pop_front();
        }
    }
}

fn unknown_user(name: &str) -> Error {
    error(ErrorCode::NotFound, format!("there is no user {}", names::shown(name)))
}

fn check_user(user: &SavedUser) -> Result<(), Error> {
    check_principal(&user.name)?;
    if !user.kafka_namespace.is_empty() {
        names::check("namespace", &user.kafka_namespace).map_err(invalid)?;
    }
    let are_distinct = user.credentials.is_sorted_by(|one, next| one.mechanism < next.mechanism);
    if user.id == 0 || user.credentials.is_empty() || !are_distinct {
        return Err(invalid(format!(
            "the user {} needs an ID, and one credential per mechanism",
            names::shown(&user.name)
        )));
    }
    user.credentials.iter().try_for_each(check_credential)
}

fn check_credential(credential: &ScramCredential) -> Result<(), Error> {
    let ScramCredential { iterations, salt, stored_key, server_key, .. } = credential;
    let key_bytes = match credential.mechanism() {
        ScramMechanism::Sha256 => 32,
        ScramMechanism::Sha512 => 64,
        ScramMechanism::Unspecified => {
            return Err(invalid("the mechanism is unknown; use SCRAM-SHA-256 or SCRAM-SHA-512"));
        }
    };
    if !SCRAM_ITERATIONS.contains(iterations) {
        let (min, max) = SCRAM_ITERATIONS.into_inner();
        return Err(invalid(format!("the credential has {iterations} iterations; use {min} to {max}")));
    }
    if !(1..=SCRAM_SALT_BYTES_MAX).contains(&salt.len())
        || stored_key.len() != key_bytes
        || server_key.len() != key_bytes
    {
        return Err(invalid(format!(
            "the credential needs a salt of 1 to {SCRAM_SALT_BYTES_MAX} bytes, and keys of {key_bytes} bytes"
        )));
    }
    Ok(())
}

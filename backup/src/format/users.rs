//! Backs up and restores the users that authenticate with SCRAM, by the rules for all credentials.
//!
//! A user's keys verify its password, and no client can log in with them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_proto::v1::{SavedUser, SavedUsers};
use weft_sdk::Client;

use crate::error::Error;
use crate::format::message::{Named, read, write};

/// Users or deletions in one request.
const USERS_PER_REQUEST: usize = 500;

impl Named for SavedUser {
    const NAME: &'static str = "SavedUser";
}

/// The users in a manifest.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ScramUsers {
    /// `weft.v1.SavedUser`
    users: Vec<Value>,
    /// The IDs of deleted users, oldest first.
    deleted: Vec<u64>,
}

impl ScramUsers {
    pub(crate) async fn read(client: &Client) -> Result<ScramUsers, Error> {
        let SavedUsers { users, deleted, .. } = client.access().export_users().await?;
        Ok(ScramUsers { users: users.iter().map(write).collect(), deleted })
    }

    /// Adopts the deletions and the passwords of a later backup of the same cluster, so that a replaced password stays invalid.
    pub(crate) fn update_from(&mut self, later: ScramUsers) {
        let mut by_id: BTreeMap<_, _> = later.users.into_iter().map(|user| (user["id"].to_string(), user)).collect();
        for user in &mut self.users {
            if let Some(newer) = by_id.remove(&user["id"].to_string()) {
                *user = newer;
            }
        }
        self.deleted.extend(later.deleted);
    }

    /// Restores the deletions and then the users. Returns the rejections.
    pub(crate) async fn restore(&self, client: &Client, replaces: bool) -> Result<Vec<String>, Error> {
        let access = client.access();
        for deleted in self.deleted.chunks(USERS_PER_REQUEST) {
            access.restore_users(SavedUsers { users: Vec::new(), deleted: deleted.to_vec(), replaces }).await?;
        }

        let mut rejections = Vec::new();
        for users in self.users.chunks(USERS_PER_REQUEST) {
            let users = users.iter().map(read).collect::<Result<_, _>>().map_err(Error::Damaged)?;
            if let Err(error) = access.restore_users(SavedUsers { users, deleted: Vec::new(), replaces }).await {
                rejections.push(format!("users: {error}"));
            }
        }
        Ok(rejections)
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::ScramCredential;

    use super::*;

    fn user(id: u64, salt: &'static str) -> Value {
        let credentials = vec![ScramCredential { salt: salt.into(), ..ScramCredential::default() }];
        write(&SavedUser { id, credentials, ..SavedUser::default() })
    }

    #[test]
    fn a_later_backup_contributes_passwords_and_deletions_but_no_users() {
        let mut older = ScramUsers { users: vec![user(1, "old"), user(2, "old")], deleted: Vec::new() };
        older.update_from(ScramUsers { users: vec![user(1, "new"), user(3, "new")], deleted: vec![2] });
        assert_eq!(
            serde_json::to_value(&older).expect("the users have a JSON form"),
            serde_json::json!({
                "users": [{"id": "1", "credentials": [{"salt": "bmV3"}]}, {"id": "2", "credentials": [{"salt": "b2xk"}]}],
                "deleted": [2],
            })
        );
    }
}

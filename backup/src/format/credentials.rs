//! Backs up and restores what clients log in with.
//!
//! The rules for every kind of credential:
//!
//! - A backup holds only verifiers, such as hashes, and never a secret with which a client can log in.
//! - Only a full backup has them, and only a full restore applies them. `--no-credentials` omits them from either.
//! - Reading and restoring them requires permission to administer the cluster.
//! - A restore never replaces a credential that the cluster has, and does not bring back a token that is known to be revoked.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_proto::v1::{SavedToken, SavedTokens};
use weft_sdk::Client;

use crate::api;
use crate::error::Error;
use crate::format::message::{read, write};
use crate::format::users::ScramUsers;

/// Tokens or revocations in one request.
const TOKENS_PER_REQUEST: usize = 100;

/// The credentials in a manifest. Each kind is a field with a default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Credentials {
    /// `weft.v1.SavedToken`
    tokens: Vec<Value>,
    /// The IDs of revoked tokens, oldest first.
    revoked_tokens: Vec<String>,
    scram: ScramUsers,
}

impl Credentials {
    /// Reads the credentials of a cluster.
    pub(crate) async fn read(client: &Client) -> Result<Credentials, Error> {
        let exported = api::export_tokens(client).await?;
        Ok(Credentials {
            tokens: exported.tokens.iter().map(write).collect(),
            revoked_tokens: exported.revoked,
            scram: ScramUsers::read(client).await?,
        })
    }

    /// Adds the revocations and passwords of a later backup.
    pub(crate) fn update_from(&mut self, later: Credentials) {
        self.revoked_tokens.extend(later.revoked_tokens);
        self.scram.update_from(later.scram);
    }

    /// Restores the credentials in a cluster, and returns the rejections. A mirror `replaces` changed passwords.
    pub(crate) async fn restore(&self, client: &Client, replaces: bool) -> Result<Vec<String>, Error> {
        for revoked in self.revoked_tokens.chunks(TOKENS_PER_REQUEST) {
            api::restore_tokens(client, SavedTokens { revoked: revoked.to_vec(), ..SavedTokens::default() }).await?;
        }
        let mut refused = self.scram.restore(client, replaces).await?;
        for tokens in self.tokens.chunks(TOKENS_PER_REQUEST) {
            let tokens: Vec<SavedToken> = tokens.iter().map(read).collect::<Result<_, _>>().map_err(Error::Damaged)?;
            let restored = api::restore_tokens(client, SavedTokens { tokens, ..SavedTokens::default() }).await;
            refused.extend(restored.err().map(|error| format!("tokens: {error}")));
        }
        Ok(refused)
    }
}

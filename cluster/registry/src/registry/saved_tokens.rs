//! Exports and restores tokens. Revocations are remembered, so that an older backup cannot bring their tokens back.

use weft_cluster_base::Feature;
use weft_proto::internal::v1::{PutToken, RevokeToken, TokenRecord};
use weft_proto::v1::{SavedToken, SavedTokens};

use super::State;
use super::apply::{CommandResult, DONE, invalid};
use crate::access;

/// The number of most recent revocations that the registry remembers.
const REVOCATIONS_MAX: usize = 10_000;
/// The number of tokens, and of revocations, in one command.
const RESTORED_MAX: usize = 100;
const ID_BYTES_MAX: usize = 16;

impl State {
    /// Returns the hashes of all tokens, and the remembered revocations.
    pub fn saved_tokens(&self) -> SavedTokens {
        let tokens =
            self.tokens().cloned().map(|TokenRecord { id, principal, groups, secret_sha256, expires_ms, .. }| {
                SavedToken { id, principal, groups, secret_sha256, expires_ms }
            });
        SavedTokens { tokens: tokens.collect(), revoked: self.history.revoked_tokens.iter().cloned().collect() }
    }

    /// Applies the whole command, or nothing.
    pub(super) fn restore_tokens(&mut self, saved: &SavedTokens) -> CommandResult {
        let mut ids = saved.tokens.iter().map(|token| &token.id).chain(&saved.revoked);
        if saved.tokens.len().max(saved.revoked.len()) > RESTORED_MAX || ids.any(|id| id.len() > ID_BYTES_MAX) {
            return Err(invalid(format!(
                "a request can restore {RESTORED_MAX} tokens and {RESTORED_MAX} revocations, with IDs of up to {ID_BYTES_MAX} bytes"
            )));
        }

        let mut changed = self.clone();
        for id in &saved.revoked {
            match changed.token(id) {
                // The last token of an administrator stays, or nobody could finish the restore.
                Some(_) => drop(changed.revoke_token(&RevokeToken { id: id.clone(), last: false })),
                None => changed.remember_revocation(id),
            }
        }
        for SavedToken { id, principal, groups, secret_sha256, expires_ms } in saved.tokens.iter().cloned() {
            let is_known = changed.token(&id).is_some() || changed.history.revoked_tokens.contains(&id);
            let token = TokenRecord { id, principal, groups, secret_sha256, expires_ms, created_ms: 0 };
            if !is_known && !access::is_expired(&token, changed.log_time) {
                changed.put_token(&PutToken { token: Some(token) })?;
            }
        }
        *self = changed;
        DONE
    }

    pub(super) fn remember_revocation(&mut self, id: &str) {
        if !self.supports(Feature::ConsistentCuts) {
            return;
        }
        let revoked = &mut self.history.revoked_tokens;
        if !revoked.iter().any(|known| known == id) {
            revoked.push_back(id.to_owned());
        }
        if revoked.len() > REVOCATIONS_MAX {
            revoked.pop_front();
        }
    }

    /// Returns whether a token is among the latest that were revoked. An expired one is not.
    pub fn is_revoked(&self, id: &str) -> bool {
        !id.is_empty() && self.token(id).is_none() && self.history.revoked_tokens.iter().any(|known| known == id)
    }

    /// A node installs the token in `access.admin_token_file` again, even if it was revoked.
    pub(super) fn forget_revocation(&mut self, id: &str) {
        if let Some(index) = self.history.revoked_tokens.iter().position(|known| known == id) {
            self.history.revoked_tokens.remove(index);
        }
    }
}

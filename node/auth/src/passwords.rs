//! Verifies a password that a client sends as it is, against its user's SCRAM credentials.
//!
//! With SCRAM, the client derives a key from the password. Here the node does, which takes milliseconds, for a client that has not
//! authenticated yet. So one derivation runs at a time, a wrong password delays the next, and a correct one is remembered.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use subtle::ConstantTimeEq;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use weft_cluster_registry::registry::State;
use weft_cluster_registry::registry::limits::USERS_MAX;
use weft_cluster_registry::view::ClusterView;
use weft_host::Host;
use weft_proto::v1::{SavedUser, ScramCredential};

use crate::scram;

/// The minimum time from the start of a failed check to the start of the next.
const FAILURE_INTERVAL: Duration = Duration::from_millis(50);
/// How long a check waits for its turn.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Why a password is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    /// The user does not exist, or has another password. No retry can succeed.
    #[error("the user name or its password is wrong")]
    Rejected,
    /// The password was not checked. A retry can succeed.
    #[error("too many passwords are waiting to be checked; look for clients with a wrong password")]
    Busy,
}

/// Verifies users' passwords with bounded CPU time.
pub struct PasswordVerifier {
    host: Arc<dyn Host>,
    view: watch::Receiver<Arc<ClusterView>>,
    /// Locked during a derivation. Holds the earliest start of the next one.
    turn: Arc<tokio::sync::Mutex<Instant>>,
    /// The [`scram::fingerprint`] of each user's last correct password.
    verified: Mutex<BTreeMap<String, Bytes>>,
}

impl PasswordVerifier {
    /// Creates a verifier that looks users up in `view`.
    pub fn new(host: Arc<dyn Host>, view: watch::Receiver<Arc<ClusterView>>) -> PasswordVerifier {
        PasswordVerifier { host, view, turn: Arc::new(Instant::now().into()), verified: Mutex::default() }
    }

    /// Returns the user `name` if `password` is its current password for any mechanism.
    ///
    /// # Errors
    /// See [`PasswordError`].
    pub async fn verify(&self, name: &str, password: &str) -> Result<SavedUser, PasswordError> {
        if let Some(user) = self.remembered(name, password) {
            return Ok(user);
        }
        let Ok(mut turn) = timeout(WAIT_MAX, self.turn.clone().lock_owned()).await else {
            weft_host::capacity::reached("password_checks_max", PasswordError::Busy);
            return Err(PasswordError::Busy);
        };
        // An application opens its connections together, so the previous check may have been for the same password.
        if let Some(user) = self.remembered(name, password) {
            return Ok(user);
        }
        sleep_until(*turn).await;

        // The check counts as failed until it succeeds, and the work holds the lock, so a client gains nothing by disconnecting.
        *turn = Instant::now() + FAILURE_INTERVAL;
        let registry = self.registry();
        let candidates = scram::credentials_or_decoys(&registry, name);
        let sent = password.to_owned();
        let derive = move || (candidates.into_iter().find(|it| scram::is_password_of(it, &sent)), turn);
        let (matching, mut turn) = self.host.run_blocking(derive).await;
        let (Some(credential), Some(user)) = (matching, registry.user(name)) else {
            return Err(PasswordError::Rejected);
        };

        *turn = Instant::now();
        self.remember(name, &credential, password);
        Ok(user.clone())
    }

    fn registry(&self) -> Arc<State> {
        self.view.borrow().registry.clone()
    }

    /// A fingerprint matches only the credential that it was verified against, so it ends with that credential.
    fn remembered(&self, name: &str, password: &str) -> Option<SavedUser> {
        let remembered = self.verified.lock().get(name)?.clone();
        let registry = self.registry();
        let user = registry.user(name)?;
        let mut fingerprints = user.credentials.iter().map(|credential| scram::fingerprint(credential, password));
        fingerprints.any(|fingerprint| fingerprint.ct_eq(&remembered).into()).then(|| user.clone())
    }

    fn remember(&self, name: &str, credential: &ScramCredential, password: &str) {
        let mut verified = self.verified.lock();
        if verified.len() > USERS_MAX {
            let registry = self.registry();
            verified.retain(|name, _| registry.user(name).is_some());
        }
        verified.insert(name.to_owned(), scram::fingerprint(credential, password));
    }
}

#[cfg(test)]
mod tests;

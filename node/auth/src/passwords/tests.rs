//! The verification of passwords, and its cost.

use tokio::task::JoinSet;
use weft_cluster_base::ids::NodeId;
use weft_host::testing::{MemoryDisk, TestHost};
use weft_proto::internal::v1::{RegistryState, UserTable};
use weft_proto::v1::ScramMechanism::{Sha256, Sha512};
use weft_proto::v1::{SavedUsers, ScramMechanism};

use super::*;

/// Returns a view in which `app` has these passwords. Without any, the user does not exist.
fn view(passwords: &[(ScramMechanism, &str)]) -> Arc<ClusterView> {
    let credentials = passwords.iter().map(|(mechanism, it)| scram::credential_of_password(*mechanism, it, &[1; 32]));
    let user = SavedUser { id: 1, name: "app".into(), credentials: credentials.collect(), ..SavedUser::default() };
    let users = if passwords.is_empty() { Vec::new() } else { vec![user] };
    let users = Some(UserTable { saved: Some(SavedUsers { users, ..SavedUsers::default() }), decoy_key: "key".into() });
    let registry = Arc::new(State::from_proto(RegistryState { users, ..RegistryState::default() }).unwrap());
    Arc::new(ClusterView { registry, ..ClusterView::empty(NodeId(1)) })
}

fn verifier(passwords: &[(ScramMechanism, &str)]) -> (Arc<PasswordVerifier>, watch::Sender<Arc<ClusterView>>) {
    let (views, view) = watch::channel(view(passwords));
    (Arc::new(PasswordVerifier::new(TestHost::new(MemoryDisk::default(), 1), view)), views)
}

#[tokio::test(start_paused = true)]
async fn accepts_only_the_current_password_of_either_mechanism() {
    let (verifier, views) = verifier(&[(Sha256, "one"), (Sha512, "two")]);
    for (name, password, is_correct) in
        [("app", "one", true), ("app", "two", true), ("app", "two ", false), ("app", "", false), ("bob", "two", false)]
    {
        assert_eq!(verifier.verify(name, password).await.is_ok(), is_correct, "{name} with {password:?}");
    }

    views.send_replace(view(&[(Sha512, "new")]));
    assert_eq!(verifier.verify("app", "two").await, Err(PasswordError::Rejected));
    assert!(verifier.verify("app", "new").await.is_ok());
    views.send_replace(view(&[]));
    assert_eq!(verifier.verify("app", "new").await, Err(PasswordError::Rejected));
}

#[tokio::test(start_paused = true)]
async fn wrong_passwords_are_checked_at_a_limited_rate_and_do_not_delay_a_known_one() {
    let (verifier, _views) = verifier(&[(Sha256, "right")]);
    assert!(verifier.verify("app", "right").await.is_ok());
    let started = Instant::now();
    let mut attempts = JoinSet::new();
    for _ in 0..100 {
        let verifier = verifier.clone();
        attempts.spawn(async move { verifier.verify("app", "wrong").await });
    }

    for _ in 0..5 {
        assert_eq!(attempts.join_next().await.unwrap().unwrap(), Err(PasswordError::Rejected));
    }
    assert!(started.elapsed() >= FAILURE_INTERVAL * 4);
    let before = Instant::now();
    assert!(verifier.verify("app", "right").await.is_ok());
    assert_eq!(Instant::now(), before);
}

#[tokio::test(start_paused = true)]
async fn a_password_that_was_not_checked_is_not_reported_as_wrong() {
    let (verifier, _views) = verifier(&[(Sha256, "right")]);
    let turn = verifier.turn.lock().await;
    assert_eq!(verifier.verify("app", "right").await, Err(PasswordError::Busy));
    drop(turn);
    assert!(verifier.verify("app", "right").await.is_ok());
}

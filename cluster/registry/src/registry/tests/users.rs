//! Users and their credentials.

use weft_cluster_base::Feature;
use weft_proto::internal::v1::{AlterUser, DeleteUser, RestoreUsers};
use weft_proto::v1::{SavedUser, SavedUsers, ScramCredential};

use super::*;

fn at_level_5() -> Log {
    let mut log = Log::bootstrapped();
    log.state.level = Feature::ScramUsers.level();
    log
}

fn credential(mechanism: u8, salt: &'static str) -> ScramCredential {
    let key = |byte| vec![byte; 32 * usize::from(mechanism)].into();
    ScramCredential {
        mechanism: mechanism.into(),
        iterations: 4_096,
        salt: salt.into(),
        stored_key: key(1),
        server_key: key(2),
    }
}

fn set(name: &str, new_id: u64, credentials: Vec<ScramCredential>) -> Command {
    let decoy_key = new_id.to_string().into();
    Command::AlterUser(AlterUser { name: name.into(), new_id, credentials, decoy_key, ..AlterUser::default() })
}

fn remove(name: &str, mechanism: i32) -> Command {
    Command::AlterUser(AlterUser { name: name.into(), removed: vec![mechanism], ..AlterUser::default() })
}

fn delete(name: &str) -> Command {
    Command::DeleteUser(DeleteUser { name: name.into() })
}

fn restore(saved: SavedUsers) -> Command {
    Command::RestoreUsers(RestoreUsers { saved: Some(saved), decoy_key: "restored".into() })
}

#[test]
fn a_user_exists_as_long_as_it_has_a_credential() {
    let mut log = at_level_5();
    log.ok(set("app", 7, vec![credential(2, "a"), credential(1, "a")]));
    log.ok(set("app", 8, vec![credential(1, "b")]));
    let user = log.state.user("app").unwrap();
    assert_eq!((user.id, &user.credentials), (7, &vec![credential(1, "b"), credential(2, "a")]));
    assert_eq!(log.state.decoy_key(), b"7");

    log.ok(remove("app", 1));
    log.refused_with(remove("app", 1), ErrorCode::NotFound, "no password");
    log.ok(remove("app", 2));
    log.refused_with(delete("app"), ErrorCode::NotFound, "no user");
    assert_eq!(log.state.saved_users().deleted, [7]);
}

#[test]
fn invalid_users_are_rejected() {
    let valid = || credential(1, "a");
    for (name, credentials, reason) in [
        ("node:n1", vec![valid()], "not allowed"),
        ("anonymous", vec![valid()], "not allowed"),
        ("app", vec![valid(), valid()], "one credential per mechanism"),
        ("app", vec![credential(3, "a")], "mechanism is unknown"),
        ("app", vec![credential(1, "")], "salt"),
        ("app", vec![ScramCredential { mechanism: 2, ..valid() }], "keys of 64 bytes"),
        ("app", vec![ScramCredential { iterations: 4_095, ..valid() }], "iterations"),
        ("app", vec![ScramCredential { iterations: 16_385, ..valid() }], "iterations"),
    ] {
        at_level_5().refused_with(set(name, 7, credentials), ErrorCode::InvalidArgument, reason);
    }
}

#[test]
fn a_restore_neither_replaces_a_user_nor_brings_back_a_deleted_one() {
    let mut log = at_level_5();
    log.ok(set("changed", 1, vec![credential(1, "old")]));
    log.ok(set("deleted", 2, vec![credential(1, "old")]));
    let first = log.state.saved_users();
    log.ok(set("changed", 3, vec![credential(1, "new")]));
    log.ok(delete("deleted"));
    let second = log.state.saved_users();
    log.ok(restore(first.clone()));
    assert_eq!(log.state.saved_users(), second);

    let mut other = at_level_5();
    other.ok(restore(first.clone()));
    assert_eq!(other.state.saved_users(), first);
    other.ok(restore(second));
    assert_eq!(other.state.saved_users().users, first.users[..1]);
}

#[test]
fn a_full_table_still_accepts_a_new_password() {
    let mut log = at_level_5();
    let user =
        |id: u64| SavedUser { id, name: id.to_string(), credentials: vec![credential(1, "a")], ..Default::default() };
    let saved = SavedUsers { users: (1..=limits::USERS_MAX as u64).map(user).collect(), ..SavedUsers::default() };
    log.refused_with(restore(saved.clone()), ErrorCode::InvalidArgument, "split it");
    let mut state = log.state.to_proto();
    state.users.get_or_insert_default().saved = Some(saved);
    log.state = State::from_proto(state).unwrap();
    log.refused_with(set("app", 1, vec![credential(1, "b")]), ErrorCode::Overloaded, "10000 users");
    log.ok(set("1", 1, vec![credential(1, "b")]));
}

#[test]
fn commands_and_state_need_level_5_and_do_not_change() {
    let user = SavedUser {
        has_separate_passwords: false,
        id: 8,
        name: "b".into(),
        kafka_namespace: "shop".into(),
        credentials: vec![credential(1, "s")],
    };
    let saved = SavedUsers { users: vec![user], deleted: vec![9], replaces: false };
    let mut log = at_level_5();
    let mut encoded = Vec::new();
    for change in
        [set("a", 7, vec![credential(1, "s"), credential(2, "t")]), remove("a", 2), delete("a"), restore(saved)]
    {
        Log::bootstrapped().refused_with(change.clone(), ErrorCode::FeatureLevel, "level 5");
        encoded.extend(level::command(change.clone()).encode_length_delimited_to_vec());
        log.ok(change);
    }
    let state = weft_proto::internal::v1::RegistryState { users: log.state.to_proto().users, ..Default::default() };
    encoded.extend(state.encode_length_delimited_to_vec());
    weft_fuzz::golden("registry-users", &encoded);
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));
}

#[test]
fn changing_one_mechanism_ends_a_password_that_was_set_for_both() {
    let mut log = at_level_5();
    for name in ["changed", "removed"] {
        log.ok(set(name, 7, vec![credential(1, "leaked"), credential(2, "leaked")]));
    }
    log.state.level = Feature::SeparatePasswords.level();
    log.ok(set("changed", 8, Vec::new()));
    assert_eq!(log.state.user("changed").unwrap().credentials.len(), 2);

    log.ok(set("changed", 8, vec![credential(2, "new")]));
    assert_eq!(log.state.user("changed").unwrap().credentials, [credential(2, "new")]);
    log.ok(remove("removed", 2));
    assert_eq!(log.state.user("removed"), None);
}

#[test]
fn passwords_that_were_set_separately_change_separately() {
    let mut log = at_level_5();
    log.state.level = Feature::SeparatePasswords.level();
    for (mechanism, salt) in [(1, "a"), (2, "b"), (2, "c")] {
        log.ok(set("app", 7, vec![credential(mechanism, salt)]));
    }
    assert_eq!(log.state.user("app").unwrap().credentials, [credential(1, "a"), credential(2, "c")]);
    weft_fuzz::golden("registry-separate-passwords", &log.state.saved_users().encode_to_vec());

    // Replicas of 0.5.0 would drop the field.
    let mut older = at_level_5();
    older.ok(restore(log.state.saved_users()));
    assert!(!older.state.user("app").unwrap().has_separate_passwords);

    log.ok(remove("app", 2));
    assert_eq!(log.state.user("app").unwrap().credentials, [credential(1, "a")]);
}

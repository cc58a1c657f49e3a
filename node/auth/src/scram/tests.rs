//! SCRAM exchanges, with the variations that clients send.

use weft_proto::internal::v1::{RegistryState, UserTable};
use weft_proto::v1::SavedUsers;
use weft_proto::v1::ScramMechanism::{Sha256, Sha512};

use super::testing::client_final;
use super::*;

/// SASLprep would change the last character.
const PASSWORD: &str = "a,b=c \u{2168}";

fn registry(name: &str, credential: ScramCredential) -> State {
    let user = SavedUser { id: 1, name: name.into(), credentials: vec![credential], ..SavedUser::default() };
    let saved = Some(SavedUsers { users: vec![user], ..SavedUsers::default() });
    let users = Some(UserTable { saved, decoy_key: format!("key of {name}").into() });
    State::from_proto(RegistryState { users, ..RegistryState::default() }).unwrap()
}

fn with_user(name: &str) -> State {
    registry(name, credential_of_password(Sha512, PASSWORD, &[1; 32]))
}

/// The server's nonce is `S`.
fn start(registry: &State, first: &str) -> Result<(ScramExchange, String), ScramError> {
    ScramExchange::start_with_nonce(registry, Sha512, first.as_bytes(), "S")
}

fn log_in(registry: &State, first: &str, password: &str, nonce: Option<&str>) -> Result<(), ScramError> {
    let (exchange, challenge) = start(registry, first)?;
    exchange.finish(registry, client_final(Sha512, password, first, &challenge, nonce).as_bytes()).map(drop)
}

#[test]
fn matches_the_example_of_rfc_7677() {
    let salt = BASE64_STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
    let credential = credential_of_salted(Sha256, 4_096, &salt, &salted(Sha256, "pencil", &salt, ITERATIONS));
    let registry = registry("user", credential.unwrap());
    let first = b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO";
    let (exchange, _) =
        ScramExchange::start_with_nonce(&registry, Sha256, first, "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0").unwrap();
    let last = format!("c=biws,r={},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=", exchange.nonce);
    assert_eq!(
        exchange.finish(&registry, last.as_bytes()).unwrap().1,
        "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
    );
}

#[test]
fn accepts_the_first_messages_of_all_clients() {
    for (name, first) in [
        ("app", "y,,n=app,r=C"),
        ("app", "n,a=app,n=app,r=C"),
        ("app", "n,,n=app,r=C=/+,tokenauth=false"),
        ("Zoë", "n,,n=Zoë,r=C"),
        ("CN=a,b=2C", "n,,n=CN=3Da=2Cb=3D2C,r=C"),
    ] {
        assert_eq!(log_in(&with_user(name), first, PASSWORD, None), Ok(()), "{first}");
    }
}

#[test]
fn rejects_invalid_first_messages() {
    let long = format!("n,,n=app,r={}", "C".repeat(MESSAGE_BYTES_MAX));
    for first in ["", "n,,n=,r=C", "n,,n=app,r=", "n,,n=a=b,r=C", "n,,m=x,n=app,r=C", &long] {
        assert_eq!(start(&State::default(), first).err(), Some(ScramError::Malformed), "{first}");
    }
    for first in ["p=tls-unique,,n=app,r=C", "n,a=admin,n=app,r=C", "n,,n=app,r=C,tokenauth=true"] {
        assert!(matches!(start(&State::default(), first), Err(ScramError::Unsupported(_))), "{first}");
    }
}

#[test]
fn accepts_only_the_combined_nonce_and_the_form_of_old_librdkafka() {
    let registry = with_user("app");
    for (nonce, is_valid) in [("CS", true), ("CCS", true), ("C", false), ("S", false), ("xCS", false), ("CSx", false)] {
        assert_eq!(log_in(&registry, "n,,n=app,r=C", PASSWORD, Some(nonce)).is_ok(), is_valid, "{nonce}");
    }
}

#[test]
fn an_unknown_user_looks_like_a_wrong_password() {
    let first = "n,,n=app,r=C";
    let known = with_user("app");
    let unknown = with_user("other");
    let other_mechanism = registry("app", credential_of_password(Sha256, PASSWORD, &[1; 32]));
    for (registry, password) in [(&known, "wrong"), (&unknown, PASSWORD), (&other_mechanism, PASSWORD)] {
        assert_eq!(log_in(registry, first, password, None), Err(ScramError::Rejected("app".into())));
    }

    let challenge = |registry, first| start(registry, first).unwrap().1;
    assert_eq!(challenge(&unknown, first).len(), challenge(&known, first).len());
    assert_ne!(challenge(&unknown, first), challenge(&unknown, "n,,n=app2,r=C"));
    assert_ne!(challenge(&unknown, first), challenge(&other_mechanism, first), "the salt depends on the secret");
}

#[test]
fn a_password_that_changes_during_the_exchange_is_rejected() {
    let first = "n,,n=app,r=C";
    let (exchange, challenge) = start(&with_user("app"), first).unwrap();
    let changed = registry("app", credential_of_password(Sha512, "new", &[1; 32]));
    assert!(exchange.finish(&changed, client_final(Sha512, PASSWORD, first, &challenge, None).as_bytes()).is_err());
}

#[test]
fn fuzz_scram_messages() {
    let registry = with_user("a,b");
    let first = "n,a=a=2Cb,n=a=2Cb,r=C,x=y";
    let last = client_final(Sha512, PASSWORD, first, &start(&registry, first).unwrap().1, None);
    weft_fuzz::run(&[first.into(), last.clone().into()], |input| {
        if let Ok((exchange, _)) = ScramExchange::start_with_nonce(&registry, Sha512, input, "S") {
            assert_eq!(exchange.finish(&registry, last.as_bytes()).is_ok(), input == first.as_bytes());
        }
        assert_eq!(start(&registry, first).unwrap().0.finish(&registry, input).is_ok(), input == last.as_bytes());
    });
}

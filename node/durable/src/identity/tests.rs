//! Tests of which callers count as the same.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use weft_cluster_base::caller::Caller;
use weft_proto::internal::v1::{KeyedCallRecord, NodeRecord, RegistryState};

use super::*;
use crate::fingerprint::tests::http;
use Second::{Rejected, Replayed, Runs};

const UUID: &str = "pay-5d1f0c9e-7b1a-4c55-8a0e-2f6b3c9d4e71";

type Headers<'a> = &'a [(&'a str, &'a str)];

/// The result of the second of two requests with one key.
#[derive(Debug, PartialEq)]
enum Second {
    Runs,
    Replayed,
    Rejected,
}

fn token(subject: &str, signature: &str) -> String {
    let claims = URL_SAFE_NO_PAD.encode(format!(r#"{{"iss":"shop","sub":"{subject}"}}"#));
    format!("Bearer {}.{claims}.{signature}", URL_SAFE_NO_PAD.encode(r#"{"alg":"ES256"}"#))
}

fn digests(settings: &DurableCalls, key: &str, call: &BufferedCall) -> (Bytes, RequestDigests) {
    let nodes = vec![NodeRecord { id: 1, name: "n1".into(), ..NodeRecord::default() }];
    let registry = State::from_proto(RegistryState { nodes, ..RegistryState::default() }).expect("a valid state");
    let routes = ["http://a.example", "http://b.example", "http://*/bank"].map(str::to_owned);
    let host = RequestHost::new(&registry, &routes, call);
    let identity = CallerIdentity { settings, call };
    let digest = identity.key_digest(key, host.name.as_deref().filter(|_| host.is_routed), OpaqueTokens::Ignored);
    (digest, identity.digests(&host, &|token| token.ends_with("good")))
}

fn second(settings: &DurableCalls, key: &str, first: Headers<'_>, second: Headers<'_>) -> Second {
    let (stored_key, stored) = digests(settings, key, &http(first));
    let (second_key, request) = digests(settings, key, &http(second));
    let record = KeyedCallRecord { fingerprint: stored.fingerprint, owner: Some(stored.owner), ..Default::default() };
    match request.check(&record) {
        _ if second_key != stored_key => Runs,
        Ok(()) => Replayed,
        Err(error) => {
            assert!(!error.message.contains("new key"), "{error:?}");
            Rejected
        }
    }
}

#[test]
fn a_changed_header_never_exposes_a_response_and_a_renewed_token_never_runs_again() {
    let default = &DurableCalls::default();
    let by_header = &DurableCalls { caller_headers: vec!["x-user".into()], ..DurableCalls::default() };
    let by_cookie = &DurableCalls { caller_cookie: "sid".into(), ..DurableCalls::default() };
    let by_claim = &DurableCalls { caller_claim: "sub".into(), ..DurableCalls::default() };
    let tokens = [token("ann", "good"), token("ann", "alsogood"), token("ann", "fake"), token("bob", "good")];
    let [ann, renewed, forged, bob] = tokens.each_ref().map(String::as_str);
    // The subject is not escaped, so it can add a claim.
    let for_other_service = &*token(r#"ann","aud":"chat"#, "good");
    for (settings, key, name, old, new, expected) in [
        (default, "k", "traceparent", "1", "2", Replayed),
        (default, "k", "host", "n1:7400", "n2:7400", Replayed),
        (default, "k", "host", "weft.example", "n1.weft.example", Replayed),
        (default, "k", "host", "a.example", "A.example.:443", Replayed),
        (default, "k", "host", "a.example", "b.example", Runs),
        (default, "k", "host", "c.example", "d.example", Rejected),
        (default, "k", "x-forwarded-host", "a.example", "b.example", Rejected),
        (default, "k", "Authorization", "Bearer old", "Bearer new", Rejected),
        (default, UUID, AUTHORIZATION, "Bearer old", "Bearer new", Rejected),
        (default, "k", AUTHORIZATION, ann, renewed, Rejected),
        (default, UUID, AUTHORIZATION, ann, bob, Runs),
        (default, "k", COOKIE, "sid=ann", "sid=bob", Rejected),
        (default, "k", "x-auth-token", "ann", "bob", Rejected),
        (default, "k", "private-token", "ann", "bob", Rejected),
        (default, "k", "x-forwarded-client-cert", "ann", "bob", Rejected),
        (default, "k", "X-B3-SpanId", "1", "2", Replayed),
        (default, "k", "x-request-id", "1", "2", Replayed),
        (default, "k", "weft-timeout", "1s", "5s", Replayed),
        (default, "k", ":client", "1", "2", Replayed),
        (by_header, "k", "private-token", "ann", "bob", Rejected),
        (by_header, "k", "x-user", "ann", "bob", Runs),
        (by_header, "k", "x-user", ann, forged, Rejected),
        (by_header, "k", COOKIE, "sid=ann", "sid=bob", Rejected),
        (by_header, "k", COOKIE, "sid=ann", "sid=ann", Replayed),
        (by_cookie, "k", COOKIE, "sid=ann; seen=1", "seen=2; sid=ann", Replayed),
        (by_cookie, "k", COOKIE, "sid=ann", "sid=bob", Runs),
        (by_cookie, "k", COOKIE, "sid=; user=ann", "sid=; user=bob", Rejected),
        (by_cookie, "k", COOKIE, "side=1; user=ann", "side=1; user=bob", Rejected),
        (by_claim, "k", AUTHORIZATION, ann, renewed, Replayed),
        (by_claim, "k", AUTHORIZATION, ann, forged, Rejected),
        (by_claim, "k", AUTHORIZATION, forged, ann, Rejected),
        (by_claim, "k", AUTHORIZATION, ann, for_other_service, Rejected),
        (by_claim, "k", AUTHORIZATION, ann, bob, Runs),
    ] {
        assert_eq!(second(settings, key, &[(name, old)], &[(name, new)]), expected, "{name}: {old}, then {new}");
    }

    let user = |name, token| [("x-user", name), (AUTHORIZATION, token), (COOKIE, token)];
    assert_eq!(second(by_header, "k", &user("ann", "old"), &user("ann", "new")), Replayed);
    assert_eq!(second(by_header, "k", &user("", "ann"), &user("", "bob")), Rejected);
    assert!(digests(by_header, "k", &http(&[])).1.needs_owner);
    let mut named = http(&[]);
    named.caller = Caller::node("n1");
    assert_ne!(digests(default, "k", &named).0, digests(default, "k", &http(&[])).0);
}

#[test]
fn a_retry_may_reorder_its_headers_but_not_omit_one() {
    let default = &DurableCalls::default();
    let first = &[("private-token", "ann"), ("x-shop", "1")];
    assert_eq!(second(default, "k", first, &[("X-Shop", "1"), ("private-token", "ann")]), Replayed);
    assert_eq!(second(default, "k", first, &[("x-shop", "1")]), Rejected);
    assert_eq!(second(default, "k", &[("a", "1"), ("a", "2")], &[("a", "2"), ("a", "1")]), Rejected);
}

#[test]
fn a_record_of_level_6_is_replayed_for_the_same_credentials() {
    let request = |token| digests(&DurableCalls::default(), "k", &http(&[(AUTHORIZATION, token), ("x-shop", "1")])).1;
    let RequestDigests { fingerprint, owner, .. } = request("Bearer ann");
    let owner = Some(CallOwner { headers: Bytes::new(), ..owner });
    let record = KeyedCallRecord { fingerprint, owner, ..Default::default() };
    assert_eq!(["Bearer ann", "Bearer bob"].map(|token| request(token).check(&record).is_ok()), [true, false]);
}

#[test]
fn level_6_ignores_opaque_tokens_only_for_random_keys() {
    use OpaqueTokens::{Distinct, Ignored};
    for (key, expected) in [
        (UUID, Ignored),
        ("5d1f0c9e7b1a4c558a0e2f6b3c9d4e71", Ignored),
        ("pay:0194F3A27B1A7C55BA0E2F6B3C9D4E71:1", Ignored),
        ("01KDZ3NDEKTSV4RRFFQ69G5FAV", Ignored),
        ("order_01kdz3ndektsv4rrffq69g5fav", Ignored),
        // UUIDs of version 5, and MD5 and SHA-256 digests.
        ("5d1f0c9e-7b1a-5c55-8a0e-2f6b3c9d4e71", Distinct),
        ("5d1f0c9e7b1a5c558a0e2f6b3c9d4e71", Distinct),
        ("5d1f0c9e7b1a4c55ca0e2f6b3c9d4e71", Distinct),
        ("5d1f0c9e7b1a4c558a0e2f6b3c9d4e715d1f0c9e7b1a4c558a0e2f6b3c9d4e71", Distinct),
        // As long as a ULID.
        ("00000000000000000000000042", Distinct),
        ("0d1f0c9e7b1a4c558a0e2f6b3c", Distinct),
        ("01monthlyInvoiceForJanuary", Distinct),
        ("payment2027fee3rd4thweek12", Distinct),
    ] {
        assert_eq!(level_6::opaque_tokens(key), expected, "{key}");
    }
}

#[test]
fn digests_keep_their_values() {
    let hex = |bytes: Bytes| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let settings = &DurableCalls::default();
    let call = &http(&[(AUTHORIZATION, "a")]);
    let (key, request) = digests(settings, "k", call);
    let by_token = CallerIdentity { settings, call }.key_digest("k", None, OpaqueTokens::Distinct);
    assert_eq!(CallerIdentity { settings, call }.ownerless_key_digest("k"), by_token);
    assert_eq!(hex(by_token), "45bf23facfe61d4c08ae8f4053d4451f");
    assert_eq!(
        [key, request.owner.headers].map(hex),
        ["9cd0688bb05a3396cc1af2c68c570e91", "10b636e69511708e4341056a1321761a"]
    );
    assert_eq!(hex(request.ownerless_fingerprint), "ba8170f745b317a894693d9f842837a6");

    let call = &http(&[(AUTHORIZATION, &token("ann", "good")), (COOKIE, "sid=1"), ("host", "a.example")]);
    let by_subject = CallerIdentity { settings, call }.key_digest("k", None, OpaqueTokens::Ignored);
    let settings = &DurableCalls { caller_cookie: "sid".into(), caller_claim: "sub".into(), ..DurableCalls::default() };
    let (key, RequestDigests { owner, fingerprint, .. }) = digests(settings, "k", call);
    let expected = [
        "1e785c0dba8936a6cf84b3c8157dfab7",
        "0ec612bc72ac6ff4c12a1c323aeeb0bd",
        "238ed7fcebbf804ea9e7776c9c9a3ec7",
        "9b9759ec7b776e9740ed57ea0668e836",
        "bebab220129a64ae165ec63fdda3bf76",
        "d747ca0126cb5ecdb2224fe2455efc3b",
    ];
    assert_eq!([by_subject, key, owner.host, owner.credentials, owner.identity, fingerprint].map(hex), expected);
}

#[test]
fn fuzz_credentials() {
    let settings = DurableCalls { caller_cookie: "sid".into(), ..DurableCalls::default() };
    weft_fuzz::run(&[b"a=1; sid=ann".to_vec(), token("ann", "good").into()], |input| {
        let text = String::from_utf8_lossy(input);
        let headers = [(COOKIE, &*text), (AUTHORIZATION, &*text), ("x-forwarded-host", &*text)];
        assert_eq!(second(&DurableCalls::default(), &text, &headers, &headers), Replayed);
        assert!(second(&settings, "k", &[(COOKIE, "sid=ann")], &headers) != Replayed || text.contains("sid=ann"));
    });
}

//! Tests of several issuers side by side.

use serde_json::json;
use weft_host::testing::{MemoryDisk, TestHost};

use super::*;
use crate::jwt::tests::{Issuer, claims, config};
use crate::{AuditLog, Authenticator, PodLookup};

fn issuer(name: &str, prefix: &str) -> JwtConfig {
    JwtConfig { issuer: name.into(), prefix: prefix.into(), groups_claim: "groups".into(), ..config() }
}

fn access(others: Vec<JwtConfig>) -> AccessConfig {
    AccessConfig { jwt: issuer("company", ""), issuers: others, service_accounts: true, ..AccessConfig::default() }
}

#[tokio::test]
async fn no_issuer_can_name_the_principals_or_groups_of_another() {
    let host = TestHost::new(MemoryDisk::default(), 1);
    let exp = host.wall().0 / 1_000 + 600;
    let access = access(vec![issuer("partner", "p:")]);
    let configured = access
        .configured_issuers()
        .map(|(table, it)| (IssuerNames::Except(access.reserved_prefixes(&table)), it.clone()));
    let all =
        configured.chain([(IssuerNames::Kubernetes, issuer("cluster", ""))]).zip(1..).map(|((names, config), key)| {
            let provider = IdentityProvider::new(host.clone(), config, Arc::new(|_| {}));
            provider.set_keys(Issuer::new(key).keys(), tokio::time::Instant::now());
            Arc::new(provider.among_others(String::new(), names, ProviderMetrics::default()))
        });
    let providers = IdentityProviders(all.collect());

    let web = "system:serviceaccount:shop:web";
    for (key, iss, sub, expected) in [
        (1, "company", "ann", Some("jwt:ann jwt:ops jwt:p:ops jwt:system:serviceaccounts")),
        (2, "partner", "ann", Some("p:ann p:ops p:p:ops p:system:serviceaccounts")),
        (3, "cluster", web, Some("system:serviceaccount:shop:web system:serviceaccounts system:serviceaccounts:shop")),
        (1, "company", web, Some("jwt:system:serviceaccount:shop:web jwt:ops jwt:p:ops jwt:system:serviceaccounts")),
        (1, "company", "p:ann", Some("jwt:p:ann jwt:ops jwt:p:ops jwt:system:serviceaccounts")),
        (3, "cluster", "ann", None),
        (1, "cluster", web, None),
        (1, "unknown", "ann", None),
    ] {
        let groups = ["ops", "p:ops", SERVICE_ACCOUNTS];
        let token = Issuer::new(key).token(&claims(json!({"iss": iss, "sub": sub, "exp": exp, "groups": groups})));
        let names = providers.of(&token).expect("a provider").caller(&token).ok().map(|caller| {
            let Credential::Claims(claims) = &caller.credential else { panic!("{caller:?} has no claims") };
            format!("{} {}", caller.principal, claims.groups.join(" "))
        });
        assert_eq!(names.as_deref(), expected, "{sub} from {iss}");
    }
}

#[tokio::test]
async fn a_projected_token_names_its_pod() {
    let host = TestHost::new(MemoryDisk::default(), 1);
    let exp = host.wall().0 / 1_000 + 600;
    let provider = IdentityProvider::new(host, issuer("cluster", ""), Arc::new(|_| {}));
    provider.set_keys(Issuer::new(1).keys(), tokio::time::Instant::now());
    let provider = provider.among_others(String::new(), IssuerNames::Kubernetes, ProviderMetrics::default());

    for (bound, expected) in [
        (json!({"namespace": "shop", "pod": {"name": "web-0", "uid": "1"}}), Some("web-0")),
        (json!({"namespace": "shop"}), None),
        (json!("text"), None),
    ] {
        let own =
            json!({"iss": "cluster", "sub": "system:serviceaccount:shop:web", "exp": exp, "kubernetes.io": bound});
        let caller = provider.caller(&Issuer::new(1).token(&claims(own))).expect("a valid token");
        let Credential::Claims(claims) = &caller.credential else { panic!("{caller:?} has no claims") };
        assert_eq!(claims.pod.as_deref(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_bound_token_is_valid_while_its_pod_exists_under_any_issuer_name() {
    let host = TestHost::new(MemoryDisk::default(), 1);
    let now = host.wall().0 / 1_000;
    let providers = [(1, "company", IssuerNames::Except(Vec::new())), (2, "cluster", IssuerNames::Kubernetes)];
    let providers = providers.map(|(key, name, names)| {
        let provider = IdentityProvider::new(host.clone(), issuer(name, ""), Arc::new(|_| {}));
        provider.set_keys(Issuer::new(key).keys(), tokio::time::Instant::now());
        Arc::new(provider.among_others(String::new(), names, ProviderMetrics::default()))
    });
    let access = Authenticator::for_alice(&crate::new_token(&*host));
    let access = access.with(IdentityProviders(providers.into()), AuditLog::default());
    let (running, watched) = tokio::sync::watch::channel("1");
    let pods: PodLookup = Arc::new(move |namespace, _, uid| (namespace == "shop").then(|| uid == *watched.borrow()));
    access.watch_pods(&pods);

    let token = |key: u8, iss: &str, namespace: &str, uid: &str, age: i64| {
        Issuer::new(key).token(&claims(json!({
            "iss": iss, "sub": format!("system:serviceaccount:{namespace}:web"), "iat": now - age, "exp": now + 600,
            "kubernetes.io": {"namespace": namespace, "pod": {"name": "web-0", "uid": uid}},
        })))
    };
    let caller = |token: &str| access.caller(Some(token), None, ([127, 0, 0, 1], 1).into());
    for (case, token, is_valid) in [
        ("a running pod", token(2, "cluster", "shop", "1", 7_200), true),
        ("a deleted pod", token(2, "cluster", "shop", "2", 7_200), false),
        ("a pod that the watch has yet to show", token(2, "cluster", "shop", "2", 1), true),
        ("a namespace without a watch", token(2, "cluster", "bank", "2", 7_200), true),
        ("a new name of the issuer", token(2, "renamed", "shop", "1", 1), true),
        ("another cluster with the same key", token(2, "renamed", "shop", "2", 1), false),
        ("the same, without a watch", token(2, "renamed", "bank", "1", 1), false),
        ("another key", token(1, "renamed", "shop", "1", 1), false),
    ] {
        assert_eq!(caller(&token).is_ok(), is_valid, "{case}");
    }

    let token = token(2, "cluster", "shop", "1", 7_200);
    let first = caller(&token).expect("its pod exists");
    let renewals = tokio::sync::watch::channel(String::new()).1;
    let mut ended = std::pin::pin!(access.session_ended(&token, first.clone(), first, renewals));
    let limit = std::time::Duration::from_secs(10);
    assert!(tokio::time::timeout(limit, &mut ended).await.is_err(), "the connection has ended early");
    running.send_replace("2");
    let reason = tokio::time::timeout(limit, ended).await.expect("the connection ends with its pod");
    assert!(reason.message.contains("its pod has been deleted"), "{reason:?}");
    assert!(caller(&token).is_err(), "the cache has kept the token valid");
}

#[test]
fn rejects_issuers_whose_names_could_collide() {
    assert_eq!(access(vec![issuer("a", "a:"), issuer("b", "b:")]).check(), Ok(()));
    for (second, key) in [
        (issuer("b", ""), "access.issuers[1].prefix"),
        (issuer("b", "a:b:"), "access.issuers[1].prefix"),
        (issuer("b", "jwt:b:"), "access.issuers[1].prefix"),
        (issuer("b", SERVICE_ACCOUNT), "access.issuers[1].prefix"),
        (issuer("a", "b:"), "access.issuers[0].issuer"),
        (issuer("", "b:"), "access.issuers[1].issuer"),
        (JwtConfig::default(), "access.issuers[1].jwks"),
    ] {
        assert_eq!(access(vec![issuer("a", "a:"), second]).check().expect_err(key).key, key);
    }
}

//! Tests of several issuers side by side.

use serde_json::json;
use weft_host::testing::{MemoryDisk, TestHost};

use super::*;
use crate::jwt::tests::{Issuer, claims, config};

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

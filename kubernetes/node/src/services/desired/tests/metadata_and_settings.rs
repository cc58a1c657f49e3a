//! Pod labels as instance metadata, and annotations as service settings.

use weft_cluster_registry::registry::check_put;
use weft_declarative::{ServiceSettings, rehearse, write_section};

use super::*;

fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// A Service for `shop.Cart` with these further annotations.
fn cart(name: &str, annotations: &[(&str, &str)]) -> Arc<Service> {
    let mut all = json!({"weft.dev/service": "shop.Cart", "weft.dev/port": "grpc"});
    for (key, value) in annotations {
        all[format!("weft.dev/{key}")] = json!(value);
    }
    service(name, all, ports())
}

fn with_pod(services: &[Arc<Service>], pod_labels: Option<Labels>) -> DesiredState {
    let endpoints = json!([{"addresses": ["10.1.0.1"], "targetRef": {"kind": "Pod", "name": "cart-0"}}]);
    without_agents(
        services,
        &[slice("cart", "IPv4", endpoints)],
        &|namespace, pod| {
            assert_eq!((namespace, pod), ("shop", "cart-0"));
            pod_labels.clone()
        },
        &registry(&[]),
    )
}

fn metadata(put: &PutInstance) -> &Labels {
    &put.instance.as_ref().expect("an instance").metadata
}

#[test]
fn metadata_follows_the_labels_and_stays_while_they_are_unknown() {
    let services = [cart("cart", &[])];
    let first = with_pod(&services, Some(labels(&[("version", "v1"), (ORIGIN, "bank/vault")])));
    let puts = first.changes(&registry(&[])).put;
    assert_eq!(*metadata(&puts[0]), labels(&[("version", "v1"), (ORIGIN, "shop/cart")]));

    let registered = registry(&puts);
    assert_eq!(first.changes(&registered), InstanceChanges::default());
    assert_eq!(with_pod(&services, None).changes(&registered), InstanceChanges::default());
    let relabelled = with_pod(&services, Some(labels(&[("track", "beta")]))).changes(&registered);
    assert_eq!(relabelled.gone, []);
    assert_eq!(*metadata(&relabelled.put[0]), labels(&[("track", "beta"), (ORIGIN, "shop/cart")]));
}

#[test]
fn a_pod_with_too_many_labels_is_registered_with_the_short_ones() {
    for prefix_bytes in [10, 253] {
        let long = (0..100).map(|number| (format!("{}/{number:063}", "x".repeat(prefix_bytes)), "y".repeat(63)));
        let wanted = with_pod(&[cart("cart", &[])], Some(long.chain(labels(&[("zone", "a")])).collect()));
        assert_eq!(wanted.truncated, ["shop/cart".to_owned()].into());
        let put = check_put(wanted.changes(&registry(&[])).put.remove(0)).expect("the registry accepts it");
        assert!(metadata(&put).contains_key("zone") && metadata(&put).contains_key(ORIGIN));
    }
}

/// Runs one reconciliation with a new `DesiredState`, as a new leader would, and returns the errors.
fn reconcile(services: &[Arc<Service>], state: &mut State) -> Vec<String> {
    let wanted = unlabelled(services, &[]);
    let declare = |state: &mut State| {
        for declaration in wanted.declarations(state) {
            rehearse(state, Command::DeclareService(declaration)).expect("a valid declaration");
        }
    };
    declare(state);
    let mut faults = Vec::new();
    for (_, configuration) in wanted.configurations(state) {
        match configuration {
            Ok(command) => rehearse(state, Command::ConfigureService(command)).expect("valid settings"),
            Err(fault) => faults.push(fault),
        }
    }
    declare(state);
    assert_eq!(wanted.declarations(state), []);
    assert!(wanted.configurations(state).iter().all(|(_, configuration)| configuration.is_err()));
    faults
}

fn settings_of(state: &State, service: &str) -> String {
    let settings = write_section(&ServiceSettings::of(state.service("default", service).expect("a service").record()));
    let lines = settings.iter().map(|(key, setting)| format!("{key} = {}", setting.value));
    lines.collect::<Vec<_>>().join("; ")
}

#[test]
fn annotations_control_only_their_own_settings_until_they_are_removed() {
    let mut state = registry(&[]);
    let by_hand = ConfigureService { service: "shop.Cart".into(), balance: 2, ..ConfigureService::default() };
    rehearse(&mut state, Command::ConfigureService(by_hand)).expect("valid settings");
    let all = [
        ("timeout", "5s"),
        ("idempotent-methods", "Get, List"),
        ("retry.attempts-max", "3"),
        ("retry.statuses", "UNAVAILABLE"),
        ("split", "version=v1:90 version=v2:10"),
        ("methods", "{ Get = { timeout = '1s' } }"),
    ];
    assert_eq!(reconcile(&[cart("cart", &all)], &mut state), [""; 0]);
    let expected = r#"balance = "round-robin"; idempotent_methods = ["shop.Cart/Get", "shop.Cart/List"]; timeout = "5s"; retry = { attempts_max = 3, statuses = ["UNAVAILABLE"] }; split = ["version=v1:90", "version=v2:10"]; split_fallback = true; methods = { Get = { timeout = "1s" } }"#;
    assert_eq!(settings_of(&state, "shop.Cart"), expected);

    reconcile(&[cart("cart", &all[..1])], &mut state);
    assert_eq!(settings_of(&state, "shop.Cart"), r#"balance = "round-robin"; timeout = "5s""#);
    reconcile(&[], &mut state);
    assert_eq!(settings_of(&state, "shop.Cart"), r#"balance = "round-robin""#);
    assert_eq!(state.service("default", "shop.Cart").expect("a service").record().declaration, None);
}

#[test]
fn an_invalid_setting_is_reported_and_affects_neither_other_settings_nor_instances() {
    let cases = [
        (vec![("timeout", "5")], "weft.dev/timeout: expected a duration"),
        (vec![("timout", "5s")], "did you mean weft.dev/timeout?"),
        (vec![("retry.atempts-max", "2")], "weft.dev/retry.atempts-max: unknown key; did you mean `attempts_max`?"),
        (vec![("retry", "{ attempts_max = ")], "weft.dev/retry: invalid TOML"),
        (vec![("retry", "{ backoff = '1s' }"), ("retry.backoff", "2s")], "weft.dev/retry.backoff: two annotations"),
        (vec![("split", "version=v1:80 version=v2:10")], "90"),
        (vec![("aliases", "bank.example:80")], "require the permission admin"),
        (vec![("public", "true")], "require the permission admin"),
        (vec![("methods.Get.public", "true")], "require the permission admin"),
    ];
    let mut state = registry(&[]);
    reconcile(&[cart("cart", &[("timeout", "2s")])], &mut state);
    for (annotations, expected) in cases {
        let services = [cart("cart", &annotations)];
        let faults = reconcile(&services, &mut state);
        assert!(faults.len() == 1 && faults[0].contains(expected), "{annotations:?}: {faults:?}");
        assert_eq!(settings_of(&state, "shop.Cart"), r#"timeout = "2s""#);
        assert_eq!(with_pod(&services, None).changes(&state).put.len(), 1);
    }
    reconcile(&[cart("cart", &[])], &mut state);
    assert_eq!(settings_of(&state, "shop.Cart"), "");
}

#[test]
fn services_share_settings_unless_they_conflict() {
    let mut state = registry(&[]);
    let stable = cart("stable", &[("timeout", "1m")]);
    let agreeing = cart("canary", &[("timeout", "60s"), ("balance", "keyed")]);
    assert_eq!(reconcile(&[stable.clone(), agreeing], &mut state), [""; 0]);
    assert_eq!(settings_of(&state, "shop.Cart"), r#"balance = "keyed"; timeout = "1m""#);
    let faults = reconcile(&[stable, cart("canary", &[("timeout", "2s")])], &mut state);
    assert!(faults[0].contains("weft.dev/timeout differs"), "{faults:?}");

    let both = cart("both", &[("service", "shop.Cart, shop.Stock"), ("idempotent-methods", "Get, shop.Stock/Count")]);
    assert_eq!(reconcile(&[both], &mut state), [""; 0]);
    assert_eq!(settings_of(&state, "shop.Cart"), r#"idempotent_methods = ["shop.Cart/Get"]"#);
    assert_eq!(settings_of(&state, "shop.Stock"), r#"idempotent_methods = ["shop.Stock/Get", "shop.Stock/Count"]"#);
}

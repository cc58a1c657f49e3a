//! Examples of the patch. The tests of `weft inject` check its properties on damaged manifests.

use serde_json::{Value, json};

use super::object::{items, text};
use super::*;

fn settings(mode: Mode) -> AgentSettings {
    AgentSettings {
        image: "weft:1".into(),
        pull_secrets: vec!["registry".into()],
        server: "https://weft:1".into(),
        ca_pem: Some("CA".into()),
        mode,
        closable_ports: None,
        has_cni: false,
        nodes_watch_pods: true,
        resources: AgentResources::default(),
        limit_ranges: Vec::new(),
    }
}

fn pod(annotations: &Value) -> Value {
    let app =
        json!({"name": "app", "livenessProbe": {"tcpSocket": {"port": 80}}, "readinessProbe": {"grpc": {"port": 81}}});
    json!({"metadata": {"annotations": annotations}, "spec": {"containers": [app], "imagePullSecrets": [{"name": "own"}]}})
}

fn patched(mut pod: Value, settings: &AgentSettings) -> Value {
    add(&mut pod, settings, &mut Warnings::new()).unwrap();
    pod
}

/// Returns the arguments of the init container at `index`.
fn arguments(pod: &Value, index: usize) -> String {
    Vec::from_iter(items(&pod["spec"]["initContainers"][index]["args"]).iter().map(text)).join(" ")
}

#[test]
fn permissive_mode_closes_no_port_and_changes_no_probe() {
    for (mode, annotations) in [(Mode::Permissive, json!({})), (Mode::Strict, json!({"weft.dev/inject": "permissive"}))]
    {
        let original = pod(&annotations);
        let mut pod = patched(original.clone(), &settings(mode));
        assert_eq!(arguments(&pod, 0), "agent --install-rules=7410 --serve-pod --capture=7411");
        assert!(
            !arguments(&pod, 1).contains("--strict") && pod["spec"]["initContainers"][1]["readinessProbe"].is_null()
        );
        pod["spec"]["containers"][0].as_object_mut().unwrap().remove("lifecycle").unwrap();
        assert_eq!(pod["spec"]["containers"], original["spec"]["containers"]);
    }
}

#[test]
fn strict_mode_redirects_the_probes_of_closed_ports() {
    for (mode, inject) in [(Mode::Strict, "true"), (Mode::Permissive, "strict")] {
        let pod = patched(pod(&json!({"weft.dev/inject": inject, "weft.dev/open-ports": "81"})), &settings(mode));
        assert!(
            arguments(&pod, 0).ends_with("--strict --open=81") && arguments(&pod, 1).contains("--strict --open=81")
        );
        let app = &pod["spec"]["containers"][0];
        assert_eq!(app["livenessProbe"]["httpGet"]["port"], PROBE_PORT);
        assert_eq!(app["readinessProbe"], json!({"grpc": {"port": 81}}));
    }
}

#[test]
fn the_agent_gets_the_readiness_probes_only_if_it_can_run_them_all() {
    let readiness = |pod: &Value| {
        let variables = items(&pod["spec"]["initContainers"][1]["env"]);
        let variable = variables.iter().find(|variable| variable["name"] == "WEFT_POD_READINESS");
        variable.map(|variable| text(&variable["value"]).to_owned())
    };
    for mode in [Mode::Permissive, Mode::Strict] {
        let mut admitted = pod(&json!({}));
        admit(&mut admitted, "webhook", &settings(mode), &mut Warnings::new()).unwrap();
        let probes: Value = serde_json::from_str(&readiness(&admitted).unwrap()).unwrap();
        assert_eq!(probes, json!([{"grpc": {"port": 81}, "timeoutSeconds": 1, "initialDelaySeconds": 0}]));

        let sidecar = json!({"name": "later"});
        admitted["spec"]["containers"].as_array_mut().unwrap().push(sidecar);
        admit(&mut admitted, "webhook", &settings(mode), &mut Warnings::new()).unwrap();
        assert_eq!(readiness(&admitted), None);

        let mut gated = pod(&json!({}));
        gated["spec"]["readinessGates"] = json!([{"conditionType": "example.com/attached"}]);
        assert_eq!(readiness(&patched(gated, &settings(mode))), None);
    }
}

#[test]
fn a_udp_port_opens_no_tcp_port() {
    let pod = patched(pod(&json!({"weft.dev/open-ports": "81/udp"})), &settings(Mode::Strict));
    assert!(arguments(&pod, 0).ends_with("--strict --open=81/udp") && !arguments(&pod, 1).contains("--open"));
    assert_eq!(pod["spec"]["containers"][0]["readinessProbe"]["httpGet"]["port"], PROBE_PORT);
}

#[test]
fn a_token_lasts_for_a_day_only_if_nodes_can_revoke_it() {
    for (nodes_watch_pods, seconds) in [(true, 86_400), (false, 3_600)] {
        let pod = patched(pod(&Value::Null), &AgentSettings { nodes_watch_pods, ..settings(Mode::Strict) });
        let token = &pod["spec"]["volumes"][0]["projected"]["sources"][0]["serviceAccountToken"];
        assert_eq!(token["expirationSeconds"], seconds);
    }
}

#[test]
fn a_second_patch_changes_nothing() {
    for (mode, has_cni) in [(Mode::Permissive, true), (Mode::Strict, false)] {
        let settings = AgentSettings { has_cni, ..settings(mode) };
        let once = patched(pod(&Value::Null), &settings);
        assert_eq!(patched(once.clone(), &settings), once);
    }
}

#[test]
fn with_the_cni_daemon_no_container_is_privileged() {
    let settings = AgentSettings { has_cni: true, ..settings(Mode::Strict) };
    let pod = patched(pod(&json!({"weft.dev/bypass-ports": "443"})), &settings);
    let rules = "--serve-pod --capture=7411 --strict --bypass=443";
    assert_eq!(arguments(&pod, 0), format!("cni wait --rules={rules}"));
    for container in items(&pod["spec"]["initContainers"]) {
        let security = &container["securityContext"];
        assert_eq!((&security["runAsNonRoot"], &security["capabilities"]), (&json!(true), &json!({"drop": ["ALL"]})));
    }
}

#[test]
fn annotations_override_the_image_and_the_resources() {
    let settings = settings(Mode::Permissive);
    let plain = patched(pod(&json!({})), &settings);
    assert_eq!(plain["spec"]["imagePullSecrets"], json!([{"name": "own"}, {"name": "registry"}]));
    assert_eq!(plain["spec"]["initContainers"][1]["resources"]["limits"], json!({"memory": "256Mi"}));
    let mut limited = pod(&json!({}));
    limited["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "2"}});
    assert_eq!(patched(limited, &settings)["spec"]["initContainers"][1]["resources"]["limits"]["cpu"], "200m");

    let annotations = json!({
        "weft.dev/agent-image": "mirror/weft:2", "weft.dev/agent-pull-secrets": "own, mirror",
        "weft.dev/agent-cpu-limit": "1.5", "weft.dev/agent-memory-limit": "", "weft.dev/agent-memory-request": "1Gi",
    });
    let pod = patched(pod(&annotations), &settings);
    assert_eq!(pod["spec"]["imagePullSecrets"], json!([{"name": "own"}, {"name": "mirror"}]));
    for container in items(&pod["spec"]["initContainers"]) {
        assert_eq!(container["image"], "mirror/weft:2");
        assert_eq!(
            container["resources"],
            json!({"requests": {"cpu": "10m", "memory": "1Gi"}, "limits": {"cpu": "1.5"}})
        );
    }
}

#[test]
fn warns_of_a_misspelled_mode() {
    let mut warnings = Warnings::new();
    add(&mut pod(&json!({"weft.dev/inject": "Strict"})), &settings(Mode::Permissive), &mut warnings).unwrap();
    assert!(warnings.first().is_some_and(|warning| warning.contains("has no effect")), "{warnings:?}");
}

#[test]
fn rejects_invalid_annotations() {
    for (name, value) in [
        ("weft.dev/agent-cpu-limit", json!(1)),
        ("weft.dev/agent-cpu-limit", json!("-1")),
        ("weft.dev/agent-memory-limit", json!("64MB")),
        ("weft.dev/agent-memory-limit", json!("inf")),
        ("weft.dev/open-ports", json!("http")),
        ("weft.dev/bypass-ports", json!("65536")),
    ] {
        let error = add(&mut pod(&json!({name: value})), &settings(Mode::Strict), &mut Warnings::new()).unwrap_err();
        assert!(error.to_string().starts_with(name), "{error}");
    }
}

#[test]
fn the_default_resources_fit_the_pod_and_its_namespace() {
    let burstable = json!({"requests": {"cpu": "500m"}, "limits": {"cpu": 1, "memory": "1Gi"}});
    let guaranteed = json!({"requests": {"cpu": "1000m"}, "limits": {"cpu": 1, "memory": "1Gi"}});
    let resources_in = |container: &Value, pod_level: Value, range: Value| {
        let pod = json!({"spec": {"containers": [{"name": "app", "resources": container}], "resources": pod_level}});
        let limit_ranges = vec![json!({"spec": {"limits": [{"type": "Pod", "min": {"cpu": 9}}, range]}})];
        let pod = patched(pod, &AgentSettings { limit_ranges, ..settings(Mode::Permissive) });
        let resources = &pod["spec"]["initContainers"][1]["resources"];
        let quantities = ["cpu", "memory"].map(|name| ["requests", "limits"].map(|kind| text(&resources[kind][name])));
        quantities.concat().join(" ")
    };
    for (field, bounds, expected) in [
        ("default", json!({"cpu": 1}), "10m 200m 32Mi 256Mi"),
        ("min", json!({"cpu": "100m", "memory": "500Mi"}), "100m 200m 500Mi 500Mi"),
        ("max", json!({"cpu": "100m", "memory": "24Mi"}), "10m 100m 24Mi 24Mi"),
        ("maxLimitRequestRatio", json!({"cpu": 3, "memory": "4"}), "67m 200m 65536Ki 256Mi"),
    ] {
        assert_eq!(resources_in(&burstable, Value::Null, json!({"type": "Container", field: bounds})), expected);
    }
    let nearly_full = json!({"type": "Pod", "max": {"cpu": 2, "memory": "1100Mi"}});
    assert_eq!(resources_in(&burstable, Value::Null, nearly_full), "10m 200m  ");
    assert_eq!(resources_in(&guaranteed, Value::Null, Value::Null), "200m 200m 256Mi 256Mi");
    assert_eq!(resources_in(&burstable, json!({"limits": {"memory": "1Gi"}}), Value::Null), "10m 200m  ");
}

#[test]
fn a_pod_without_a_grace_period_gets_none() {
    let mut original = pod(&json!({}));
    original["spec"]["terminationGracePeriodSeconds"] = 0.into();
    assert_eq!(patched(original, &settings(Mode::Permissive))["spec"]["terminationGracePeriodSeconds"], 0);
}

#[test]
fn warns_of_a_pod_that_does_not_use_the_clusters_dns() {
    let mut pod = pod(&json!({}));
    pod["spec"]["dnsPolicy"] = "Default".into();
    let mut warnings = Warnings::new();
    add(&mut pod, &settings(Mode::Permissive), &mut warnings).unwrap();
    assert!(warnings.iter().any(|warning| warning.contains("dnsPolicy")), "{warnings:?}");
}

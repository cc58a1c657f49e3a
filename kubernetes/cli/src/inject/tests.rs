//! Examples and properties of injection.

use clap::Parser;
use weft_cli_base::args::Cli;
use weft_common::rng::SeededRng;

use super::*;

const APP: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  template:
    metadata: {labels: {app: web, canary: ''}}
    spec:
      serviceAccountName: web
      futureField: 1
      initContainers: [{name: migrate}]
      containers:
        - name: app
          ports: [{name: site, containerPort: 8080}]
          startupProbe: {tcpSocket: {port: 9000}}
          livenessProbe: {grpc: {port: 81}, periodSeconds: 7}
          readinessProbe: {httpGet: {port: site, path: /$(POD_ZONE)}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports:
    - {name: http, port: 80, targetPort: site}
    - {name: api, appProtocol: grpc, port: 81}
    - {name: https, port: 82}
    - {name: db, port: 83}
    - {name: dns, port: 53, protocol: UDP}
";

fn settings(is_permissive: bool) -> AgentSettings {
    AgentSettings {
        image: "weft:1".into(),
        pull_secrets: Vec::new(),
        server: "https://weft:1".into(),
        ca_pem: Some("CA".into()),
        mode: if is_permissive { Mode::Permissive } else { Mode::Strict },
        closable_ports: None,
        limit_ranges: Vec::new(),
        has_cni: false,
        nodes_watch_pods: true,
        resources: AgentResources::default(),
    }
}

fn injected(manifest: &str) -> Result<(Vec<Value>, Warnings)> {
    let mut objects = input::parse(manifest)?;
    let warnings = inject(&mut objects, &settings(false))?;
    Ok((objects, warnings))
}

/// Returns the values of a flag of the Deployment's init container at `index`.
fn flags<'a>(objects: &'a [Value], index: usize, prefix: &str) -> Vec<&'a str> {
    let args = &objects[0]["spec"]["template"]["spec"]["initContainers"][index]["args"];
    items(args).iter().filter_map(|flag| text(flag).strip_prefix(prefix)).collect()
}

#[test]
fn closes_each_served_tcp_port_and_leaves_the_rest_alone() {
    let (objects, warnings) = injected(APP).unwrap();
    assert_eq!(warnings, Warnings::new());
    assert_eq!(objects[1], input::parse(APP).unwrap()[1]);
    assert_eq!(flags(&objects, 0, "--close="), ["81", "82", "83", "8080"]);
    assert!(!flags(&objects, 1, "--probe=").concat().contains('$'));
    for index in [0, 1] {
        Cli::try_parse_from([vec!["weft"], flags(&objects, index, ""), vec!["--pod-ip=::1"]].concat()).unwrap();
    }

    let spec = &objects[0]["spec"]["template"]["spec"];
    assert_eq!(spec["initContainers"][2], json!({"name": "migrate"}));
    assert_eq!([&spec["futureField"], &spec["terminationGracePeriodSeconds"]], [1, 45]);
    assert_eq!(spec["containers"][0]["startupProbe"], json!({"tcpSocket": {"port": 9000}}));
    let redirected = json!({"path": "/app/livenessProbe", "port": 7412, "scheme": "HTTP"});
    assert_eq!(
        spec["containers"][0]["livenessProbe"],
        json!({"grpc": null, "httpGet": redirected, "periodSeconds": 7})
    );
}

#[test]
fn the_patch_matches_the_agent() {
    assert_eq!(weft_kubernetes_base::injection::PROBE_PORT, crate::lifecycle::PROBE_PORT);
    assert_eq!(weft_kubernetes_base::injection::STOP_DELAY_SECONDS_MAX, crate::lifecycle::STOP_DELAY_SECONDS_MAX);
}

#[test]
fn the_defaults_of_the_api_server_do_not_change_the_agent() {
    let defaulted = APP.replace("readinessProbe: {", "readinessProbe: {periodSeconds: 10, failureThreshold: 3, ");
    assert_eq!(flags(&injected(&defaulted).unwrap().0, 1, ""), flags(&injected(APP).unwrap().0, 1, ""));
}

#[test]
fn injects_every_kind_of_workload_also_in_lists() {
    let pod = json!({"spec": {"containers": [{"name": "app"}]}});
    let mut all = vec![
        json!({"apiVersion": "v1", "kind": "PodList", "items": [pod]}),
        json!({"apiVersion": "batch/v1", "kind": "CronJob", "spec": {"jobTemplate": {"spec": {"template": pod}}}}),
    ];
    for (version, kinds) in [
        ("v1", "ReplicationController"),
        ("batch/v1", "Job"),
        ("apps/v1", "Deployment StatefulSet DaemonSet ReplicaSet"),
    ] {
        all.extend(
            kinds.split(' ').map(|kind| json!({"apiVersion": version, "kind": kind, "spec": {"template": pod}})),
        );
    }
    let (objects, _) = injected(&json!({"apiVersion": "v1", "kind": "List", "items": all}).to_string()).unwrap();
    assert_eq!(objects.iter().filter(|object| object.to_string().contains("weft-rules")).count(), 8);
}

#[test]
fn a_port_stays_open_with_a_warning_if_clients_can_only_reach_it_directly() {
    for other in [
        "kind: Service\nspec: {selector: {app: web}, ports: [{port: 81}], clusterIP: None}",
        "kind: Service\nspec: {selector: {app: web}, ports: [{port: 81}], type: LoadBalancer}",
        "kind: Service\nspec: {selector: {app: web, role: primary}, ports: [{port: 81}]}",
        "kind: Ingress\nspec: {defaultBackend: {service: {name: web, port: {name: api}}}}",
        "kind: GRPCRoute\nspec: {rules: [{backendRefs: [{name: web, port: 81}]}]}",
    ] {
        let manifest = format!("{APP}---\napiVersion: v1\nmetadata: {{name: other}}\n{other}");
        let (objects, warnings) = injected(&manifest).unwrap();
        assert_eq!((flags(&objects, 0, "--close="), warnings.len()), (vec!["82", "83", "8080"], 1), "{other}");
        for closed in [
            manifest.replace("{labels:", "{annotations: {weft.dev/open-ports: ''}, labels:"),
            manifest
                .replace("name: other", "name: other, namespace: bank")
                .replace("{name: web}", "{name: web, namespace: shop}"),
        ] {
            assert_eq!(flags(&injected(&closed).unwrap().0, 0, "--close="), ["81", "82", "83", "8080"], "{closed}");
        }
    }
}

#[test]
fn rejects_a_pod_that_it_cannot_secure_unless_that_is_excluded() {
    for (old, new, problem) in [
        ("futureField: 1", "hostNetwork: true", "hostNetwork"),
        ("futureField: 1", "securityContext: {runAsUser: 7410}", "the agent's user"),
        ("8080", "7411", "the agent's ports"),
        ("migrate", "istio-proxy", "already has"),
        ("port: site,", "port: site, httpHeaders: 7,", "app/readinessProbe"),
    ] {
        let manifest = APP.replace(old, new);
        let error = format!("{:#}", injected(&manifest).unwrap_err());
        assert!(error.starts_with("deployment/web: ") && error.contains(problem), "{error}");
        let excluded = manifest.replace("{labels:", "{annotations: {weft.dev/inject: 'false'}, labels:");
        assert_eq!(injected(&excluded).unwrap().0, input::parse(&excluded).unwrap());
    }
}

/// Replaces a random part of a value with one of another type.
fn damage(value: &mut Value, rng: &mut SeededRng) {
    let mut parts: Vec<&mut Value> = match value {
        Value::Array(items) => items.iter_mut().collect(),
        Value::Object(entries) => entries.values_mut().collect(),
        _ => Vec::new(),
    };
    if parts.is_empty() || rng.below(8) == 0 {
        *value = json!([null, [], {}, "site", 81, true])[rng.below(6) as usize].clone();
    } else {
        damage(parts.swap_remove(rng.below(parts.len() as u64) as usize), rng);
    }
}

#[test]
fn the_result_does_not_depend_on_earlier_injections() {
    let original = input::parse(APP).unwrap();
    let mut accepted = 0;
    for seed in 0..1_000 {
        let rng = &mut SeededRng::new(seed);
        let mut once = original.clone();
        damage(&mut once[0]["spec"]["template"], rng);
        damage(&mut once[1]["spec"]["ports"], rng);
        let mut twice = once.clone();
        if inject(&mut once, &settings(false)).is_ok() {
            let earlier =
                AgentSettings { image: "old".into(), has_cni: rng.below(2) == 0, ..settings(rng.below(2) == 0) };
            inject(&mut twice, &earlier).unwrap();
            inject(&mut twice, &settings(false)).unwrap();
            assert_eq!(once, twice, "seed {seed}");
            accepted += 1;
        }
    }
    assert!(accepted > 300, "{accepted}");
}

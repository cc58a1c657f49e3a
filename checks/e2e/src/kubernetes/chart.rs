//! Renders the Helm chart without a cluster. Checks the output for valid values, the errors for invalid ones, the
//! manifests against Kubernetes' schemas, and the Helm commands in the manual.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::cluster::repository_file;
use weft_e2e::machine::in_ci;

use super::helm;
use crate::python::Python;
use crate::report::Report;
use crate::{harness, python_harness};

/// The version whose schemas the manifests must match.
const KUBERNETES: &str = "1.35.4";

/// Runs the check.
pub(crate) fn run() -> Report {
    let mut report = harness::report("chart", None::<()>);
    if let Err(error) = start(&mut report) {
        report.fail(format!("{error:#}"));
    }
    report
}

fn start(report: &mut Report) -> Result<()> {
    let Some(python) = python_harness::find_python(report)? else { return Ok(()) };
    match helm::find(&python) {
        Ok(Some(helm)) => return check(&helm, &python, report),
        Ok(None) => report.skip("there is no helm, and no Go (https://go.dev) that could build it"),
        Err(error) if in_ci() => return Err(error.context("build helm")),
        Err(error) => report.skip(&format!("there is no helm, and none can be built: {error:#}")),
    }
    Ok(())
}

/// Returns the chart's directory.
pub(super) fn directory() -> Result<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).context("find the repository's root")?;
    Ok(root.join("deploy/helm/weft"))
}

/// Returns values that enable every option that needs no further controller in the cluster.
pub(super) fn options() -> Value {
    json!({
        "replicas": 1, "zone": "cellar", "stopSeconds": 10, "startSeconds": 60, "maxUnavailable": 0,
        "config": {"link": {"mtu": 1400}, "log": {"format": "json"}, "storage": {"scrub_bytes_per_second": 10_000_000}},
        "storage": {"size": "1Gi", "className": "folders"}, "certificates": {"nodeDays": 30},
        "service": {"type": "NodePort", "annotations": {"a": "b"}},
        "networkPolicy": {"clients": [{"namespaceSelector": {}}], "operators": [{"podSelector": {}}]},
        "podAnnotations": {"a": "b"}, "podLabels": {"c": "d"}, "nodeSelector": {"topology.kubernetes.io/zone": "east"},
        "tolerations": [{"key": "dedicated", "operator": "Exists"}], "imagePullSecrets": [{"name": "registry"}],
        "affinity": {"podAntiAffinity": {}}, "priorityClassName": "system-cluster-critical",
        "access": {"enforce": true}, "thrift": {"enabled": true}, "kafka": {"enabled": true}, "minReadySeconds": 1,
        "apply": {
            "prune": true,
            "objects": {"topics": [{"name": "a"}], "schemas": [{"topic": "a", "file": "a.json"}]},
            "files": {"a.json": r#"{"type": "object"}"#, "more.toml": "[[groups]]\ntopic = 'a'\nname = 'g'"},
        },
    })
}

fn check(helm: &Path, python: &Python, report: &mut Report) -> Result<()> {
    let chart = directory()?;
    let linted = Command::new(helm).args(["lint", "--strict"]).arg(&chart).output().context("start helm")?;
    report.check(linted.status.success(), || format!("helm lint: {}", String::from_utf8_lossy(&linted.stdout)));
    let render = |values: &Value| -> Result<Output> {
        let mut command = Command::new(helm);
        command.args(["template", "weft"]).arg(&chart).args(["--kube-version", KUBERNETES]);
        for (key, value) in values.as_object().into_iter().flatten() {
            command.args(["--set-json", &format!("{key}={value}")]);
        }
        command.output().context("start helm")
    };
    is_secured_unless_opened(&render, report)?;
    accepts_valid_values(&render, python, report)?;
    exposes_kafka_as_configured(&render, python, report)?;
    serves_agents_and_browsers(&render, python, report)?;
    registers_the_webhook(&render, python, report)?;
    rejects_invalid_values(&render, report)?;
    accepts_unusual_names_and_versions(helm, &chart, python, report)?;
    accepts_manual_commands(helm, &chart, report)
}

type Render<'a> = &'a dyn Fn(&Value) -> Result<Output>;

/// The NetworkPolicy's built-in clients: the nodes, `helm test`, backups and the apply Job.
const NODES_ALONE: &str = "from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: weft
              app.kubernetes.io/instance: \"weft\"
        - podSelector:
            matchLabels:
              weft.dev/test-of: weft
        - podSelector:
            matchLabels:
              weft.dev/backup-of: weft
        - podSelector:
            matchLabels:
              weft.dev/apply-of: weft
";

/// Each case has values, and the texts that must and must not be rendered.
fn is_secured_unless_opened(render: Render<'_>, report: &mut Report) -> Result<()> {
    let enforces = "WEFT_ACCESS__MODE, value: enforce";
    let encrypts = "WEFT_API__TLS__CERT";
    let injects = "kind: MutatingWebhookConfiguration";
    let renews = "name: weft-renew";
    let insecure = "WEFT_API__INSECURE";
    let only_new_pods = "weft.dev/serves-agents: \"true\"\n  policyTypes";
    let verified =
        ["--assumed=access.enforce=", "--assumed=tls.enabled=", "--assumed=agents.enabled=", "--only-webhook="];
    let cases = [
        (
            json!({"service": {"type": "LoadBalancer"}}),
            [&[enforces, encrypts, injects, renews, "--server-ca-secret=weft-server-ca", only_new_pods][..], &verified]
                .concat(),
            vec![insecure],
        ),
        (json!({"networkPolicy": {"enabled": false}}), vec![enforces, encrypts], vec![insecure]),
        (
            json!({"access": {"enforce": false}, "tls": {"enabled": false}}),
            vec![insecure, "h2c}"],
            vec![enforces, encrypts, injects, renews, "name: weft-agents", "--assumed", "kind: ClusterRole"],
        ),
        (json!({"access": {"enforce": false}}), vec![encrypts, insecure], vec![enforces, injects, "name: weft-agents"]),
        (
            json!({"tls": {"secretName": "own"}, "access": {"enforce": true}, "agents": {"enabled": true}}),
            vec![encrypts, injects, "name: weft-agents"],
            vec![renews, "weft-server-", "--assumed", only_new_pods],
        ),
        (
            json!({"kafka": {"enabled": true, "external": {"address": "[2001:db8::1]:9094"}}}),
            vec![".svc.cluster.local,2001:db8::1\""],
            vec![],
        ),
    ];
    for (values, present, absent) in cases {
        let output = render(&values)?;
        ensure!(output.status.success(), "{values} is refused: {}", String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8_lossy(&output.stdout);
        for part in present {
            report.check(text.contains(part), || format!("{values} leads to no `{part}`"));
        }
        for part in absent {
            report.check(!text.contains(part), || format!("{values} leads to `{part}`"));
        }
    }
    Ok(())
}

fn accepts_valid_values(render: Render<'_>, python: &Python, report: &mut Report) -> Result<()> {
    let following = json!({"config": {"kubernetes": {"services": true, "namespaces": "shop, bank"}}});
    let namespace = format!("{NODES_ALONE}        - podSelector: {{}}\n");
    let no_clients = format!("{NODES_ALONE}    - ports:\n        - {{port: admin");
    let extras = json!({
        "extraEnv": [{"name": "HTTPS_PROXY", "value": "http://proxy.example"}],
        "extraVolumes": [{"name": "roots", "secret": {"secretName": "roots"}}],
        "extraVolumeMounts": [{"name": "roots", "mountPath": "/roots"}],
    });
    let mut backup = extras.clone();
    backup["to"] = json!("s3://a/b");
    backup["serviceAccount"] = json!({"name": "ours"});
    backup["deadlineSeconds"] = json!(60);
    backup["memoryLimit"] = json!("2Gi");
    let taken = [
        (json!({}), vec!["replicas: 3", "--ca-secret=weft-ca", "metadata.labels['topology.kubernetes.io/zone']"]),
        (json!({}), vec![&*namespace]),
        (
            json!({"networkPolicy": {"clients": [], "operators": [{"podSelector": {}}]}, "agents": {"enabled": false}}),
            vec![&*no_clients],
        ),
        (
            json!({"networkPolicy": {"enabled": false}, "tls": {"enabled": false}, "config": {"api": {"insecure": true}}}),
            vec!["WEFT_API__INSECURE"],
        ),
        (options(), vec!["WEFT_LINK__MTU", "\"1400\"", "\"10000000\"", "value: \"cellar\"", "weft.dev/test-of: weft"]),
        (json!({"certificates": {"certManager": {"enabled": true}}}), vec!["kind: Certificate", "selfSigned"]),
        (
            json!({"thrift": {"enabled": true, "port": 9090}}),
            vec![
                "WEFT_THRIFT__LISTEN, value: \"0.0.0.0:9090\"",
                "name: thrift, containerPort: 9090",
                "https}\n    - {name: thrift, port: 9090, targetPort: thrift}",
                "{port: clients, protocol: TCP}\n        - {port: thrift, protocol: TCP}",
            ],
        ),
        (
            json!({"kafka": {"enabled": true}}),
            vec![
                "WEFT_KAFKA__LISTEN, value: \"0.0.0.0:9092\"",
                "name: kafka, containerPort: 9092",
                "https}\n    - {name: kafka, port: 9092, targetPort: kafka}",
                "{port: clients, protocol: TCP}\n        - {port: kafka, protocol: TCP}",
            ],
        ),
        (
            json!({
                "kafka": {"enabled": true, "external": {"address": "kafka.example.com:443", "sourceRanges": ["10.0.0.0/8"]}},
                "tls": {"secretName": "ports"},
                "access": {"enforce": true},
            }),
            vec![
                "WEFT_KAFKA__LOAD_BALANCER, value: \"kafka.example.com:443\"",
                "WEFT_KAFKA__LOAD_BALANCER_LISTEN, value: \"0.0.0.0:9094\"",
                "WEFT_KAFKA__TLS__CERT",
                "name: weft-kafka",
                "{port: kafka-external, protocol: TCP}",
            ],
        ),
        (json!({"certificates": {"caSecret": "ours"}}), vec!["secretName: ours"]),
        (
            json!({"tls": {"secretName": "ports"}, "metrics": {"serviceMonitor": {"enabled": true}}}),
            vec!["WEFT_API__TLS__CERT", "https://weft.default.svc:7400", "appProtocol: https", "scheme: https"],
        ),
        (
            json!({"metrics": {"serviceMonitor": {"enabled": true}, "prometheusRule": {"enabled": true}}}),
            vec!["kind: ServiceMonitor", "kind: PrometheusRule", "weft_storage_full{namespace=\"default\""],
        ),
        (
            json!({"metrics": {"dashboards": {"enabled": true}}}),
            vec!["grafana_dashboard: \"1\"", "weft-events.json", "weft_shard_group_lag"],
        ),
        (
            json!({"access": {"enforce": true}}),
            vec!["secretName: weft-admin", "WEFT_ACCESS__MODE, value: enforce", "--token-secret=weft-admin"],
        ),
        (json!({"access": {"enforce": true, "tokenSecret": "ours"}}), vec!["secretName: ours", "WEFT_TOKEN_FILE"]),
        (
            json!({"access": {"enforce": true}, "backup": {"to": "s3://copies/weft", "secretName": "store"}}),
            vec!["kind: CronJob", "s3://copies/weft", "secretRef: {name: store}", "weft.dev/backup-of: weft"],
        ),
        (
            json!({"access": {"enforce": true}, "mirror": {"args": ["--from=primary:7400"], "envFrom": [{"secretRef": {"name": "primary"}}]}}),
            vec!["name: weft-mirror", "- run\n            - --from=primary:7400", "name: primary"],
        ),
        (json!({"config": {"kubernetes": {"services": true}}}), vec!["kind: ClusterRoleBinding", "[services]"]),
        (
            json!({}),
            vec![
                "failureThreshold: 600\n            terminationGracePeriodSeconds: 50\n",
                "failureThreshold: 6\n            terminationGracePeriodSeconds: 50\n",
            ],
        ),
        (json!({"metrics": {"serviceMonitor": {"enabled": true}}}), vec!["{action: labeldrop, regex: service}"]),
        (
            json!({"ipFamily": "IPv6", "thrift": {"enabled": true}}),
            vec!["\"[::]:7400\"", "\"[::]:7401\"", "\"[::]:7402\"", "\"[::]:7403\""],
        ),
        (extras, vec!["name: HTTPS_PROXY", "mountPath: /roots", "secretName: roots"]),
        (
            json!({"backup": {"to": "s3://a/b", "machineCredentials": true, "serviceAccount": {"annotations": {"role": "r"}}}}),
            vec![
                "name: AWS_EC2_METADATA_DISABLED\n                  value: \"false\"",
                "role: r",
                "serviceAccountName: weft-backup",
                "activeDeadlineSeconds: 21600",
            ],
        ),
        (
            json!({"access": {"enforce": true}, "backup": backup}),
            vec![
                "serviceAccountName: ours",
                "activeDeadlineSeconds: 60",
                "limits: {memory: \"2Gi\"}",
                "name: HTTPS_PROXY",
                "mountPath: /roots",
                "secretName: roots",
            ],
        ),
        (
            json!({}),
            vec!["unhealthyPodEvictionPolicy: AlwaysAllow", "runAsUser: 65532", "readOnlyRootFilesystem: true"],
        ),
        (
            json!({"podSecurityContext": {"runAsUser": 1_000_640_000, "runAsGroup": null, "fsGroup": null}, "minReadySeconds": 5}),
            vec![
                "securityContext:\n        fsGroupChangePolicy: OnRootMismatch\n        runAsNonRoot: true\n        runAsUser: 1000640000\n",
                "minReadySeconds: 5",
            ],
        ),
        (
            json!({"service": {"type": "LoadBalancer", "loadBalancerClass": "example.com/lb", "externalTrafficPolicy": "Local"}}),
            vec!["loadBalancerClass: \"example.com/lb\"", "externalTrafficPolicy: Local"],
        ),
        (
            json!({
                "apply": {"objects": {"topics": [{"name": "a", "retention": {"partition_bytes": 21_474_836_480_u64}}]}, "prune": true},
                "tls": {"secretName": "ports"}, "access": {"enforce": true}, "tolerations": [{"key": "a", "operator": "Exists"}],
            }),
            vec![
                "helm.sh/hook: post-install,post-upgrade\n",
                ":21474836480}",
                "- --server=https://weft.default.svc:7400",
                "- --prune\n          env:\n            - {name: WEFT_TLS_CA",
                "operator: Exists\n      volumes:",
            ],
        ),
        (
            json!({"objectSets": {"enabled": true}, "access": {"enforce": true}, "config": {"kubernetes": {"namespaces": "a,b"}}}),
            vec![
                "name: objectsets.weft.dev",
                "aggregate-to-edit",
                "- controller\n            - \"--only-namespaces=a,b\"",
            ],
        ),
        (following, vec!["namespace: \"shop\"", "namespace: \"bank\"", "WEFT_KUBERNETES__NAMESPACES"]),
    ];
    let mut objects = 0;
    for (values, expected) in taken {
        let output = render(&values)?;
        let text = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        report.check(output.status.success(), || format!("{values} is refused: {stderr}"));
        report.check(render(&values)?.stdout == output.stdout, || format!("{values} renders differently each time"));
        for part in expected {
            report.check(text.contains(part), || format!("{values} leads to no `{part}`"));
        }
        let (count, faults) = python.manifests(&text, KUBERNETES)?;
        objects += count;
        faults.into_iter().for_each(|fault| report.fail(format!("{values}: {fault}")));
    }
    report.figure("objects", objects);
    Ok(())
}

/// Checks the port and the TLS settings of the Service for Kafka clients outside Kubernetes.
fn exposes_kafka_as_configured(render: Render<'_>, python: &Python, report: &mut Report) -> Result<()> {
    let variable = |key: &str, value: &str| format!("name: WEFT_KAFKA__{key}\n              value: \"{value}\"");
    let service = |port: u16, rest: &str| format!("port: {port}\n      targetPort: kafka-external\n{rest}");
    let config = |kafka: Value| json!({"kafka": kafka});
    let cases = [
        (
            json!({"address": "k.example:443"}),
            json!({}),
            vec![service(443, ""), variable("LOAD_BALANCER_TLS__CERT", "/ports/tls.crt")],
        ),
        (
            json!({"address": "[::1]:31000", "type": "NodePort"}),
            json!({}),
            vec![service(31_000, "      nodePort: 31000")],
        ),
        (
            json!({"address": "k.example:443", "type": "NodePort", "nodePort": 30_001}),
            json!({}),
            vec![service(443, "      nodePort: 30001")],
        ),
        (json!({"address": "k.example:443", "type": "ClusterIP"}), json!({}), vec![service(9_094, "")]),
        (
            json!({"address": "k.example:443", "tls": {"secretName": "public"}, "loadBalancerClass": "a/b", "externalTrafficPolicy": "Local"}),
            config(json!({"tls": {"client_ca": "/ports/ca.crt", "plain": true}})),
            vec![
                "secretName: public".to_owned(),
                variable("TLS__CLIENT_CA", "/ports/ca.crt"),
                variable("LOAD_BALANCER_TLS__CERT", "/kafka-external/tls.crt"),
                variable("LOAD_BALANCER_TLS__CLIENT_CA", "/ports/ca.crt"),
            ],
        ),
        (
            json!({"address": "k.example:443"}),
            config(json!({"tls.client_ca": "/ports/ca.crt", "load_balancer_tls": {"client_ca": ""}})),
            vec![variable("TLS__CLIENT_CA", "/ports/ca.crt"), variable("LOAD_BALANCER_TLS__CLIENT_CA", "")],
        ),
    ];
    for (external, config, expected) in cases {
        let values = json!({
            "kafka": {"enabled": true, "external": external}, "config": config,
            "tls": {"secretName": "ports", "plain": true}, "access": {"enforce": true},
        });
        let output = render(&values)?;
        let text = String::from_utf8_lossy(&output.stdout);
        for part in expected {
            report.check(text.contains(&part), || {
                format!("{values} leads to no `{part}`: {}", String::from_utf8_lossy(&output.stderr))
            });
        }
        report.check(text.matches("WEFT_KAFKA__TLS__PLAIN").count() == 1, || format!("{values} repeats a variable"));
        report.check(!text.contains("LOAD_BALANCER_TLS__PLAIN"), || format!("{values} allows plaintext from outside"));
        python.manifests(&text, KUBERNETES)?.1.into_iter().for_each(|fault| report.fail(format!("{values}: {fault}")));
    }
    Ok(())
}

fn serves_agents_and_browsers(render: Render<'_>, python: &Python, report: &mut Report) -> Result<()> {
    let output = render(&json!({
        "agents": {"enabled": true, "namespaces": ["shop"]}, "public": {"enabled": true, "tls": {"secretName": "site"}},
        "tls": {"secretName": "ports"}, "access": {"enforce": true},
    }))?;
    let text = String::from_utf8_lossy(&output.stdout);
    for part in [
        "WEFT_ACCESS__SERVICE_ACCOUNTS",
        "[endpointslices]",
        "[networkpolicies]",
        "[namespaces]",
        "weft.dev/agent: ",
        "group:system:serviceaccounts:shop",
        "WEFT_API__PUBLIC_TLS__CERT",
        "port: 443, targetPort: public",
        "{port: public, protocol: TCP}",
    ] {
        report.check(text.contains(part), || format!("agents and the public listener lead to no `{part}`"));
    }
    python.manifests(&text, KUBERNETES)?.1.into_iter().for_each(|fault| report.fail(fault));
    Ok(())
}

/// Each case has the values of `agents`, the nodes' namespaces, and the texts that must and must not be rendered.
fn registers_the_webhook(render: Render<'_>, python: &Python, report: &mut Report) -> Result<()> {
    let registration = "kind: MutatingWebhookConfiguration";
    let own =
        json!({"image": "a/b:1", "resources": {"limits": {"cpu": 1.5, "memory": null}}, "cni": {"enabled": true}});
    let cases = [
        (
            json!({}),
            "",
            vec![registration, "[kube-system, \"default\"]", "--dns, weft-inject-any.default.svc", "{port: webhook,"],
            vec!["caBundle:", "kind: DaemonSet"],
        ),
        (json!({"webhook": false}), "", vec![], vec![registration, "10250", "configmaps"]),
        (json!({}), "shop", vec!["[pods]"], vec![registration, "kind: ClusterRole"]),
        (json!({"webhook": true}), "shop, 7", vec![r#"values: ["shop","7"]"#, "[weft-client-ca]"], vec![]),
        (
            own,
            "",
            vec![
                "kind: DaemonSet",
                "CNI\n              value: \"true\"",
                "AGENT_IMAGE\n              value: \"a/b:1\"",
                "CPU_LIMIT\n              value: \"1.5\"",
                "MEMORY_LIMIT\n              value: \"\"",
            ],
            vec![],
        ),
    ];
    for (mut agents, namespaces, present, absent) in cases {
        agents["enabled"] = true.into();
        let values = json!({
            "agents": agents, "config": {"kubernetes": {"namespaces": namespaces}},
            "tls": {"secretName": "ports"}, "access": {"enforce": true},
        });
        let output = render(&values)?;
        let text = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        report.check(output.status.success(), || format!("{values} is refused: {stderr}"));
        report.check(render(&values)?.stdout == output.stdout, || format!("{values} renders differently each time"));
        for part in present {
            report.check(text.contains(part), || format!("{values} leads to no `{part}`"));
        }
        for part in absent {
            report.check(!text.contains(part), || format!("{values} leads to `{part}`"));
        }
        python.manifests(&text, KUBERNETES)?.1.into_iter().for_each(|fault| report.fail(format!("{values}: {fault}")));
    }
    Ok(())
}

fn rejects_invalid_values(render: Render<'_>, report: &mut Report) -> Result<()> {
    let exposed = |external: Value, kafka: Value| {
        json!({
            "kafka": {"enabled": true, "external": external}, "config": {"kafka": kafka},
            "tls": {"secretName": "ports"}, "access": {"enforce": true},
        })
    };
    let refused = [
        (exposed(json!({"address": "k.example:9094", "type": "NodePort"}), json!({})), "30000 to 32767"),
        (exposed(json!({"address": "k.example:99999"}), json!({})), "above 65535"),
        (exposed(json!({"address": "k.example:443"}), json!({"load_balancer_tls": {"plain": true}})), "in plaintext"),
        (json!({"config": {"kafka": {"tls": {"clientca": "a"}}}}), "clientca"),
        (json!({"service": {"externalTrafficPolicy": "Local"}}), "does not apply to the type ClusterIP"),
        (json!({"apply": {"objects": {"topic": []}}}), "topic"),
        (json!({"apply": {"deleteTopics": true}}), "apply.prune"),
        (json!({"agents": {"enabled": true}, "access": {"enforce": false}}), "tls.enabled and access.enforce"),
        (json!({"tls": {"enabled": false, "secretName": "ports"}}), "tls.enabled=false"),
        (json!({"public": {"enabled": true, "port": 9092}, "kafka": {"enabled": true}}), "public.port"),
        (json!({"agents": {"enabled": false, "cni": {"enabled": true}}}), "without agents.enabled"),
        (json!({"agents": {"resources": {"limits": {"memory": "lots"}}}}), "memory"),
        (json!({"config": {"kubernetes": {"webhook": {"cni": true}}}}), "use the value agents"),
        (json!({"replicas": 0}), "replicas"),
        (json!({"replica": 3}), "replica"),
        (json!({"config": {"lnk": {"mtu": 1400}}}), "lnk"),
        (json!({"config": {"link": {"mut": 1400}}}), "mut"),
        (json!({"config": {"link": {"mtu": "large"}}}), "mtu"),
        (json!({"config": {"node": {"dir": "/data"}}}), "config.node.dir"),
        (json!({"access": {"enforce": true}, "config": {"access": {"mode": "off"}}}), "access.enforce"),
        (json!({"founders": 5}), "founders"),
        (json!({"ipFamily": "6"}), "ipFamily"),
        (json!({"backup": {"to": "s3://a/b", "serviceAccount": {"name": "a", "annotations": {"b": "c"}}}}), "annotate"),
        (json!({"maxUnavailable": 2}), "maxUnavailable"),
        (json!({"backup": {"to": "s3://a/b", "schedule": "never"}}), "schedule"),
        (json!({"thrift": {"port": 7400}}), "port"),
        (json!({"thrift": {"enabled": true}, "config": {"thrift": {"listen": "0.0.0.0:9090"}}}), "thrift.port"),
        (json!({"kafka": {"enabled": true}, "config": {"kafka": {"listen": "0.0.0.0:9090"}}}), "kafka.port"),
        (json!({"kafka": {"enabled": true, "port": 7402}, "thrift": {"enabled": true}}), "must differ"),
        (json!({"kafka": {"external": {"address": "kafka.example.com:9094"}}}), "kafka.enabled"),
        (
            json!({"kafka": {"enabled": true, "external": {"address": "kafka.example.com:9094"}}, "tls": {"enabled": false}}),
            "access.enforce",
        ),
        (json!({"storage": {"size": "lots"}}), "size"),
        (json!({"backup": {"to": "/backup"}}), "s3://"),
        (json!({"certificates": {"caSecret": "ours", "certManager": {"enabled": true}}}), "not both"),
        (json!({"networkPolicy": {"enabled": false}, "access": {"enforce": false}}), "networkPolicy.enabled"),
    ];
    for (values, expected) in refused {
        let output = render(&values)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        report.check(!output.status.success() && stderr.contains(expected), || {
            format!("{values} should be refused: {stderr}")
        });
    }
    Ok(())
}

/// Checks names that YAML reads as numbers or booleans, and versions with build metadata, which Flux appends to a chart's version.
fn accepts_unusual_names_and_versions(helm: &Path, chart: &Path, python: &Python, report: &mut Report) -> Result<()> {
    let directory = tempfile::tempdir()?;
    // The label of this version is truncated after a dot.
    let version = format!("1.2.3+{}.b", "a".repeat(51));
    let mut package = Command::new(helm);
    package.arg("package").arg(chart).args(["--version", &version, "--app-version", "1.2.3+1a2b3c4d", "--destination"]);
    let packaged = package.arg(directory.path()).output().context("start helm")?;
    ensure!(packaged.status.success(), "helm package: {}", String::from_utf8_lossy(&packaged.stderr));

    let mut render = Command::new(helm);
    render.args(["template", "true"]).arg(directory.path().join(format!("weft-{version}.tgz")));
    render.args(["--kube-version", KUBERNETES, "--namespace", "1234"]);
    let config = json!({"kubernetes": {"services": true, "namespaces": "5678, no"}});
    let output = render.args(["--set-json", &format!("config={config}")]).output().context("start helm")?;
    ensure!(output.status.success(), "unusual names are refused: {}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8_lossy(&output.stdout);
    let chart_label = format!("helm.sh/chart: \"weft-1.2.3_{}\"", "a".repeat(51));
    for part in [&*chart_label, "app.kubernetes.io/version: \"1.2.3_1a2b3c4d\"", "weft:1.2.3_1a2b3c4d"] {
        report.check(text.contains(part), || format!("a version with build metadata leads to no `{part}`"));
    }
    let (_, faults) = python.manifests(&text, KUBERNETES)?;
    faults.into_iter().for_each(|fault| report.fail(format!("unusual names: {fault}")));
    Ok(())
}

/// Checks that Helm accepts the flags of the manual's commands, and that their values render.
fn accepts_manual_commands(helm: &Path, chart: &Path, report: &mut Report) -> Result<()> {
    let manual = std::io::read_to_string(repository_file("docs/deploy/kubernetes.md")?)?;
    let mut count = 0;
    for line in manual.lines().filter(|line| line.starts_with("helm ")) {
        count += 1;
        let words: Vec<&str> = line.split(" #").next().unwrap_or_default().split_whitespace().skip(1).collect();
        let mut known = Command::new(helm);
        let output = known.args(&words).arg("--help").output().context("start helm")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        report.check(output.status.success(), || format!("{line}: {stderr}"));
        let values: Vec<&str> = words.windows(2).filter(|pair| pair[0] == "--set").flatten().copied().collect();
        let mut rendered = Command::new(helm);
        rendered.args(["template", "weft"]).arg(chart).args(["--kube-version", KUBERNETES]).args(values);
        let output = rendered.output().context("start helm")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        report.check(output.status.success(), || format!("{line}: {stderr}"));
    }
    ensure!(count >= 8, "only {count} commands of Helm are in docs/deploy/kubernetes.md");
    Ok(())
}

//! The containers and the volume that the patch adds.

use serde_json::{Value, json};

use super::{AGENT_USER, AgentSettings, CA_CONFIG_MAP, CA_FILE, PROBE_PORT};

/// The name of the agent's container and of its volume.
pub(super) const AGENT: &str = "weft-agent";
/// The name of the container that ends once the pod has its packet rules.
pub(super) const RULES: &str = "weft-rules";
/// The annotation with the client CA at the time of the patch.
pub(super) const CA_ANNOTATION: &str = "weft.dev/ca";
const CREDENTIALS: &str = "/var/run/weft";
/// It outlasts a container, and ends with the pod. An `emptyDir` would make `kubectl drain` refuse the pod.
pub(super) const STATE_DIRECTORY: &str = "/dev/shm/weft-agent";
/// The variable of the agent's `--readiness`.
pub(super) const READINESS: &str = "WEFT_POD_READINESS";

/// Returns the fields that both containers share. They pass Pod Security `restricted`.
pub(super) fn template(image: &str, resources: &Value) -> Value {
    json!({
        "image": image,
        "resources": resources,
        "securityContext": {
            "runAsUser": AGENT_USER,
            "runAsGroup": AGENT_USER,
            "runAsNonRoot": true,
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "terminationMessagePolicy": "FallbackToLogsOnError",
    })
}

pub(super) fn rules(mut container: Value, flags: &[String], settings: &AgentSettings) -> Value {
    container["name"] = RULES.into();
    if settings.has_cni {
        container["args"] = json!(["cni", "wait", format!("--rules={}", flags.join(" "))]);
        return container;
    }

    container["args"] = json!([&["agent".to_owned(), format!("--install-rules={AGENT_USER}")], flags].concat());
    // Kubernetes gives capabilities only to root.
    let security = &mut container["securityContext"];
    security["runAsUser"] = 0.into();
    security["runAsGroup"] = 0.into();
    security["runAsNonRoot"] = false.into();
    security["capabilities"]["add"] = json!(["NET_ADMIN"]);
    container
}

pub(super) fn agent(mut container: Value, mut flags: Vec<String>, settings: &AgentSettings) -> Value {
    let is_strict = flags.iter().any(|flag| flag == "--strict");
    flags.insert(0, "agent".into());
    flags.push(format!("--server={}", settings.server));
    flags.push(format!("--token-file={CREDENTIALS}/token"));
    flags.extend(settings.ca_pem.is_some().then(|| format!("--tls-ca={CREDENTIALS}/{CA_FILE}")));
    flags.extend(["--namespace=$(POD_NAMESPACE)", "--zone=$(POD_ZONE)"].map(String::from));

    container["name"] = AGENT.into();
    container["args"] = flags.into();
    container["restartPolicy"] = "Always".into();
    container["env"] = json!([
        {"name": "WEFT_POD_IP", "valueFrom": {"fieldRef": pod_field("status.podIP")}},
        {"name": "POD_NAMESPACE", "valueFrom": {"fieldRef": pod_field("metadata.namespace")}},
        {"name": "POD_ZONE", "valueFrom": {"fieldRef": pod_field("metadata.labels['topology.kubernetes.io/zone']")}},
    ]);
    container["volumeMounts"] = json!([{"name": AGENT, "mountPath": CREDENTIALS, "readOnly": true}]);
    container["startupProbe"] =
        json!({"httpGet": {"path": "/started", "port": PROBE_PORT}, "periodSeconds": 1, "failureThreshold": 120});
    // Nobody can reach a strict pod before the nodes know its agent.
    if is_strict {
        container["readinessProbe"] = json!({"httpGet": {"path": "/ready", "port": PROBE_PORT}, "periodSeconds": 2});
    }
    container
}

/// Sets or removes a variable. Older agents ignore these, but would reject a flag.
pub(super) fn set_variable(container: &mut Value, name: &str, value: Option<&str>) {
    if let Some(Value::Array(variables)) = container.get_mut("env") {
        variables.retain(|variable| variable["name"] != name);
        variables.extend(value.map(|value| json!({"name": name, "value": value})));
    }
}

/// The token is valid only for Weft, and does not depend on `automountServiceAccountToken`.
pub(super) fn credentials(settings: &AgentSettings) -> Value {
    // The kubelet renews it after 80 % of this time, if the API is up. Nodes that watch pods reject it once its pod is gone.
    let hours = if settings.nodes_watch_pods { 24 } else { 1 };
    let token = json!({"path": "token", "audience": "weft", "expirationSeconds": hours * 3_600});
    let mut sources = vec![json!({"serviceAccountToken": token})];
    if settings.ca_pem.is_some() {
        // A later source replaces the file of an earlier one. So the pod follows the ConfigMap, but never waits for it.
        let file = json!({"path": CA_FILE, "fieldRef": pod_field(&format!("metadata.annotations['{CA_ANNOTATION}']"))});
        sources.push(json!({"downwardAPI": {"items": [file]}}));
        sources.push(json!({"configMap": {"name": CA_CONFIG_MAP, "optional": true}}));
    }
    json!({"name": AGENT, "projected": {"sources": sources}})
}

/// Without the version, which the API server adds, server-side apply reports a conflict.
fn pod_field(path: &str) -> Value {
    json!({"apiVersion": "v1", "fieldPath": path})
}

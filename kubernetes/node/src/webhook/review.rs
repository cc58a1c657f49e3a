//! Turns an `AdmissionReview` of a new pod into its response.
//!
//! Source: "Dynamic Admission Control" in the Kubernetes documentation.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Value, json};
use weft_kubernetes_base::injection::{
    self, AgentSettings, Warnings, has_foreign_agent, is_excluded, unsupported_platform,
};

#[derive(Deserialize)]
struct Review {
    request: ReviewRequest,
}

/// The request to admit one pod.
#[derive(Deserialize)]
pub(super) struct ReviewRequest {
    uid: String,
    #[serde(default)]
    pub(super) namespace: String,
    object: Value,
}

impl ReviewRequest {
    pub(super) fn parse(body: &[u8]) -> serde_json::Result<ReviewRequest> {
        serde_json::from_slice(body).map(|Review { request }| request)
    }

    /// Returns the result for the metrics, and the response. `settings` may have the reason why no pod can get an agent.
    pub(super) fn respond(self, webhook: &str, settings: Result<AgentSettings, String>) -> (&'static str, Value) {
        let (result, mut response) = decide(self.object, webhook, settings);
        response["uid"] = self.uid.into();
        (result, json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}))
    }
}

fn decide(mut pod: Value, webhook: &str, settings: Result<AgentSettings, String>) -> (&'static str, Value) {
    if is_excluded(&pod) || has_foreign_agent(&pod, webhook) {
        return ("skipped", json!({"allowed": true}));
    }
    if let Some(reason) = unsupported_platform(&pod) {
        return ("skipped", json!({"allowed": true, "warnings": [format!("Weft adds no agent: {reason}")]}));
    }

    let mut warnings = Warnings::new();
    let added =
        settings.and_then(|it| injection::admit(&mut pod, webhook, &it, &mut warnings).map_err(|it| format!("{it:#}")));
    if let Err(error) = added {
        let status = json!({"code": 400, "message": format!("cannot add Weft's agent to the pod: {error}")});
        return ("denied", json!({"allowed": false, "status": status}));
    }
    let patch = ["metadata", "spec"].map(|key| json!({"op": "add", "path": format!("/{key}"), "value": pod[key]}));
    let patch = STANDARD.encode(json!(patch).to_string());
    ("injected", json!({"allowed": true, "patchType": "JSONPatch", "patch": patch, "warnings": warnings}))
}

#[cfg(test)]
mod tests {
    use weft_kubernetes_base::injection::{Mode, has_agent};

    use super::*;
    use crate::config::WebhookConfig;

    fn settings() -> AgentSettings {
        WebhookConfig::default().agent_settings(Mode::Strict, "CA".into())
    }

    fn respond(body: &[u8], settings: Result<AgentSettings, String>) -> serde_json::Result<(&'static str, Value)> {
        Ok(ReviewRequest::parse(body)?.respond("own", settings))
    }

    fn review(pod: &Value) -> Vec<u8> {
        json!({"request": {"uid": "7", "object": pod}}).to_string().into()
    }

    fn pod() -> Value {
        json!({"metadata": {"generateName": "web-"}, "spec": {"containers": [{"name": "app"}], "futureField": 1}})
    }

    /// Returns the pod that the response's patch leads to.
    fn patched(response: &Value) -> Value {
        let patch = STANDARD.decode(response["response"]["patch"].as_str().unwrap()).unwrap();
        let operations: Vec<Value> = serde_json::from_slice(&patch).unwrap();
        Value::from_iter(operations.iter().map(|it| (&it["path"].as_str().unwrap()[1..], it["value"].clone())))
    }

    fn admitted(pod: &Value) -> Value {
        let (result, response) = respond(&review(pod), Ok(settings())).unwrap();
        assert_eq!((result, &response["response"]["uid"]), ("injected", &json!("7")));
        patched(&response)
    }

    #[test]
    fn only_the_agent_of_this_webhook_is_patched_again() {
        let mut injected = pod();
        injection::add(&mut injected, &settings(), &mut Warnings::new()).unwrap();
        assert_eq!(admitted(&pod())["spec"], injected["spec"]);

        let mut of_other_release = pod();
        injection::admit(&mut of_other_release, "other", &settings(), &mut Warnings::new()).unwrap();
        for pod in [injected, of_other_release] {
            let (result, response) = respond(&review(&pod), Ok(settings())).unwrap();
            assert_eq!((result, &response["response"]), ("skipped", &json!({"allowed": true, "uid": "7"})));
        }
    }

    #[test]
    fn a_second_call_covers_later_sidecars_and_keeps_the_changes_of_other_plugins() {
        let with_sidecar = |sidecar: Value| {
            let mut pod = admitted(&pod());
            pod["spec"]["initContainers"][1]["resources"]["limits"]["ephemeral-storage"] = "1Gi".into();
            pod["spec"]["initContainers"].as_array_mut().unwrap().insert(0, sidecar);
            pod
        };
        let again = admitted(&with_sidecar(json!({"name": "vault", "startupProbe": {"tcpSocket": {"port": 8200}}})));
        let [_, agent, vault] = &again["spec"]["initContainers"].as_array().unwrap()[..] else { panic!("{again}") };
        assert_eq!(vault["startupProbe"]["httpGet"]["path"], "/vault/startupProbe");
        assert!(agent["args"].to_string().contains("--probe=vault/startupProbe="), "{agent}");
        assert_eq!(agent["resources"]["limits"]["ephemeral-storage"], "1Gi");
        assert_eq!(again["spec"]["terminationGracePeriodSeconds"], 45);

        let other_mesh = with_sidecar(json!({"name": "istio-proxy"}));
        assert_eq!(respond(&review(&other_mesh), Ok(settings())).unwrap().0, "denied");
    }

    #[test]
    fn a_pod_that_cannot_have_an_agent_is_skipped_or_denied() {
        for (section, key, value, expected, explanation) in [
            ("metadata", "annotations", json!({"weft.dev/inject": "false"}), "skipped", ""),
            ("metadata", "labels", json!({"weft.dev/inject": "false"}), "skipped", ""),
            ("metadata", "annotations", json!({"kubernetes.io/config.mirror": "1"}), "skipped", "static pod"),
            ("spec", "hostNetwork", json!(true), "skipped", "hostNetwork"),
            ("spec", "securityContext", json!({"runAsUser": 7410}), "denied", "weft.dev/inject"),
            ("metadata", "annotations", json!({"weft.dev/agent-cpu-limit": "much"}), "denied", "agent-cpu-limit"),
        ] {
            let mut pod = pod();
            pod[section][key] = value;
            let (result, response) = respond(&review(&pod), Ok(settings())).unwrap();
            assert_eq!((result, response["response"]["allowed"] == true), (expected, expected == "skipped"), "{pod}");
            assert!(
                response["response"]["patch"].is_null() && response.to_string().contains(explanation),
                "{response}"
            );
        }
    }

    #[test]
    fn fuzz_reviews() {
        weft_fuzz::run(&[review(&pod())], |input| {
            if let Ok(("injected", response)) = respond(input, Ok(settings())) {
                assert!(has_agent(&patched(&response)));
            }
        });
    }
}

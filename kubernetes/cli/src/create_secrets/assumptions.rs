//! Verifies what the chart has assumed about the cluster. `helm template` cannot tell an upgrade from an installation.

use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use weft_cli_base::args::CreateSecrets;
use weft_kubernetes_base::api::ApiError;
use weft_kubernetes_base::injection::object::{containers, items};

pub(super) async fn verify(client: &Client, args: &CreateSecrets) -> Result<()> {
    if let Some(name) = &args.stateful_set
        && let Some(pod) = existing_node(client, name).await.context("cannot look for existing nodes")?
    {
        check_unchanged(&pod, &args.assumed)?;
    }
    if let Some(name) = &args.only_webhook {
        let listed = Api::<MutatingWebhookConfiguration>::all(client.clone()).list(&ListParams::default()).await;
        check_first_webhook(&listed.map_err(ApiError::from).context("cannot list the webhooks")?.items, name)?;
    }
    Ok(())
}

/// Returns a node's pod or pod template as it was before this rollout. The StatefulSet itself may already be the new one.
async fn existing_node(client: &Client, name: &str) -> Result<Option<Value>, ApiError> {
    let set = Api::<StatefulSet>::default_namespaced(client.clone()).get_opt(name).await?;
    let Some(revision) = set.and_then(|set| set.status?.current_revision) else {
        // While the volumes are grown, the pods have no StatefulSet.
        let pod = Api::<Pod>::default_namespaced(client.clone()).get_opt(&format!("{name}-0")).await?;
        return Ok(pod.map(|pod| json!(pod)));
    };
    let revision = Api::<ControllerRevision>::default_namespaced(client.clone()).get(&revision).await?;
    Ok(Some(json!(revision.data)["spec"]["template"].take()))
}

fn check_unchanged(pod: &Value, assumed: &[(String, String)]) -> Result<()> {
    let mut settings = Vec::new();
    for (value, variable) in assumed {
        if !containers(pod).flat_map(|container| items(&container["env"])).any(|it| it["name"] == *variable) {
            settings.push(format!("{value}=false"));
        }
    }
    ensure!(
        settings.is_empty(),
        "the chart's defaults would change how clients reach the existing cluster: to keep it as it is, set {}; to make a \
         change, set its value to true",
        settings.join(",")
    );
    Ok(())
}

fn check_first_webhook(registrations: &[MutatingWebhookConfiguration], own: &str) -> Result<()> {
    let of_weft = registrations.iter().filter(|registration| {
        registration.webhooks.iter().flatten().any(|webhook| webhook.name.ends_with(".inject.weft.dev"))
    });
    match of_weft.min_by_key(|registration| registration.creation_timestamp()).map(ResourceExt::name_any) {
        Some(first) if first != own => {
            bail!(
                "the webhook {first} of another release already injects labelled namespaces: set agents.webhook=false"
            )
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_cannot_change_an_existing_cluster() {
        let pod = json!({"spec": {"containers": [{"env": [{"name": "WEFT_TLS_CA"}]}]}});
        let assumed = [("tls.enabled", "WEFT_TLS_CA"), ("access.enforce", "WEFT_TOKEN_FILE")];
        let assumed = assumed.map(|(value, variable)| (value.to_owned(), variable.to_owned()));
        check_unchanged(&pod, &assumed[..1]).unwrap();
        let error = check_unchanged(&pod, &assumed).unwrap_err().to_string();
        assert!(error.contains("set access.enforce=false;"), "{error}");
    }

    #[test]
    fn only_the_first_release_gets_the_webhook() {
        let registration = |name: &str, webhook: &str, year: u16| {
            let metadata = json!({"name": name, "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
            let webhook =
                json!({"name": webhook, "clientConfig": {}, "sideEffects": "None", "admissionReviewVersions": []});
            serde_json::from_value(json!({"metadata": metadata, "webhooks": [webhook]})).unwrap()
        };
        let all: [MutatingWebhookConfiguration; 3] = [
            registration("vault", "vault.example.com", 2020),
            registration("second", "strict.inject.weft.dev", 2026),
            registration("first", "strict.inject.weft.dev", 2025),
        ];
        check_first_webhook(&all[..1], "new").unwrap();
        check_first_webhook(&all, "first").unwrap();
        for own in ["second", "new"] {
            assert!(check_first_webhook(&all, own).unwrap_err().to_string().contains("the webhook first "), "{own}");
        }
    }
}

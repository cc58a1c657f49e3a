//! Keeps two CAs current in Kubernetes: the cluster CA in the webhook's registration, and the client CA in the namespaces.
//!
//! The kubelet updates each node's files at another time. Only the registry's leader replaces a value, so that it does not flap.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ApiResource, DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use prometheus_client::metrics::gauge::Gauge;
use serde_json::{Value, json};
use weft_kubernetes_base::api::{ApiError, client};
use weft_kubernetes_base::injection::{CA_CONFIG_MAP, CA_FILE};

use super::{Webhook, read_certificates};
use crate::objects::{Namespace, scoped};

/// The kubelet takes up to a minute to pass a change on, so a watch would gain nothing.
const INTERVAL: Duration = Duration::from_secs(5);
const LABELLED_NAMESPACES: &str = "weft.dev/inject in (true,strict)";

/// Errors by the object that they concern.
type Faults = BTreeMap<String, anyhow::Error>;

pub(super) struct CaPublisher {
    pub(super) webhook: Webhook,
}

impl CaPublisher {
    /// Runs for the node's lifetime.
    pub(super) async fn run(self, fault_count: Gauge) {
        let mut logged = Faults::new();
        loop {
            let is_leader = self.webhook.registry.acting();
            let mut faults = Faults::new();
            if let Err(error) = self.update_registration(is_leader).await {
                faults.insert(format!("the MutatingWebhookConfiguration {}", self.webhook.config.webhook.name), error);
            }
            if is_leader && let Err(error) = self.update_config_maps(&mut faults).await {
                faults.insert(format!("the ConfigMaps {CA_CONFIG_MAP}"), error);
            }

            for (object, error) in faults.iter().filter(|(object, _)| !logged.contains_key(*object)) {
                tracing::warn!("cannot update the CA of {object} in Kubernetes: {error:#}");
            }
            fault_count.set(i64::try_from(faults.len()).unwrap_or(i64::MAX));
            logged = faults;
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// The chart cannot render the CA, which may not exist yet. Any node fills it in, so that this needs no quorum.
    async fn update_registration(&self, is_leader: bool) -> Result<()> {
        let bundle = STANDARD.encode(read_certificates(&self.webhook.host, &self.webhook.certificate.ca).await?);
        // A typed object would lose the fields of later versions of Kubernetes.
        let resource = ApiResource::erase::<MutatingWebhookConfiguration>(&());
        let registrations = Api::<DynamicObject>::all_with(client().await?, &resource);
        let name = &self.webhook.config.webhook.name;
        let stored = registrations.get_opt(name).await.map_err(ApiError::from)?.context("it does not exist")?;

        let mut changed = stored.clone();
        for webhook in changed.data.get_mut("webhooks").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(Value::Object(client)) = webhook.get_mut("clientConfig")
                && (is_leader || !client.contains_key("caBundle"))
            {
                client.insert("caBundle".into(), bundle.clone().into());
            }
        }
        if changed != stored {
            match registrations.replace(name, &PostParams::default(), &changed).await {
                // Another node has just done the same.
                Err(kube::Error::Api(status)) if status.is_conflict() => {}
                result => drop(result.map_err(ApiError::from)?),
            }
        }
        Ok(())
    }

    /// A ConfigMap is kept current after its namespace has lost the label, because pods there may still have agents.
    async fn update_config_maps(&self, faults: &mut Faults) -> Result<()> {
        let ca_pem = self.webhook.client_ca().await?;
        let client = client().await?;
        let mut stored: BTreeMap<String, Option<String>> =
            self.namespaces(&client).await?.into_iter().map(|it| (it, None)).collect();
        // `match_any` lets the API server respond from its cache.
        let named = ListParams::default().match_any().fields(&format!("metadata.name={CA_CONFIG_MAP}"));
        for scope in self.webhook.config.scopes() {
            let maps = scoped::<ConfigMap>(scope)(client.clone());
            for map in maps.list(&named).await.map_err(ApiError::from)? {
                stored.insert(map.namespace().unwrap_or_default(), map.data.unwrap_or_default().remove(CA_FILE));
            }
        }

        let map = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CA_CONFIG_MAP}, "data": {CA_FILE: ca_pem},
        });
        // Unlike the permission to create an object, the one for server-side apply can name it.
        let apply = PatchParams::apply("weft").force();
        for (namespace, _) in stored.iter().filter(|(_, stored)| stored.as_ref() != Some(&ca_pem)) {
            let maps = Api::<ConfigMap>::namespaced(client.clone(), namespace);
            match maps.patch(CA_CONFIG_MAP, &apply, &Patch::Apply(&map)).await.map_err(ApiError::from) {
                Ok(_) => tracing::info!(namespace, "updated the client CA in the ConfigMap {CA_CONFIG_MAP}"),
                Err(error) => drop(faults.insert(format!("the ConfigMap {namespace}/{CA_CONFIG_MAP}"), error.into())),
            }
        }
        Ok(())
    }

    /// Returns the namespaces that must have the ConfigMap. A node that is confined to some namespaces cannot list them.
    async fn namespaces(&self, client: &Client) -> Result<Vec<String>, ApiError> {
        if !self.webhook.config.namespaces.is_empty() {
            return Ok(self.webhook.config.namespaces.clone());
        }
        let labelled = ListParams::default().match_any().labels(LABELLED_NAMESPACES);
        let namespaces = Api::<Namespace>::all(client.clone()).list(&labelled).await?;
        let active = namespaces.iter().filter(|namespace| namespace.metadata.deletion_timestamp.is_none());
        Ok(active.map(ResourceExt::name_any).collect())
    }
}

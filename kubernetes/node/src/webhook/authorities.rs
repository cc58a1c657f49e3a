//! Keeps two CAs current in Kubernetes: the cluster CA in the webhook's registration, and the client CA in the namespaces.
//!
//! The kubelet updates each node's files at another time. Only the registry's leader replaces a value, so that it does not flap.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Method, StatusCode};
use prometheus_client::metrics::gauge::Gauge;
use serde_json::{Value, json};
use weft_kubernetes_base::injection::{CA_CONFIG_MAP, CA_FILE};

use super::{Webhook, read_certificates};
use weft_kubernetes_base::api::ApiClient;

/// The kubelet takes up to a minute to pass a change on, so a watch would gain nothing.
const INTERVAL: Duration = Duration::from_secs(5);
const REGISTRATIONS: &str = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
/// `resourceVersion=0` lets the API server respond from its cache.
const LABELLED_NAMESPACES: &str = "/api/v1/namespaces?resourceVersion=0&labelSelector=weft.dev/inject+in+(true,strict)";

/// Errors by the object that they concern.
type Faults = BTreeMap<String, anyhow::Error>;

pub(super) struct CaPublisher {
    webhook: Webhook,
    client: ApiClient,
}

impl CaPublisher {
    pub(super) fn new(webhook: Webhook) -> CaPublisher {
        CaPublisher { client: ApiClient::new(webhook.host.clone()), webhook }
    }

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
        let path = format!("{REGISTRATIONS}/{}", self.webhook.config.webhook.name);
        let stored: Value = self.client.get(&path).await?.context("it does not exist")?;

        let mut changed = stored.clone();
        for webhook in changed.get_mut("webhooks").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(Value::Object(client)) = webhook.get_mut("clientConfig")
                && (is_leader || !client.contains_key("caBundle"))
            {
                client.insert("caBundle".into(), bundle.clone().into());
            }
        }
        if changed != stored {
            match self.client.write::<Value>(Method::PUT, &path, &changed).await {
                // Another node has just done the same.
                Err(error) if error.has_status(StatusCode::CONFLICT) => {}
                result => drop(result?),
            }
        }
        Ok(())
    }

    /// A ConfigMap is kept current after its namespace has lost the label, because pods there may still have agents.
    async fn update_config_maps(&self, faults: &mut Faults) -> Result<()> {
        let ca_pem = self.webhook.client_ca().await?;
        let mut stored: BTreeMap<String, Value> =
            self.namespaces().await?.into_iter().map(|it| (it, Value::Null)).collect();
        for scope in self.webhook.config.scopes() {
            let scope = scope.map(|namespace| format!("/namespaces/{namespace}")).unwrap_or_default();
            let path =
                format!("/api/v1{scope}/configmaps?resourceVersion=0&fieldSelector=metadata.name={CA_CONFIG_MAP}");
            for map in self.list(&path).await? {
                stored.insert(metadata(&map, "namespace"), map["data"][CA_FILE].clone());
            }
        }

        let map = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CA_CONFIG_MAP}, "data": {CA_FILE: ca_pem},
        });
        for (namespace, _) in stored.iter().filter(|(_, stored)| **stored != ca_pem) {
            match self.client.apply(&format!("/api/v1/namespaces/{namespace}/configmaps/{CA_CONFIG_MAP}"), &map).await {
                Ok(()) => tracing::info!(namespace, "updated the client CA in the ConfigMap {CA_CONFIG_MAP}"),
                Err(error) => drop(faults.insert(format!("the ConfigMap {namespace}/{CA_CONFIG_MAP}"), error.into())),
            }
        }
        Ok(())
    }

    /// Returns the namespaces that must have the ConfigMap. A node that is confined to some namespaces cannot list them.
    async fn namespaces(&self) -> Result<Vec<String>> {
        if !self.webhook.config.namespaces.is_empty() {
            return Ok(self.webhook.config.namespaces.clone());
        }
        let labelled = self.list(LABELLED_NAMESPACES).await?;
        let active = labelled.iter().filter(|namespace| namespace["status"]["phase"] != "Terminating");
        Ok(active.map(|namespace| metadata(namespace, "name")).collect())
    }

    async fn list(&self, path: &str) -> Result<Vec<Value>> {
        let list: Option<Value> = self.client.get(path).await?;
        Ok(list.and_then(|list| list["items"].as_array().cloned()).unwrap_or_default())
    }
}

fn metadata(object: &Value, key: &str) -> String {
    object["metadata"][key].as_str().unwrap_or_default().to_owned()
}

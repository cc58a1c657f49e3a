//! `weft create-secrets`: the Helm chart's hook that generates the cluster CA and the admin token.
//!
//! If the templates generated them, each rendering would differ, and tools such as Argo CD would never be in sync.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::{ObjectMeta, PostParams};
use serde_json::json;
use weft_auth::new_token;
use weft_cli_base::args::CreateSecrets;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_kubernetes_base::api::{ApiError, client};
use weft_tls::Authority;

pub async fn run(args: CreateSecrets, output: &mut Output) -> Result<(), Failure> {
    let host = Arc::new(Production::new(Arc::new(OsDisk)));
    let mut secrets = BTreeMap::new();
    if let Some(name) = &args.ca_secret {
        let ca = Authority::create(&*host, name)?.issued();
        secrets.insert(name, secret(name, "kubernetes.io/tls", &[("tls.crt", &ca.cert_pem), ("tls.key", &ca.key_pem)]));
    }
    if let Some(name) = &args.token_secret {
        secrets.insert(name, secret(name, "Opaque", &[("token", &new_token(&*host))]));
    }

    let mut created = Vec::new();
    for (name, secret) in secrets {
        let result = create(&secret).await;
        if result.map_err(|error| Failure::failed(format!("cannot create the Secret {name}: {error}")))? {
            created.push(name.as_str());
        }
    }
    let sentence = match created.is_empty() {
        true => "the Secrets already exist".to_owned(),
        false => format!("created {}", created.join(" and ")),
    };
    output.print_result(&json!({"created": created}), sentence)
}

/// The Secret has none of the release's labels, because Argo CD would prune an object that has them and is not rendered.
fn secret(name: &str, kind: &str, data: &[(&str, &str)]) -> Secret {
    Secret {
        metadata: ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() },
        type_: Some(kind.to_owned()),
        immutable: Some(true),
        string_data: Some(data.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()),
        data: None,
    }
}

/// Creates `secret` in this pod's namespace, unless one of its name exists. Returns whether it was created. A retry is safe.
async fn create(secret: &Secret) -> Result<bool, ApiError> {
    match Api::<Secret>::default_namespaced(client().await?).create(&PostParams::default(), secret).await {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

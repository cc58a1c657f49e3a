//! `weft create-secrets`: the Helm chart's hook that generates the CAs, the admin token and the certificate of the ports.
//!
//! If the templates generated them, each rendering would differ, and tools such as Argo CD would never be in sync.

mod assumptions;
mod certificate;

use std::sync::Arc;

use anyhow::{Context, Result};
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
use weft_tls::{Authority, IssuedCertificate};

pub async fn run(args: CreateSecrets, output: &mut Output) -> Result<(), Failure> {
    let created = create_all(&args).await.map_err(|error| Failure::failed(format!("{error:#}")))?;
    let sentence = match created.is_empty() {
        true => "the Secrets already exist".to_owned(),
        false => format!("created {}", created.join(", ")),
    };
    output.print_result(&json!({"created": created}), sentence)
}

/// Returns the names of the Secrets that it has written.
async fn create_all(args: &CreateSecrets) -> Result<Vec<&str>> {
    let client = client().await?;
    // A tool that ignores hooks starts new pods anyway. Without their Secrets they wait, and change nothing.
    assumptions::verify(&client, args).await?;

    let host = Production::new(Arc::new(OsDisk));
    let secrets = Api::<Secret>::default_namespaced(client);
    let mut created = Vec::new();
    if let Some(name) = args.ca_secret.as_deref()
        && create(&secrets, name, tls_secret(name, Authority::create(&host, name)?.issued())).await?
    {
        created.push(name);
    }
    if let Some(name) = args.token_secret.as_deref()
        && create(&secrets, name, secret(name, "Opaque", [("token", new_token(&host))])).await?
    {
        created.push(name);
    }
    if let (Some(ca_name), Some(name)) = (&args.server_ca_secret, &args.server_secret) {
        certificate::renew(&secrets, &host, ca_name, name, &args.hosts).await?;
        created.push(name);
    }
    Ok(created)
}

/// The Secret has none of the release's labels, because Argo CD would prune an object that has them and is not rendered.
fn secret<const N: usize>(name: &str, kind: &str, data: [(&str, String); N]) -> Secret {
    let data = data.map(|(key, value)| (key.to_owned(), k8s_openapi::ByteString(value.into())));
    Secret {
        metadata: ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() },
        type_: Some(kind.to_owned()),
        data: Some(data.into()),
        ..Secret::default()
    }
}

fn tls_secret(name: &str, pem: IssuedCertificate) -> Secret {
    secret(name, "kubernetes.io/tls", [("tls.crt", pem.cert_pem), ("tls.key", pem.key_pem)])
}

/// Creates an immutable Secret, unless one of its name exists. Returns whether it was created. A retry is safe.
async fn create(secrets: &Api<Secret>, name: &str, secret: Secret) -> Result<bool> {
    match secrets.create(&PostParams::default(), &Secret { immutable: Some(true), ..secret }).await {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(false),
        Err(error) => Err(ApiError::from(error)).with_context(|| format!("cannot create the Secret {name}")),
    }
}

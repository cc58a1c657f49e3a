//! `weft create-secrets`: the Helm chart's hook that generates the cluster CA and the admin token.
//!
//! If the templates generated them, each rendering would differ, and tools such as Argo CD would never be in sync.

mod request;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};
use weft_auth::new_token;
use weft_cli_base::args::CreateSecrets;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_tls::Authority;

pub async fn run(args: CreateSecrets, output: &mut Output) -> Result<(), Failure> {
    let host = Arc::new(Production::new(Arc::new(OsDisk)));
    let mut secrets = BTreeMap::new();
    if let Some(name) = &args.ca_secret {
        let ca = Authority::create(&*host, name)?.issued();
        secrets
            .insert(name, secret(name, "kubernetes.io/tls", &json!({"tls.crt": ca.cert_pem, "tls.key": ca.key_pem})));
    }
    if let Some(name) = &args.token_secret {
        secrets.insert(name, secret(name, "Opaque", &json!({"token": new_token(&*host)})));
    }

    let mut created = Vec::new();
    for (name, secret) in secrets {
        let result = request::create_secret(host.clone(), &secret).await;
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
fn secret(name: &str, kind: &str, data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "type": kind, "immutable": true, "stringData": data})
}

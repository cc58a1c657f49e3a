//! Creates the Secrets that the Helm chart generates.

use std::sync::Arc;

use http::{Method, StatusCode};
use serde_json::Value;
use weft_host::Host;

use weft_kubernetes_base::api::{ApiClient, ApiError};

/// Creates `secret` in this pod's namespace, unless one of its name exists. Returns whether it was created.
///
/// # Errors
/// The request failed. A retry is safe.
pub(super) async fn create_secret(host: Arc<dyn Host>, secret: &Value) -> Result<bool, ApiError> {
    let client = ApiClient::new(host);
    let path = format!("/api/v1/namespaces/{}/secrets", client.own_namespace().await?);
    match client.write::<Value>(Method::POST, &path, secret).await {
        Ok(_) => Ok(true),
        Err(error) if error.has_status(StatusCode::CONFLICT) => Ok(false),
        Err(error) => Err(error),
    }
}

//! Finds the paths that a change would open to visitors. A path of a public service is closed to them only while a handler is bound
//! to it.

use weft_batch::{handler_name, is_webhook};
use weft_cli_base::failure::Failure;
use weft_cluster_registry::registry::names::HTTP;
use weft_sdk::handlers::Handler;
use weft_sdk::{Client, ErrorCode};

/// Returns a sentence for each path that opens if the handler of `group`, or of each group of the topic, is unbound or replaced by
/// `successor`.
pub(crate) async fn of_handlers(
    client: &Client,
    topic: &str,
    group: Option<&str>,
    successor: Option<&str>,
) -> Result<Vec<String>, Failure> {
    let handlers = match client.handlers().list(Some(topic)).await {
        // The change reports this, unless it creates the topic.
        Err(error) if error.code() == ErrorCode::UnknownTopic => Vec::new(),
        listed => listed?,
    };

    let mut exposures = Vec::new();
    for Handler { group: bound, service, method, .. } in &handlers {
        let name = handler_name(service, method);
        // A webhook's URL can begin with `http:` too.
        let is_http_service = service.starts_with(HTTP) && !is_webhook(service);
        if !is_http_service || group.is_some_and(|group| group != bound) || successor == Some(&name) {
            continue;
        }
        let policies = match client.services().describe(service).await {
            Err(error) if error.code() == ErrorCode::UnknownService => Vec::new(),
            described => described?.service.unwrap_or_default().policies,
        };
        if policies.iter().any(|policy| policy.public) {
            exposures.push(format!(
                "visitors of {service} could call /{method} once group {bound} of topic {topic} is not bound to it"
            ));
        }
    }
    Ok(exposures)
}

//! Removes the secrets that topics hold: callers' credentials in durable calls, and keys in the URLs of webhooks.

use weft_common::address::{LEFT_OUT, redact_webhook};
use weft_common::call_topics::holds_calls;
use weft_proto::v1::Handler;

use crate::error::Error;
use crate::format::manifest::Topic;
use crate::format::message::{read, write};

impl Topic {
    /// Whether its events are stored requests and responses, with their tokens and cookies.
    pub(crate) fn holds_credentials(&self) -> bool {
        holds_calls(&self.name)
    }

    /// Keeps only the scheme and the host of its webhooks, because any other part of a URL can be the secret.
    pub(crate) fn redact_webhooks(&mut self) -> Result<(), Error> {
        for saved in self.groups.iter_mut().filter_map(|group| group.handler.as_mut()) {
            let handler: Handler = read(saved).map_err(Error::Damaged)?;
            // The problem can quote the URL.
            *saved = write(&Handler { service: redact_webhook(&handler.service), problem: String::new(), ..handler });
        }
        Ok(())
    }
}

/// Whether a part of a webhook's URL is missing, as also in a backup without the admin role.
pub(crate) fn is_redacted(handler: &Handler) -> bool {
    handler.service.contains(LEFT_OUT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::manifest::Group;

    #[test]
    fn a_webhook_keeps_only_its_host() {
        for (service, expected) in [
            ("https://chat.example/hooks/5ec2e7", "https://chat.example/(left out)"),
            ("https://me:5ec2e7@chat.example:8443?key=5ec2e7", "https://(left out)@chat.example:8443/(left out)"),
            ("http:shop", "http:shop"),
        ] {
            let handler =
                Handler { service: service.into(), problem: format!("{service} fails"), ..Handler::default() };
            let group =
                Group { settings: serde_json::Value::Null, cursors: Vec::new(), handler: Some(write(&handler)) };
            let mut topic = Topic { groups: vec![group], ..Topic::default() };
            topic.redact_webhooks().expect("it is readable");

            let saved = topic.groups[0].handler.as_ref().expect("it is kept");
            let handler: Handler = read(saved).expect("it is readable");
            assert_eq!((&*handler.service, is_redacted(&handler)), (expected, service != expected));
            assert!(!saved.to_string().contains("5ec2e7"), "{saved}");
        }
    }
}

//! Parses and formats handler names: `SERVICE/METHOD`, or a webhook URL.

/// Whether a handler is a webhook, not a service.
pub fn is_webhook(service: &str) -> bool {
    ["https://", "http://"].iter().any(|scheme| service.starts_with(scheme))
}

/// The service and the method of a handler. A webhook has no method.
pub fn service_and_method(handler: &str) -> Option<(&str, &str)> {
    if is_webhook(handler) { Some((handler, "")) } else { handler.split_once('/') }
}

/// The inverse of [`service_and_method`].
pub fn handler_name(service: &str, method: &str) -> String {
    if is_webhook(service) { service.to_owned() } else { format!("{service}/{method}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handler_names_round_trip() {
        for (text, service, method) in [
            ("shop.Billing/Handle", "shop.Billing", "Handle"),
            ("thrift:Billing/handle", "thrift:Billing", "handle"),
            ("http:shop/jobs/new", "http:shop", "jobs/new"),
            ("https://shop.example/events?key=1", "https://shop.example/events?key=1", ""),
        ] {
            assert_eq!(service_and_method(text), Some((service, method)));
            assert_eq!(handler_name(service, method), text);
        }
        assert_eq!(service_and_method("shop.Billing"), None);
    }
}

//! Copies the fields that `policy_fields` names from one policy to another.

use weft_proto::v1::{Error, Policy};

use crate::registry::apply::invalid;
use crate::registry::names::shown;

/// Defines [`copy`] for the listed sections of `Policy`, and for the listed fields within them.
macro_rules! policy_fields {
    ($($section:ident { $($field:ident)* })*) => {
        /// Replaces a section or one of its fields with the value in `source`. The path `*` replaces all sections.
        pub(super) fn copy(target: &mut Policy, source: &Policy, path: &str) -> Result<(), Error> {
            match path {
                "*" => *target = Policy { method: target.method.clone(), $($section: source.$section.to_owned()),* },
                $(
                    stringify!($section) => target.$section.clone_from(&source.$section),
                    $(concat!(stringify!($section), ".", stringify!($field)) => {
                        if target.$section.is_some() || source.$section.is_some() {
                            let value = source.$section.to_owned().unwrap_or_default().$field;
                            target.$section.get_or_insert_default().$field = value;
                        }
                    })*
                )*
                _ => {
                    let sections = [$(stringify!($section)),*].join(", ");
                    return Err(invalid(format!(
                        "policy_fields: {} is not a field of Policy: use *, SECTION or SECTION.FIELD, where SECTION is one of \
                         {sections}",
                        shown(path)
                    )));
                }
            }
            Ok(())
        }
    };
}

policy_fields! {
    outlier_detection { disabled consecutive_failures ejection_ms ejection_ms_max ejected_percent_max }
    retry { attempts_max statuses attempt_timeout_ms backoff_ms hedge_after_ms }
    timeout_ms {}
    concurrency { concurrent_max pending_max }
    circuit_breaker { failure_percent calls_min open_ms }
    rate_limits {}
    split {}
    split_fallback {}
    header_routes {}
    mirror { subset percent }
    fault { delay_ms delay_percent abort_percent expires_ms }
    zone_preference { available_percent_min }
    ownership { serial slots drain_timeout_ms }
    durable { idempotency_window_ms queue_ttl_ms queue_disabled keys_max caller_headers caller_cookie caller_claim not_run_statuses }
    aliases {}
    public {}
    external {}
}

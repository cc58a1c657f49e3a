//! Applies the rate limits of a service's policies to a call.

use std::time::{Duration, Instant};

use weft_cluster_base::errors::{over, with_retry_after};
use weft_cluster_registry::policy::CallPolicy;
use weft_cluster_registry::registry::names::shown;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::ServiceRecord;
use weft_proto::v1::{Error, ErrorCode, Policy, RateLimit};

use crate::shared_limits::{LimitId, SharedLimit, SharedLimits};

/// The `caller` of a rate limit that applies separately to each caller without a limit of its own.
const EACH_CALLER: &str = "*";

/// Names the calls that a policy covers, such as "service shop.Cart" or "Get of service shop.Cart".
pub fn policy_subject(service: &ServiceRecord, method: &str) -> String {
    match method {
        "" => format!("service {}", service.name),
        _ => format!("{method} of service {}", service.name),
    }
}

/// Charges a call to the rate limits of all matching policies. A call that one limit rejects uses up none of the others.
///
/// # Errors
/// `OVERLOADED`, with the time until the exhausted limit admits a call.
pub fn take_rate_limits(
    shares: &SharedLimits,
    view: &ClusterView,
    service: &ServiceRecord,
    policies: CallPolicy<'_>,
    principal: &str,
    now: Instant,
) -> Result<(), Error> {
    let mut limits = Vec::new();
    for (_, policy) in policies.matching() {
        for rate_limit in applicable(&policy.rate_limits, principal) {
            limits.extend(
                shared_limit(service, policy, rate_limit, principal).map(|limit| (limit, (policy, rate_limit))),
            );
        }
    }
    // Callers' limits come first, so that the excess of one caller does not count as demand for a limit that all share.
    limits.sort_by_key(|(_, (policy, rate_limit))| (rate_limit.caller.is_empty(), policy.method.is_empty()));
    let taken = shares.take_call(view, &limits, now);
    taken.map_err(|((policy, rate_limit), wait)| exceeded(service, policy, rate_limit, principal, wait))
}

/// Returns the limit that all callers share and the limit of this caller, as far as a policy has them.
fn applicable<'a>(rate_limits: &'a [RateLimit], principal: &str) -> impl Iterator<Item = &'a RateLimit> + use<'a> {
    let find = |caller: &str| rate_limits.iter().find(|rate_limit| rate_limit.caller == caller);
    find("").into_iter().chain(find(principal).or_else(|| find(EACH_CALLER)))
}

fn shared_limit(
    service: &ServiceRecord,
    policy: &Policy,
    rate_limit: &RateLimit,
    principal: &str,
) -> Option<SharedLimit> {
    let id = LimitId::of(&["service", &service.namespace, &service.name, &policy.method, &rate_limit.caller]);
    let limit = SharedLimit::new(id, rate_limit.calls_per_second.into())?;
    Some(if rate_limit.caller == EACH_CALLER { limit.for_caller(principal) } else { limit })
}

fn exceeded(service: &ServiceRecord, policy: &Policy, limit: &RateLimit, principal: &str, wait: Duration) -> Error {
    let subject = policy_subject(service, &policy.method);
    let rate = limit.calls_per_second;
    let caller = if limit.caller.is_empty() { String::new() } else { format!(" for caller {}", shown(principal)) };
    let wait_ms = wait.as_micros().div_ceil(1_000).max(1);
    let message = format!(
        "{subject} is over its rate limit of {rate} calls per second{caller}; retry in {wait_ms} ms or raise the limit \
         (`weft service configure --rate-limit`)"
    );
    with_retry_after(over(ErrorCode::Overloaded, "rate_limits.calls_per_second", rate.into(), message), wait)
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::ids::NodeId;
    use weft_cluster_base::testing::origin;
    use weft_cluster_registry::policy::CallTarget;

    use super::*;

    fn policy(method: &str, limits: &[(&str, u32)]) -> Policy {
        let limit = |&(caller, calls_per_second): &(&str, u32)| RateLimit { calls_per_second, caller: caller.into() };
        Policy { method: method.into(), rate_limits: limits.iter().map(limit).collect(), ..Policy::default() }
    }

    #[test]
    fn a_call_must_pass_every_limit_and_is_charged_to_all_or_none() {
        let policies = vec![policy("", &[("", 20), ("*", 4), ("billing", 8)]), policy("Put", &[("", 2)])];
        let service = ServiceRecord { name: "shop.Cart".into(), policies, ..ServiceRecord::default() };
        let shares = SharedLimits::default();
        let view = ClusterView::empty(NodeId(1));
        let now = origin();
        for (principal, method, admitted, retry_after_ms, rejection) in [
            ("web", "Put", 2, 500, "Put of service shop.Cart is over its rate limit of 2 calls per second;"),
            ("web", "Get", 2, 250, r#"limit of 4 calls per second for caller "web";"#),
            ("mobile", "Get", 4, 250, r#"limit of 4 calls per second for caller "mobile";"#),
            ("billing", "Get", 8, 125, r#"limit of 8 calls per second for caller "billing";"#),
            ("search", "Get", 4, 250, r#"limit of 4 calls per second for caller "search";"#),
            ("mail", "Get", 0, 50, "service shop.Cart is over its rate limit of 20 calls per second; retry in 50 ms"),
        ] {
            let policies = CallPolicy::new(&service.policies, &CallTarget { service: "shop.Cart", method, path: "" });
            let call = || take_rate_limits(&shares, &view, &service, policies, principal, now);
            assert_eq!((0..100).filter(|_| call().is_ok()).count(), admitted, "{principal} {method}");
            let error = call().expect_err("a limit is exhausted");
            assert!(error.message.contains(rejection), "{}", error.message);
            assert_eq!((error.code(), error.retry_after_ms), (ErrorCode::Overloaded, retry_after_ms));
        }
    }
}

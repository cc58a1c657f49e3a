//! Resolves which of a service's policies apply to a call.

mod header_match;
mod not_run;
mod pattern;
mod status;
mod subset;

use weft_proto::v1::{CircuitBreaker, DurableCalls, KeyOwnership, OutlierDetection, Policy, RetryPolicy};

pub use header_match::{COOKIE, route_matches};
pub use not_run::means_not_run;
pub(crate) use not_run::{default_not_run_statuses, not_run_status_names};
pub use pattern::{CallTarget, MethodPattern, PatternError};
pub use status::{Outcome, ResponseStatus, RetryStatuses, UnknownStatus};
pub(crate) use subset::selects;
pub use subset::{SubsetError, in_subset, parse_subset, subset_name, subsets};

use crate::registry::Service;

/// Maximum number of policies of one service. [`CallPolicy`] has one bit for each.
pub const POLICIES_MAX: usize = u64::BITS as usize;

/// The policies that match one call. For each section, the most specific policy that sets it applies.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallPolicy<'a> {
    policies: &'a [Policy],
    /// Bit `i` is set if `policies[i]` matches.
    matched: u64,
}

impl<'a> CallPolicy<'a> {
    /// Selects the policies that match a call.
    #[inline]
    pub fn new(policies: &'a [Policy], target: &CallTarget<'_>) -> CallPolicy<'a> {
        let mut matched = 0;
        for (index, policy) in policies.iter().take(POLICIES_MAX).enumerate() {
            matched |= u64::from(MethodPattern::new(&policy.method).matches(target)) << index;
        }
        CallPolicy { policies, matched }
    }

    /// Returns whether no policy matches the call.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.matched == 0
    }

    /// Returns all matching policies, each with its index among the service's policies.
    #[inline]
    pub fn matching(&self) -> impl Iterator<Item = (usize, &'a Policy)> + use<'a> {
        let matched = self.matched;
        self.policies.iter().take(POLICIES_MAX).enumerate().filter(move |(index, _)| (matched >> index) & 1 == 1)
    }

    /// Returns the retry policy.
    pub fn retry(&self) -> Option<&'a RetryPolicy> {
        self.section(|policy| policy.retry.as_ref())
    }

    /// Returns the settings of idempotency keys and queued calls, if they are enabled.
    pub fn durable(&self) -> Option<&'a DurableCalls> {
        self.section(|policy| policy.durable.as_ref())
    }

    /// Returns the method's timeout in milliseconds, which overrides the service's.
    pub fn timeout_ms(&self) -> Option<u32> {
        self.section(|policy| Some(policy.timeout_ms).filter(|timeout_ms| *timeout_ms > 0))
    }

    /// Returns the circuit breaker, and the `method` of the policy that defines it.
    pub fn circuit_breaker(&self) -> Option<(&'a str, &'a CircuitBreaker)> {
        self.section(|policy| Some((policy.method.as_str(), policy.circuit_breaker.as_ref()?)))
    }

    /// Returns a section of the most specific matching policy that has it.
    pub fn section<T>(&self, of: impl Fn(&'a Policy) -> Option<T>) -> Option<T> {
        let set = self.matching().filter_map(|(_, policy)| Some((policy, of(policy)?)));
        set.max_by_key(|(policy, _)| MethodPattern::new(&policy.method).specificity()).map(|(_, section)| section)
    }
}

impl Service {
    /// Returns the policies that match a call.
    #[inline]
    pub fn call_policy(&self, target: &CallTarget<'_>) -> CallPolicy<'_> {
        CallPolicy::new(&self.record().policies, target)
    }

    /// Returns the outlier detection settings, unless the defaults apply.
    pub fn outlier_detection(&self) -> Option<&OutlierDetection> {
        self.service_policy()?.outlier_detection.as_ref()
    }

    /// Returns the key ownership settings, unless the defaults apply.
    pub fn key_ownership(&self) -> Option<&KeyOwnership> {
        self.service_policy()?.ownership.as_ref()
    }

    fn service_policy(&self) -> Option<&Policy> {
        self.record().policies.first().filter(|policy| policy.method.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeouts(methods: &[&str]) -> Vec<Policy> {
        let policy = |(method, timeout_ms): (&&str, u32)| Policy {
            method: (*method).to_owned(),
            timeout_ms,
            ..Policy::default()
        };
        methods.iter().zip(1..).map(policy).collect()
    }

    #[test]
    fn the_most_specific_policy_that_sets_a_section_applies() {
        let grpc = timeouts(&["", "Get", "shop.Cart/*", "shop.Cart/Get"]);
        let http = timeouts(&["", "/cart", "/cart/items", "POST", "POST /cart"]);
        for (policies, service, method, path, timeout_ms, matching) in [
            (&grpc, "shop.Cart", "Get", "", 4, vec![0, 1, 2, 3]),
            (&grpc, "shop.Order", "Get", "", 2, vec![0, 1]),
            (&grpc, "shop.Cart", "Put", "", 3, vec![0, 2]),
            (&grpc, "shop.Order", "Put", "", 1, vec![0]),
            (&http, "http:shop", "POST", "/cart/items/7", 3, vec![0, 1, 2, 3, 4]),
            (&http, "http:shop", "POST", "/cart", 5, vec![0, 1, 3, 4]),
            (&http, "http:shop", "GET", "/cart", 2, vec![0, 1]),
            (&http, "http:shop", "POST", "/about", 4, vec![0, 3]),
        ] {
            let policy = CallPolicy::new(policies, &CallTarget { service, method, path });
            assert_eq!(policy.timeout_ms(), Some(timeout_ms), "{service} {method} {path}");
            assert_eq!(policy.matching().map(|(index, _)| index).collect::<Vec<_>>(), matching);
        }
    }

    #[test]
    fn a_method_inherits_the_sections_that_it_does_not_set() {
        let mut policies = timeouts(&["", "Get"]);
        let retry = RetryPolicy { attempts_max: 5, ..RetryPolicy::default() };
        policies[0].retry = Some(retry.clone());
        let policy = CallPolicy::new(&policies, &CallTarget { service: "shop.Cart", method: "Get", path: "" });
        assert_eq!((policy.retry(), policy.circuit_breaker()), (Some(&retry), None));
    }
}

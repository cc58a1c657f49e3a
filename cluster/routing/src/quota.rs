//! Namespace quotas on connections, rates and stored bytes. `shared_limits` divides the first two among the nodes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::{over, with_retry_after};
use weft_cluster_registry::registry::names::{self, namespace_or_default};
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::QuotaRecord;
use weft_proto::v1::{Error, ErrorCode, Quota};

use crate::shared_limits::{LimitId, SharedLimit, SharedLimits};

/// The retry time for a rejected connection. It is a guess, because other connections may close at any time.
const CONNECT_AGAIN_MS: u32 = 1_000;
/// The retry time for a publish to a full namespace. Retention runs every few seconds, and the total is updated after it.
const STORE_AGAIN_MS: u32 = 10_000;
/// The number of consecutive polls for which a namespace stays full while a shard leader does not respond.
const INCOMPLETE_POLLS_MAX: u32 = 12;

fn quota_of<'a>(view: &'a ClusterView, namespace: &str) -> Option<&'a Quota> {
    view.registry.quota(namespace)?.quota.as_ref()
}

/// Counts a request's connection toward a namespace, unless it already counts toward one. A new quota closes no connections.
///
/// # Errors
/// `OVERLOADED` if the namespace has reached its connection quota. The connection can still be used for other namespaces.
pub fn connect(
    limits: &SharedLimits,
    view: &ClusterView,
    caller: &Caller,
    namespace: &str,
    now: Instant,
) -> Result<(), Error> {
    let namespace = namespace_or_default(namespace);
    let Some(connections) = caller.via.connections() else { return Ok(()) };
    // An invalid name is rejected later, with a better error.
    if !caller.via.is_new() || names::check("namespace", namespace).is_err() {
        return Ok(());
    }
    let max = quota_of(view, namespace).map_or(0, |quota| quota.connections_max);
    let node_max = limits.connections_max(view, connections, SharedLimit::connections(namespace, max), now);
    if caller.via.count_for(namespace, node_max) {
        return Ok(());
    }
    let message = format!(
        "namespace {namespace} has reached its connection quota of {max}; close connections or raise the quota (`weft \
         namespace quota set`)"
    );
    let refusal = over(ErrorCode::Overloaded, "quota.connections_max", max.into(), message);
    Err(Error { retry_after_ms: CONNECT_AGAIN_MS, ..refusal })
}

/// Charges a publish to its namespace's quota, and returns how long it must wait.
///
/// # Errors
/// `OVERLOADED` if the wait would exceed `wait_max`. Nothing is charged then.
pub fn publish(
    limits: &SharedLimits,
    view: &ClusterView,
    namespace: &str,
    bytes: usize,
    wait_max: Duration,
    now: Instant,
) -> Result<Duration, Error> {
    let namespace = namespace_or_default(namespace);
    let rate = quota_of(view, namespace).map_or(0, |quota| quota.publish_bytes_per_second);
    let Some(limit) = SharedLimit::new(LimitId::of(&["publish", namespace]), rate) else { return Ok(Duration::ZERO) };
    let taken = limits.take_bytes(view, limit, bytes, wait_max, now);
    taken.map_err(|wait| exceeded(namespace, "publish_bytes_per_second", (rate, "published bytes"), wait))
}

/// Charges a call to its namespace's quota.
///
/// # Errors
/// `OVERLOADED` if the quota is used up.
pub fn call(limits: &SharedLimits, view: &ClusterView, namespace: &str, now: Instant) -> Result<(), Error> {
    let namespace = namespace_or_default(namespace);
    let rate = quota_of(view, namespace).map_or(0, |quota| quota.calls_per_second.into());
    let Some(limit) = SharedLimit::new(LimitId::of(&["calls", namespace]), rate) else { return Ok(()) };
    let taken = limits.take_call(view, &[(limit, ())], now);
    taken.map_err(|((), wait)| exceeded(namespace, "calls_per_second", (rate, "calls"), wait))
}

/// Undoes [`call`] for a call that a limit of its service has rejected, so that one caller's excess does not use up the quota of all.
pub fn return_call(limits: &SharedLimits, view: &ClusterView, namespace: &str) {
    let namespace = namespace_or_default(namespace);
    let rate = quota_of(view, namespace).map_or(0, |quota| quota.calls_per_second.into());
    if let Some(limit) = SharedLimit::new(LimitId::of(&["calls", namespace]), rate) {
        limits.return_call(limit);
    }
}

/// Whether `stored` bytes reach the namespace's storage quota.
fn is_full(record: &QuotaRecord, stored: u64) -> bool {
    let max = record.quota.as_ref().map_or(0, |quota| quota.stored_bytes_max);
    max > 0 && stored >= max
}

/// Checks that a namespace may store more.
///
/// # Errors
/// `OVERLOADED` if it has reached its storage quota.
pub fn store(view: &ClusterView, namespace: &str) -> Result<(), Error> {
    match view.registry.quota(namespace) {
        Some(record) if is_full(record, record.stored_bytes) => {
            Err(storage_exceeded(namespace, record.quota.as_ref().map_or(0, |quota| quota.stored_bytes_max)))
        }
        _ => Ok(()),
    }
}

/// Whether a namespace's usage must be written to the registry, because it blocks or unblocks publishes. `is_complete`
/// is false if a shard leader did not respond; `stored` is then only a lower bound, and cannot unblock.
pub fn should_report(record: &QuotaRecord, stored: u64, is_complete: bool) -> bool {
    let is_full_now = is_full(record, stored);
    is_full_now != is_full(record, record.stored_bytes) && (is_full_now || is_complete)
}

/// Counts, by namespace, the consecutive polls in which a shard leader did not respond.
#[derive(Debug, Default)]
pub struct IncompletePolls(BTreeMap<String, u32>);

impl IncompletePolls {
    /// Forgets all namespaces but these.
    pub fn keep(&mut self, namespaces: &[String]) {
        self.0.retain(|namespace, _| namespaces.contains(namespace));
    }

    /// Records a poll, and returns whether its total counts as complete. Eventually it does regardless, because a
    /// leader may never respond again, and publishes to other shards must not wait for it.
    pub fn counts(&mut self, namespace: &str, is_complete: bool) -> bool {
        if is_complete {
            self.0.remove(namespace);
            return true;
        }
        let polls = self.0.entry(namespace.to_owned()).or_default();
        *polls = polls.saturating_add(1);
        *polls > INCOMPLETE_POLLS_MAX
    }
}

fn storage_exceeded(namespace: &str, max: u64) -> Error {
    let namespace = namespace_or_default(namespace);
    let message = format!(
        "namespace {namespace} has reached its storage quota of {max} bytes; shorten retention (`weft topic \
             configure`), delete topics or raise the quota (`weft namespace quota set`)"
    );
    let refusal = over(ErrorCode::Overloaded, "quota.stored_bytes_max", max, message);
    Error { retry_after_ms: STORE_AGAIN_MS, ..refusal }
}

/// Returns the error for a rate quota that admits nothing for `wait`.
fn exceeded(namespace: &str, limit: &str, (max, unit): (u64, &str), wait: Duration) -> Error {
    let seconds = wait.as_secs().saturating_add(1);
    let message = format!(
        "namespace {namespace} has used up its quota of {max} {unit} per second; retry in {seconds} s or raise the \
         quota (`weft namespace quota set`)"
    );
    with_retry_after(over(ErrorCode::Overloaded, format!("quota.{limit}"), max, message), wait)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_cluster_base::connections::Connections;
    use weft_cluster_base::ids::NodeId;
    use weft_cluster_base::testing::origin;
    use weft_cluster_registry::registry::State;
    use weft_proto::internal::v1::RegistryState;

    use super::*;

    /// Returns the view of a single node whose namespace `shop` has this quota and usage.
    fn view(quota: Quota, stored_bytes: u64) -> ClusterView {
        let quota = Some(Quota { namespace: "shop".into(), ..quota });
        let quotas = vec![QuotaRecord { quota, slot: 0, stored_bytes }];
        let state = RegistryState { quotas, ..RegistryState::default() };
        let registry = Arc::new(State::from_proto(state).expect("a good state"));
        ClusterView { registry, ..ClusterView::empty(NodeId(1)) }
    }

    #[test]
    fn a_namespace_has_as_many_connections_as_its_quota_allows() {
        let all = Connections::default();
        let view = view(Quota { connections_max: 1, ..Quota::default() }, 0);
        let limits = SharedLimits::default();
        let connect = |view, caller: &Caller, namespace| connect(&limits, view, caller, namespace, origin());
        let connections = [all.open(), all.open()];
        let [first, second] = connections.each_ref().map(|it| Caller { via: it.via(), ..Caller::anonymous() });
        let twice = [connect(&view, &first, "shop"), connect(&view, &first, "shop")];
        assert_eq!(twice, [Ok(()), Ok(())], "it counts once");
        let refused = connect(&view, &second, "shop").expect_err("one is there");
        let details = (refused.code(), &*refused.limit, refused.limit_max, refused.retry_after_ms);
        assert_eq!(details, (ErrorCode::Overloaded, "quota.connections_max", 1, CONNECT_AGAIN_MS));
        assert_eq!(connect(&view, &second, "two words"), Ok(()), "that is refused elsewhere");
        let [one, _other] = connections;
        drop(one);
        assert_eq!(connect(&view, &second, "shop"), Ok(()), "a slot is free again");
        assert_eq!(connect(&view, &Caller::node("n1"), "shop"), Ok(()));
    }

    #[test]
    fn rejects_publishes_at_the_storage_quota() {
        let stores = |stored_bytes_max, stored_bytes| {
            let view = view(Quota { stored_bytes_max, topics_max: 1, ..Quota::default() }, stored_bytes);
            let refused = |it: Error| (it.code(), it.limit, it.limit_max, it.retry_after_ms);
            store(&view, "shop").map_err(refused)
        };
        let refused = (ErrorCode::Overloaded, "quota.stored_bytes_max".to_owned(), 100, STORE_AGAIN_MS);
        assert_eq!(stores(100, 100), Err(refused));
        assert_eq!([stores(100, 99), stores(0, 100)], [Ok(()), Ok(())]);
    }

    #[test]
    fn usage_is_reported_only_when_it_crosses_the_quota() {
        let quota = Quota { stored_bytes_max: 100, ..Quota::default() };
        for (recorded, stored, is_complete, is_reported) in [
            (0, 99, true, false),
            (0, 100, true, true),
            (0, 100, false, true),
            (100, 250, true, false),
            (100, 99, true, true),
            (100, 99, false, false),
        ] {
            let record = QuotaRecord { quota: Some(quota.clone()), slot: 0, stored_bytes: recorded };
            assert_eq!(should_report(&record, stored, is_complete), is_reported, "{recorded} {stored} {is_complete}");
        }
    }

    #[test]
    fn owners_that_stay_silent_are_not_waited_for_in_the_end() {
        let mut silent = IncompletePolls::default();
        let mut looks = |count: u32, is_all| (0..count).map(|_| silent.counts("shop", is_all)).collect::<Vec<_>>();
        assert!(!looks(INCOMPLETE_POLLS_MAX, false).contains(&true));
        assert_eq!([looks(1, false), looks(1, true), looks(1, false)], [[true], [true], [false]]);
        silent.keep(&[]);
        assert!(silent.0.is_empty());
    }

    #[test]
    fn a_rejection_names_the_quota_and_the_retry_time() {
        let refused = exceeded("default", "calls_per_second", (7, "calls"), Duration::from_micros(94_000_001));
        let details = (refused.code(), &*refused.limit, refused.limit_max, refused.retry_after_ms);
        assert_eq!(details, (ErrorCode::Overloaded, "quota.calls_per_second", 7, 94_001));
        let words = "namespace default has used up its quota of 7 calls per second";
        assert!(refused.message.contains(words) && refused.message.contains("in 95 s"), "{}", refused.message);
    }

    #[test]
    fn a_publish_waits_for_the_debt_of_earlier_ones() {
        let limits = SharedLimits::default();
        let view = view(Quota { publish_bytes_per_second: 1_000, ..Quota::default() }, 0);
        let start = origin();
        let publish_at = |ms, namespace, bytes| {
            let now = start + Duration::from_millis(ms);
            let wait = publish(&limits, &view, namespace, bytes, Duration::from_secs(1), now);
            wait.map(|wait| wait.as_millis()).map_err(|error| error.retry_after_ms)
        };
        assert_eq!(publish_at(0, "shop", 1_500), Ok(0), "a publish may exceed the burst");
        assert_eq!(publish_at(0, "shop", 1_000), Ok(500));
        assert_eq!(publish_at(0, "shop", 1_000), Err(1_500));
        assert_eq!(publish_at(1_500, "shop", 1), Ok(0), "the rejected publish was not charged");
        assert_eq!(publish_at(1_500, "bank", 1 << 30), Ok(0), "the namespace has no quota");
    }

    #[test]
    fn a_changed_quota_does_not_prolong_the_wait_for_a_debt() {
        for (rate, wait_ms) in [(250, 2_000), (2_000, 500), (4_000, 0)] {
            let limits = SharedLimits::default();
            let now = origin();
            let publish_under = |publish_bytes_per_second| {
                let view = view(Quota { publish_bytes_per_second, ..Quota::default() }, 0);
                publish(&limits, &view, "shop", 3_000, Duration::MAX, now).map(|wait| wait.as_millis())
            };
            assert_eq!([publish_under(1_000), publish_under(rate)], [Ok(0), Ok(wait_ms)], "{rate}");
        }
    }

    #[test]
    fn a_namespace_can_make_one_second_of_calls_at_once() {
        let limits = SharedLimits::default();
        let view = view(Quota { calls_per_second: 5, ..Quota::default() }, 0);
        let start = origin();
        let admitted = |now| (0..20).filter(|_| call(&limits, &view, "shop", now).is_ok()).count();
        assert_eq!(admitted(start), 5);
        assert_eq!(admitted(start + Duration::from_millis(500)), 2);
    }
}

//! Quotas of namespaces: how many connections the clients of this node have, how much of a rate they have taken, and what topics hold.
//! Rates are counted without a lock, with time as an argument.
//!
//! Source: the generic cell rate algorithm, ITU-T I.371, Annex A: of each rate one number is kept, the time by which it is used up.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use weft_proto::internal::v1::QuotaRecord;
use weft_proto::v1::{Error, ErrorCode};

use crate::caller::Caller;
use crate::errors::over;
use crate::registry::limits::QUOTAS_MAX;
use crate::registry::names::{self, namespace_or_default};
use crate::view::{ClusterView, MemberState};

/// So much may be taken at once after a pause, as what a rate gives in that time.
const BURST: Duration = Duration::from_secs(1);
/// Before whoever has no connection left should try again: nobody knows when others end theirs.
const CONNECT_AGAIN_MS: u32 = 1_000;
/// Before whoever has no room left should publish again: topics let events go every few seconds, and it takes some more to be told.
const STORE_AGAIN_MS: u32 = 10_000;
/// For so many looks in a row a namespace stays full for the sake of owners that do not answer.
const SILENT_LOOKS_MAX: u32 = 12;

/// Has the connection of a request count for a namespace, if it counts for none yet. Those that are there when a quota is set stay.
///
/// # Errors
/// `OVERLOADED`: as many do as the namespace's quota allows at this node. The connection may be used for others.
pub fn connect(view: &ClusterView, caller: &Caller, namespace: &str) -> Result<(), Error> {
    let namespace = namespace_or_default(namespace);
    // What is no name is refused in its turn.
    if !caller.via.is_new() || names::check("namespace", namespace).is_err() {
        return Ok(());
    }
    let quota = view.registry.quota(namespace).and_then(|record| record.quota.as_ref());
    let max = quota.map_or(0, |quota| u64::from(quota.connections_max));
    let of_node = if max == 0 { u64::MAX } else { share(view, max) };
    if caller.via.count_for(namespace, of_node) {
        return Ok(());
    }
    let message = format!(
        "namespace {namespace} has reached its connection quota of {max}, which is divided among the nodes; close \
             connections or raise the quota (`weft namespace quota set`)"
    );
    let refusal = over(ErrorCode::Overloaded, "quota.connections_max", max, message);
    Err(Error { retry_after_ms: CONNECT_AGAIN_MS, ..refusal })
}

/// Whether a namespace that stores so many bytes may store no more.
fn is_full(record: &QuotaRecord, stored: u64) -> bool {
    let max = record.quota.as_ref().map_or(0, |quota| quota.stored_bytes_max);
    max > 0 && stored >= max
}

/// Whether the topics of a namespace may hold more.
///
/// # Errors
/// `OVERLOADED`: they hold as much as its quota allows.
pub fn store(view: &ClusterView, namespace: &str) -> Result<(), Error> {
    match view.registry.quota(namespace) {
        Some(record) if is_full(record, record.stored_bytes) => {
            Err(no_room(namespace, record.quota.as_ref().map_or(0, |quota| quota.stored_bytes_max)))
        }
        _ => Ok(()),
    }
}

/// Whether the registry is to be told that a namespace stores so many bytes: that ends its publishes, or lets them go on. `is_all`: it
/// does not store more, as it may while some owner does not answer.
pub fn is_news(record: &QuotaRecord, stored: u64, is_all: bool) -> bool {
    let is_full_now = is_full(record, stored);
    is_full_now != is_full(record, record.stored_bytes) && (is_full_now || is_all)
}

/// At how many looks in a row some owner of a namespace's partitions has not answered, by namespace.
#[derive(Debug, Default)]
pub struct Silent(BTreeMap<String, u32>);

impl Silent {
    /// Forgets all namespaces but these.
    pub fn keep(&mut self, namespaces: &[String]) {
        self.0.retain(|namespace, _| namespaces.contains(namespace));
    }

    /// Notes a look, and says whether what was told counts for all that there is. In the end it does: an owner may never answer again, and
    /// publishes to the others do not wait for that.
    pub fn counts(&mut self, namespace: &str, is_all: bool) -> bool {
        if is_all {
            self.0.remove(namespace);
            return true;
        }
        let looks = self.0.entry(namespace.to_owned()).or_default();
        *looks = looks.saturating_add(1);
        *looks > SILENT_LOOKS_MAX
    }
}

/// What is taken of one rate in each namespace that has a quota, by the slots that the registry gives them.
#[derive(Debug)]
pub struct Rates(Box<[AtomicU64]>);

impl Default for Rates {
    fn default() -> Rates {
        Rates((0..QUOTAS_MAX).map(|_| AtomicU64::new(0)).collect())
    }
}

impl Rates {
    /// Takes the bytes of a publish at `now_us`, and says how long it has to wait for them. Nothing is taken of what would wait
    /// longer than `wait_max`.
    ///
    /// # Errors
    /// `OVERLOADED`, with the namespace's quota and how long it is used up.
    pub fn publish(
        &self,
        view: &ClusterView,
        namespace: &str,
        (bytes, now_us): (usize, u64),
        wait_max: Duration,
    ) -> Result<Duration, Error> {
        let Some(record) = view.registry.quota(namespace) else { return Ok(Duration::ZERO) };
        let rate = record.quota.as_ref().map_or(0, |quota| quota.publish_bytes_per_second);
        let taken = self.take(record.slot, now_us, (bytes as u64, share(view, rate)), wait_max);
        taken.map_err(|left| exceeded(namespace, "publish_bytes_per_second", (rate, "published bytes"), left))
    }

    /// Takes one call at `now_us`.
    ///
    /// # Errors
    /// As of `publish`.
    pub fn call(&self, view: &ClusterView, namespace: &str, now_us: u64) -> Result<(), Error> {
        let Some(record) = view.registry.quota(namespace) else { return Ok(()) };
        let rate = record.quota.as_ref().map_or(0, |quota| quota.calls_per_second.into());
        let taken = self.take(record.slot, now_us, (1, share(view, rate)), Duration::ZERO);
        taken.map(drop).map_err(|left| exceeded(namespace, "calls_per_second", (rate, "calls"), left))
    }

    /// Takes an amount of a rate for each second (0: there is none), and returns how long to wait for it.
    ///
    /// # Errors
    /// That is too long, and nothing is taken: how long it would be.
    fn take(
        &self,
        slot: u32,
        now_us: u64,
        (amount, rate): (u64, u64),
        wait_max: Duration,
    ) -> Result<Duration, Duration> {
        if rate == 0 {
            return Ok(Duration::ZERO);
        }
        // The registry gives no slot beyond them.
        let used_up = &self.0[slot as usize % self.0.len()];
        let cost = amount.saturating_mul(1_000_000) / rate;
        let wait = |at: u64| Duration::from_micros(at.saturating_sub(now_us)).saturating_sub(BURST);
        let take = |at: u64| (wait(at) <= wait_max).then(|| at.max(now_us).saturating_add(cost));
        used_up.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).map(wait).map_err(wait)
    }
}

/// The part of a quota that a node gives its own clients: all nodes that are up give the same.
fn share(view: &ClusterView, max: u64) -> u64 {
    let up = view.members.values().filter(|member| member.state == MemberState::Alive).count().max(1) as u64;
    max.div_ceil(up)
}

fn no_room(namespace: &str, max: u64) -> Error {
    let namespace = namespace_or_default(namespace);
    let message = format!(
        "namespace {namespace} has reached its storage quota of {max} bytes; shorten retention (`weft topic \
             configure`), delete topics or raise the quota (`weft namespace quota set`)"
    );
    let refusal = over(ErrorCode::Overloaded, "quota.stored_bytes_max", max, message);
    Error { retry_after_ms: STORE_AGAIN_MS, ..refusal }
}

/// `left`: until there is room again.
fn exceeded(namespace: &str, limit: &str, (max, what): (u64, &str), left: Duration) -> Error {
    let (namespace, seconds) = (namespace_or_default(namespace), left.as_secs() + 1);
    let message = format!(
        "namespace {namespace} has used up its quota of {max} {what} per second, which is divided among the \
             nodes; retry in {seconds} s or raise the quota (`weft namespace quota set`)"
    );
    let retry_after_ms = u32::try_from(left.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX);
    Error { retry_after_ms, ..over(ErrorCode::Overloaded, format!("quota.{limit}"), max, message) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_proto::internal::v1::RegistryState;
    use weft_proto::v1::Quota;

    use super::*;
    use crate::connections::Connections;
    use crate::ids::NodeId;
    use crate::registry::State;

    const SECOND: u64 = 1_000_000;

    /// What a node knows that is alone, and whose namespace `shop` has this quota and stores so many bytes.
    fn view(quota: Quota, stored_bytes: u64) -> ClusterView {
        let quota = Some(Quota { namespace: "shop".into(), ..quota });
        let quotas = vec![QuotaRecord { quota, slot: 0, stored_bytes }];
        let state = RegistryState { quotas, ..RegistryState::default() };
        let registry = Arc::new(State::from_proto(state).expect("a good state"));
        ClusterView { registry, ..ClusterView::empty(NodeId(1)) }
    }

    #[test]
    fn a_namespace_has_as_many_connections_as_its_quota_allows() {
        let (all, view) = (Connections::default(), view(Quota { connections_max: 1, ..Quota::default() }, 0));
        let connections = [all.open(), all.open()];
        let [first, second] = connections.each_ref().map(|it| Caller { via: it.via(), ..Caller::anonymous() });
        let twice = [connect(&view, &first, "shop"), connect(&view, &first, "shop")];
        assert_eq!(twice, [Ok(()), Ok(())], "it counts once");
        let refused = connect(&view, &second, "shop").expect_err("one is there");
        let told = (refused.code(), &*refused.limit, refused.limit_max, refused.retry_after_ms);
        assert_eq!(told, (ErrorCode::Overloaded, "quota.connections_max", 1, CONNECT_AGAIN_MS));
        assert_eq!(connect(&view, &second, "two words"), Ok(()), "that is refused elsewhere");
        let [one, _other] = connections;
        drop(one);
        assert_eq!(connect(&view, &second, "shop"), Ok(()), "there is room again");
        assert_eq!(connect(&view, &Caller::node("n1"), "shop"), Ok(()));
    }

    #[test]
    fn a_namespace_publishes_until_it_stores_what_it_may() {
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
    fn the_registry_is_told_what_changes_something() {
        let quota = Quota { stored_bytes_max: 100, ..Quota::default() };
        for (told, stored, is_all, is_told) in [
            (0, 99, true, false),
            (0, 100, true, true),
            (0, 100, false, true),
            (100, 250, true, false),
            (100, 99, true, true),
            (100, 99, false, false),
        ] {
            let record = QuotaRecord { quota: Some(quota.clone()), slot: 0, stored_bytes: told };
            assert_eq!(is_news(&record, stored, is_all), is_told, "{told} {stored} {is_all}");
        }
    }

    #[test]
    fn owners_that_stay_silent_are_not_waited_for_in_the_end() {
        let mut silent = Silent::default();
        let mut looks = |count: u32, is_all| (0..count).map(|_| silent.counts("shop", is_all)).collect::<Vec<_>>();
        assert!(!looks(SILENT_LOOKS_MAX, false).contains(&true));
        assert_eq!([looks(1, false), looks(1, true), looks(1, false)], [[true], [true], [false]]);
        silent.keep(&[]);
        assert!(silent.0.is_empty());
    }

    #[test]
    fn who_is_refused_is_told_which_quota_and_until_when() {
        let refused = exceeded("", "calls_per_second", (7, "calls"), Duration::from_micros(94_000_001));
        let told = (refused.code(), &*refused.limit, refused.limit_max, refused.retry_after_ms);
        assert_eq!(told, (ErrorCode::Overloaded, "quota.calls_per_second", 7, 94_001));
        let words = "namespace default has used up its quota of 7 calls per second";
        assert!(refused.message.contains(words) && refused.message.contains("in 95 s"), "{}", refused.message);
    }

    #[test]
    fn a_rate_gives_what_it_says_and_no_more() {
        let rates = Rates::default();
        let take = |now_us, amount, wait_max| rates.take(3, now_us, (amount, 100), wait_max);
        let (now, tenth) = (10 * SECOND, SECOND / 10);
        let taken = (0..20).filter(|_| take(now, 10, Duration::ZERO).is_ok()).count();
        assert_eq!(taken, 11, "what a second gives, and one more that begins within it");
        assert_eq!(take(now + tenth, 10, Duration::ZERO), Ok(Duration::ZERO), "a tenth of a second later");
        let wait = Duration::from_millis(100);
        assert_eq!(take(now + tenth, 100, wait), Ok(wait));
        let left = Duration::from_millis(1_100);
        assert_eq!(take(now + tenth, 1, wait), Err(left), "what would wait too long takes nothing");
        assert_eq!(take(now + SECOND + 2 * tenth, 1, Duration::ZERO), Ok(Duration::ZERO), "and there is room by then");
        assert_eq!(rates.take(3, now, (1_000, 0), Duration::ZERO), Ok(Duration::ZERO), "there is no such quota");
    }
}

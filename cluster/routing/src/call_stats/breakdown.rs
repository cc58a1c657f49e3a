//! The calls to one service on one node, by route or by caller.

use std::collections::BTreeMap;

use weft_cluster_registry::policy::{CallTarget, MethodPattern};
use weft_cluster_registry::registry::Service;
use weft_proto::internal::v1::CallCounts;
use weft_proto::v1::CallResult;

use super::window::{CallSample, CallWindow, WindowClock, WindowSpan};

/// The most names that a breakdown tracks. Clients choose them, so their number must be limited.
pub const NAMES_MAX: usize = 100;
/// The longest name, which is also the longest service name.
const NAME_BYTES_MAX: usize = 255;
/// The name of the calls that have no entry of their own.
pub const OTHER_NAME: &str = "(other)";
/// How long a name is remembered after its last call, in milliseconds.
const IDLE_MS_MAX: u64 = 3_600_000;

/// A name in two parts, so that a call need not allocate to join them.
pub type SplitName<'a> = (&'a str, &'a str);

#[derive(Debug, Default)]
struct BreakdownEntry {
    name: (String, String),
    /// The calls that are not yet in `window`.
    pending: CallSample,
    window: CallWindow,
    /// `None` until the next drain if the name is in use.
    idle_since_ms: Option<u64>,
}

/// Windows of calls by name.
#[derive(Debug, Default)]
pub struct Breakdown {
    /// Sorted by name.
    entries: Vec<BreakdownEntry>,
    other: BreakdownEntry,
}

impl Breakdown {
    /// Lists a name, even before a call has ended. Returns false if its calls count as [`OTHER_NAME`].
    pub fn admit(&mut self, name: SplitName<'_>) -> bool {
        self.index_of(name).is_some()
    }

    /// Counts a call.
    pub fn record(&mut self, name: SplitName<'_>, result: CallResult, latency_us: u64) {
        let entry = match self.index_of(name) {
            Some(index) => &mut self.entries[index],
            None => &mut self.other,
        };
        entry.pending.record(result, latency_us);
    }

    /// Moves the recorded calls into the current slot, and forgets old calls and idle names.
    pub fn drain(&mut self, clock: &WindowClock, now_ms: u64) {
        for entry in self.entries.iter_mut().chain([&mut self.other]) {
            if entry.pending != CallSample::default() {
                entry.window.add(clock, std::mem::take(&mut entry.pending));
            }
            entry.window.expire(clock);
        }
        self.entries.retain_mut(|entry| now_ms < *entry.idle_since_ms.get_or_insert(now_ms) + IDLE_MS_MAX);
    }

    /// Returns the calls in `span` by name, including idle names. `separator` joins the parts of a name.
    pub fn counts(&self, span: WindowSpan, separator: &str, with_latency: bool) -> BTreeMap<String, CallCounts> {
        let named = self.entries.iter().map(|entry| {
            let (first, second) = &entry.name;
            (format!("{first}{separator}{second}"), entry.window.counts(span, with_latency).unwrap_or_default())
        });
        let other = self.other.window.counts(span, with_latency).map(|counts| (OTHER_NAME.to_owned(), counts));
        named.chain(other).collect()
    }

    /// Returns the heap memory of the windows, in bytes.
    pub fn bytes(&self) -> usize {
        self.entries.iter().chain([&self.other]).map(|entry| entry.window.bytes()).sum()
    }

    /// Finds or adds an entry. At the limit, a new name replaces one that has no recent calls.
    fn index_of(&mut self, name: SplitName<'_>) -> Option<usize> {
        let found = self.entries.binary_search_by(|entry| (entry.name.0.as_str(), entry.name.1.as_str()).cmp(&name));
        let mut index = match found {
            Ok(index) => {
                self.entries[index].idle_since_ms = None;
                return Some(index);
            }
            Err(index) => index,
        };
        if name.0.len() + name.1.len() > NAME_BYTES_MAX {
            return None;
        }
        if self.entries.len() >= NAMES_MAX {
            let idle =
                self.entries.iter().position(|entry| entry.idle_since_ms.is_some() && entry.window.is_empty())?;
            self.entries.remove(idle);
            index -= usize::from(idle < index);
        }
        let name = (name.0.to_owned(), name.1.to_owned());
        self.entries.insert(index, BreakdownEntry { name, ..BreakdownEntry::default() });
        Some(index)
    }
}

/// Returns the longest path among a service's routes and policies that matches an HTTP call.
///
/// The request's own path is never used. It can hold personal data, and every role may read statistics.
pub fn configured_path<'a>(service: &'a Service, target: &CallTarget<'_>) -> &'a str {
    let routes = service.http_routes().iter().filter_map(|route| {
        let address = route.strip_prefix("http://")?;
        Some(&address[address.find('/')?..])
    });
    let policies = service.record().policies.iter().map(|policy| policy.method.as_str());
    let patterns = routes.chain(policies).map(MethodPattern::new).filter(|pattern| pattern.matches(target));
    let paths = patterns.filter_map(|pattern| pattern.path).filter(|path| !path.is_empty());
    paths.max_by_key(|path| path.len()).unwrap_or("/")
}

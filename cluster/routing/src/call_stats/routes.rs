//! The calls to one service on one node, by route.
//!
//! An HTTP route is a template such as `GET /orders/*/items`, which is learned from requests. Clients choose paths, and metrics
//! are public, so a new template is only a **candidate**. Its calls are reported under a catch-all such as `GET /**` until the
//! service has accepted it several times.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_registry::policy::CallTarget;
use weft_cluster_registry::registry::names;
use weft_proto::internal::v1::{CallCounts, ServiceRecord};
use weft_proto::v1::CallResult;

use super::merge::add_counts;
use super::paths::{self, bare_path, is_api_prefix, is_fixed, known_method, split_prefix};
use super::window::{CallSample, CallWindow, WindowClock, WindowSpan};
use super::{IDLE_MS_MAX, NAME_BYTES_MAX, NAMES_MAX, OTHER_NAME};

/// The number of routes beyond [`NAMES_MAX`] that only a failure can add, so that a problem can name its route.
pub(super) const FAILING_RESERVE: usize = 20;
const CANDIDATES_MAX: usize = 100;
/// The number of accepted calls that make a candidate a route. A one-time link never gets there.
const SIGHTINGS_MIN: u32 = 3;
/// A position with more values holds a parameter.
const SIBLINGS_MAX: usize = 16;
/// The most segments of a template after its configured path.
const DEPTH_MAX: usize = 6;

/// The outcome of a call, as far as routes depend on it.
#[derive(Clone, Copy, Debug)]
pub struct RouteOutcome {
    /// How the call ended.
    pub result: CallResult,
    /// The time until the response began.
    pub latency_us: u64,
    /// Whether an instance received the request, and did not decline it with a status such as 404.
    pub is_accepted: bool,
}

#[derive(Debug, Default)]
struct RouteEntry {
    /// The calls that are not yet in `window`.
    pending: CallSample,
    window: CallWindow,
    last_call_ms: u64,
    sightings: u32,
    has_failed: bool,
}

impl RouteEntry {
    fn record(&mut self, outcome: RouteOutcome) {
        self.pending.record(outcome.result, outcome.latency_us);
        self.sightings = self.sightings.saturating_add(outcome.is_accepted.into());
        self.has_failed |= outcome.result == CallResult::Failure;
    }

    fn absorb(&mut self, other: RouteEntry) {
        self.pending.add(&other.pending);
        self.window.absorb(other.window);
        self.last_call_ms = self.last_call_ms.max(other.last_call_ms);
        self.sightings = self.sightings.saturating_add(other.sightings);
        self.has_failed |= other.has_failed;
    }

    /// Moves the pending calls into the window, and returns them.
    fn drain(&mut self, clock: &WindowClock, now_ms: u64) -> Option<CallSample> {
        self.window.expire(clock);
        if self.pending == CallSample::default() {
            return None;
        }
        self.last_call_ms = now_ms;
        self.window.add(clock, self.pending.clone());
        Some(std::mem::take(&mut self.pending))
    }
}

/// The rules that turn a path into a template.
#[derive(Debug, Default)]
struct TemplateRules {
    /// The paths of the service's routes and policies, which are shown as they are.
    configured: Vec<String>,
    /// The templates, without their method, whose next segment is a parameter.
    parameters: BTreeSet<String>,
}

impl TemplateRules {
    fn split<'a>(&self, path: &'a str) -> (&'a str, &'a str) {
        split_prefix(path, self.configured.iter().map(String::as_str))
    }

    /// Writes a request's template. Returns whether it has any text that the client chose.
    fn write(&self, method: &str, path: &str, learns: bool, name: &mut String) -> bool {
        let (configured, rest) = self.split(path);
        name.extend([method, " ", configured]);

        let mut has_client_text = false;
        let mut previous = configured.rsplit('/').next().unwrap_or_default();
        for (depth, segment) in rest.split('/').filter(|segment| learns && !segment.is_empty()).enumerate() {
            if depth == DEPTH_MAX || segment == "**" {
                name.push_str("/**");
                break;
            }
            let is_kept = is_fixed(segment)
                && !paths::precedes_private(previous)
                && !self.parameters.contains(&name[method.len() + 1..]);
            name.extend(["/", if is_kept { segment } else { "*" }]);
            has_client_text |= is_kept;
            previous = segment;
        }
        if name.ends_with(' ') {
            name.push('/');
        }
        has_client_text
    }

    /// Returns the route under which the calls of a template are reported while it is not a route itself.
    fn catch_all(&self, template: &str) -> String {
        let (method, path) = template.split_once(' ').unwrap_or_default();
        format!("{method} {}/**", self.split(path).0)
    }

    /// Marks the outermost position with too many values as a parameter. Returns false if there is none.
    fn find_parameter<'a>(&mut self, templates: impl Iterator<Item = &'a String>) -> bool {
        let mut values: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (_, path) in templates.filter_map(|template| template.split_once(' ')) {
            let (configured, rest) = self.split(path);
            let mut end = configured.len();
            // A large API has many resources, and they are not parameters.
            let mut is_resource = true;
            for segment in rest.split('/').skip(1) {
                if !is_resource {
                    values.entry(&path[..end]).or_default().insert(segment);
                }
                is_resource = is_api_prefix(segment);
                end += 1 + segment.len();
            }
        }
        let crowded = values.into_iter().find(|(_, values)| values.len() > SIBLINGS_MAX);
        crowded
            .is_some_and(|(parent, _)| self.parameters.len() < NAMES_MAX && self.parameters.insert(parent.to_owned()))
    }
}

/// The result of [`RouteTable::drain`].
#[derive(Debug, Default)]
pub struct DrainedRoutes {
    /// The calls since the previous drain, by route. A route can occur more than once.
    pub samples: Vec<(String, CallSample)>,
    /// Whether a route was removed.
    pub has_removals: bool,
}

/// Windows of calls by route.
#[derive(Debug, Default)]
pub struct RouteTable {
    learns: bool,
    rules: TemplateRules,
    routes: BTreeMap<String, RouteEntry>,
    candidates: BTreeMap<String, RouteEntry>,
    has_new_candidates: bool,
    /// Whether a route has found no capacity since the previous drain.
    has_overflowed: bool,
    /// Reused, so that a call need not allocate its route's name.
    buffer: String,
}

impl RouteTable {
    /// Creates an empty table. Unless it `learns`, HTTP routes are only the configured paths.
    pub fn new(learns: bool) -> RouteTable {
        RouteTable { learns, ..RouteTable::default() }
    }

    /// Adopts the paths of the service's routes and policies.
    pub fn configure(&mut self, service: &ServiceRecord) {
        if !paths::configured_paths(service).eq(self.rules.configured.iter().map(String::as_str)) {
            self.rules.configured = paths::configured_paths(service).map(str::to_owned).collect();
        }
    }

    /// Counts a call. The connections to a TCP service have no route.
    pub fn record(&mut self, target: &CallTarget<'_>, outcome: RouteOutcome) {
        if target.service.starts_with(names::TCP) {
            return;
        }
        let mut name = std::mem::take(&mut self.buffer);
        name.clear();
        let is_http = target.service.starts_with(names::HTTP);
        let mut has_client_text = false;
        if is_http {
            let method = known_method(target.method);
            has_client_text = self.rules.write(method, bare_path(target.path), self.learns, &mut name);
        } else if target.service.len() + target.method.len() < NAME_BYTES_MAX {
            name.extend([target.service, "/", target.method]);
        } else {
            name.push_str(OTHER_NAME);
        }

        let is_failure = outcome.result == CallResult::Failure;
        if let Some(entry) = self.routes.get_mut(&name).or_else(|| self.candidates.get_mut(&name)) {
            entry.record(outcome);
        } else if !is_http && !paths::is_method_name(target.method) {
            self.route(OTHER_NAME, false).record(outcome);
        } else if !has_client_text && (outcome.is_accepted || !name.ends_with('*')) {
            self.route(&name, is_failure).record(outcome);
        } else if outcome.is_accepted && self.candidates.len() < CANDIDATES_MAX {
            self.has_new_candidates = true;
            self.candidates.entry(name.clone()).or_default().record(outcome);
        } else {
            self.route(&self.rules.catch_all(&name), false).record(outcome);
        }
        self.buffer = name;
    }

    /// Learns from the recorded calls, moves them into the current slot, and forgets old calls and idle routes.
    pub fn drain(&mut self, clock: &WindowClock, now_ms: u64) -> DrainedRoutes {
        let mut drained = DrainedRoutes::default();
        if std::mem::take(&mut self.has_new_candidates) {
            while self.rules.find_parameter(self.routes.keys().chain(self.candidates.keys())) {
                self.apply_rules();
                drained.has_removals = true;
            }
        }
        self.judge_candidates();

        for (name, entry) in &mut self.routes {
            drained.samples.extend(entry.drain(clock, now_ms).map(|sample| (name.clone(), sample)));
        }
        let mut unnamed = Vec::new();
        for (name, entry) in &mut self.candidates {
            unnamed.extend(entry.drain(clock, now_ms).map(|sample| (self.rules.catch_all(name), sample)));
        }
        for (name, sample) in unnamed {
            self.route(&name, false).last_call_ms = now_ms;
            drained.samples.push((self.listed_name(name), sample));
        }

        let count = self.routes.len();
        let is_recent = |entry: &RouteEntry| now_ms < entry.last_call_ms + IDLE_MS_MAX;
        let needs_capacity = std::mem::take(&mut self.has_overflowed);
        let is_active = |entry: &RouteEntry| entry.last_call_ms == now_ms || !entry.window.is_empty();
        self.routes.retain(|_, entry| if needs_capacity { is_active(entry) } else { is_recent(entry) });
        self.candidates.retain(|_, entry| is_recent(entry));
        drained.has_removals |= self.routes.len() < count;
        drained
    }

    /// Returns the calls in `span` by route. With `details`, it includes latencies and idle routes.
    pub fn counts(&self, span: WindowSpan, details: bool) -> BTreeMap<String, CallCounts> {
        let mut all = BTreeMap::new();
        for (name, entry) in &self.routes {
            let counts = entry.window.counts(span, details);
            if counts.is_some() || (details && !is_catch_all(name)) {
                all.insert(name.clone(), counts.unwrap_or_default());
            }
        }
        for (name, entry) in &self.candidates {
            if let Some(counts) = entry.window.counts(span, details) {
                add_counts(all.entry(self.listed_name(self.rules.catch_all(name))).or_default(), &counts);
            }
        }
        all
    }

    /// Returns whether a route is still tracked.
    pub fn contains(&self, route: &str) -> bool {
        self.routes.contains_key(route)
    }

    /// Returns the heap memory of the windows, in bytes.
    pub fn bytes(&self) -> usize {
        self.routes.values().chain(self.candidates.values()).map(|entry| entry.window.bytes()).sum()
    }

    fn listed_name(&self, name: String) -> String {
        if self.contains(&name) { name } else { OTHER_NAME.to_owned() }
    }

    /// Finds or adds a route. At the limit, returns [`OTHER_NAME`] instead.
    fn route(&mut self, name: &str, has_failed: bool) -> &mut RouteEntry {
        let routes_max = NAMES_MAX + if has_failed { FAILING_RESERVE } else { 0 };
        let fits = self.routes.len() < routes_max || self.contains(name);
        self.has_overflowed |= !fits;
        self.routes.entry(if fits { name } else { OTHER_NAME }.to_owned()).or_default()
    }

    /// Merges the templates that a new parameter has made equal.
    fn apply_rules(&mut self) {
        for entries in [&mut self.routes, &mut self.candidates] {
            for (old, entry) in std::mem::take(entries) {
                let mut name = String::new();
                match old.split_once(' ') {
                    Some((method, path)) => _ = self.rules.write(method, path, true, &mut name),
                    None => name = old,
                }
                entries.entry(name).or_default().absorb(entry);
            }
        }
    }

    /// Promotes candidates. If they have reached their limit, drops the rarest, so that a scan cannot hide new routes.
    fn judge_candidates(&mut self) {
        let is_proven =
            |name: &String, entry: &mut RouteEntry| entry.sightings >= SIGHTINGS_MIN || self.routes.contains_key(name);
        let proven: Vec<_> = self.candidates.extract_if(.., is_proven).collect();
        for (name, entry) in proven {
            self.route(&name, entry.has_failed).absorb(entry);
        }

        if self.candidates.len() >= CANDIDATES_MAX {
            let mut ranked: Vec<_> = std::mem::take(&mut self.candidates).into_iter().collect();
            ranked.sort_by_key(|(_, entry)| {
                (entry.pending != CallSample::default(), entry.sightings, entry.last_call_ms)
            });
            self.candidates.extend(ranked.split_off(CANDIDATES_MAX / 2));
            for (name, entry) in ranked {
                self.route(&self.rules.catch_all(&name), false).absorb(entry);
            }
        }
    }
}

/// Returns whether a name stands for many routes.
pub(super) fn is_catch_all(route: &str) -> bool {
    route == OTHER_NAME || route.ends_with("/**")
}

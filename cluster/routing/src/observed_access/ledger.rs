//! One node's record of the permissions that its clients have used.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use prost::Message;
use weft_cluster_base::caller::{ANONYMOUS, Caller, Credential};
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::access::{self, GROUP, Resource};
use weft_cluster_registry::policy::{CallTarget, MethodPattern};
use weft_cluster_registry::registry::limits::SERVICE_CHARS_MAX;
use weft_cluster_registry::registry::{Service, names};
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{AccessScope, AccessUse, ObservedAccess, PrincipalAccess};
use weft_proto::v1::Permission;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ALL_METHODS;
use super::trial::example;
use crate::call_stats::paths;

/// The size of a ledger, which must fit into one response. A use takes about 60 bytes.
pub(super) const LEDGER_BYTES_MAX: usize = 3 << 19;
/// Keeps one principal from filling the ledger.
pub(super) const USES_PER_PRINCIPAL_MAX: usize = 4_000;
/// Further methods of one principal and service are recorded as a wider pattern.
pub(super) const METHODS_MAX: usize = 200;
/// The most denials by trial roles that are kept for one principal.
pub(super) const TRIAL_DENIALS_MAX: usize = 200;
/// Long enough for a monthly job.
pub(super) const RETENTION_MS: i64 = 35 * 86_400_000;
const SWEEP_EVERY_MS: i64 = 3_600_000;
const LEASES_MAX: usize = 10_000;
const FINGERPRINTS: usize = 4_096;

/// The changes of a ledger between two ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LedgerChanges {
    /// A permission was used.
    pub is_touched: bool,
    /// A permission was used for the first time.
    pub has_grown: bool,
    /// A use was dropped at a limit, for the first time in an hour.
    pub has_overflowed: bool,
}

/// Records permitted requests. The default records nothing. Cheap to clone.
#[derive(Clone, Default)]
pub struct AccessLedger(Option<Arc<OnceLock<SharedLedger>>>);

struct SharedLedger {
    now_ms: AtomicI64,
    /// Hashes of the uses since the last tick, so that a repeated request takes no lock. The time is their seed.
    fingerprints: Box<[AtomicU64]>,
    state: Mutex<LedgerState>,
}

#[derive(Default)]
struct LedgerState {
    access: ObservedAccess,
    bytes: usize,
    changes: LedgerChanges,
    swept_ms: i64,
    /// When each principal last renewed an instance, by namespace, service and principal.
    leases: BTreeMap<(String, String, String), i64>,
}

impl AccessLedger {
    /// Continues the ledger that [`AccessLedger::encode`] returned. Starts a new one if `saved` is empty or invalid.
    pub fn open(saved: &[u8], now: Millis) -> AccessLedger {
        let ledger = AccessLedger::closed();
        ledger.begin(saved, now);
        ledger
    }

    /// Returns a ledger that records nothing until [`AccessLedger::begin`] is called.
    pub fn closed() -> AccessLedger {
        AccessLedger(Some(Arc::default()))
    }

    /// Like [`AccessLedger::open`], for a closed ledger and its clones.
    pub fn begin(&self, saved: &[u8], now: Millis) {
        let Some(shared) = &self.0 else { return };
        let saved = ObservedAccess::decode(saved).ok().filter(|access| access.since_ms != 0);
        let access = saved.unwrap_or(ObservedAccess { since_ms: now.0, ..ObservedAccess::default() });
        let mut state = LedgerState { access, swept_ms: now.0, ..LedgerState::default() };
        state.expire(now.0);
        let fingerprints = (0..FINGERPRINTS).map(|_| AtomicU64::new(0)).collect();
        shared.get_or_init(|| SharedLedger { now_ms: now.0.into(), fingerprints, state: Mutex::new(state) });
    }

    fn shared(&self) -> Option<&SharedLedger> {
        self.0.as_ref()?.get()
    }

    /// Sets the time of the following uses, and returns what has changed since the previous tick.
    pub fn tick(&self, Millis(now_ms): Millis) -> LedgerChanges {
        let Some(shared) = self.shared() else { return LedgerChanges::default() };
        shared.now_ms.store(now_ms, Ordering::Relaxed);
        let mut state = shared.state.lock();
        if now_ms >= state.swept_ms + SWEEP_EVERY_MS {
            state.leases.retain(|_, renewed_ms| now_ms < *renewed_ms + SWEEP_EVERY_MS);
            // A stream is recorded only when it opens, so a running node keeps old uses while it has the capacity.
            if state.access.dropped_ms >= state.swept_ms {
                state.expire(now_ms);
            }
            state.swept_ms = now_ms;
        }
        std::mem::take(&mut state.changes)
    }

    /// Records a permitted request. `Permission::Unspecified` stands for a read of metadata.
    pub fn record(&self, view: &ClusterView, caller: &Caller, permission: Permission, on: Resource<'_>) {
        self.record_method(view, caller, permission, on, ["", "", ""], None);
    }

    /// Records a request that needs the permission to subscribe to one of `topics`, unless the caller has already used one.
    pub fn record_any_topic(&self, view: &ClusterView, caller: &Caller, namespace: &str, topics: &[&str]) {
        let Some(shared) = self.shared() else { return };
        let is_used = |topic: &&&str| {
            let wanted = access_use(Permission::Subscribe, Resource::Topic(namespace, topic));
            shared.state.lock().access.principals.get(&*caller.principal).is_some_and(|it| find(it, &wanted).is_ok())
        };
        if let Some(topic) = topics.iter().find(is_used).or(topics.first()) {
            self.record(view, caller, Permission::Subscribe, Resource::Topic(namespace, topic));
        }
    }

    /// Records a permitted call. A public route needs no role.
    pub fn record_call(&self, view: &ClusterView, caller: &Caller, service: &Service, target: &CallTarget<'_>) {
        if self.shared().is_none() || service.is_public(target) {
            return;
        }
        let record = service.record();
        let method = if record.name.starts_with(names::TCP) || !paths::is_method_name(target.method) {
            [ALL_METHODS, "", ""]
        } else if !record.name.starts_with(names::HTTP) {
            [target.service, "/", target.method]
        } else if let Some(path) = resource_path(service, target) {
            [target.method, " ", path]
        } else {
            [target.method, "", ""]
        };
        let on = Resource::Service(&record.namespace, &record.name);
        self.record_method(view, caller, Permission::Call, on, method, Some(target));
    }

    /// Records that a caller holds the lease of an instance, and is therefore the service's own workload.
    pub fn record_lease(&self, caller: &Caller, namespace: &str, service: &str) {
        let Some(shared) = self.shared().filter(|_| &*caller.principal != ANONYMOUS) else { return };
        let key = (namespace.to_owned(), service.to_owned(), caller.principal.to_string());
        let leases = &mut shared.state.lock().leases;
        if leases.len() < LEASES_MAX || leases.contains_key(&key) {
            leases.insert(key, shared.now_ms.load(Ordering::Relaxed));
        }
    }

    /// Returns the namespace, service and principal of each recent lease.
    pub fn leases(&self) -> Vec<(String, String, String)> {
        self.shared().map(|shared| shared.state.lock().leases.keys().cloned().collect()).unwrap_or_default()
    }

    /// Returns the recorded uses, or `None` if this ledger records nothing.
    pub fn snapshot(&self) -> Option<ObservedAccess> {
        self.shared().map(|shared| shared.state.lock().access.clone())
    }

    /// Returns the recorded uses for [`AccessLedger::open`], or `None` if this ledger records nothing.
    pub fn encode(&self) -> Option<Vec<u8>> {
        self.shared().map(|shared| shared.state.lock().access.encode_to_vec())
    }

    /// `method` is a pattern in parts, so that a repeated call need not join them.
    fn record_method(
        &self,
        view: &ClusterView,
        caller: &Caller,
        permission: Permission,
        on: Resource<'_>,
        method: [&str; 3],
        call: Option<&CallTarget<'_>>,
    ) {
        let Some(shared) = self.shared().filter(|_| !matches!(caller.credential, Credential::Node)) else { return };
        let now_ms = shared.now_ms.load(Ordering::Relaxed);
        let (scope, namespace, name) = parts_of(on);
        // A pattern can stand for both allowed and denied calls, so each call is evaluated.
        let fails_trial = access::trial_roles(view, caller).is_some_and(|roles| !roles.allow(permission, on, call));
        let seed = now_ms.cast_unsigned() << 9 | u64::from(fails_trial) << 8 | (permission as u64) << 4 | scope as u64;
        let texts = [&*caller.principal, namespace, name, method[0], method[2]];
        let fingerprint = texts.iter().fold(seed, |hash, text| xxh3_64_with_seed(text.as_bytes(), hash));
        let slot = &shared.fingerprints[fingerprint as usize % FINGERPRINTS];
        if slot.load(Ordering::Relaxed) == fingerprint {
            return;
        }
        slot.store(fingerprint, Ordering::Relaxed);

        // Requests are authorized before their names are validated, and a `*` would become a wildcard in a role.
        if !is_valid(scope, namespace, name) {
            return;
        }
        // A consumer also reads, and one role covers both.
        let is_subscriber = permission == Permission::Read && access::permits(view, caller, Permission::Subscribe, on);
        let permission = if is_subscriber { Permission::Subscribe } else { permission };
        let mut used = AccessUse { method: method.concat(), last_ms: now_ms, ..access_use(permission, on) };
        while used.method.len() > SERVICE_CHARS_MAX || MethodPattern::parse(&used.method).is_err() {
            used.method = widened(&used.method);
        }
        let has_roles = |group: &String| view.registry.held_by(&format!("{GROUP}{group}")).next().is_some();
        let groups = access::identity(view, caller).into_iter().skip(1).filter(has_roles).collect();
        let denial = fails_trial.then(|| AccessUse { example: call.map(example), ..used.clone() });

        let mut state = shared.state.lock();
        state.add(&caller.principal, groups, used);
        if let Some(denial) = denial {
            state.add_trial_denial(&caller.principal, denial);
        }
    }
}

impl LedgerState {
    fn add(&mut self, name: &str, groups: Vec<String>, mut used: AccessUse) {
        self.changes.is_touched = true;
        let has_capacity = self.bytes < LEDGER_BYTES_MAX;
        if has_capacity && !self.access.principals.contains_key(name) {
            self.bytes += name.len() + 8;
            self.access.principals.insert(name.to_owned(), PrincipalAccess::default());
        }
        let Some(principal) = self.access.principals.get_mut(name) else { return self.note_drop(used.last_ms) };
        for group in groups {
            if has_capacity && !principal.groups.contains(&group) {
                self.bytes += group.len() + 3;
                principal.groups.push(group);
            }
        }

        if !used.method.is_empty() && find(principal, &used).is_err() && method_count(principal, &used) >= METHODS_MAX {
            used.method = widened(&used.method);
        }
        match find(principal, &used) {
            Ok(at) => principal.uses[at].last_ms = used.last_ms,
            Err(at) if has_capacity && principal.uses.len() < USES_PER_PRINCIPAL_MAX => {
                self.bytes += used.encoded_len() + 3;
                self.changes.has_grown = true;
                principal.uses.insert(at, used);
            }
            Err(_) => self.note_drop(used.last_ms),
        }
    }

    /// At the principal's limit, the oldest denial makes room.
    fn add_trial_denial(&mut self, name: &str, denial: AccessUse) {
        let Some(principal) = self.access.principals.get_mut(name) else { return };
        let denials = &mut principal.trial_denials;
        let known = denials.iter().position(|known| key(known) == key(&denial));
        let oldest = (0..denials.len()).min_by_key(|at| denials[*at].last_ms);
        let replaced = if denials.len() >= TRIAL_DENIALS_MAX { known.or(oldest) } else { known };
        match replaced {
            Some(at) => self.bytes = self.bytes.saturating_sub(denials.remove(at).encoded_len() + 3),
            None if self.bytes >= LEDGER_BYTES_MAX => return self.note_drop(denial.last_ms),
            None => self.changes.has_grown = true,
        }

        self.bytes += denial.encoded_len() + 3;
        denials.insert(denials.partition_point(|known| key(known) < key(&denial)), denial);
    }

    fn note_drop(&mut self, now_ms: i64) {
        self.changes.has_overflowed |= now_ms.saturating_sub(self.access.dropped_ms) > SWEEP_EVERY_MS;
        self.access.dropped_ms = now_ms;
    }

    fn expire(&mut self, now_ms: i64) {
        let oldest_ms = now_ms - RETENTION_MS;
        for principal in self.access.principals.values_mut() {
            principal.uses.retain(|used| used.last_ms >= oldest_ms);
            principal.trial_denials.retain(|used| used.last_ms >= oldest_ms);
        }
        self.access.principals.retain(|_, principal| !principal.uses.is_empty());
        self.access.since_ms = self.access.since_ms.max(oldest_ms);
        if self.access.dropped_ms < oldest_ms {
            self.access.dropped_ms = 0;
        }
        self.bytes = self.access.encoded_len();
    }
}

/// Adds another node's uses to `sum`.
pub(crate) fn merge(sum: &mut ObservedAccess, other: ObservedAccess) {
    sum.since_ms = sum.since_ms.max(other.since_ms);
    sum.dropped_ms = sum.dropped_ms.max(other.dropped_ms);
    for (name, more) in other.principals {
        let principal = sum.principals.entry(name).or_default();
        let groups: BTreeSet<String> = principal.groups.drain(..).chain(more.groups).collect();
        principal.groups.extend(groups);
        merge_uses(&mut principal.uses, more.uses);
        merge_uses(&mut principal.trial_denials, more.trial_denials);
    }
}

/// Keeps the latest of equal uses.
fn merge_uses(uses: &mut Vec<AccessUse>, more: Vec<AccessUse>) {
    uses.extend(more);
    uses.sort_by(|first, second| key(first).cmp(&key(second)).then(second.last_ms.cmp(&first.last_ms)));
    uses.dedup_by(|older, newer| key(older) == key(newer));
}

/// Returns the start of a request's path up to its resource, such as `/api/v1/orders`. Later segments are often parameters, and
/// their next value must not be denied. Returns `None` if no pattern with a path permits the request.
fn resource_path<'a>(service: &Service, target: &CallTarget<'a>) -> Option<&'a str> {
    let path = target.path.split_once('?').map_or(target.path, |(path, _)| path);
    let is_unusual = |pair: &[u8]| matches!(pair, [b'/', b'/' | b'.'] | [_, b'%' | b'\\']);
    let needs_check = !path.starts_with('/') || path.as_bytes().windows(2).any(is_unusual);
    if needs_check && !MethodPattern::new("/").matches_strictly(target) {
        return None;
    }

    let (mount, rest) = paths::split_prefix(path, paths::mount_paths(service.record()));
    let mut end = mount.len();
    for segment in rest.split('/').skip(1).take_while(|segment| paths::is_fixed(segment)) {
        end += 1 + segment.len();
        if !paths::is_api_prefix(segment) {
            break;
        }
    }
    Some(if end == 0 { "/" } else { &path[..end] })
}

/// Returns the next wider pattern: an HTTP method without its path, or else all methods.
fn widened(pattern: &str) -> String {
    pattern.split_once(' ').map_or(ALL_METHODS, |(method, _)| method).to_owned()
}

fn parts_of(on: Resource<'_>) -> (AccessScope, &str, &str) {
    match on {
        Resource::Topic(namespace, name) => (AccessScope::Topic, names::namespace_or_default(namespace), name),
        Resource::AnyTopic(namespace) => (AccessScope::AnyTopic, names::namespace_or_default(namespace), ""),
        Resource::Service(namespace, name) => (AccessScope::Service, names::namespace_or_default(namespace), name),
        Resource::Cluster => (AccessScope::Cluster, "", ""),
        Resource::Anything => (AccessScope::Anything, "", ""),
    }
}

fn is_valid(scope: AccessScope, namespace: &str, name: &str) -> bool {
    let is_name = match scope {
        AccessScope::Cluster | AccessScope::Anything => return true,
        AccessScope::AnyTopic => true,
        AccessScope::Topic => names::check_topic("topic", name).is_ok(),
        AccessScope::Service => names::check_service("service", name).is_ok(),
    };
    is_name && names::check("namespace", namespace).is_ok()
}

fn access_use(permission: Permission, on: Resource<'_>) -> AccessUse {
    let (scope, namespace, name) = parts_of(on);
    AccessUse {
        permission: permission.into(),
        scope: scope.into(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        ..AccessUse::default()
    }
}

fn resource_key(used: &AccessUse) -> (i32, i32, &str, &str) {
    (used.permission, used.scope, &used.namespace, &used.name)
}

fn key(used: &AccessUse) -> ((i32, i32, &str, &str), &str) {
    (resource_key(used), &used.method)
}

fn find(principal: &PrincipalAccess, wanted: &AccessUse) -> Result<usize, usize> {
    principal.uses.binary_search_by(|used| key(used).cmp(&key(wanted)))
}

fn method_count(principal: &PrincipalAccess, call: &AccessUse) -> usize {
    let service = resource_key(call);
    let end = principal.uses.partition_point(|used| resource_key(used) <= service);
    end - principal.uses.partition_point(|used| resource_key(used) < service)
}

//! The calls to one service on one node, by caller.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use weft_cluster_base::caller::{ANONYMOUS, Caller, Credential, Transport};
use weft_cluster_registry::registry::State;
use weft_cluster_registry::registry::limits::NAMESPACE_DEFAULT;
use weft_proto::internal::v1::{CallCounts, CallerActivity};
use weft_proto::v1::CallResult;

use super::window::{CallSample, CallWindow, WindowClock, WindowSpan};
use super::{IDLE_MS_MAX, NAME_BYTES_MAX, NAMES_MAX, OTHER_NAME};

/// The name of callers that have neither a name nor the address of an instance.
pub const ANONYMOUS_NAME: &str = "(anonymous)";
/// The name of nodes, which call handlers.
const NODE_NAME: &str = "(Weft)";
/// A host with more services does not identify a workload.
const SERVICES_PER_HOST_MAX: usize = 3;

/// Names anonymous callers after the instances at their IP address. Addresses are reused, so this must never grant access.
#[derive(Debug, Default)]
pub struct HostNames(BTreeMap<IpAddr, String>);

impl HostNames {
    /// Names the addresses of all instances, except for the one that every local client has.
    pub fn new(registry: &State) -> HostNames {
        let mut hosts: BTreeMap<IpAddr, BTreeSet<String>> = BTreeMap::new();
        for instance in registry.instances() {
            let Some(ip) = ip_of(&instance.address) else { continue };
            hosts.entry(ip).or_default().insert(match instance.namespace.as_str() {
                NAMESPACE_DEFAULT => instance.service.clone(),
                namespace => format!("{namespace}/{}", instance.service),
            });
        }
        hosts.remove(&std::net::Ipv4Addr::LOCALHOST.into());
        hosts.remove(&std::net::Ipv6Addr::LOCALHOST.into());
        hosts.retain(|_, services| services.len() <= SERVICES_PER_HOST_MAX);
        let name = |services| format!("(host of {})", Vec::<String>::from_iter(services).join(", "));
        HostNames(hosts.into_iter().map(|(ip, services)| (ip, name(services))).collect())
    }

    /// Returns the name of the callers on an instance's host.
    pub fn of_instance(&self, address: &str) -> Option<&str> {
        self.0.get(&ip_of(address)?).map(String::as_str)
    }

    /// Returns a caller's principal, or the name of its host if it is anonymous.
    pub fn workload<'a>(&'a self, caller: &'a Caller) -> &'a str {
        match &*caller.principal {
            _ if caller.credential == Credential::Node => NODE_NAME,
            ANONYMOUS => self.of_caller(caller),
            principal => principal,
        }
    }

    pub(super) fn of_ip(&self, ip: IpAddr) -> Option<&str> {
        self.0.get(&ip).map(String::as_str)
    }

    fn of_caller(&self, caller: &Caller) -> &str {
        caller.remote.and_then(|remote| self.0.get(&remote.ip().to_canonical())).map_or(ANONYMOUS_NAME, String::as_str)
    }
}

fn ip_of(address: &str) -> Option<IpAddr> {
    Some(address.parse::<SocketAddr>().ok()?.ip().to_canonical())
}

/// A caller's use of one [`Transport`].
#[derive(Clone, Copy, Debug, Default)]
struct TransportUse {
    open: u32,
    last_ms: Option<u64>,
}

#[derive(Debug, Default)]
struct CallerEntry {
    /// The calls that are not yet in `window`.
    pending: CallSample,
    window: CallWindow,
    transports: [TransportUse; 3],
}

impl CallerEntry {
    fn activity(&self, now_ms: u64) -> CallerActivity {
        let idle_ms = |transport: Transport| match self.transports[transport as usize] {
            TransportUse { open: 0, last_ms } => last_ms.map(|last_ms| now_ms.saturating_sub(last_ms)),
            _ => Some(0),
        };
        CallerActivity {
            open: self.transports.iter().map(|transport| transport.open).sum(),
            plaintext_idle_ms: idle_ms(Transport::Plaintext),
            tls_idle_ms: idle_ms(Transport::Tls),
            unknown_idle_ms: idle_ms(Transport::Unknown),
        }
    }
}

/// Returns the time since a caller's last call of any kind.
pub(super) fn idle_ms(activity: &CallerActivity) -> u64 {
    let times = [activity.plaintext_idle_ms, activity.tls_idle_ms, activity.unknown_idle_ms];
    times.into_iter().flatten().min().unwrap_or(u64::MAX)
}

/// A call in progress, which keeps its caller listed. Pass it to [`CallerTable::finish`] or [`CallerTable::release`] exactly once.
#[derive(Debug)]
pub struct CallerTicket {
    slot: u16,
    transport: Transport,
    /// Whether the caller counts as [`OTHER_NAME`].
    pub is_omitted: bool,
}

/// Windows of calls by caller.
#[derive(Debug, Default)]
pub struct CallerTable {
    slots: BTreeMap<String, u16>,
    entries: Vec<CallerEntry>,
    free_slots: Vec<u16>,
    hosts: Arc<HostNames>,
    /// The time of the latest drain.
    now_ms: u64,
}

impl CallerTable {
    /// Replaces the names for anonymous callers.
    pub fn set_hosts(&mut self, hosts: Arc<HostNames>) {
        self.hosts = hosts;
    }

    /// Lists a caller as soon as its call begins. `name` is its principal, or the name that it gave itself.
    pub fn begin(&mut self, caller: &Caller, name: Option<&str>) -> CallerTicket {
        let is_node = matches!(caller.credential, Credential::Node);
        let transport = if is_node { Transport::Tls } else { caller.transport };
        let name = name.unwrap_or_else(|| if is_node { NODE_NAME } else { self.hosts.of_caller(caller) });
        let (slot, is_omitted) = match self.slots.get(name) {
            Some(slot) => (*slot, false),
            None => self.add(name.to_owned()),
        };
        self.entries[usize::from(slot)].transports[transport as usize].open += 1;
        CallerTicket { slot, transport, is_omitted }
    }

    /// Counts a call.
    pub fn finish(&mut self, ticket: CallerTicket, result: CallResult, latency_us: u64) {
        self.entries[usize::from(ticket.slot)].pending.record(result, latency_us);
        self.release(ticket);
    }

    /// Counts a denied call under the caller's principal, which it cannot choose. Returns the name that was used.
    pub fn deny(&mut self, caller: &Caller) -> String {
        let name = self.hosts.workload(caller).to_owned();
        let ticket = self.begin(caller, Some(&name));
        self.finish(ticket, CallResult::Denied, 0);
        name
    }

    /// Ends a call without counting it.
    pub fn release(&mut self, ticket: CallerTicket) {
        let transport = &mut self.entries[usize::from(ticket.slot)].transports[ticket.transport as usize];
        transport.open -= 1;
        transport.last_ms = Some(self.now_ms);
    }

    /// Moves the recorded calls into the current slot, and forgets old calls and idle callers.
    pub fn drain(&mut self, clock: &WindowClock, now_ms: u64) {
        self.now_ms = now_ms;
        for entry in &mut self.entries {
            if entry.pending != CallSample::default() {
                entry.window.add(clock, std::mem::take(&mut entry.pending));
            }
            entry.window.expire(clock);
        }
        self.remove(usize::MAX, |entry| idle_ms(&entry.activity(now_ms)) >= IDLE_MS_MAX);
    }

    /// Returns the calls in `span` by caller, including idle callers.
    pub fn counts(&self, span: WindowSpan, with_latency: bool) -> BTreeMap<String, CallCounts> {
        self.by_name(|entry| entry.window.counts(span, with_latency).unwrap_or_default())
    }

    /// Returns the open calls and the transports of each caller.
    pub fn activity(&self) -> BTreeMap<String, CallerActivity> {
        self.by_name(|entry| entry.activity(self.now_ms))
    }

    /// Returns the heap memory of the windows, in bytes.
    pub fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.window.bytes()).sum()
    }

    fn by_name<T>(&self, value: impl Fn(&CallerEntry) -> T) -> BTreeMap<String, T> {
        self.slots.iter().map(|(name, slot)| (name.clone(), value(&self.entries[usize::from(*slot)]))).collect()
    }

    /// Returns a slot for a new name, and whether it is that of [`OTHER_NAME`]. At the limit, it replaces an idle caller.
    fn add(&mut self, name: String) -> (u16, bool) {
        let now_ms = self.now_ms;
        let is_idle = |entry: &CallerEntry| entry.window.is_empty() && idle_ms(&entry.activity(now_ms)) > 0;
        let fits = name.len() <= NAME_BYTES_MAX && (self.slots.len() < NAMES_MAX || self.remove(1, is_idle));
        let slot = self.slots.entry(if fits { name } else { OTHER_NAME.to_owned() }).or_insert_with(|| {
            self.free_slots.pop().unwrap_or_else(|| {
                self.entries.push(CallerEntry::default());
                (self.entries.len() - 1) as u16
            })
        });
        (*slot, !fits)
    }

    /// Removes up to `count` idle callers, and returns whether there were any. A new name cannot replace [`OTHER_NAME`], which is
    /// added beyond the limit.
    fn remove(&mut self, count: usize, is_idle: impl Fn(&CallerEntry) -> bool) -> bool {
        let is_removed = |name: &String, slot: &mut u16| {
            is_idle(&self.entries[usize::from(*slot)]) && (count > 1 || name != OTHER_NAME)
        };
        let removed: Vec<_> = self.slots.extract_if(.., is_removed).take(count).collect();
        for (_, slot) in &removed {
            self.entries[usize::from(*slot)] = CallerEntry::default();
            self.free_slots.push(*slot);
        }
        !removed.is_empty()
    }
}

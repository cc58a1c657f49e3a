//! Checks across fields, and the list of all keys.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use weft_cluster_registry::registry::names;
use weft_host::InvalidSetting;

use super::Config;

/// Maximum number of shards in a cluster.
const SHARDS_MAX: u32 = 4_096;
/// Maximum length of a node name or zone.
const NAME_LENGTH_MAX: usize = 64;
/// Maximum of `node.lanes` and of `node.workers`.
const THREADS_MAX: u16 = 1_024;
/// Maximum number of entries in `node.seeds`.
const SEEDS_MAX: usize = 256;

/// An error in a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// The file, variable or flag; empty if the error is not tied to one source.
    pub origin: String,
    /// The key, as `link.mtu`; empty if the file cannot be read at all.
    pub key: String,
    /// The problem and its remedy.
    pub reason: String,
}

impl std::fmt::Display for ConfigError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for part in [&self.origin, &self.key].into_iter().filter(|part| !part.is_empty()) {
            write!(f, "{part}: ")?;
        }
        f.write_str(&self.reason)
    }
}

impl std::error::Error for ConfigError {}

impl From<InvalidSetting> for ConfigError {
    /// Leaves `key` empty, because the message of a section's check already names the key.
    fn from(error: InvalidSetting) -> ConfigError {
        ConfigError { origin: String::new(), key: String::new(), reason: error.to_string() }
    }
}

impl Config {
    /// Checks the range of each key, and the constraints between keys.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.check_node()?;
        self.check_ports()?;
        self.check_bootstrap()?;
        self.link.check()?;
        self.gossip.check()?;
        self.shards.check()?;
        self.forward.check()?;
        self.instances.check()?;
        self.kubernetes.check()?;
        self.calls.check()?;
        self.handlers.check()?;
        self.events.check()?;
        self.decisions.check()?;
        self.admin.check()?;
        self.raft.check()?;
        self.api.check()?;
        self.access.check()?;
        self.thrift.check()?;
        self.kafka.check()?;
        weft_telemetry::check_filter(&self.log.filter)
            .map_err(|reason| InvalidSetting::verbatim("log.filter", reason))?;
        self.log.check()?;
        self.telemetry.check()?;
        self.check_storage()?;
        self.check_services()
    }

    fn check_node(&self) -> Result<(), ConfigError> {
        let node = &self.node;
        for (key, value) in [("node.name", &node.name), ("node.zone", &node.zone)] {
            let plain = value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
            if !plain || value.len() > NAME_LENGTH_MAX {
                let rule = format!("must have at most {NAME_LENGTH_MAX} characters from a-z A-Z 0-9 . _ -");
                return invalid(key, format!("`{value}` {rule}"));
            }
        }
        if node.dir.as_os_str().is_empty() {
            return invalid("node.dir", "is empty; set it to the path of the data directory");
        }
        for (key, count) in [("node.lanes", node.lanes), ("node.workers", node.workers)] {
            if count > THREADS_MAX {
                return invalid(
                    key,
                    format!(
                        "is {count}, but must be at most {THREADS_MAX}; 0 derives the count from the number of CPUs"
                    ),
                );
            }
        }
        if !(1..=10_000).contains(&node.weight) {
            return invalid("node.weight", format!("is {}, but must be 1 to 10,000; 100 is the default", node.weight));
        }
        if node.seeds.len() > SEEDS_MAX {
            return invalid(
                "node.seeds",
                format!("has {} entries, but must have at most {SEEDS_MAX}", node.seeds.len()),
            );
        }
        for seed in &node.seeds {
            check_address("node.seeds", seed)?;
        }
        for (key, address) in [("node.advertise", &node.advertise), ("node.peer_advertise", &node.peer_advertise)] {
            if !address.is_empty() {
                check_address(key, address)?;
            }
        }
        Ok(())
    }

    /// Rejects listeners that share a port. Port 0 lets the system choose one.
    fn check_ports(&self) -> Result<(), ConfigError> {
        let mut listeners = vec![
            ("node.listen", self.node.listen),
            ("node.peer_listen", self.node.peer_listen),
            ("node.admin_listen", self.node.admin_listen),
        ];
        // The check of the `thrift` section reports addresses that cannot be parsed.
        let thrift = self.thrift.listening().unwrap_or_default();
        listeners.extend(thrift.into_iter().map(|(address, _)| ("thrift.listen or thrift.ports", address)));
        listeners.extend(self.kafka.ports().into_iter().map(|port| (port.key, port.address)));
        for (index, (key, address)) in listeners.iter().enumerate() {
            let taken = listeners[..index].iter().find(|(_, other)| overlap(*address, *other));
            if let Some((other, _)) = taken {
                return invalid(key, format!("{address} is already used by {other}; give each listener its own port"));
            }
        }
        Ok(())
    }

    fn check_bootstrap(&self) -> Result<(), ConfigError> {
        let raft = &self.raft;
        if !raft.shards.is_power_of_two() || raft.shards > SHARDS_MAX {
            let near = raft.shards.clamp(1, SHARDS_MAX).next_power_of_two();
            let rule = format!("must be a power of two from 1 to {SHARDS_MAX}, for example {near}");
            return invalid("raft.shards", format!("is {}, but {rule}", raft.shards));
        }
        if !matches!(raft.replication, 1 | 3 | 5 | 7) {
            return invalid("raft.replication", format!("is {}, but must be 1, 3, 5 or 7", raft.replication));
        }
        Ok(())
    }

    fn check_services(&self) -> Result<(), ConfigError> {
        let mut seen = BTreeSet::new();
        for (number, service) in self.services.iter().enumerate() {
            let key = format!("services[{number}]");
            let put = service.registration().or_else(|reason| invalid(&key, reason))?;
            if !seen.insert((put.namespace, put.service, service.address.clone())) {
                return invalid(&key, format!("{} at {} is listed twice", service.name, service.address));
            }
        }
        Ok(())
    }

    fn check_storage(&self) -> Result<(), ConfigError> {
        let storage = &self.storage;
        let size = 64 << 10..=1u64 << 40;
        for (key, value) in [
            ("storage.journal_slot_bytes", storage.journal_slot_bytes),
            ("storage.checkpoint_bytes", storage.checkpoint_bytes),
            ("storage.segment_bytes", storage.segment_bytes),
        ] {
            if !size.contains(&value.as_u64()) {
                return invalid(key, format!("is {value}, but must be 64 KiB to 1 TiB"));
            }
        }
        if !(16..=1_000_000).contains(&storage.files_open_max) {
            let value = storage.files_open_max;
            return invalid("storage.files_open_max", format!("is {value}, but must be 16 to 1,000,000"));
        }
        if !(1..=65_536).contains(&storage.journal_slots) {
            return invalid("storage.journal_slots", format!("is {}, but must be 1 to 65,536", storage.journal_slots));
        }
        for (key, value) in [
            ("storage.checkpoint_interval", storage.checkpoint_interval),
            ("storage.hang_after", storage.hang_after),
            ("storage.scrub_interval", storage.scrub_interval),
        ] {
            if value.is_zero() {
                return invalid(key, "must be greater than 0");
            }
        }
        Ok(())
    }
}

fn invalid<T>(key: &str, reason: impl Into<String>) -> Result<T, ConfigError> {
    Err(ConfigError { origin: String::new(), key: key.into(), reason: reason.into() })
}

/// Two listeners collide if they have the same port, and the same IP address or a wildcard address.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let same_ip = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() != 0 && a.port() == b.port() && same_ip
}

fn check_address(key: &str, address: &str) -> Result<(), ConfigError> {
    match names::host_and_port(address) {
        Some(_) => Ok(()),
        None => invalid(key, format!("`{address}` is not host:port, for example 10.0.0.1:7401 or [fd00::1]:7401")),
    }
}

/// All keys with their defaults as TOML text.
pub fn defaults() -> BTreeMap<String, String> {
    let defaults = toml::Value::try_from(Config::default()).expect("every section serializes to TOML");
    let mut keys = BTreeMap::new();
    collect("", &defaults, &mut keys);
    keys
}

/// All keys, as `link.mtu`, sorted.
pub fn keys() -> Vec<String> {
    defaults().into_keys().collect()
}

/// The default of a key as TOML text.
pub fn default_of(key: &str) -> Option<String> {
    defaults().remove(key)
}

/// The leaves of a TOML table.
pub(crate) fn collect(prefix: &str, value: &toml::Value, keys: &mut BTreeMap<String, String>) {
    match value {
        toml::Value::Table(table) => {
            for (name, value) in table {
                let key = if prefix.is_empty() { name.clone() } else { format!("{prefix}.{name}") };
                collect(&key, value, keys);
            }
        }
        leaf => drop(keys.insert(prefix.to_owned(), leaf.to_string())),
    }
}

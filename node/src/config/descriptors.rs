//! Divides the process's file descriptors. The node's own needs come first, and clients get the rest.

use super::{Config, ConfigError};
use weft_listener::REJECTIONS_MAX;

/// A node refuses to start with a lower open file limit.
const LIMIT_MIN: u64 = 256;

/// The number of file descriptors allotted to each use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DescriptorShares {
    /// The total: `ulimit -n`.
    pub limit: u64,
    /// Client connections.
    pub api: u32,
    /// Connections to instances.
    pub calls: u32,
    /// Thrift client connections, per port.
    pub thrift: u32,
    /// Kafka client connections, per port.
    pub kafka: u32,
    /// Admin connections.
    pub admin: u32,
    /// Segment files kept open.
    pub files: u32,
}

impl DescriptorShares {
    /// Divides `limit` descriptors. No share exceeds its configured maximum.
    ///
    /// # Errors
    /// Fails if there are too few to run a node.
    pub fn of(config: &Config, limit: u64) -> Result<DescriptorShares, ConfigError> {
        if limit < LIMIT_MIN {
            let reason = format!("the open file limit is {limit}, but must be at least {LIMIT_MIN}; raise `ulimit -n`");
            return Err(ConfigError { origin: String::new(), key: String::new(), reason });
        }
        let at_most = |wanted: u32, part: u64| u32::try_from(part).map_or(wanted, |part| wanted.min(part));
        let reserved = at_most(config.node.descriptors_reserved, limit / 4);
        let files = at_most(config.storage.files_open_max, limit / 8);
        let admin = at_most(config.admin.connections_max, limit / 16);
        let taken = u64::from(reserved) + u64::from(files) + u64::from(admin) + u64::from(REJECTIONS_MAX);
        let left = limit - taken;
        let calls = at_most(config.calls.connections_total_max, left / 4);
        let left = left - u64::from(calls);
        // The Thrift and Kafka ports, if there are any, share half of the remainder.
        let thrift_ports = config.thrift.listening().map_or(0, |ports| ports.len() as u64);
        let kafka_ports = config.kafka.ports().len() as u64;
        let per_port = left / 2 / (thrift_ports + kafka_ports).max(1);
        let thrift = at_most(config.thrift.connections_max, per_port);
        let kafka = at_most(config.kafka.connections_max, per_port);
        let left = left - u64::from(thrift) * thrift_ports - u64::from(kafka) * kafka_ports;
        let api = at_most(config.api.connections_max, left);
        Ok(DescriptorShares { limit, api, calls, thrift, kafka, admin, files })
    }

    /// Describes the client and instance limits that were reduced; `None` if none was.
    pub fn describe_reductions(&self, config: &Config) -> Option<String> {
        let limit = self.limit;
        let parts = [
            ("api.connections_max", config.api.connections_max, "client", self.api),
            ("calls.connections_total_max", config.calls.connections_total_max, "instance", self.calls),
        ];
        let cut: Vec<String> = parts
            .iter()
            .filter(|(_, wanted, _, part)| part < wanted)
            .map(|(key, wanted, kind, part)| {
                format!("{key} is {wanted}, but `ulimit -n` is {limit}, which allows only {part} {kind} connections")
            })
            .collect();
        (!cut.is_empty()).then(|| cut.join("; "))
    }

    /// Applies the shares to the connection and open-file limits in `config`.
    pub fn apply_to(&self, config: &mut Config) {
        config.api.connections_max = self.api;
        config.calls.connections_total_max = self.calls;
        config.thrift.connections_max = self.thrift;
        config.kafka.connections_max = self.kafka;
        config.admin.connections_max = self.admin;
        config.storage.files_open_max = self.files;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_high_limit_changes_nothing() {
        let mut config = Config::default();
        let shares = DescriptorShares::of(&config, 1 << 20).expect("plenty");
        assert_eq!((shares.api, shares.calls, shares.admin, shares.files), (10_000, 4_096, 64, 256));
        assert_eq!(shares.describe_reductions(&config), None);
        shares.apply_to(&mut config);
        assert_eq!(config.api.connections_max, 10_000);
    }

    #[test]
    fn low_limit_reduces_client_shares_first() {
        let mut config = Config::default();
        let shares = DescriptorShares::of(&config, 1024).expect("enough");
        assert_eq!((shares.api, shares.calls, shares.admin, shares.files), (384, 128, 64, 128));
        let cut = shares.describe_reductions(&config).expect("less than wanted");
        assert!(cut.contains("only 384 client connections") && cut.contains("only 128 instance connections"), "{cut}");
        shares.apply_to(&mut config);
        assert_eq!((config.api.connections_max, config.calls.connections_total_max), (384, 128));
        assert_eq!(config.storage.files_open_max, 128);
    }

    #[test]
    fn thrift_and_kafka_ports_share_half_of_the_clients_descriptors() {
        let mut config = Config::default();
        config.thrift.listen = "127.0.0.1:7402".into();
        config.kafka.listen = "127.0.0.1:9092".into();
        DescriptorShares::of(&config, 1024).expect("enough").apply_to(&mut config);
        let limits = [config.api.connections_max, config.thrift.connections_max, config.kafka.connections_max];
        assert_eq!(limits, [192, 96, 96]);
    }

    #[test]
    fn shares_fit_within_limit_and_too_low_limit_is_rejected() {
        let mut config = Config::default();
        config.node.descriptors_reserved = u32::MAX;
        config.storage.files_open_max = u32::MAX;
        config.admin.connections_max = u32::MAX;
        for limit in LIMIT_MIN..5_000 {
            let shares = DescriptorShares::of(&config, limit).expect("enough");
            let others = shares.api + shares.calls + shares.admin + shares.files + REJECTIONS_MAX;
            assert!(
                shares.api > 0 && shares.calls > 0 && u64::from(others) <= limit - limit / 4,
                "{limit}: {shares:?}"
            );
        }
        let error = DescriptorShares::of(&config, 255).expect_err("too few");
        assert!(error.reason.contains("ulimit -n"), "{error}");
    }
}

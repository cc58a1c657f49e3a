//! The `[kafka]` table of the configuration.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use weft_cluster_base::retention::{AGE_MS_MAX, AGE_MS_MIN};
use weft_cluster_registry::registry::limits::{NAMESPACE_DEFAULT, PARTITIONS_MAX};
use weft_cluster_registry::registry::names;
use weft_host::{ConnectionLimits, ConnectionSettings, InvalidSetting};
use weft_tls::ServerTlsConfig;

/// Settings of the Kafka listener.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KafkaConfig {
    /// Address of the Kafka listener, such as `0.0.0.0:9092`. If empty, the listener is disabled.
    pub listen: String,
    /// The `host:port` at which clients reach this node. If empty, the node's advertised host and the listener's port.
    pub advertise: String,
    /// The `host:port` of a load balancer in front of the nodes. If set, clients see one broker at this address.
    pub load_balancer: String,
    /// Address of a second listener. If set, `load_balancer` applies only to the clients of this listener.
    pub load_balancer_listen: String,
    /// The namespace of clients that do not select one during SASL authentication.
    pub namespace: String,
    /// Whether a Metadata request may create the topics that it names.
    pub auto_create_topics: bool,
    /// Number of partitions of a topic that is created without one. 0 selects the cluster's default.
    pub default_partitions: u32,
    /// Retention of a topic that is created without `retention.ms`. 0 keeps all records.
    #[serde(with = "humantime_serde")]
    pub default_retention: Duration,
    /// Maximum size of a request.
    pub request_bytes_max: ByteSize,
    /// Maximum size of the records in a Fetch response. The first batch is sent even if it is larger.
    pub fetch_bytes_max: ByteSize,
    /// The longest `transaction.timeout.ms` that a producer may set. An abandoned transaction blocks readers until its timeout.
    #[serde(with = "humantime_serde")]
    pub transaction_timeout_max: Duration,
    /// TLS on the Kafka ports.
    pub tls: ServerTlsConfig,
    /// TLS on `load_balancer_listen`. If it has a certificate, it replaces `tls` on that port.
    pub load_balancer_tls: ServerTlsConfig,
    /// Maximum number of connections per port. Further connections wait.
    pub connections_max: u32,
    /// Maximum number of connections that have not completed required TLS or SASL. A new one displaces the oldest.
    pub handshakes_max: u32,
    /// Time that a new connection has to complete TLS and SASL.
    #[serde(with = "humantime_serde")]
    pub handshake_timeout: Duration,
    /// A connection without a request for this long is closed.
    #[serde(with = "humantime_serde")]
    pub idle_timeout: Duration,
    /// A connection that is silent for this long is probed with TCP keepalive.
    #[serde(with = "humantime_serde")]
    pub keepalive_interval: Duration,
    /// A connection is closed if TCP keepalive probes get no response within this time.
    #[serde(with = "humantime_serde")]
    pub keepalive_timeout: Duration,
    /// A connection is closed if a request takes longer than this to arrive after its first byte.
    #[serde(with = "humantime_serde")]
    pub read_timeout: Duration,
    /// A connection is closed if the client reads none of a response for this long.
    #[serde(with = "humantime_serde")]
    pub write_timeout: Duration,
}

/// A port for Kafka clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KafkaPort {
    /// The configuration key that sets the address.
    pub key: &'static str,
    pub address: SocketAddr,
    /// Whether the port's clients are given `kafka.load_balancer` instead of the nodes' addresses.
    pub is_load_balanced: bool,
    /// Whether the port uses `kafka.load_balancer_tls` instead of `kafka.tls`.
    pub has_own_tls: bool,
}

impl Default for KafkaConfig {
    fn default() -> Self {
        KafkaConfig {
            listen: String::new(),
            advertise: String::new(),
            load_balancer: String::new(),
            load_balancer_listen: String::new(),
            namespace: NAMESPACE_DEFAULT.to_owned(),
            auto_create_topics: false,
            default_partitions: 0,
            default_retention: Duration::ZERO,
            request_bytes_max: ByteSize::mib(17),
            fetch_bytes_max: ByteSize::mib(16),
            // Flink's default timeout, which exceeds the 15 minutes that a Kafka broker allows.
            transaction_timeout_max: Duration::from_secs(3_600),
            tls: ServerTlsConfig::default(),
            load_balancer_tls: ServerTlsConfig::default(),
            connections_max: 10_000,
            handshakes_max: 1_000,
            handshake_timeout: Duration::from_secs(10),
            // Longer than the 9 minutes after which the Java client closes an idle connection itself.
            idle_timeout: Duration::from_secs(10 * 60),
            keepalive_interval: Duration::from_secs(60),
            keepalive_timeout: Duration::from_secs(30),
            read_timeout: Duration::from_secs(60),
            write_timeout: Duration::from_secs(30),
        }
    }
}

impl KafkaConfig {
    /// Returns the enabled ports, `kafka.listen` first. Omits invalid addresses, which [`KafkaConfig::check`] reports.
    pub fn ports(&self) -> Vec<KafkaPort> {
        let has_one_port = self.load_balancer_listen.is_empty();
        let ports = [
            ("kafka.listen", &self.listen, has_one_port && !self.load_balancer.is_empty(), false),
            ("kafka.load_balancer_listen", &self.load_balancer_listen, true, self.load_balancer_tls.is_enabled()),
        ];
        let parse = |(key, address, is_load_balanced, has_own_tls): (&'static str, &String, bool, bool)| {
            Some(KafkaPort { key, address: address.parse().ok()?, is_load_balanced, has_own_tls })
        };
        ports.into_iter().filter_map(parse).collect()
    }

    /// Returns `None` if new topics keep all records.
    pub(crate) fn default_retention_ms(&self) -> Option<u64> {
        (!self.default_retention.is_zero())
            .then(|| u64::try_from(self.default_retention.as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn connection_settings(&self) -> ConnectionSettings {
        ConnectionSettings {
            limits: ConnectionLimits { connections_max: self.connections_max, handshakes_max: self.handshakes_max },
            handshake_timeout: self.handshake_timeout,
            idle_timeout: self.idle_timeout,
            keepalive_interval: self.keepalive_interval,
            keepalive_timeout: self.keepalive_timeout,
            write_timeout: self.write_timeout,
        }
    }

    /// Checks that all values are in range.
    ///
    /// # Errors
    /// Returns the first invalid key and its valid values.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        self.check_addresses()?;
        self.tls.check("kafka.tls")?;
        self.load_balancer_tls.check("kafka.load_balancer_tls")?;
        if self.load_balancer_tls.is_enabled() && self.load_balancer_listen.is_empty() {
            let problem = "is set, but kafka.load_balancer_listen is not: set it, or use kafka.tls";
            return Err(InvalidSetting::new("kafka.load_balancer_tls.cert", problem));
        }
        names::check("namespace", &self.namespace)
            .map_err(|reason| InvalidSetting::with_colon("kafka.namespace", reason))?;
        if self.default_partitions > PARTITIONS_MAX {
            let value = self.default_partitions;
            return Err(InvalidSetting::new(
                "kafka.default_partitions",
                format!("is {value}, but must be 0 to {PARTITIONS_MAX}"),
            ));
        }
        if let Some(ms) = self.default_retention_ms().filter(|ms| !(AGE_MS_MIN..=AGE_MS_MAX).contains(ms)) {
            let problem = format!("is {ms} ms, but must be 0s, or 1s to {} days", AGE_MS_MAX / 86_400_000);
            return Err(InvalidSetting::new("kafka.default_retention", problem));
        }
        for (key, value) in [("request_bytes_max", self.request_bytes_max), ("fetch_bytes_max", self.fetch_bytes_max)] {
            if !(ByteSize::kib(64)..=ByteSize::gib(1)).contains(&value) {
                return Err(InvalidSetting::new(
                    format!("kafka.{key}"),
                    format!("is {value}, but must be 64 KiB to 1 GiB"),
                ));
            }
        }
        let other_timeouts = [("read_timeout", self.read_timeout)];
        self.connection_settings().check("kafka", &other_timeouts, true)
    }

    fn check_addresses(&self) -> Result<(), InvalidSetting> {
        for (key, address) in [("listen", &self.listen), ("load_balancer_listen", &self.load_balancer_listen)] {
            if !address.is_empty() && address.parse::<SocketAddr>().is_err() {
                return Err(InvalidSetting::new(
                    format!("kafka.{key}"),
                    format!("is `{address}`, but must be an IP address and a port, for example 0.0.0.0:9092"),
                ));
            }
        }
        for (key, address) in [("advertise", &self.advertise), ("load_balancer", &self.load_balancer)] {
            if !address.is_empty() && !is_connectable(address) {
                return Err(InvalidSetting::new(
                    format!("kafka.{key}"),
                    format!(
                        "is `{address}`, but must be a host and a port that clients can connect to, for example \
                     kafka.example.com:9092"
                    ),
                ));
            }
        }
        if !self.load_balancer_listen.is_empty() {
            for (key, value) in [("listen", &self.listen), ("load_balancer", &self.load_balancer)] {
                if value.is_empty() {
                    return Err(InvalidSetting::new(
                        "kafka.load_balancer_listen",
                        format!("is set, but kafka.{key} is not: set both"),
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Returns whether `address` is a `host:port` whose host is not a wildcard address.
fn is_connectable(address: &str) -> bool {
    let is_wildcard = |host: &str| host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    address.len() <= 255 && names::host_and_port(address).is_some_and(|(host, _)| !is_wildcard(host))
}

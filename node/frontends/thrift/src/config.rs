//! The `[thrift]` table of the configuration.

use std::net::SocketAddr;
use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use weft_cluster_registry::registry::names;
use weft_host::{ConnectionLimits, ConnectionSettings, InvalidSetting};
use weft_tls::ServerTlsConfig;

/// Settings of the Thrift listeners.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ThriftConfig {
    /// Address of the Thrift listener, such as `0.0.0.0:7402`. If empty, the listener is disabled.
    pub listen: String,
    /// Service for calls that do not name one. If empty, they go to Weft's own API.
    pub service: String,
    /// TLS on all Thrift ports.
    pub tls: ServerTlsConfig,
    /// Additional listeners, each dedicated to one service.
    pub ports: Vec<ThriftPort>,
    /// Maximum number of connections per port. Further connections wait.
    pub connections_max: u32,
    /// Maximum number of connections that have not completed a required TLS handshake. A new one displaces the oldest.
    pub handshakes_max: u32,
    /// Memory limit for connections and their calls.
    pub memory_max: ByteSize,
    /// Maximum size of a request or response.
    pub message_bytes_max: ByteSize,
    /// Timeout of a call if the client sets no deadline and the service has no timeout.
    #[serde(with = "humantime_serde")]
    pub call_timeout: Duration,
    /// Time that a new connection has to complete the TLS handshake.
    #[serde(with = "humantime_serde")]
    pub handshake_timeout: Duration,
    /// A connection without a call for this long is closed.
    #[serde(with = "humantime_serde")]
    pub idle_timeout: Duration,
    /// A connection that is silent for this long is probed with TCP keepalive.
    #[serde(with = "humantime_serde")]
    pub keepalive_interval: Duration,
    /// A connection is closed if TCP keepalive probes get no response within this time.
    #[serde(with = "humantime_serde")]
    pub keepalive_timeout: Duration,
    /// A connection is closed if the client pauses for this long in the middle of a message.
    #[serde(with = "humantime_serde")]
    pub read_timeout: Duration,
    /// A connection is closed if the client reads none of its response for this long.
    #[serde(with = "humantime_serde")]
    pub write_timeout: Duration,
}

/// A port dedicated to one service, so that clients need not name it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ThriftPort {
    /// The listen address, such as `0.0.0.0:9090`.
    pub listen: String,
    /// The service, by its name in the IDL.
    pub service: String,
}

impl Default for ThriftConfig {
    fn default() -> Self {
        ThriftConfig {
            listen: String::new(),
            service: String::new(),
            tls: ServerTlsConfig::default(),
            ports: Vec::new(),
            connections_max: 10_000,
            handshakes_max: 1_000,
            memory_max: ByteSize::gib(1),
            message_bytes_max: ByteSize::mib(17),
            call_timeout: Duration::from_secs(60),
            handshake_timeout: Duration::from_secs(5),
            idle_timeout: Duration::from_secs(60 * 60),
            keepalive_interval: Duration::from_secs(60),
            keepalive_timeout: Duration::from_secs(30),
            read_timeout: Duration::from_secs(30),
            write_timeout: Duration::from_secs(30),
        }
    }
}

impl ThriftConfig {
    /// Returns each listen address with its default service.
    ///
    /// # Errors
    /// Returns the key with an invalid address.
    pub fn listening(&self) -> Result<Vec<(SocketAddr, String)>, InvalidSetting> {
        let first = (!self.listen.is_empty()).then_some(("thrift.listen".to_owned(), &self.listen, &self.service));
        let ports = self.ports.iter().enumerate();
        let ports = ports.map(|(at, port)| (format!("thrift.ports[{at}].listen"), &port.listen, &port.service));
        let address = |(key, listen, service): (String, &String, &String)| match listen.parse() {
            Ok(address) => Ok((address, service.clone())),
            Err(_) => Err(InvalidSetting::new(
                key,
                format!("is `{listen}`, but must be an address and a port, for example 0.0.0.0:7402"),
            )),
        };
        first.into_iter().chain(ports).map(address).collect()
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
        self.listening()?;
        self.tls.check("thrift.tls")?;
        if !self.service.is_empty() {
            names::check_service("thrift.service", &self.service)
                .map_err(|reason| InvalidSetting::verbatim("thrift.service", reason))?;
        }
        for port in &self.ports {
            names::check_service("thrift.ports service", &port.service)
                .map_err(|reason| InvalidSetting::verbatim("thrift.ports", reason))?;
        }
        for (key, value, least) in
            [("memory_max", self.memory_max, 4 << 20), ("message_bytes_max", self.message_bytes_max, 64 << 10)]
        {
            if !(least..=1 << 40).contains(&value.as_u64()) {
                return Err(InvalidSetting::new(
                    format!("thrift.{key}"),
                    format!("is {value}, but must be {} to 1 TiB", ByteSize(least)),
                ));
            }
        }
        if self.message_bytes_max > ByteSize::gib(1) {
            return Err(InvalidSetting::new(
                "thrift.message_bytes_max",
                format!("is {}, but must be at most 1 GiB", self.message_bytes_max),
            ));
        }
        let other_timeouts = [("call_timeout", self.call_timeout), ("read_timeout", self.read_timeout)];
        self.connection_settings().check("thrift", &other_timeouts, true)
    }
}

//! The `[thrift]` table of the configuration.

use std::net::SocketAddr;
use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use weft_cluster::registry::names;
use weft_tls::ServerTlsConfig;

/// The door for Thrift clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ThriftConfig {
    /// Where Thrift clients connect, whatever they speak, like 0.0.0.0:7402; empty: nowhere.
    pub listen: String,
    /// The service of calls that name none; empty: Weft's own API.
    pub service: String,
    /// TLS of all these ports.
    pub tls: ServerTlsConfig,
    /// Ports for one service each.
    pub ports: Vec<ThriftPort>,
    /// Connections open at once on each of these ports; one more waits.
    pub connections_max: u32,
    /// Of these, clients that have not made their TLS handshake where all have to; when one more comes, the oldest goes.
    pub handshakes_max: u32,
    /// Bytes that connections and their calls may hold.
    pub memory_max: ByteSize,
    /// The largest message of a client, and the largest answer.
    pub message_bytes_max: ByteSize,
    /// How long a call may take whose client names no deadline, and whose service has no timeout.
    #[serde(with = "humantime_serde")]
    pub call_timeout: Duration,
    /// A client that has not made its TLS handshake after this is cut off.
    #[serde(with = "humantime_serde")]
    pub handshake_timeout: Duration,
    /// A connection without a call for this long is closed.
    #[serde(with = "humantime_serde")]
    pub idle_timeout: Duration,
    /// A client that has said nothing for this long is asked by TCP whether it is there.
    #[serde(with = "humantime_serde")]
    pub keepalive_interval: Duration,
    /// And cut off when it does not answer within this.
    #[serde(with = "humantime_serde")]
    pub keepalive_timeout: Duration,
    /// A client that stops within a message for this long is cut off.
    #[serde(with = "humantime_serde")]
    pub read_timeout: Duration,
    /// A client that takes nothing of its answer for this long is cut off.
    #[serde(with = "humantime_serde")]
    pub write_timeout: Duration,
}

/// A port for one service: its clients need not name it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ThriftPort {
    /// Where its clients connect, like 0.0.0.0:9090.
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
    /// Each address to listen on, with the service of calls that name none.
    ///
    /// # Errors
    /// One sentence that names the key and what would be right.
    pub fn listening(&self) -> Result<Vec<(SocketAddr, String)>, String> {
        let first = (!self.listen.is_empty()).then_some(("thrift.listen".to_owned(), &self.listen, &self.service));
        let ports = self.ports.iter().enumerate();
        let ports = ports.map(|(at, port)| (format!("thrift.ports[{at}].listen"), &port.listen, &port.service));
        let address = |(key, listen, service): (String, &String, &String)| match listen.parse() {
            Ok(address) => Ok((address, service.clone())),
            Err(_) => Err(format!("{key} is `{listen}`, but must be an address and a port, for example 0.0.0.0:7402")),
        };
        first.into_iter().chain(ports).map(address).collect()
    }

    /// Checks the ranges.
    ///
    /// # Errors
    /// One sentence that names the key and what would be right.
    pub fn check(&self) -> Result<(), String> {
        self.listening()?;
        self.tls.check("thrift.tls")?;
        if !self.service.is_empty() {
            names::check_service("thrift.service", &self.service)?;
        }
        for port in &self.ports {
            names::check_service("thrift.ports service", &port.service)?;
        }
        for (key, value) in [("connections_max", self.connections_max), ("handshakes_max", self.handshakes_max)] {
            if !(1..=1_000_000).contains(&value) {
                return Err(format!("thrift.{key} is {value}, but must be 1 to 1,000,000"));
            }
        }
        for (key, value, least) in
            [("memory_max", self.memory_max, 4 << 20), ("message_bytes_max", self.message_bytes_max, 64 << 10)]
        {
            if !(least..=1 << 40).contains(&value.as_u64()) {
                return Err(format!("thrift.{key} is {value}, but must be {} to 1 TiB", ByteSize(least)));
            }
        }
        if self.message_bytes_max > ByteSize::gib(1) {
            return Err(format!("thrift.message_bytes_max is {}, but must be at most 1 GiB", self.message_bytes_max));
        }
        for (key, value) in [
            ("call_timeout", self.call_timeout),
            ("handshake_timeout", self.handshake_timeout),
            ("idle_timeout", self.idle_timeout),
            ("keepalive_interval", self.keepalive_interval),
            ("keepalive_timeout", self.keepalive_timeout),
            ("read_timeout", self.read_timeout),
            ("write_timeout", self.write_timeout),
        ] {
            if !(Duration::from_millis(10)..=Duration::from_secs(7 * 24 * 3_600)).contains(&value) {
                return Err(format!("thrift.{key} is {value:?}, but must be 10 ms to 7 days, for example 10s"));
            }
        }
        Ok(())
    }
}

//! One connection to a broker, with one request in flight.

use std::fmt::Display;
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use weft_kafka_wire::messages::api_versions::{ApiVersion, ApiVersionsRequest};
use weft_kafka_wire::{ApiKey, Request, decode_response, encode_request};
use weft_sdk::{Connector, Io, Tls};

use crate::error::{SourceError, check};
use crate::login::SaslLogin;

const CLIENT_ID: &str = "weft-mirror";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest silence during a request. A large response on a slow link can take longer in total.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Kafka's default limit of a request, and so of a record batch.
const RESPONSE_BYTES_MAX: usize = 100 << 20;
/// Below the idle timeouts of brokers and of common load balancers.
const REUSE_MAX: Duration = Duration::from_secs(180);

/// How to reach a Kafka cluster.
#[derive(Clone)]
pub struct KafkaAccess {
    /// The `host:port` of one or more brokers.
    pub bootstrap: Vec<String>,
    /// Opens byte streams, usually [`Connector::tcp`].
    pub connector: Connector,
    /// Enables TLS. Each broker's certificate must match its advertised host.
    pub tls: Option<Tls>,
    /// Enables SASL.
    pub login: Option<SaslLogin>,
}

/// Must be dropped after an error, or after a cancelled call.
pub(crate) struct BrokerConnection {
    address: String,
    io: Box<dyn Io>,
    versions: Vec<ApiVersion>,
    correlation_id: i32,
    opened: Instant,
    reusable_for: Duration,
}

impl BrokerConnection {
    pub(crate) async fn open(access: &KafkaAccess, address: &str) -> Result<BrokerConnection, SourceError> {
        let opened = Instant::now();
        let io = within(CONNECT_TIMEOUT, dial(access, address)).await.map_err(|error| failed(address, error))?;
        let mut connection = BrokerConnection {
            address: address.to_owned(),
            io,
            versions: Vec::new(),
            correlation_id: 0,
            opened,
            reusable_for: REUSE_MAX,
        };

        let supported = connection.call_as(0, &ApiVersionsRequest::default()).await?;
        check(supported.error_code, "its API versions")?;
        connection.versions = supported.api_keys;
        Ok(connection)
    }

    /// Ends the reuse well before the SASL session expires. A new connection replaces re-authentication (KIP-368).
    pub(crate) fn limit_reuse(&mut self, session_lifetime: Duration) {
        self.reusable_for = REUSE_MAX.min(session_lifetime / 2);
    }

    pub(crate) fn is_reusable(&self) -> bool {
        self.opened.elapsed() < self.reusable_for
    }

    /// Returns the highest of `usable` that the broker supports.
    pub(crate) fn version(&self, api: ApiKey, usable: RangeInclusive<i16>) -> Result<i16, SourceError> {
        let supported = self.versions.iter().find(|it| it.api_key == api.code());
        let is_supported =
            |version: &i16| supported.is_some_and(|it| (it.min_version..=it.max_version).contains(version));
        usable.rev().find(is_supported).ok_or_else(|| {
            let address = &self.address;
            SourceError::Blocked(format!(
                "Kafka broker {address} has no usable version of {}; a mirror needs Kafka 2.4 or later",
                api.name()
            ))
        })
    }

    pub(crate) async fn call<R: Request>(
        &mut self,
        usable: RangeInclusive<i16>,
        request: &R,
    ) -> Result<R::Response, SourceError> {
        let version = self.version(R::KEY, usable)?;
        self.call_as(version, request).await
    }

    async fn call_as<R: Request>(&mut self, version: i16, request: &R) -> Result<R::Response, SourceError> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let request = encode_request(self.correlation_id, CLIENT_ID, version, request).into_bytes();
        let frame = match self.exchange(&request).await {
            Ok(frame) => frame,
            // A broker closes the connection at the first request without TLS, and at the second without SASL.
            Err(error) if self.correlation_id <= 2 => {
                return Err(failed(
                    &self.address,
                    format!("{error}; check whether it needs --from-tls or --from-sasl"),
                ));
            }
            Err(error) => return Err(failed(&self.address, error)),
        };

        match decode_response(frame, version) {
            Ok((id, response)) if id == self.correlation_id => Ok(response),
            Ok(_) => Err(failed(&self.address, "the response belongs to another request")),
            Err(error) => Err(failed(&self.address, format!("invalid {} response: {error}", R::KEY.name()))),
        }
    }

    async fn exchange(&mut self, request: &[u8]) -> io::Result<Bytes> {
        within(SILENCE_TIMEOUT, self.io.write_all(request)).await?;
        within(SILENCE_TIMEOUT, self.io.flush()).await?;

        let size = within(SILENCE_TIMEOUT, self.io.read_u32()).await? as usize;
        if size > RESPONSE_BYTES_MAX {
            return Err(io::Error::other("the response is in another protocol, or exceeds 100 MiB"));
        }
        let mut frame = Vec::with_capacity(size).limit(size);
        while frame.has_remaining_mut() {
            if within(SILENCE_TIMEOUT, self.io.read_buf(&mut frame)).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(frame.into_inner().into())
    }
}

async fn dial(access: &KafkaAccess, address: &str) -> io::Result<Box<dyn Io>> {
    let io = access.connector.open(address).await?;
    let Some(tls) = &access.tls else { return Ok(io) };

    // The files are read for each connection, so that certificates can be rotated.
    let config = tls.config(&[]).map_err(io::Error::other)?;
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    match TlsConnector::from(config).connect(name, io).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(io::Error::other(format!("TLS failed: {error}; check the port and --from-tls-ca"))),
    }
}

async fn within<T>(limit: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, step).await.map_err(|_| io::ErrorKind::TimedOut)?
}

fn failed(address: &str, cause: impl Display) -> SourceError {
    SourceError::Unavailable(format!("Kafka broker {address}: {cause}"))
}

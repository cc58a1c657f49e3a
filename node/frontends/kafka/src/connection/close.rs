//! The reasons for which a connection closes.

use std::io;

use weft_kafka_wire::{ApiKey, DecodeError, ErrorCode};

/// The reason why a connection closes. The protocol has no way to send it to the client, so it is logged.
#[derive(Debug, thiserror::Error)]
pub(super) enum CloseReason {
    #[error("the client disconnected")]
    Disconnected,
    #[error("the node is shutting down")]
    Shutdown,
    #[error("the node has not caught up with its cluster yet")]
    NotReady,
    #[error("the node cannot reach a majority of its cluster")]
    Isolated,
    #[error("another cluster has taken over from this one")]
    Redirected,
    #[error("the client sent no request for kafka.idle_timeout")]
    Idle,
    #[error("the client added a group to its transaction, but sent no offsets")]
    OffsetsOverdue,
    #[error("the client did not complete TLS and SASL in time (kafka.handshake_timeout, kafka.handshakes_max)")]
    HandshakeTimeout,
    #[error("a request did not arrive within kafka.read_timeout")]
    ReadTimeout,
    #[error("the client read none of a response for kafka.write_timeout")]
    WriteTimeout,
    #[error("there is no memory for the connection or its request (api.memory_max)")]
    Memory,
    #[error("the client stalled within a request or a response while memory was short (api.memory_max)")]
    Evicted,
    #[error("the TLS handshake failed: {0}")]
    TlsFailed(io::Error),
    #[error("this port requires TLS: set the client's security.protocol to SSL or SASL_SSL")]
    TlsRequired,
    #[error(
        "the client started a TLS handshake, but this port has no TLS: set kafka.tls or the client's security.protocol"
    )]
    TlsDisabled,
    #[error("a request declares {size} bytes, but the limit is {size_max} ({limit})")]
    RequestSize { size: i32, size_max: u64, limit: &'static str },
    #[error("a request is malformed: {0}")]
    Malformed(#[from] DecodeError),
    #[error("version {version} of API {api_key} is not supported: enable the client's API version negotiation")]
    UnsupportedApi { api_key: i16, version: i16 },
    #[error("{} requires authentication: configure SASL with a token as the password, or a client certificate", .0.name())]
    Unauthenticated(ApiKey),
    #[error("authentication failed: {0}")]
    AuthenticationFailed(String),
    #[error("{0}")]
    TokenUnverifiable(String),
    #[error("the client's access has ended: {0}")]
    AccessEnded(String),
    #[error("a Produce request with acks=0 failed with {0}")]
    ProduceFailed(ErrorCode),
}

impl CloseReason {
    /// Returns the metric label, or `None` if the connection ended normally.
    pub(super) fn label(&self) -> Option<&'static str> {
        Some(match self {
            CloseReason::Disconnected | CloseReason::Shutdown => return None,
            CloseReason::NotReady
            | CloseReason::Isolated
            | CloseReason::Redirected
            | CloseReason::TokenUnverifiable(_) => "not_ready",
            CloseReason::Idle | CloseReason::OffsetsOverdue => "idle",
            CloseReason::HandshakeTimeout => "handshake_timeout",
            CloseReason::ReadTimeout => "read_timeout",
            CloseReason::WriteTimeout => "write_timeout",
            CloseReason::Memory => "memory",
            CloseReason::Evicted => "evicted",
            CloseReason::TlsFailed(_) | CloseReason::TlsRequired | CloseReason::TlsDisabled => "tls",
            CloseReason::RequestSize { .. } => "request_size",
            CloseReason::Malformed(_) => "malformed",
            CloseReason::UnsupportedApi { .. } => "unsupported_api",
            CloseReason::Unauthenticated(_) | CloseReason::AuthenticationFailed(_) => "authentication",
            CloseReason::AccessEnded(_) => "access_ended",
            CloseReason::ProduceFailed(_) => "produce_failed",
        })
    }
}

impl From<io::Error> for CloseReason {
    fn from(_: io::Error) -> CloseReason {
        CloseReason::Disconnected
    }
}

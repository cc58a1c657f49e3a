//! Opens an HTTP/2 connection to an instance and waits for a ping response, so that no call is sent to a server that accepts
//! connections but never responds.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use weft_host::{Connection, Io};
use weft_net::endpoint::{AppProtocol, InstanceEndpoint};
use weft_net::http2::{IoStats, MeteredIo, WriteBuffer};

use crate::PoolContext;
use crate::config::{CallsConfig, HEADER_BYTES_MOST};

/// The largest HTTP/2 frame accepted from an instance.
const FRAME_BYTES_MAX: u32 = 128 << 10;
/// The largest window (RFC 9113 §6.9.1).
const WINDOW_BYTES_MOST: u32 = u32::MAX >> 1;
/// The largest header block accepted from an instance, in its compressed form.
const BLOCK_BYTES_MAX: usize = 256 << 10;
const BLOCK_RULE: &str = "received more than 256 KiB of headers; see calls.header_bytes_max";
/// The header list size at which h2 truncates. It truncates trailers silently, so the truncated list must still exceed
/// `calls.header_bytes_max` and be rejected for that. This holds because one header is no longer than the whole block
/// after Huffman decoding (at least 5 bits per byte), or than h2's 4 KiB table.
const CUT_BYTES: u32 = 2 << 20;
const _: () = assert!(BLOCK_BYTES_MAX * 8 / 5 + HEADER_BYTES_MOST as usize + (8 << 10) < CUT_BYTES as usize);

/// An established connection.
pub(super) struct Opened {
    pub sender: SendRequest<Bytes>,
    /// The instance's address.
    pub remote: SocketAddr,
    pub connection: h2::client::Connection<MeteredIo, Bytes>,
    /// Counts written bytes, which show whether a call may have been sent.
    pub stats: Arc<IoStats>,
    /// The receive window of each stream in bytes.
    pub stream_window: u32,
    /// The connection's write buffer.
    pub outbox: WriteBuffer,
}

/// Opens a connection within `calls.connect_timeout`.
///
/// # Errors
/// A one-sentence reason.
pub(super) async fn open(endpoint: &InstanceEndpoint, shared: &PoolContext) -> Result<Opened, String> {
    let timeout = shared.config.connect_timeout;
    let deadline = tokio::time::Instant::now() + endpoint.setup_timeout(timeout);
    let Connection { mut io, remote } = shared.dialer.open_within(endpoint, AppProtocol::Http2, timeout).await?;
    if endpoint.is_agent() {
        let socket = weft_net::endpoint::socket(&mut io);
        weft_host::set_keepalive(&**socket, shared.config.keepalive_timeout / 2, shared.config.keepalive_timeout);
        weft_host::set_user_timeout(&**socket, Some(shared.config.keepalive_timeout));
    }
    match tokio::time::timeout_at(deadline, handshake(io, remote, &shared.config)).await {
        Ok(opened) => opened.map_err(|reason| format!("the HTTP/2 handshake failed: {reason}")),
        Err(_) => Err(format!("no HTTP/2 connection within {:?}", endpoint.setup_timeout(timeout))),
    }
}

/// Performs the handshake and waits for a ping response, which only an HTTP/2 server sends. The response follows the
/// instance's settings, so its stream limit is known afterwards.
async fn handshake(io: Box<dyn Io>, remote: SocketAddr, config: &CallsConfig) -> Result<Opened, String> {
    let io = MeteredIo::new(io).for_http2_server(BLOCK_BYTES_MAX, BLOCK_RULE);
    let stats = io.stats();
    let outbox = io.outbox();
    let stream_window = u32::try_from(config.stream_window.as_u64()).unwrap_or(WINDOW_BYTES_MOST);
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(stream_window)
        // Buffering is limited per stream, so the connection's window must never block a stream.
        .initial_connection_window_size(WINDOW_BYTES_MOST)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_header_list_size(CUT_BYTES)
        .max_concurrent_reset_streams(RESET_STREAMS_MAX)
        .reset_stream_duration(RESET_STREAM_LINGER)
        .enable_push(false);
    let describe = |error: h2::Error| error.to_string();
    let (sender, mut connection) = builder.handshake::<_, Bytes>(io).await.map_err(describe)?;
    let mut pings = connection.ping_pong().expect("it is taken once");
    {
        let mut running = std::pin::pin!(&mut connection);
        tokio::select! {
            biased;
            pong = pings.ping(h2::Ping::opaque()) => {
                pong.map_err(describe)?;
            }
            ended = &mut running => {
                ended.map_err(describe)?;
                return Err("it closed the connection".into());
            }
        }
    }
    Ok(Opened { sender, remote, connection, stats, stream_window, outbox })
}

/// Maximum number of reset streams per connection whose late frames are still tolerated.
const RESET_STREAMS_MAX: usize = 1_024;
/// How long late frames of a reset stream are tolerated.
const RESET_STREAM_LINGER: Duration = Duration::from_secs(5);

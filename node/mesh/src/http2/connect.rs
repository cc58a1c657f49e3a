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

use crate::config::HEADER_BYTES_MOST;
use crate::{CallsConfig, PoolContext};

/// The largest HTTP/2 frame taken from an instance.
const FRAME_BYTES_MAX: u32 = 128 << 10;
/// The largest window (RFC 9113 §6.9.1).
const WINDOW_BYTES_MOST: u32 = u32::MAX >> 1;
/// The largest header block taken from an instance, as it is sent.
const BLOCK_BYTES_MAX: usize = 256 << 10;
const BLOCK_RULE: &str = "received more than 256 KiB of headers; see calls.header_bytes_max";
/// Where h2 cuts headers: of trailers it then passes on what came before, without a sign. One header of a block is not
/// longer than Huffman's code makes of the whole block (5 bits of it are a byte), or than h2's table of 4 KiB. So what
/// h2 leaves of headers that it cuts is more than the limit, and is found to be too large.
const CUT_BYTES: u32 = 2 << 20;
const _: () = assert!(BLOCK_BYTES_MAX * 8 / 5 + HEADER_BYTES_MOST as usize + (8 << 10) < CUT_BYTES as usize);

/// A connection that is up.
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
/// One sentence: what did not work.
pub(super) async fn open(endpoint: &InstanceEndpoint, shared: &PoolContext) -> Result<Opened, String> {
    let timeout = shared.config.connect_timeout;
    let late = |_| Err(format!("no HTTP/2 connection within {timeout:?}"));
    tokio::time::timeout(timeout, open_now(endpoint, shared)).await.unwrap_or_else(late)
}

async fn open_now(endpoint: &InstanceEndpoint, shared: &PoolContext) -> Result<Opened, String> {
    let Connection { io, remote } = shared.dialer.open(endpoint, AppProtocol::Http2).await?;
    greet(io, remote, &shared.config).await.map_err(|reason| format!("the HTTP/2 handshake failed: {reason}"))
}

/// The handshake, and a ping that must be answered: only what speaks HTTP/2 does. Its answer comes after the
/// instance's settings, so its limit on streams is known from then on.
async fn greet(io: Box<dyn Io>, remote: SocketAddr, config: &CallsConfig) -> Result<Opened, String> {
    let io = MeteredIo::new(io).of_http2_server(BLOCK_BYTES_MAX, BLOCK_RULE);
    let stats = io.stats();
    let outbox = io.outbox();
    let stream_window = u32::try_from(config.stream_window.as_u64()).unwrap_or(WINDOW_BYTES_MOST);
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(stream_window)
        // What waits is bounded per stream: this window must never be what stops one.
        .initial_connection_window_size(WINDOW_BYTES_MOST)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_header_list_size(CUT_BYTES)
        .max_concurrent_reset_streams(RESET_STREAMS_MAX)
        .reset_stream_duration(RESET_STREAM_LINGER)
        .enable_push(false);
    let said = |error: h2::Error| error.to_string();
    let (sender, mut connection) = builder.handshake::<_, Bytes>(io).await.map_err(said)?;
    let mut pings = connection.ping_pong().expect("it is taken once");
    {
        let mut running = std::pin::pin!(&mut connection);
        tokio::select! {
            biased;
            pong = pings.ping(h2::Ping::opaque()) => {
                pong.map_err(said)?;
            }
            ended = &mut running => {
                ended.map_err(said)?;
                return Err("it closed the connection".into());
            }
        }
    }
    Ok(Opened { sender, remote, connection, stats, stream_window, outbox })
}

/// Cancelled calls whose last frames may still be under way, per connection.
const RESET_STREAMS_MAX: usize = 1_024;
/// How long they may be.
const RESET_STREAM_LINGER: Duration = Duration::from_secs(5);

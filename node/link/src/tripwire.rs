//! The liveness connection: one idle TCP connection beside each link. The kernel closes it the moment the process at its other end
//! dies, which QUIC does not show. It is not authenticated, so its closing only starts a probe of the link.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::sleep;
use weft_cluster_base::ids::NodeId;
use weft_common::Backoff;

use super::detour::{self, Detour};
use super::peers::Link;
use super::{Inner, tcp};
use weft_host::{Connection, Io, Listener};

/// "weft tripwire ", 16 hex digits of the node id, newline.
const LINE_BYTES: usize = 31;
const LINE_START: &str = "weft tripwire ";
/// Sent before closing the connection of a duplicate link. Earlier releases ignore it.
const RELEASE: u8 = b'.';
/// The maximum number of connections that have not yet identified their node.
const PENDING_MAX: usize = 64;
/// The backoff between connection attempts.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(250), Duration::from_secs(10)).with_jitter(0.0);
/// The pause after `accept` fails.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Maintains the liveness connection of a link that this node dialled.
pub(super) async fn maintain(inner: Arc<Inner>, link: Arc<Link>) {
    let mut failures = 0u32;
    let timeout = inner.config.handshake_timeout;
    loop {
        let attempt = tokio::time::timeout(timeout, inner.host.connect(link.peer.peer_address));
        let connected = tokio::select! {
            connected = attempt => connected.ok().and_then(Result::ok),
            _ = link.connection.closed() => return,
        };
        match connected {
            Some(mut connection) => {
                let line = format!("{LINE_START}{}\n", inner.me.id);
                if connection.io.write_all(line.as_bytes()).await.is_ok() {
                    failures = 0;
                    watch(&inner, &link, &mut connection.io).await;
                }
            }
            None => {
                tracing::debug!(peer = link.peer.name, address = %link.peer.peer_address, "cannot open the TCP liveness connection");
                failures = failures.saturating_add(1);
            }
        }
        tokio::select! {
            () = sleep(BACKOFF.pause(failures, 0.0)) => {}
            _ = link.connection.closed() => return,
        }
    }
}

/// Accepts the liveness connections of links that peers dialled, and passes other connections on to `tcp` and `detour`.
pub(super) async fn accept(inner: Arc<Inner>, mut listener: Box<dyn Listener>) {
    let permits = Arc::new(Semaphore::new(PENDING_MAX));
    loop {
        let connection = match listener.accept().await {
            Ok(connection) => connection,
            Err(error) => {
                tracing::warn!(%error, "cannot accept TCP liveness connections");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            inner.metrics.tripwires_refused.inc();
            continue;
        };
        let serving = inner.clone();
        inner.tasks.spawn("link tripwire", async move {
            let Connection { mut io, .. } = connection;
            let line = tokio::time::timeout(serving.config.handshake_timeout, read_line(&mut io)).await.ok().flatten();
            if line.and_then(|line| parse(&line, detour::LINE_START)) == Some(serving.me.id.0) {
                // The permit also bounds the handshakes in detours. The dialler logs a failure.
                return drop(detour::accept(&serving, Detour::on_tcp(io)).await);
            }
            drop(permit);
            if let Some(ticket) = line.and_then(|line| parse(&line, tcp::LINE_START)) {
                if !serving.tickets.redeem(ticket, io) {
                    serving.metrics.tripwires_refused.inc();
                }
                return;
            }
            let known = line.and_then(|line| parse(&line, LINE_START)).map(NodeId);
            let held = known.and_then(|node| serving.slot(node)).and_then(|slot| {
                let peer_permit = slot.tripwires.clone().try_acquire_owned().ok()?;
                Some((slot.current()?, peer_permit))
            });
            match held {
                Some((link, _peer_permit)) => watch(&serving, &link, &mut io).await,
                // A port scanner, or a peer whose link has just ended and that will reconnect with its next link.
                None => drop(serving.metrics.tripwires_refused.inc()),
            }
        });
    }
}

/// Returns when the connection or the link closes, and probes the link if the peer may have died.
async fn watch(inner: &Inner, link: &Link, io: &mut Box<dyn Io>) {
    let link_end = async {
        link.connection.closed().await;
        let current = inner.slot(link.peer.id).and_then(|slot| slot.current());
        if current.is_some_and(|other| !other.is_closed()) { LinkEnd::Duplicate } else { LinkEnd::Last }
    };
    if is_tripped(link_end, io).await {
        link.probe.notify_one();
    }
}

/// Whether the link that closed was the only one to its peer.
enum LinkEnd {
    Last,
    Duplicate,
}

/// Returns whether the peer closed the connection without releasing it.
///
/// The peer may be watching this connection for the link in use. Without a release, closing a duplicate would start a probe, which
/// declares a busy node dead within 60 ms.
async fn is_tripped(link_end: impl Future<Output = LinkEnd>, io: &mut Box<dyn Io>) -> bool {
    let closed_abruptly = async {
        let mut received = [0; 64];
        let mut is_released = false;
        while let Ok(count @ 1..) = io.read(&mut received).await {
            is_released = received[count - 1] == RELEASE;
        }
        !is_released
    };
    let end = tokio::select! {
        end = link_end => end,
        is_tripped = closed_abruptly => return is_tripped,
    };
    if matches!(end, LinkEnd::Duplicate) {
        // The send buffer is empty, so this does not wait. If it fails, the peer has closed its end already.
        let _ = io.write_all(&[RELEASE]).await;
    }
    false
}

async fn read_line(io: &mut Box<dyn Io>) -> Option<[u8; LINE_BYTES]> {
    let mut line = [0; LINE_BYTES];
    io.read_exact(&mut line).await.ok()?;
    Some(line)
}

/// Returns the number of a line that begins with `start`.
fn parse(line: &[u8; LINE_BYTES], start: &str) -> Option<u64> {
    let number = std::str::from_utf8(line).ok()?.strip_prefix(start)?.strip_suffix('\n')?;
    u64::from_str_radix(number, 16).ok().filter(|number| *number != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn closing_a_duplicate_link_does_not_trip_the_peer() {
        for (end, trips) in [(LinkEnd::Duplicate, false), (LinkEnd::Last, true)] {
            let (ours, theirs) = tokio::io::duplex(64);
            let mut ours: Box<dyn Io> = Box::new(ours);
            let mut theirs: Box<dyn Io> = Box::new(theirs);
            assert!(!is_tripped(std::future::ready(end), &mut ours).await);
            drop(ours);
            assert_eq!(is_tripped(std::future::pending(), &mut theirs).await, trips);
        }
    }

    #[test]
    fn lines_name_a_node_or_nothing() {
        let line = format!("{LINE_START}{}\n", NodeId(0xabc));
        assert_eq!(parse(line.as_bytes().try_into().expect("the length of a line"), LINE_START), Some(0xabc));
        for bad in [
            "weft tripwire 0000000000000000\n",
            "weft tripwire 00000000000000zz\n",
            "GET / HTTP/1.1\r\nHost: weft:74\r\n",
        ] {
            assert_eq!(
                parse(bad.as_bytes()[..LINE_BYTES.min(bad.len())].try_into().expect("as long"), LINE_START),
                None
            );
        }
    }
}

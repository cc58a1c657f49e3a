//! Finds a server that does not listen on the host's own address.
//!
//! Another server can have the same port at another address, such as a private one on loopback. So a server that was seen at one
//! address is looked for only there. Loopback is never chosen, because servers trust their callers there.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_host::Host;

use crate::socket_table;

/// Reading the kernel's socket tables takes about a millisecond, so a fallback is reused for this long.
const FALLBACK_TTL: Duration = Duration::from_secs(1);
/// The interval at which they are read while the server responds.
const OBSERVATION_INTERVAL: Duration = Duration::from_secs(10);

/// The sockets that listen on one port of this host.
pub(super) struct Listeners {
    loopback: SocketAddr,
    seen: Mutex<Seen>,
}

#[derive(Clone, Copy, Default)]
struct Seen {
    /// The address of the server, if it has listened on a particular one.
    known: Option<IpAddr>,
    /// Where it listens now, if not on all addresses.
    current: Option<IpAddr>,
    /// Whether it listens on all addresses. A socket for IPv6 usually accepts IPv4 too.
    is_on_all: bool,
    /// Whether it listens only on loopback.
    is_private: bool,
    read_at: Option<Instant>,
}

impl Seen {
    fn update(&mut self, bound: &[IpAddr], own: IpAddr, loopback: IpAddr) {
        self.is_on_all = bound.iter().any(|ip| ip.is_unspecified() && (ip.is_ipv6() || own.is_ipv4()));
        self.current = if bound.contains(&own) {
            Some(own)
        } else if bound.iter().any(IpAddr::is_unspecified) {
            self.known = None;
            None
        } else if let Some(known) = self.known {
            bound.contains(&known).then_some(known)
        } else if bound.contains(&loopback) {
            bound.iter().copied().find(|ip| !ip.is_loopback())
        } else {
            None
        };
        self.known = self.current.or(self.known);
        self.is_private = !bound.is_empty() && bound.iter().all(IpAddr::is_loopback);
    }
}

impl Listeners {
    pub(super) fn new(loopback: SocketAddr) -> Listeners {
        Listeners { loopback, seen: Mutex::default() }
    }

    /// Notes where a server listens that has just responded.
    pub(super) async fn observe(&self, host: &Arc<dyn Host>, own: IpAddr) {
        let Seen { current, read_at, .. } = *self.seen.lock();
        if current.is_some_and(|ip| ip != own) || read_at.is_none_or(|at| at.elapsed() >= OBSERVATION_INTERVAL) {
            // Without the tables there is no fallback either.
            let _ = self.read(host, own).await;
        }
    }

    pub(super) async fn has_server(&self, host: &Arc<dyn Host>, own: IpAddr) -> bool {
        self.read(host, own).await.is_ok_and(|seen| seen.is_on_all || seen.current.is_some())
    }

    /// Returns the address at which the server was seen, if that is a particular one.
    pub(super) fn alternative(&self) -> Option<SocketAddr> {
        self.seen.lock().known.map(|ip| SocketAddr::new(ip, self.loopback.port()))
    }

    /// Returns where the server listens, after the host's `own` address has refused a connection.
    pub(super) async fn fallback(&self, host: &Arc<dyn Host>, own: IpAddr) -> io::Result<Option<IpAddr>> {
        let Seen { current, read_at, .. } = *self.seen.lock();
        if current.is_some_and(|ip| ip != own) && read_at.is_some_and(|at| at.elapsed() < FALLBACK_TTL) {
            return Ok(current);
        }
        Ok(self.read(host, own).await?.current)
    }

    async fn read(&self, host: &Arc<dyn Host>, own: IpAddr) -> io::Result<Seen> {
        let port = self.loopback.port();
        let bound = host.run_blocking(move || socket_table::listening_addresses(port)).await?;
        let mut seen = self.seen.lock();
        let was_private = seen.is_private;
        seen.update(&bound, own, self.loopback.ip());
        seen.read_at = Some(Instant::now());
        if seen.is_private && !was_private {
            tracing::warn!(
                port,
                "a server listens only on loopback, so it gets no calls; make it listen on the host's address, or write \
                 --serve SERVICE=127.0.0.1:{port} if it may treat all callers as local"
            );
        }
        Ok(*seen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_never_looked_for_on_loopback() {
        let parse = |text: &str| text.parse::<IpAddr>().expect("an address");
        for (history, expected) in [
            ("", None),
            ("0.0.0.0", None),
            ("127.0.1.1", None),
            ("192.0.2.7", None),
            ("127.0.0.1 ::", None),
            ("127.0.0.1 ::1", None),
            ("127.0.0.1 192.0.2.7", Some("192.0.2.7")),
            ("0.0.0.0, 127.0.0.1", None),
            ("127.0.0.1 192.0.2.1, 127.0.0.1", None),
            ("127.0.0.1 192.0.2.7, , 127.0.0.1", None),
            ("192.0.2.1, 127.0.0.1 192.0.2.7", None),
        ] {
            let mut seen = Seen::default();
            for bound in history.split(',') {
                let bound: Vec<IpAddr> = bound.split_whitespace().map(parse).collect();
                seen.update(&bound, parse("192.0.2.1"), parse("127.0.0.1"));
            }
            assert_eq!(seen.current, expected.map(parse), "{history}");
        }
    }
}

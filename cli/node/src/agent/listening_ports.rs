//! Follows the listening TCP ports of a pod. Kubernetes does not require a pod to declare its ports.

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::sync::watch;
use weft_cluster_registry::registry::limits::POD_LISTENING_PORTS_MAX;
use weft_kubernetes_cli::lifecycle::PROBE_PORT;

#[cfg(target_os = "linux")]
pub(super) use super::sock_diag::listeners as list;

/// A port counts once two polls have seen it, so that brief listeners cost no writes to the registry.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
const AGENT_PORTS: RangeInclusive<u16> = PROBE_PORT - 2..=PROBE_PORT;

pub(super) fn follow() -> watch::Receiver<BTreeSet<u16>> {
    let (known, receiver) = watch::channel(BTreeSet::new());
    tokio::spawn(async move {
        let mut previous = BTreeSet::new();
        while !known.is_closed() {
            match reachable_ports() {
                Ok(current) => {
                    known.send_if_modified(|known| add(known, &(&current & &previous)));
                    previous = current;
                }
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    return tracing::warn!(%error, "only the ports that the pod or a Service declares are in the mesh");
                }
                Err(error) => tracing::debug!(%error, "cannot list the listening ports"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    receiver
}

/// Returns whether `known` has changed. A closed port stays while there is room, because it may still have connections.
fn add(known: &mut BTreeSet<u16>, listening: &BTreeSet<u16>) -> bool {
    let mut is_changed = false;
    for port in listening - known {
        if known.len() >= POD_LISTENING_PORTS_MAX {
            let Some(closed) = known.difference(listening).next().copied() else { break };
            known.remove(&closed);
        }
        is_changed |= known.insert(port);
    }
    is_changed
}

/// Returns the application's ports that other pods could connect to.
fn reachable_ports() -> io::Result<BTreeSet<u16>> {
    let reachable = list()?.into_iter().filter(|it| !it.ip().is_loopback() && !AGENT_PORTS.contains(&it.port()));
    Ok(reachable.map(|listener| listener.port()).collect())
}

#[cfg(not(target_os = "linux"))]
pub(super) fn list() -> io::Result<Vec<std::net::SocketAddr>> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    #[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the kernel must list real sockets")]
    fn lists_listeners_except_on_loopback() -> io::Result<()> {
        let open = std::net::TcpListener::bind("0.0.0.0:0")?;
        let private = std::net::TcpListener::bind("127.0.0.1:0")?;
        let ports = reachable_ports()?;
        assert!(ports.contains(&open.local_addr()?.port()) && !ports.contains(&private.local_addr()?.port()));
        Ok(())
    }

    #[test]
    fn only_a_closed_port_makes_room() {
        let full = BTreeSet::from_iter(1..=POD_LISTENING_PORTS_MAX as u16);
        let mut known = BTreeSet::new();
        assert!(add(&mut known, &full) && !add(&mut known, &BTreeSet::new()));
        assert!(!add(&mut known, &(&full | &[900].into())) && known == full);
        assert!(add(&mut known, &[1, 900].into()));
        assert_eq!([1, 2, 900].map(|port| known.contains(&port)), [true, false, true]);
    }
}

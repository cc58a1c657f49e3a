//! The packet size of links: path MTU discovery (RFC 8899), and reporting its result.
//!
//! Every link starts with packets that fit an MTU of 1,280, so a size that the path does not support can never break it.

use std::time::Duration;

use quinn::{MtuDiscoveryConfig, PathStats, TransportConfig};

use super::peers::Link;
use super::{Inner, LinkConfig, MTU_MAX, MTU_MIN};

/// Congestion can look like a smaller path, after which a link falls back to the minimum. It searches again after this time.
const BLACK_HOLE_COOLDOWN: Duration = Duration::from_secs(2);

/// Returns the largest UDP payload that this node sends or accepts.
pub(super) fn ceiling(config: &LinkConfig) -> u16 {
    if config.mtu == 0 { MTU_MAX } else { config.mtu }
}

/// Enables discovery up to the ceiling.
pub(super) fn configure(transport: &mut TransportConfig, config: &LinkConfig) {
    let mut discovery = MtuDiscoveryConfig::default();
    // With a coarser search, a link would stop short of a `link.mtu` that the path supports.
    discovery.upper_bound(ceiling(config)).minimum_change(1).black_hole_cooldown(BLACK_HOLE_COOLDOWN);
    transport.initial_mtu(MTU_MIN).min_mtu(MTU_MIN).mtu_discovery_config(Some(discovery));
}

/// Reports the packet size of one link.
#[derive(Default)]
pub(super) struct MtuWatch {
    /// The number of probes sent by the previous report.
    probes: Option<u64>,
    /// The first search has ended.
    is_settled: bool,
}

impl MtuWatch {
    /// Updates the metric, and warns if the first search ended below an explicit `link.mtu`. Call it every few seconds.
    pub(super) fn report(&mut self, inner: &Inner, link: &Link, path: &PathStats) {
        let bytes = path.current_mtu;
        inner.metrics.packet_bytes.get_or_create(&link.label()).set(bytes.into());
        if self.is_settled {
            return;
        }
        self.is_settled = self.probes.replace(path.sent_plpmtud_probes) == Some(path.sent_plpmtud_probes);
        let configured = inner.config.mtu;
        // Without a lost probe, the limit is the peer's own setting.
        if self.is_settled && bytes < configured && path.lost_plpmtud_probes > 0 {
            tracing::warn!(
                peer = link.peer.name,
                "link.mtu is {configured}, but the path MTU to this peer allows UDP payloads of only {bytes} bytes, so the link uses \
                 that size; remove link.mtu, or raise the network's MTU"
            );
        }
    }
}

//! Decides when a client leaves its node for one in its own zone. All SDKs follow the rule in docs/reference/client-protocol.md.

/// Messages of the member stream before a client first returns to its zone: 10 seconds by default.
const RETURN_MESSAGES: u32 = 20;
/// Each attempt interrupts the client's streams, and the advertised addresses may be unreachable.
const BACKOFF_FACTOR: u32 = 8;
/// Bounds the delay that unreachable addresses add to a connection.
const ADDRESSES_TRIED_MAX: usize = 2;

/// The live nodes in a client's zone.
#[derive(Default)]
pub(crate) struct ZonePreference {
    /// In random order.
    pub(crate) addresses: Vec<String>,
    messages_left: u32,
    attempts: u32,
}

impl ZonePreference {
    /// Returns the addresses to try first after the connection to `lost`.
    pub(crate) fn first_choices(&self, lost: &str) -> Vec<String> {
        self.addresses.iter().filter(|address| *address != lost).take(ADDRESSES_TRIED_MAX).cloned().collect()
    }

    /// Counts a message from the node at `address`, and returns whether to leave that node.
    pub(crate) fn should_leave(&mut self, address: &str) -> bool {
        if self.addresses.is_empty() || self.addresses.iter().any(|near| near == address) {
            self.messages_left = RETURN_MESSAGES;
            self.attempts = 0;
            return false;
        }
        if self.messages_left > 0 {
            self.messages_left -= 1;
            return false;
        }
        self.attempts += 1;
        self.messages_left = RETURN_MESSAGES.saturating_mul(BACKOFF_FACTOR.saturating_pow(self.attempts));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaves_another_zone_at_once_and_then_ever_more_rarely() {
        let mut zone = ZonePreference { addresses: vec!["near:1".into()], ..ZonePreference::default() };
        let mut departures = |address| (0..2_000).filter(|_| zone.should_leave(address)).collect::<Vec<_>>();
        assert_eq!(departures("far:1"), [0, 161, 1_442]);
        assert!(departures("near:1").is_empty());
        assert_eq!(departures("far:1"), [20, 181, 1_462]);
    }
}

//! Passes an agent's new token to its tunnels, including those that cannot carry it because they are half-closed or blocked.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;
use weft_tunnel::TunnelRequest;

/// An agent's secret ID, and the number of one of its tunnels.
type TunnelKey = ([u8; 16], u64);

/// The tokens of the open tunnels.
#[derive(Default)]
pub(super) struct TokenRenewals {
    tunnels: Mutex<BTreeMap<TunnelKey, watch::Sender<String>>>,
    next_number: AtomicU64,
}

/// Keeps a tunnel in [`TokenRenewals`] until it is dropped.
pub(super) struct RenewalEntry<'a> {
    renewals: &'a TokenRenewals,
    key: TunnelKey,
}

impl TokenRenewals {
    /// Returns `None` if the request has no agent ID.
    pub(super) fn add(&self, request: &TunnelRequest, token: watch::Sender<String>) -> Option<RenewalEntry<'_>> {
        let key = (request.agent_id[..].try_into().ok()?, self.next_number.fetch_add(1, Ordering::Relaxed));
        self.tunnels.lock().insert(key, token);
        Some(RenewalEntry { renewals: self, key })
    }

    /// Offers the request's token to the tunnels of its agent. Each verifies it.
    pub(super) fn offer(&self, request: &TunnelRequest) {
        let Ok(agent) = <[u8; 16]>::try_from(&request.agent_id[..]) else { return };
        for (_, token) in self.tunnels.lock().range((agent, 0)..=(agent, u64::MAX)) {
            if *token.borrow() != request.token {
                token.send_replace(request.token.clone());
            }
        }
    }
}

impl Drop for RenewalEntry<'_> {
    fn drop(&mut self) {
        self.renewals.tunnels.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renews_only_the_open_tunnels_of_the_same_agent() {
        let renewals = TokenRenewals::default();
        let request =
            |id: &[u8]| TunnelRequest { agent_id: id.to_vec().into(), token: "new".into(), ..Default::default() };
        let ids: [&[u8]; 5] = [&[1; 16], &[1; 16], &[2; 16], &[], &[1; 16]];
        let tokens = ids.map(|_| watch::Sender::new(String::new()));
        let mut entries: Vec<_> =
            ids.iter().zip(&tokens).map(|(id, it)| renewals.add(&request(id), it.clone())).collect();
        entries.pop();

        renewals.offer(&request(&[1; 16]));
        renewals.offer(&request(&[]));
        assert_eq!(tokens.map(|token| token.borrow().clone()), ["new", "new", "", "", ""]);
    }
}

//! The write mode with which a planned switch stops its source, and the redirect that then sends clients to the standby.

use std::time::Duration;

use weft_cluster_base::Feature;
use weft_cluster_base::errors::error;
use weft_proto::internal::v1::WriteModeRecord;
use weft_proto::v1::{ClusterRedirect, Error, ErrorCode, SetWriteModeRequest, SwitchId, WriteMode, WriteModeLease};

use super::apply::{CommandResult, DONE, failed_precondition, invalid};
use super::{State, names};

/// The message with which the source of a planned switch rejects a write.
pub const SWITCHED_MESSAGE: &str =
    "the cluster is read-only because of a switch to its standby; connect to the standby, or run `weft mirror cancel`";
/// The number of nodes, and of Kafka brokers, that a redirect can name.
pub const REDIRECT_ADDRESSES_MAX: usize = 16;
/// How long a cluster with a redirect serves a client that may be unable to follow it, before it makes the client reconnect.
pub const REDIRECT_DELAY: Duration = Duration::from_secs(1);

impl State {
    /// Returns the cluster's write mode, without its lease.
    pub fn write_mode(&self) -> WriteModeRecord {
        WriteModeRecord { lease_index: 0, ..self.write_mode }
    }

    /// Returns the index at which the write mode's lease was last renewed, if it has one.
    pub fn write_mode_lease(&self) -> Option<u64> {
        (self.write_mode.lease_index != 0).then_some(self.write_mode.lease_index)
    }

    /// Returns the cluster to which this one sends its clients.
    pub fn redirect(&self) -> Option<&ClusterRedirect> {
        self.redirect.as_deref()
    }

    /// Checks that this cluster serves publishers and consumers.
    ///
    /// # Errors
    /// `NOT_READY` if it has a redirect.
    pub fn check_not_redirected(&self) -> Result<(), Error> {
        let Some(ClusterRedirect { cluster_id, client_addresses, .. }) = self.redirect() else { return Ok(()) };
        let address = client_addresses.first().map(|address| format!(", for example at {address}")).unwrap_or_default();
        let message = format!(
            "the cluster is read-only, because cluster {cluster_id:016x} has taken over; connect to it{address}"
        );
        Err(error(ErrorCode::NotReady, message))
    }

    pub(super) fn set_write_mode(&mut self, request: &SetWriteModeRequest) -> CommandResult {
        if request.expired_lease != 0 {
            if self.write_mode.lease_index == request.expired_lease {
                self.write_mode_owner = None;
                self.change_write_mode(WriteMode::Unspecified);
            }
            return DONE;
        }
        let mode = request.mode();
        if let Some(switch) = &request.switch_id {
            self.check_write_mode_owner(switch)?;
        }
        let is_restricted = self.write_mode.mode() != WriteMode::Unspecified;
        if request.lease() == WriteModeLease::Renew && !(is_restricted && self.write_mode_owner == request.switch_id) {
            return Err(failed_precondition(
                "the switch has expired or was cancelled, and the cluster has accepted writes again; repeat the switch",
            ));
        }
        if let Some(redirect) = &request.redirect {
            return self.set_redirect(redirect);
        }
        // After a reversal, no owner protects the cluster from the switches of its other standbys.
        if request.switch_id.is_some()
            && let Err(redirected) = self.check_not_redirected()
        {
            return if mode == self.write_mode.mode() { DONE } else { Err(failed_precondition(redirected.message)) };
        }

        if mode == WriteMode::Unspecified {
            self.write_mode_owner = None;
            self.end_redirect();
        } else if request.switch_id.is_some() {
            self.write_mode_owner.clone_from(&request.switch_id);
        }
        // A delayed or repeated step of a switch must not make a sealed cluster writable.
        if mode > self.write_mode.mode() || mode == WriteMode::Unspecified {
            self.change_write_mode(mode);
        }
        // The standby of a sealed cluster may have been promoted.
        let can_expire = matches!(self.write_mode.mode(), WriteMode::Draining | WriteMode::ReadOnly);
        let has_lease = can_expire && request.lease() != WriteModeLease::Unspecified;
        self.write_mode.lease_index = if has_lease { self.applied_index() } else { 0 };
        DONE
    }

    pub(super) fn change_write_mode(&mut self, mode: WriteMode) {
        self.write_mode = WriteModeRecord {
            mode: mode.into(),
            index: self.applied_index(),
            // Only a cluster at feature level 6 has an owner.
            holds_transactions: self.write_mode_owner.is_some(),
            reversed_index: self.write_mode.reversed_index,
            lease_index: 0,
            accepts_locks: self.supports(Feature::ExpiringSwitches),
        };
    }

    /// Only the standby that has restricted writes knows whether it has been promoted, so no other may continue or cancel.
    fn check_write_mode_owner(&self, switch: &SwitchId) -> Result<(), Error> {
        names::check("mirror", &switch.mirror).map_err(invalid)?;
        let Some(SwitchId { standby_cluster_id, mirror, epoch }) = &self.write_mode_owner else { return Ok(()) };
        if *standby_cluster_id == switch.standby_cluster_id && *mirror == switch.mirror && *epoch <= switch.epoch {
            return Ok(());
        }
        Err(failed_precondition(format!(
            "the source is read-only because of another switch, by mirror {mirror} of cluster {standby_cluster_id:016x}; \
             run `weft mirror status` there"
        )))
    }

    fn set_redirect(&mut self, redirect: &ClusterRedirect) -> CommandResult {
        let ClusterRedirect { cluster_id, client_addresses, kafka_brokers, is_planned } = redirect;
        let mut addresses = client_addresses.iter().chain(kafka_brokers.iter().map(|broker| &broker.address));
        if client_addresses.len().max(kafka_brokers.len()) > REDIRECT_ADDRESSES_MAX
            || addresses.any(|address| names::host_and_port(address).is_none())
        {
            return Err(invalid(format!("a redirect can have {REDIRECT_ADDRESSES_MAX} addresses, each as host:port")));
        }

        let known = self.redirect().filter(|known| known.cluster_id == *cluster_id);
        let is_sealed_for_it = self.write_mode.mode() == WriteMode::Sealed
            && self.write_mode_owner.as_ref().is_some_and(|owner| owner.standby_cluster_id == *cluster_id);
        if known.is_none() && !is_sealed_for_it {
            return Err(failed_precondition(format!("no switch to cluster {cluster_id:016x} has sealed this cluster")));
        }
        // A repeated request only updates the addresses.
        let is_planned = known.map_or(*is_planned, |known| known.is_planned);
        self.redirect = Some(ClusterRedirect { is_planned, ..redirect.clone() }.into());
        DONE
    }
}

/// Returns the feature that a request needs.
pub(super) fn feature_of(request: &SetWriteModeRequest) -> Feature {
    if request.lease != 0 || request.expired_lease != 0 {
        Feature::ExpiringSwitches
    } else if request.redirect.is_some() {
        Feature::Redirects
    } else if request.switch_id.is_some() {
        Feature::WriteModeOwner
    } else {
        Feature::Mirrors
    }
}

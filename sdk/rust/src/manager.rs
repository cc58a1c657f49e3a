//! Maintains one connection: tries the nodes in turn, tracks the cluster's members, and fails over when the node fails.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;
use tonic::Streaming;
use weft_common::Backoff;
use weft_common::rng::SeededRng;
use weft_proto::v1::cluster_client::ClusterClient;
use weft_proto::v1::{Member, MemberState, OnRedirect, WatchMembersRequest, WatchMembersResponse};

use crate::connect::{self, Connector, Timing};
use crate::connection_state::StateReporter;
use crate::error::{Error, ErrorCode, is_refused_stream};
use crate::release::ReleaseCheck;
use crate::token::{Channel, Token};
use crate::transport::Nodes;

/// The delay after every known node has failed.
const ROUND_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(1));
/// While no node accepts the client, a warning is logged after this many rounds, and then at the same interval.
const ROUNDS_PER_WARNING: u32 = 10;
/// Heartbeats requested per keep-alive interval: one every 500 ms by default.
const HEARTBEATS_PER_KEEP_ALIVE: u32 = 4;
/// The watchdog counts its own ticks instead of elapsed time, so that it does not blame the node for a paused client.
const TICKS_PER_HEARTBEAT: u32 = 2;
/// Five missed heartbeats: 2.5 seconds by default.
const SILENT_TICKS_MAX: u32 = 5 * TICKS_PER_HEARTBEAT;

/// An established connection.
#[derive(Clone)]
pub(crate) struct Connection {
    /// A sequence number among this client's connections.
    pub(crate) id: u64,
    /// `host:port`.
    pub(crate) address: Arc<str>,
    pub(crate) channel: Channel,
}

impl Connection {
    /// Returns a copy for one request or stream, with the current token.
    pub(crate) fn for_call(&self) -> Connection {
        Connection { id: self.id, address: self.address.clone(), channel: self.channel.clone().with_current_token() }
    }
}

/// The connection state that the manager publishes.
#[derive(Clone)]
pub(crate) enum Link {
    /// The manager is looking for a node. Holds the last failure.
    Down(Option<Error>),
    /// Like `Down`, but every known address refused the connection, failed TLS or rejected the credentials.
    Refused(Error),
    /// In the last round, no node accepted the client, and one rejected the credentials with which it was connected. Requests fail
    /// without waiting.
    Revoked(Error),
    Up(Connection),
}

/// Starts the manager's task. Sending a connection's ID on the returned channel triggers a failover. The task exits
/// when all senders are dropped.
pub(crate) fn spawn(
    (nodes, on_redirect, release_check): (Nodes, OnRedirect, ReleaseCheck),
    (connector, token): (Connector, Option<Token>),
    timeout: Timing,
    rng: SeededRng,
    reporter: StateReporter,
) -> (watch::Receiver<Link>, mpsc::Sender<u64>) {
    let (publish, link) = watch::channel(Link::Down(None));
    let (failed_send, failed) = mpsc::channel(4);
    let connections = 0;
    let tries = 0;
    let refused = true;
    let manager = ConnectionManager {
        nodes,
        on_redirect,
        release_check,
        connector,
        token,
        timeout,
        rng,
        publish,
        reporter,
        failed,
        connections,
        tries,
        refused,
        rejection: None,
    };
    tokio::spawn(manager.run());
    (link, failed_send)
}

struct ConnectionManager {
    nodes: Nodes,
    on_redirect: OnRedirect,
    release_check: ReleaseCheck,
    connector: Connector,
    token: Option<Token>,
    timeout: Timing,
    rng: SeededRng,
    publish: watch::Sender<Link>,
    reporter: StateReporter,
    failed: mpsc::Receiver<u64>,
    connections: u64,
    tries: u32,
    /// Whether every address tried in this round has refused the connection.
    refused: bool,
    /// The error of a node that has rejected, in this round, the credentials with which the client was connected.
    rejection: Option<Error>,
}

type Watch = Streaming<WatchMembersResponse>;

impl ConnectionManager {
    async fn run(mut self) {
        while !self.failed.is_closed() {
            let address = self.nodes.next_address();
            let error = match self.connect_in_zone(&address).await {
                Ok(None) => continue,
                Ok(Some((channel, watch))) => match self.hold(address, channel, watch).await {
                    Error::Closed => return,
                    error => {
                        self.publish.send_replace(Link::Down(Some(error.clone())));
                        self.reporter.lost(&error);
                        error
                    }
                },
                Err(error) => error,
            };
            tracing::debug!(%error, "looking for another node");
            self.refused &= connect::is_refusal(&error);
            if self.connections > 0 && error.code() == ErrorCode::Unauthenticated {
                self.rejection = Some(error.clone());
            }
            if self.nodes.round_over() {
                self.end_round(error).await;
            } else if !matches!(*self.publish.borrow(), Link::Revoked(_)) {
                self.publish.send_replace(Link::Down(Some(error)));
            }
        }
    }

    /// Publishes why no node has accepted the client, and backs off. `error` is that of the last one.
    async fn end_round(&mut self, error: Error) {
        let pause = ROUND_BACKOFF.pause(self.tries, self.rng.roll());
        self.tries = self.tries.saturating_add(1);
        if self.tries.is_multiple_of(ROUNDS_PER_WARNING) {
            tracing::warn!(error = %self.rejection.as_ref().unwrap_or(&error), "cannot connect to any node; still trying");
        }
        self.publish.send_replace(match self.rejection.take() {
            Some(rejection) => Link::Revoked(rejection),
            None if self.refused => Link::Refused(error),
            None => Link::Down(Some(error)),
        });
        self.refused = true;
        tokio::time::sleep(pause).await;
    }

    /// Returns `None` if the node has named another that is in the client's zone.
    async fn connect_in_zone(&mut self, address: &str) -> Result<Option<(Channel, Watch)>, Error> {
        let (channel, mut watch) = self.connect(address).await?;
        if self.nodes.has_zone()
            && let Ok(Ok(Some(update))) = tokio::time::timeout(self.timeout.connect, watch.message()).await
        {
            self.learn(&update);
            self.nodes.reset_round();
            if self.nodes.should_leave(address) {
                return Ok(None);
            }
        }
        Ok(Some((channel, watch)))
    }

    fn learn(&mut self, update: &WatchMembersResponse) {
        if update.heartbeat {
            return;
        }
        self.nodes.learn(client_addresses(&update.members));
        let live = update.members.iter().filter(|member| member.state() == MemberState::Alive);
        self.nodes.learn_zones(live.map(|member| (&member.zone, &member.client_address)), &mut self.rng);
    }

    /// Connects, opens the member stream and checks the release. A hung process still accepts connections, so it waits for responses.
    async fn connect(&mut self, address: &str) -> Result<(Channel, Watch), Error> {
        let token = self.token.as_ref().map(|token| token.refreshed(Duration::ZERO));
        let channel = connect::open(&self.connector, address, token, self.timeout).await?;
        let mut cluster = ClusterClient::new(channel.clone());
        let request = WatchMembersRequest { heartbeat_ms: self.heartbeat_ms(), on_redirect: self.on_redirect.into() };
        let greeting = async {
            let watch = match cluster.watch_members(request).await {
                // With a window below the default, nginx refuses streams that precede the acknowledgement of its settings.
                Err(status) if is_refused_stream(&status) => cluster.watch_members(request).await,
                outcome => outcome,
            }?;
            Ok::<_, tonic::Status>((watch.into_inner(), self.release_check.rejection(&mut cluster, address).await?))
        };
        match tokio::time::timeout(self.timeout.connect, greeting).await {
            Ok(Ok((watch, None))) => Ok((channel, watch)),
            Ok(Ok((_, Some(rejection)))) => Err(rejection),
            // A transport error, not a node's response. The root cause is more informative.
            Ok(Err(status)) if std::error::Error::source(&status).is_some() => {
                Err(Error::Unreachable(connect::diagnose(address, &status)))
            }
            Ok(Err(status)) => {
                if let Some(Ok(addresses)) = status.metadata().get("weft-redirect").map(|value| value.to_str()) {
                    self.nodes.redirect(addresses);
                }
                Err(match Error::from(status) {
                    forbidden if connect::is_forbidden(&forbidden) => forbidden,
                    error => Error::Unreachable(format!("{address}: {error}").into()),
                })
            }
            Err(_) => Err(Error::Unreachable(format!("{address}: timed out").into())),
        }
    }

    fn heartbeat_ms(&self) -> u32 {
        (self.timeout.keep_alive / HEARTBEATS_PER_KEEP_ALIVE).as_millis().clamp(100, 60_000) as u32
    }

    /// Publishes a connection until it fails or the client is dropped.
    async fn hold(&mut self, address: String, channel: Channel, mut watch: Watch) -> Error {
        self.connections += 1;
        self.tries = 0;
        self.rejection = None;
        self.nodes.reset_round();
        let id = self.connections;
        tracing::debug!(address, id, "connected");
        let liveness = channel.liveness.clone();
        // The state comes first, so that a caller who has waited for the connection sees it.
        self.reporter.connected(&address);
        self.publish.send_replace(Link::Up(Connection { id, address: address.as_str().into(), channel }));

        let mut ticks =
            tokio::time::interval(Duration::from_millis((self.heartbeat_ms() / TICKS_PER_HEARTBEAT).into()));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut silent_ticks = 0;
        // A node that is not ready sends neither members nor heartbeats. HTTP/2 pings detect its silence.
        let mut has_heartbeats = false;
        loop {
            tokio::select! {
                biased;
                failed = self.failed.recv() => match failed {
                    Some(failed) if failed == id => return Error::Lost(format!("{address}: the client is failing over").into()),
                    Some(_) => {}
                    None => return Error::Closed,
                },
                members = watch.message() => match members {
                    Ok(Some(update)) => {
                        has_heartbeats = true;
                        self.learn(&update);
                        if self.nodes.should_leave(&address) {
                            liveness.retire();
                            return Error::Lost(format!("{address}: the client is returning to its zone").into());
                        }
                    }
                    Ok(None) => return Error::Lost(format!("{address}: the node is closing the connection").into()),
                    Err(status) => return Error::Lost(format!("{address}: {}", Error::from(status).cause()).into()),
                },
                _ = ticks.tick(), if has_heartbeats => {
                    silent_ticks = if liveness.take_activity() { 0 } else { silent_ticks + 1 };
                    if silent_ticks >= SILENT_TICKS_MAX {
                        liveness.abort();
                        return Error::Lost(format!("{address}: the node stopped responding").into());
                    }
                }
            }
        }
    }
}

/// A node that is cut off lists its peers as down, but this client may still reach them.
fn client_addresses(members: &[Member]) -> impl Iterator<Item = &String> {
    let is_candidate = |member: &&Member| member.state() != MemberState::Left && !member.client_address.is_empty();
    members.iter().filter(is_candidate).map(|member| &member.client_address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_are_down_are_tried_and_those_that_have_left_are_not() {
        let members = [("b:1", MemberState::Alive), ("c:1", MemberState::Down), ("d:1", MemberState::Left)];
        let members = members.map(|(address, state)| Member {
            client_address: address.into(),
            state: state.into(),
            ..Member::default()
        });
        assert!(client_addresses(&members).eq(["b:1", "c:1"]));
    }
}

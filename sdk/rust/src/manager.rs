//! Maintains one connection: tries the nodes in turn, tracks the cluster's members, and fails over when the node fails.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;
use tonic::Streaming;
use weft_common::Backoff;
use weft_common::rng::SeededRng;
use weft_proto::v1::cluster_client::ClusterClient;
use weft_proto::v1::{Member, MemberState, WatchMembersRequest, WatchMembersResponse};

use crate::connect::{self, Connector, Timing};
use crate::error::{Error, ErrorCode};
use crate::token::{Channel, Token};

/// The delay after every known node has failed.
const ROUND_BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(1));
/// At most this many learned addresses are kept.
const LEARNED_MAX: usize = 256;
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
pub(crate) enum ConnectionState {
    /// The manager is looking for a node. Holds the last failure.
    Down(Option<Error>),
    /// Like `Down`, but every known address refused the connection, failed TLS or rejected the credentials.
    Refused(Error),
    /// The cluster no longer accepts the credentials with which the client was connected. Requests fail without waiting.
    Revoked(Error),
    Up(Connection),
}

/// Starts the manager's task. Sending a connection's ID on the returned channel triggers a failover. The task exits
/// when all senders are dropped.
pub(crate) fn spawn(
    (servers, seeds_only): (Vec<String>, bool),
    (connector, token): (Connector, Option<Token>),
    timeout: Timing,
    rng: SeededRng,
) -> (watch::Receiver<ConnectionState>, mpsc::Sender<u64>) {
    let (publish, link) = watch::channel(ConnectionState::Down(None));
    let (failed_send, failed) = mpsc::channel(4);
    let nodes = Nodes { seeds_only, ..Nodes::new(servers) };
    let connections = 0;
    let tries = 0;
    let refused = true;
    let manager =
        ConnectionManager { nodes, connector, token, timeout, rng, publish, failed, connections, tries, refused };
    tokio::spawn(manager.run());
    (link, failed_send)
}

struct ConnectionManager {
    nodes: Nodes,
    connector: Connector,
    token: Option<Token>,
    timeout: Timing,
    rng: SeededRng,
    publish: watch::Sender<ConnectionState>,
    failed: mpsc::Receiver<u64>,
    connections: u64,
    tries: u32,
    /// Whether every address tried in this round has refused the connection.
    refused: bool,
}

type Watch = Option<Streaming<WatchMembersResponse>>;

impl ConnectionManager {
    async fn run(mut self) {
        while !self.failed.is_closed() {
            let address = self.nodes.next();
            let error = match self.connect(&address).await {
                Ok((channel, watch)) => self.hold(address, channel, watch).await,
                Err(error) => error,
            };
            tracing::debug!(%error, "looking for another node");
            let refusal = connect::is_refusal(&error).then(|| error.clone());
            self.refused = refusal.is_some() && self.refused;
            let is_revoked = self.connections > 0 && error.code() == ErrorCode::Unauthenticated;
            self.publish.send_replace(if is_revoked {
                ConnectionState::Revoked(error)
            } else {
                ConnectionState::Down(Some(error))
            });
            if self.nodes.round_over() {
                if let Some(error) = refusal.filter(|_| self.refused && !is_revoked) {
                    self.publish.send_replace(ConnectionState::Refused(error));
                }
                self.refused = true;
                let pause = ROUND_BACKOFF.pause(self.tries, self.rng.roll());
                self.tries += 1;
                tokio::time::sleep(pause).await;
            }
        }
    }

    /// Connects and waits for the response to one request, because a hung process still accepts connections.
    async fn connect(&self, address: &str) -> Result<(Channel, Watch), Error> {
        let token = self.token.as_ref().map(|token| token.refreshed(Duration::ZERO));
        let channel = connect::open(&self.connector, address, token, self.timeout).await?;
        let mut cluster = ClusterClient::new(channel.clone());
        let request = WatchMembersRequest { heartbeat_ms: self.heartbeat_ms() };
        match tokio::time::timeout(self.timeout.connect, cluster.watch_members(request)).await {
            Ok(Ok(watch)) => Ok((channel, Some(watch.into_inner()))),
            // A server without membership can still serve other requests.
            Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => Ok((channel, None)),
            // A transport error, not a node's response. The node's rejection or the root cause is more informative.
            Ok(Err(status)) if std::error::Error::source(&status).is_some() => {
                tokio::time::timeout(self.timeout.connect, channel.accepted()).await.unwrap_or(Ok(()))?;
                Err(Error::Unreachable(connect::explain(address, &status).into()))
            }
            Ok(Err(status)) => Err(match Error::from(status) {
                // Every other node would reject the credentials too.
                forbidden if connect::is_forbidden(&forbidden) => forbidden,
                error => Error::Unreachable(format!("{address}: {error}").into()),
            }),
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
        self.nodes.reset_round();
        let id = self.connections;
        tracing::debug!(address, id, "connected");
        let liveness = channel.liveness.clone();
        self.publish.send_replace(ConnectionState::Up(Connection { id, address: address.as_str().into(), channel }));

        let mut ticks =
            tokio::time::interval(Duration::from_millis((self.heartbeat_ms() / TICKS_PER_HEARTBEAT).into()));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Older nodes send no heartbeats. HTTP/2 pings detect their silence.
        let mut has_heartbeats = false;
        let mut silent_ticks = 0;
        loop {
            tokio::select! {
                biased;
                failed = self.failed.recv() => match failed {
                    Some(failed) if failed == id => return Error::Lost(format!("{address}: the client is failing over").into()),
                    Some(_) => {}
                    None => return Error::Closed,
                },
                members = next(&mut watch) => match members {
                    Ok(Some(update)) if update.heartbeat => {}
                    Ok(Some(update)) => {
                        has_heartbeats |= update.heartbeat_ms > 0;
                        self.nodes.learn(&update.members);
                    }
                    Ok(None) => return Error::Lost(format!("{address}: the node is closing the connection").into()),
                    Err(status) => return Error::Lost(format!("{address}: {}", Error::from(status)).into()),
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

/// Waits for the next membership update, or forever if the node does not provide them.
async fn next(watch: &mut Watch) -> Result<Option<WatchMembersResponse>, tonic::Status> {
    match watch {
        Some(watch) => watch.message().await,
        None => std::future::pending().await,
    }
}

/// The addresses to try in rotation: the configured ones, then the discovered ones.
struct Nodes {
    seeds: Vec<String>,
    learned: Vec<String>,
    seeds_only: bool,
    /// The index of the next address.
    next: usize,
    /// How many were tried since the last success.
    tried: usize,
}

impl Nodes {
    fn new(seeds: Vec<String>) -> Nodes {
        Nodes { seeds, learned: Vec::new(), seeds_only: false, next: 0, tried: 0 }
    }

    fn next(&mut self) -> String {
        let count = self.seeds.len() + self.learned.len();
        let index = self.next % count;
        self.next = index + 1;
        self.tried += 1;
        let learned = index.checked_sub(self.seeds.len());
        learned.map_or_else(|| self.seeds[index].clone(), |index| self.learned[index].clone())
    }

    /// True when every address was tried since the last success or round.
    fn round_over(&mut self) -> bool {
        let over = self.tried >= self.seeds.len() + self.learned.len();
        if over {
            self.tried = 0;
        }
        over
    }

    fn reset_round(&mut self) {
        self.tried = 0;
    }

    /// Replaces the learned addresses. A node that is cut off lists its peers as down, but this client may still reach them.
    fn learn(&mut self, members: &[Member]) {
        if self.seeds_only {
            return;
        }
        let given: BTreeSet<&String> = self.seeds.iter().collect();
        let is_candidate = |member: &&Member| member.state() != MemberState::Left && !member.client_address.is_empty();
        let learned = members.iter().filter(is_candidate).map(|member| &member.client_address);
        let learned = learned.filter(|address| !given.contains(address)).take(LEARNED_MAX).cloned().collect();
        self.learned = learned;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_tried_in_turn_and_learned_ones_after_those_given() {
        let mut nodes = Nodes::new(vec!["a:1".into(), "b:1".into()]);
        assert_eq!(nodes.next(), "a:1");
        assert!(!nodes.round_over());
        assert_eq!(nodes.next(), "b:1");
        assert!(nodes.round_over());
        let member = |address: &str, state: MemberState| Member {
            client_address: address.into(),
            state: state.into(),
            ..Member::default()
        };
        nodes.learn(&[
            member("b:1", MemberState::Alive),
            member("c:1", MemberState::Down),
            member("d:1", MemberState::Left),
        ]);
        let tried: Vec<String> = (0..4).map(|_| nodes.next()).collect();
        assert_eq!(tried, ["c:1", "a:1", "b:1", "c:1"]);

        let mut seeds = Nodes { seeds_only: true, ..Nodes::new(vec!["a:1".into()]) };
        seeds.learn(&[member("c:1", MemberState::Alive)]);
        assert_eq!([seeds.next(), seeds.next()], ["a:1", "a:1"]);
    }
}

//! The task that owns SWIM's state. It handles packets, timers and requests, and never waits for anything else, because a slow
//! iteration would get this node suspected.

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use weft_cluster_base::ids::NodeId;
use weft_cluster_membership::membership::{self, GossipStatus, Identity, PACKET_BYTES_MAX};
use weft_cluster_registry::view::{Member, MemberState};

use bytes::{BufMut, Bytes, BytesMut};
use foca::{AccumulatingRuntime, BroadcastHandler, Foca, Invalidates, OwnedNotification, Timer};
use serde::Serialize;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use weft_host::instants::{SHARED_EVERY, interval, shared};
use weft_link::{Links, LocalNode};

use super::cards::{Card, CardVersion, Cards};
use super::codec::SwimCodec;
use super::random::Random;
use super::{GossipConfig, GossipMembers, Metrics};

/// A SWIM packet follows.
const KIND_SWIM: u8 = 0;
/// Cards follow.
const KIND_CARDS: u8 = 1;
/// A digest follows; it is answered with the cards it lacks, and with a digest if it has newer ones.
const KIND_DIGEST: u8 = 2;
/// The digest that answers one: it is answered with cards only.
const KIND_DIGEST_BACK: u8 = 3;
/// Packets taken from the queue before timers get their turn.
const PACKETS_PER_TURN: usize = 64;

/// An input to the SWIM task.
pub(super) enum Input {
    /// A packet from the node at an address.
    Packet(SocketAddr, Bytes),
    /// The addresses of seeds that responded.
    Seeds(Vec<SocketAddr>),
    /// The current number of fenced replicas on this node.
    Fenced(u32),
    /// Announces a graceful shutdown. The sender is notified once the packets are passed to the links.
    Leave(oneshot::Sender<()>),
}

/// The key of a card among SWIM's broadcasts.
pub(super) struct Key(NodeId, CardVersion);

impl Invalidates for Key {
    fn invalidates(&self, other: &Self) -> bool {
        self.0 == other.0 && self.1 >= other.1
    }
}

/// Stores the cards that arrive as SWIM broadcasts.
#[derive(Clone)]
struct CardStore {
    cards: Arc<Mutex<Cards>>,
}

impl CardStore {
    fn cards(&self) -> MutexGuard<'_, Cards> {
        self.cards.lock()
    }
}

impl BroadcastHandler<Identity> for CardStore {
    type Key = Key;
    type Error = postcard::Error;

    fn receive_item(&mut self, data: &[u8], _from: Option<&Identity>) -> Result<Option<Key>, postcard::Error> {
        let card: Card = postcard::from_bytes(data)?;
        let key = Key(card.node, (card.generation, card.revision));
        Ok(self.cards().insert(card).then_some(key))
    }
}

/// The state of the task.
pub(super) struct Swim {
    me: LocalNode,
    links: Links,
    metrics: Metrics,
    members: watch::Sender<GossipMembers>,
    foca: Foca<Identity, SwimCodec, Random, CardStore>,
    codec: SwimCodec,
    runtime: AccumulatingRuntime<Identity>,
    store: CardStore,
    card: Card,
    timers: BTreeMap<(Instant, u64), Timer<Identity>>,
    timers_set: u64,
    /// The round-robin index of the last member that was sent a digest.
    turn: usize,
    left: bool,
    /// Members may have changed since they were published.
    dirty: bool,
    /// The value of `Cards::changes` when the members were last published.
    changes: u64,
}

impl Swim {
    pub(super) fn new(
        links: Links,
        config: &GossipConfig,
        rng: Random,
        metrics: Metrics,
        members: watch::Sender<GossipMembers>,
    ) -> Self {
        let me = links.me().clone();
        let identity = Identity {
            node: me.id,
            address: me.peer_address,
            zone: me.zone.clone(),
            generation: me.generation,
            bump: 0,
        };
        let card = Card {
            node: me.id,
            generation: me.generation,
            revision: 0,
            name: me.name.clone(),
            client_address: me.client_address.clone(),
            version: me.version.clone(),
            disk_full: false,
            replicas_fenced: 0,
            leaving: false,
        };
        let store = CardStore { cards: Arc::default() };
        let codec = SwimCodec::new(identity.clone());
        let settings = membership::config(&config.timing());
        let foca = Foca::with_custom_broadcast(identity, settings, rng, codec.clone(), store.clone());
        let mut swim = Swim {
            me,
            links,
            metrics,
            members,
            foca,
            codec,
            runtime: AccumulatingRuntime::new(),
            store,
            card: card.clone(),
            timers: BTreeMap::new(),
            timers_set: 0,
            turn: 0,
            left: false,
            dirty: true,
            changes: 0,
        };
        swim.spread(&card);
        swim.flush();
        swim
    }

    /// Runs until it is cancelled.
    pub(super) async fn run(
        mut self,
        config: GossipConfig,
        mut inputs: mpsc::Receiver<Input>,
        mut full: watch::Receiver<bool>,
    ) {
        // Apply the initial value too.
        full.mark_changed();
        let mut storage_open = true;
        let mut digests = interval(config.digest_period);
        let mut lacks = interval(config.seed_retry);
        let mut batch = Vec::with_capacity(PACKETS_PER_TURN);
        loop {
            // There are no timers while no member is known, and only an input changes that.
            let due = self.timers.keys().next().map(|(due, _)| *due);
            tokio::select! {
                biased;
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => self.on_timers(),
                count = inputs.recv_many(&mut batch, PACKETS_PER_TURN) => {
                    if count == 0 {
                        // All handles were dropped, so the node is stopping and will cancel this task.
                        std::future::pending::<()>().await;
                    }
                    batch.drain(..).for_each(|input| self.on_input(input));
                }
                changed = full.changed(), if storage_open => {
                    storage_open = changed.is_ok();
                    self.on_space(*full.borrow_and_update());
                }
                _ = digests.tick() => self.send_digest(),
                _ = lacks.tick() => {
                    self.dirty = true;
                    self.request_missing_cards();
                }
            }
            self.flush();
        }
    }

    fn on_input(&mut self, input: Input) {
        match input {
            // Ignore all input after leaving, so that SWIM cannot make this node rejoin.
            _ if self.left => {}
            Input::Packet(from, packet) => self.on_packet(from, packet),
            Input::Seeds(addresses) => self.announce(&addresses),
            Input::Fenced(count) => {
                if count != self.card.replicas_fenced {
                    self.revise(|card| card.replicas_fenced = count);
                }
            }
            Input::Leave(done) => {
                self.leave();
                let _ = done.send(());
            }
        }
    }

    fn on_timers(&mut self) {
        let now = Instant::now();
        while let Some(entry) = self.timers.first_entry().filter(|entry| entry.key().0 <= now) {
            let timer = entry.remove();
            if self.left {
                continue;
            }
            if let Err(error) = self.foca.handle_timer(timer, &mut self.runtime) {
                tracing::debug!(%error, "cannot handle a SWIM timer");
            }
        }
    }

    fn on_packet(&mut self, from: SocketAddr, packet: Bytes) {
        let Some((kind, body)) = packet.split_first() else { return };
        self.codec.follow(self.foca.identity());
        let good = match *kind {
            KIND_SWIM => match self.foca.handle_data(body, &mut self.runtime) {
                Ok(()) => true,
                Err(error) => {
                    tracing::debug!(%from, %error, "cannot handle a SWIM packet");
                    false
                }
            },
            KIND_CARDS => self.on_cards(body),
            KIND_DIGEST | KIND_DIGEST_BACK => self.on_digest(from, *kind == KIND_DIGEST, body),
            _ => false,
        };
        if !good {
            self.metrics.packets_refused.inc();
        }
    }

    fn on_cards(&mut self, body: &[u8]) -> bool {
        let Ok(cards) = postcard::from_bytes::<Vec<Card>>(body) else { return false };
        for card in cards {
            self.spread(&card);
        }
        true
    }

    fn on_digest(&mut self, from: SocketAddr, answer: bool, body: &[u8]) -> bool {
        let Ok(digest) = postcard::from_bytes::<Vec<(NodeId, CardVersion)>>(body) else { return false };
        let (lacks, newer) = self.store.cards().compare(&digest);
        for cards in lacks {
            self.send_cards(&[from], &cards);
        }
        if newer && answer {
            let digest = self.store.cards().digest();
            self.send(from, KIND_DIGEST_BACK, &digest);
        }
        true
    }

    /// Stores a card if it is new, and broadcasts it.
    fn spread(&mut self, card: &Card) {
        let data = postcard::to_stdvec(card).expect("a card of texts and numbers encodes");
        if data.len() <= PACKET_BYTES_MAX
            && let Err(error) = self.foca.add_broadcast(&data)
        {
            tracing::debug!(%error, "cannot broadcast a card");
        }
    }

    /// Announces to seeds that are not up as members.
    fn announce(&mut self, addresses: &[SocketAddr]) {
        let up: BTreeSet<SocketAddr> = self.foca.iter_members().map(|member| member.id().address).collect();
        for address in addresses.iter().filter(|at| **at != self.me.peer_address && !up.contains(*at)) {
            if let Err(error) = self.foca.announce(Identity::seed(*address), &mut self.runtime) {
                tracing::debug!(%address, %error, "cannot announce to a seed");
            }
        }
    }

    fn on_space(&mut self, full: bool) {
        if full != self.card.disk_full {
            self.revise(|card| card.disk_full = full);
        }
    }

    /// Changes this node's card and sends it to all live members.
    fn revise(&mut self, change: impl FnOnce(&mut Card)) {
        self.dirty = true;
        change(&mut self.card);
        self.card.revision += 1;
        let card = self.card.clone();
        self.spread(&card);
        if self.left {
            return;
        }
        self.send_cards(&self.up_addresses(), &[card]);
    }

    fn leave(&mut self) {
        self.revise(|card| card.leaving = true);
        if let Err(error) = self.foca.leave_cluster(&mut self.runtime) {
            tracing::debug!(%error, "cannot announce that this node is leaving");
        }
        self.left = true;
        self.flush();
    }

    fn up_addresses(&self) -> Vec<SocketAddr> {
        self.foca.iter_members().map(|member| member.id().address).collect()
    }

    /// Sends a digest to the next member, round robin.
    fn send_digest(&mut self) {
        let addresses = self.up_addresses();
        if addresses.is_empty() || self.left {
            return;
        }
        self.turn = (self.turn + 1) % addresses.len();
        let digest = self.store.cards().digest();
        self.send(addresses[self.turn], KIND_DIGEST, &digest);
    }

    /// Sends a digest to the members whose card is missing or belongs to an earlier start.
    fn request_missing_cards(&mut self) {
        if self.left {
            return;
        }
        let digest = self.store.cards().digest();
        let fresh = |identity: &Identity| {
            self.store.cards().get(identity.node).is_some_and(|card| card.generation >= identity.generation)
        };
        let lacking: Vec<SocketAddr> =
            self.foca.iter_members().map(|member| member.id()).filter(|id| !fresh(id)).map(|id| id.address).collect();
        for address in lacking {
            self.send(address, KIND_DIGEST, &digest);
        }
    }

    fn send_cards(&self, addresses: &[SocketAddr], cards: &[Card]) {
        for address in addresses {
            self.send(*address, KIND_CARDS, &cards);
        }
    }

    fn send(&self, to: SocketAddr, kind: u8, body: &impl Serialize) {
        let mut packet = vec![kind];
        packet.extend(postcard::to_stdvec(body).expect("texts and numbers encode"));
        self.links.gossip(to, packet.into());
    }

    /// Sends SWIM's packets, schedules its timers, handles its notifications, and publishes the members.
    fn flush(&mut self) {
        while let Some((to, data)) = self.runtime.to_send() {
            let mut packet = BytesMut::with_capacity(data.len() + 1);
            packet.put_u8(KIND_SWIM);
            packet.extend_from_slice(&data);
            self.links.gossip(to.address, packet.freeze());
        }
        while let Some((after, timer)) = self.runtime.to_schedule() {
            self.timers_set += 1;
            let due = Instant::now() + after;
            // Short timers, such as probe timeouts, are exact. Longer ones fire slightly early, aligned with the node's
            // other timers.
            let due = if after < 2 * SHARED_EVERY { due } else { shared(due, SHARED_EVERY) };
            self.timers.insert((due, self.timers_set), timer);
        }
        while let Some(notification) = self.runtime.to_notify() {
            self.dirty = true;
            self.on_notification(&notification);
        }
        let changes = self.store.cards().changes();
        if std::mem::take(&mut self.dirty) || changes != self.changes {
            self.changes = changes;
            self.publish();
        }
    }

    fn on_notification(&mut self, notification: &OwnedNotification<Identity>) {
        match notification {
            OwnedNotification::MemberUp(member) => {
                tracing::info!(node = %member.node, address = %member.address, "member up");
                self.links.learn_address(member.node, member.address);
                // Broadcasts stop after a few rounds, so a late member would miss earlier cards.
                let packets = self.store.cards().packets();
                for cards in packets {
                    self.send_cards(&[member.address], &cards);
                }
                // Calls cannot use a member without its card, and would time out before the next periodic request.
                if self.store.cards().get(member.node).is_none() {
                    let digest = self.store.cards().digest();
                    self.send(member.address, KIND_DIGEST, &digest);
                }
            }
            OwnedNotification::MemberDown(member) => {
                tracing::info!(node = %member.node, address = %member.address, "member down");
                self.metrics.downs.inc();
                // A host that lost power closes no TCP liveness connection. If the probe also gets no response, the
                // peer is dead.
                self.links.probe(member.node, member.generation);
            }
            OwnedNotification::Rename(_, member) => self.links.learn_address(member.node, member.address),
            OwnedNotification::Rejoin(member) => {
                tracing::warn!(bump = member.bump, "other members declared this node down; it has rejoined");
                self.metrics.rejoins.inc();
            }
            OwnedNotification::Defunct if !self.left => tracing::warn!("other members declared this node down"),
            _ => {}
        }
    }

    /// Publishes the members if they have changed.
    fn publish(&mut self) {
        let standings = membership::statuses(self.foca.iter_membership_state());
        self.forget_gone(&standings);
        let mut members = BTreeMap::new();
        for standing in standings.values().filter(|standing| standing.identity.node != self.me.id) {
            if let Some(member) = self.member(standing) {
                members.insert(member.id, member);
            }
        }
        members.insert(self.me.id, self.myself());
        let up = members.values().filter(|member| member.state == MemberState::Alive).count();
        self.metrics.members_alive.set(up as i64);
        self.metrics.members_known.set(members.len() as i64);
        self.members.send_if_modified(|published| {
            let changed = **published != members;
            if changed {
                *published = Arc::new(members);
            }
            changed
        });
    }

    /// Drops the cards and links of members that SWIM has forgotten after they were down for long.
    fn forget_gone(&mut self, standings: &BTreeMap<NodeId, GossipStatus>) {
        let before = self.members.borrow().clone();
        for gone in before.keys().filter(|node| **node != self.me.id && !standings.contains_key(node)) {
            tracing::info!(node = %gone, "member forgotten");
            self.store.cards().forget(*gone);
            self.links.forget(*gone);
        }
    }

    /// Returns `None` until the member's card has arrived.
    fn member(&self, standing: &GossipStatus) -> Option<Member> {
        let identity = &standing.identity;
        let card = self.store.cards().get(identity.node)?.clone();
        let leaving = card.leaving && card.generation == identity.generation;
        let state = match standing.up {
            _ if leaving => MemberState::Left,
            true => MemberState::Alive,
            false => MemberState::Down,
        };
        // The status in a card from an earlier start is obsolete.
        let present = card.generation == identity.generation;
        Some(Member {
            id: identity.node,
            name: card.name,
            zone: identity.zone.clone(),
            generation: identity.generation,
            client_address: card.client_address,
            peer_address: identity.address.to_string(),
            version: card.version,
            disk_full: card.disk_full && present,
            replicas_fenced: if present { card.replicas_fenced } else { 0 },
            state,
        })
    }

    fn myself(&self) -> Member {
        let LocalNode { id, name, zone, generation, client_address, peer_address, version, .. } = self.me.clone();
        let state = if self.card.leaving { MemberState::Left } else { MemberState::Alive };
        Member {
            id,
            name,
            zone,
            generation,
            client_address,
            peer_address: peer_address.to_string(),
            version,
            disk_full: self.card.disk_full,
            replicas_fenced: self.card.replicas_fenced,
            state,
        }
    }
}

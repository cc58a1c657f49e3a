//! Runs a leg: opens its stream at the shard's leader, relays both directions, and reopens it when the leader changes.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::MutexGuard;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;
use weft_cluster_base::Feature;
use weft_cluster_base::ids::{NodeId, PartitionId};
use weft_cluster_events::delivery::Config;
use weft_cluster_events::forward::BACKOFF;
use weft_cluster_events::rejections;
use weft_cluster_registry::view::{ClusterView, Owner};
use weft_link::{Lane, LinkStream};
use weft_proto::internal::v1::{DeliverOpen, DeliverRequest, DeliverResponse, deliver_request, deliver_response};
use weft_proto::v1::{AckAnswer, AckRefusal, Error, ErrorCode, PackedFrame};

use super::{Grants, Leg, Progress, Request, Requests, allowance_cost, end_of};
use crate::forward::buffered;

/// Channel capacity between a local shard leader and the relay, in frames.
const LOCAL_FRAMES_MAX: usize = 16;

impl Leg {
    pub(super) async fn run(mut self, mut requests: Requests) {
        let mut pauses = 0u32;
        let mut hint = None;
        let mut follower_from = Instant::now();
        // A closed and drained request channel means that the subscriber has left.
        while !(requests.is_closed() && requests.is_empty()) || self.must_return() {
            if let Some(feed) = self.shared_feed() {
                if !self.follow(&feed, &mut requests).await {
                    return;
                }
                // The observer fell behind, so it must catch up on its own stream first. A shared feed that started at
                // its position would reread the whole backlog for each part that the observer consumes.
                self.spec.live_from = Some(feed.ends());
                continue;
            }
            if Instant::now() >= follower_from
                && let Some((leader, follower)) = self.near_route()
            {
                // Boxed, so that consumers of groups do not pay for its size.
                follower_from = Box::pin(self.run_at_follower(leader, follower, &mut requests)).await;
                hint = None;
                continue;
            }
            let node = hint.take().or_else(|| self.owner());
            if let Some(node) = node {
                let began = Instant::now();
                let gone = tokio::select! {
                    biased;
                    () = self.until_near_route(follower_from), if self.may_use_follower() => continue,
                    gone = self.run_stream(node, self.open(), &mut requests) => gone,
                };
                if let Some(ledger) = &mut self.lock().ledger {
                    ledger.has_left &= gone.is_none();
                }
                hint = self.handle_end(node, gone).await;
                if self.may_share() {
                    continue;
                }
                if began.elapsed() > BACKOFF.max {
                    pauses = 0;
                }
            }
            if !self.fail_acks().await {
                return;
            }
            let pause = BACKOFF.pause(pauses, self.forward.jitter());
            if !self.wait(pause, node, &mut requests).await {
                return;
            }
            pauses = pauses.saturating_add(1);
        }
    }

    /// Whether a consumer that has left still has acks to commit, or deliveries to give back.
    fn must_return(&self) -> bool {
        self.lock().ledger.as_ref().is_some_and(|ledger| ledger.must_return(Instant::now()))
    }

    fn ack_deadline(&self) -> Duration {
        let view = self.view.borrow();
        let group = self.spec.group.and_then(|group| view.registry.group_by_id(group));
        group.and_then(|group| group.settings.as_ref()).map_or_else(Config::default, Config::of).ack_deadline
    }

    fn owner(&self) -> Option<NodeId> {
        let index = *self.lock().next.keys().next()?;
        let partition = PartitionId { topic: self.spec.topic, index };
        self.view.borrow().owner_of(partition).map(|owner| owner.node)
    }

    /// Opens a stream to `node` and relays it until it ends. Returns the error in the final frame, if any.
    pub(super) async fn run_stream(&self, node: NodeId, open: DeliverOpen, requests: &mut Requests) -> Option<Error> {
        self.forward.inner.metrics.deliver_opens.inc();
        if node == self.forward.view().me {
            let (to_owner, from_here) = mpsc::channel(LOCAL_FRAMES_MAX);
            let (to_here, mut from_owner) = mpsc::channel(LOCAL_FRAMES_MAX);
            tokio::select! {
                biased;
                gone = self.relay_local(&mut from_owner) => gone,
                () = async {
                    self.forward.inner.shards.deliver(node, &self.spec.caller, open, from_here, to_here).await;
                    // Let the relay drain the leader's last frames.
                    std::future::pending().await
                } => None,
                () = self.request_local(requests, to_owner) => None,
            }
        } else {
            let LinkStream { mut send, mut receive } = self.open_at(node, open).await?;
            let relay = async {
                while let Ok(Some(frame)) = receive.next().await {
                    let response = DeliverResponse::decode(frame).unwrap_or_default();
                    if let ControlFlow::Break(gone) = self.relay(response).await {
                        return gone;
                    }
                }
                None
            };
            let request = async {
                loop {
                    let (frames, last) = self.request(requests).await;
                    let encode = |frame| Bytes::from(DeliverRequest { frame: Some(frame) }.encode_to_vec());
                    for frame in frames {
                        if send.send(vec![encode(frame)]).await.is_err() {
                            return;
                        }
                    }
                    if last {
                        // Wait for the leader to close the stream.
                        std::future::pending::<()>().await;
                    }
                }
            };
            tokio::select! {
                biased;
                gone = relay => gone,
                () = request => Some(rejections::elsewhere(None)),
                () = self.lost(node) => Some(rejections::elsewhere(None)),
            }
        }
    }

    pub(super) async fn open_at(&self, node: NodeId, open: DeliverOpen) -> Option<LinkStream> {
        let mut stream = self.forward.inner.links.open(node, Lane::Deliver).await.ok()?;
        let open = DeliverOpen { caller: self.spec.caller.to_wire(), ..open };
        let open = DeliverRequest { frame: Some(deliver_request::Frame::Open(open)) }.encode_to_vec();
        stream.send.send(vec![open.into()]).await.ok()?;
        Some(stream)
    }

    /// Passes a permanent error of the leader `node` to the subscriber. Returns the leader that `gone` redirects to, if any.
    async fn handle_end(&self, node: NodeId, gone: Option<Error>) -> Option<NodeId> {
        if let Some(error) =
            gone.as_ref().filter(|error| error.code() == ErrorCode::OffsetTrimmed || rejections::is_lost(error))
        {
            // No later leader has these events either, so report the error. The send fails only if the subscriber is
            // gone.
            let _ = self.frames.send((self.index, deliver_response::Frame::Gone(error.clone()))).await;
        }
        let owner = gone.map_or(0, |error: Error| error.owner);
        (owner != 0).then_some(NodeId(owner)).filter(|owner| *owner != node && self.forward.view().usable(*owner))
    }

    /// Resolves when `node` is declared dead or a newer leader is announced. Without this, a stream to a silent node
    /// could hang for a long time.
    async fn lost(&self, node: NodeId) {
        let announced = |view: &ClusterView| {
            let index = *self.lock().next.keys().next()?;
            let shard = view.shard_of(PartitionId { topic: self.spec.topic, index })?;
            view.owners.get(&shard).copied()
        };
        let mut view = self.view.clone();
        let began = announced(&view.borrow_and_update());
        let newer = |now: Owner| now.node != node && began.is_none_or(|began| now.epoch > began.epoch);
        if view.wait_for(|view| view.down(node) || announced(view).is_some_and(newer)).await.is_err() {
            // This node is stopping, and its tasks with it.
            std::future::pending::<()>().await;
        }
    }

    async fn relay_local(&self, from_owner: &mut mpsc::Receiver<DeliverResponse>) -> Option<Error> {
        while let Some(response) = from_owner.recv().await {
            if let ControlFlow::Break(gone) = self.relay(response).await {
                return gone;
            }
        }
        None
    }

    /// Passes a leader's frame to the subscriber. Returns `Break` when the stream should end, with the leader's error,
    /// if any.
    async fn relay(&self, response: DeliverResponse) -> ControlFlow<Option<Error>> {
        let frame = match response.frame {
            Some(deliver_response::Frame::Gone(error)) => return ControlFlow::Break(Some(error)),
            Some(deliver_response::Frame::Packed(frame)) => {
                let packed = buffered::counted(frame.packed, &self.forward.inner.metrics.observer_bytes);
                deliver_response::Frame::Packed(PackedFrame { packed, ..frame })
            }
            Some(frame) => frame,
            None => return ControlFlow::Break(None),
        };
        if !self.pass(frame).await || self.may_share() {
            return ControlFlow::Break(None);
        }
        ControlFlow::Continue(())
    }

    async fn request_local(&self, requests: &mut Requests, to_owner: mpsc::Sender<DeliverRequest>) {
        loop {
            let (frames, last) = self.request(requests).await;
            for frame in frames {
                if to_owner.send(DeliverRequest { frame: Some(frame) }).await.is_err() {
                    return;
                }
            }
            if last {
                // Wait for the leader to close the stream.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits for the next frames to send to the leader. The flag is true for the final frame, which is a leave.
    async fn request(&self, requests: &mut Requests) -> (Vec<deliver_request::Frame>, bool) {
        let replay = self.lock().ledger.as_mut().map(|ledger| ledger.take_replay()).unwrap_or_default();
        if !replay.is_empty() {
            return (replay, false);
        }
        match requests.recv().await {
            Some(Request::Granted) => (self.granted(), false),
            Some(Request::Frame { mut frame, .. }) => {
                self.record_request(&mut frame, None);
                (vec![frame], false)
            }
            None => {
                let mut progress = self.lock();
                if let Some(ledger) = &mut progress.ledger {
                    ledger.has_left = true;
                }
                (vec![progress.farewell.as_deref().cloned().unwrap_or(deliver_request::Frame::Leave(true))], true)
            }
        }
    }

    /// `permit` is set if the request must wait for the next stream.
    fn record_request(&self, frame: &mut deliver_request::Frame, permit: Option<OwnedSemaphorePermit>) {
        let mut progress = self.lock();
        if let Some((request_id, _)) = awaited_ack(frame) {
            progress.acks.insert(request_id);
        }
        if let Some(ledger) = &mut progress.ledger {
            ledger.record_request(frame, permit, Instant::now());
        }
    }

    /// Moves the pending grants into `progress`, and returns the frames that announce them.
    pub(super) fn granted(&self) -> Vec<deliver_request::Frame> {
        let Grants { credit, allowance_bytes: bytes } = std::mem::take(&mut *self.grants.lock());
        let mut progress = self.lock();
        progress.credit = progress.credit.saturating_add(credit);
        progress.allowance_bytes = progress.allowance_bytes.saturating_add(i64::try_from(bytes).unwrap_or(i64::MAX));
        let credit = (credit > 0).then_some(deliver_request::Frame::Credit(credit));
        credit.into_iter().chain((bytes > 0).then_some(deliver_request::Frame::Room(bytes))).collect()
    }

    pub(super) fn open(&self) -> DeliverOpen {
        let ack_deadline = self.ack_deadline();
        let mut progress = self.lock();
        let mut claims = Vec::new();
        if let Some(ledger) = &mut progress.ledger {
            ledger.sweep(ack_deadline, Instant::now());
            claims = ledger.open();
        }
        let remote = self.spec.caller.remote.map(|remote| remote.to_string());
        DeliverOpen {
            holder: self.holder,
            claims,
            shares_tokens: self.shares_tokens && self.view.borrow().registry.supports(Feature::ConsumerSessions),
            topic: self.spec.topic.0,
            partitions: progress.next.keys().copied().collect(),
            group: self.spec.group.map_or(0, |group| group.0),
            consumer: self.spec.consumer,
            credit: progress.credit,
            offsets: if self.spec.group.is_none() { progress.next.values().copied().collect() } else { Vec::new() },
            caller: None,
            isolates_suspects: self.spec.group.is_some() && self.handler.is_none(),
            room: self.spec.group.map(|_| progress.allowance_bytes),
            address: self.handler.clone().or(remote).unwrap_or_default(),
            filter: self.spec.filter.clone(),
            shared: self.spec.shared,
            deletions_from: self.spec.deletions_from.clone(),
            key_hash: self.spec.key_hash,
            name: self.spec.name.clone(),
            is_registration: false,
            applied_index_min: None,
        }
    }

    /// Waits for queue capacity, then passes a frame to the subscriber and records the progress. Returns false if the
    /// subscriber is gone.
    ///
    /// The two steps are atomic. The future can be dropped while it waits, and a frame that was recorded but not passed
    /// on would be skipped permanently.
    pub(super) async fn pass(&self, frame: deliver_response::Frame) -> bool {
        let Ok(permit) = self.frames.reserve().await else { return false };
        self.sweep_ledger();
        let mut progress = self.lock();
        let Some(frame) = progress.update_ledger(frame) else { return true };
        match &frame {
            deliver_response::Frame::Deliveries(frame) => {
                // A leader delivers all of the group's partitions. The next one must announce its epoch for each.
                for delivery in &frame.deliveries {
                    progress.next.entry(delivery.partition).or_default();
                }
                progress.credit = progress.credit.saturating_sub(frame.deliveries.len() as u64);
                progress.allowance_bytes =
                    progress.allowance_bytes.saturating_sub_unsigned(allowance_cost(&frame.deliveries));
            }
            deliver_response::Frame::Packed(frame) => {
                progress.credit = progress.credit.saturating_sub(frame.packed.len() as u64);
                progress.next.insert(frame.partition, end_of(frame));
            }
            deliver_response::Frame::Ack(answer) => drop(progress.acks.remove(&answer.request_id)),
            _ => {}
        }
        // Send under the lock, so that a reader of the progress also finds the frame.
        permit.send((self.index, frame));
        true
    }

    fn sweep_ledger(&self) {
        if self.holder.is_some() && self.lock().ledger.as_ref().is_some_and(|ledger| ledger.is_sweep_due()) {
            let ack_deadline = self.ack_deadline();
            self.lock().ledger.iter_mut().for_each(|ledger| ledger.sweep(ack_deadline, Instant::now()));
        }
    }

    /// Fails the acks that were unconfirmed when the stream ended, unless they wait for the next. Returns false if the subscriber is gone.
    async fn fail_acks(&self) -> bool {
        if let Some(ledger) = &mut self.lock().ledger {
            let now = Instant::now();
            ledger.record_disconnection(now);
            if ledger.awaits_leader(now) {
                return true;
            }
            ledger.forget_acks();
        }
        let acks = std::mem::take(&mut self.lock().acks);
        for request_id in acks {
            let error = weft_cluster_base::errors::error(
                weft_proto::v1::ErrorCode::OutcomeUnknown,
                "the shard leader changed or the group's dispatch restarted before the ack was confirmed; the events may be redelivered",
            );
            if !self.reject_ack(request_id, error).await {
                return false;
            }
        }
        true
    }

    async fn reject_ack(&self, request_id: u64, error: Error) -> bool {
        let refused = vec![AckRefusal { range: None, error: Some(error) }];
        let frame = deliver_response::Frame::Ack(AckAnswer { request_id, refused });
        self.frames.send((self.index, frame)).await.is_ok()
    }

    /// Waits for `pause`, or until the view shows a leader other than `tried`. Returns false if the subscriber is gone
    /// or the node is shutting down.
    async fn wait(&mut self, pause: Duration, tried: Option<NodeId>, requests: &mut Requests) -> bool {
        self.forward.inner.metrics.deliver_waiting.inc();
        let mut sleep = std::pin::pin!(tokio::time::sleep(pause));
        let is_returning = requests.is_closed() && requests.is_empty() && self.must_return();
        let is_open = loop {
            tokio::select! {
                biased;
                () = &mut sleep => break true,
                changed = self.view.changed() => {
                    if changed.is_err() {
                        break false;
                    }
                    if self.owner().is_some_and(|owner| Some(owner) != tried) {
                        break true;
                    }
                }
                request = requests.recv(), if !is_returning => match request {
                    None => break self.must_return(),
                    Some(request) => {
                        if !self.handle_without_leader(request).await {
                            break false;
                        }
                    }
                }
            }
        };
        self.forward.inner.metrics.deliver_waiting.dec();
        is_open
    }

    /// Handles a request while there is no stream. Grants, and a holder's requests for a short time, wait for the next one. Otherwise acks
    /// are rejected and the rest is dropped.
    async fn handle_without_leader(&self, request: Request) -> bool {
        let awaits_leader = self.lock().ledger.as_ref().is_some_and(|ledger| ledger.awaits_leader(Instant::now()));
        match request {
            Request::Frame { mut frame, permit } if awaits_leader => {
                self.record_request(&mut frame, Some(permit));
                true
            }
            Request::Frame { frame, .. } => {
                let Some((request_id, index)) = awaited_ack(&frame) else { return true };
                self.reject_ack(request_id, rejections::no_owner(PartitionId { topic: self.spec.topic, index })).await
            }
            Request::Granted => {
                self.granted();
                true
            }
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock()
    }
}

/// Returns the request ID and the first partition of an ack that expects a response.
fn awaited_ack(frame: &deliver_request::Frame) -> Option<(u64, u32)> {
    let (request_id, first) = match frame {
        deliver_request::Frame::Ack(ack) | deliver_request::Frame::Claim(ack) => (ack.request_id, ack.ranges.first()),
        deliver_request::Frame::AckPublish(all) => {
            (all.request_id, all.acks.first().and_then(|ack| ack.ranges.first()))
        }
        _ => return None,
    };
    (request_id != 0).then(|| (request_id, first.map_or(0, |range| range.partition)))
}

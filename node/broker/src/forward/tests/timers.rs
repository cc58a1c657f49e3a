//! Tests of delayed events and schedules, with a clock that the test controls.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicI64, Ordering};

use weft_host::{BlockingWork, BoxFuture, Connection, Disk, Host, Listener, SocketBuffers, Workers};
use weft_proto::internal::v1::{AskTicket, CreateGroup, CreateSchedule};
use weft_proto::v1::{CatchUp, Schedule, TicketState, schedule};

use super::*;

const HOUR_MS: i64 = 3_600_000;

/// The production host with a manually set wall clock.
struct ManualClockHost {
    world: Production,
    wall: AtomicI64,
}

impl Host for ManualClockHost {
    fn disk(&self) -> Arc<dyn Disk> {
        self.world.disk()
    }
    fn quic<'a>(
        &'a self,
        bind: SocketAddr,
        buffers: SocketBuffers,
        config: quinn::EndpointConfig,
        server: quinn::ServerConfig,
    ) -> BoxFuture<'a, io::Result<(quinn::Endpoint, SocketBuffers)>> {
        self.world.quic(bind, buffers, config, server)
    }
    fn listen<'a>(&'a self, bind: SocketAddr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.world.listen(bind)
    }
    fn connect<'a>(&'a self, to: SocketAddr) -> BoxFuture<'a, io::Result<Connection>> {
        self.world.connect(to)
    }
    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        self.world.resolve(name)
    }
    fn source_ip(&self, to: SocketAddr) -> io::Result<IpAddr> {
        self.world.source_ip(to)
    }
    fn wall(&self) -> Millis {
        Millis(self.wall.load(Ordering::Relaxed))
    }
    fn entropy(&self, buffer: &mut [u8]) {
        self.world.entropy(buffer);
    }
    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, ()> {
        self.world.blocking(work)
    }
    fn spawn(&self, on: Workers, task: BoxFuture<'static, ()>) -> tokio::task::JoinHandle<()> {
        self.world.spawn(on, task)
    }
    fn abort(&self, reason: &str) -> ! {
        self.world.abort(reason)
    }
}

/// A node with a topic of one partition.
struct World {
    clock: Arc<ManualClockHost>,
    node: TestNode,
    partition: PartitionId,
}

impl World {
    async fn new() -> World {
        let world = Production::new(Arc::new(MemoryDisk::default()));
        let wall = AtomicI64::new(world.wall().0);
        let clock = Arc::new(ManualClockHost { world, wall });
        let node = node_on(clock.clone(), ShardConfig::default(), false).await;
        let partition = PartitionId { topic: node.topic(1).await, index: 0 };
        World { clock, node, partition }
    }

    fn now(&self) -> i64 {
        self.clock.wall().0
    }

    /// Advances the clock, and then changes the registry, which makes the shard's timer reread the clock.
    async fn advance(&self, ms: i64) {
        self.clock.wall.fetch_add(ms, Ordering::Relaxed);
        let group =
            CreateGroup { topic: self.partition.topic.0, name: format!("g{}", self.now()), ..Default::default() };
        self.node.propose(registry_command::Command::CreateGroup(group)).await;
    }

    /// Publishes a delayed event and returns its ticket.
    async fn delay(&self, data: &str, deliver_at_ms: i64) -> u64 {
        let mut packer = Packer::new(Limits::default());
        let event = Event { data: data.to_owned().into(), deliver_at_ms, ..Event::default() };
        packer.push(&event, 1).expect("it fits");
        let packed = packer.finish(None, None).expect("an event");
        let mut publisher = self.node.forward.publisher(Caller::anonymous());
        publisher.push(self.partition, packed, Ack::Committed, self.node.forward.publish_deadline(), 0);
        let answers = timeout(TIMEOUT, publisher.next_results()).await.expect("an answer");
        let (_, receipt) = answers.into_iter().next().expect("one answer");
        receipt.expect("a receipt").ticket.expect("a ticket")
    }

    async fn ticket(&self, ticket: u64, cancel: bool) -> v1::Ticket {
        let query = AskTicket { topic: self.partition.topic.0, partition: 0, ticket, cancel, ..AskTicket::default() };
        self.node.forward.ticket(&Caller::anonymous(), query, TIMEOUT).await.expect("its state")
    }

    /// Waits until `count` events are stored, and returns their data.
    async fn stored(&self, count: u64) -> Vec<Bytes> {
        observe(&self.node, self.partition.topic, 1, count).await.remove(&0).unwrap_or_default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_delayed_events_in_due_order_and_never_early() {
    let world = World::new().await;
    let now = world.now();
    let last = world.delay("in three hours", now + 3 * HOUR_MS).await;
    let first = world.delay("in one hour", now + HOUR_MS).await;
    let never = world.delay("cancelled", now + 2 * HOUR_MS).await;
    let second = world.delay("in two hours", now + 2 * HOUR_MS).await;
    assert_eq!(world.ticket(never, true).await.state(), TicketState::Cancelled);

    world.advance(HOUR_MS).await;
    assert_eq!(world.stored(1).await, ["in one hour"]);
    assert_eq!(world.ticket(first, true).await.offset, Some(0), "too late to cancel it");
    let waits = world.ticket(second, false).await;
    assert_eq!((waits.state(), waits.deliver_at_ms), (TicketState::Waiting, now + 2 * HOUR_MS));

    world.advance(5 * HOUR_MS).await;
    assert_eq!(world.stored(3).await, ["in one hour", "in two hours", "in three hours"]);
    assert_eq!(world.ticket(last, false).await.offset, Some(2));
    assert_eq!(world.ticket(never, false).await.state(), TicketState::Cancelled);
    world.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedules_fire_and_follow_catch_up_policy() {
    let world = World::new().await;
    for (name, catch_up) in [("all", CatchUp::All), ("none", CatchUp::None)] {
        let when = Some(schedule::When::EveryMs(HOUR_MS as u64));
        let event = Some(Event { data: name.into(), ..Event::default() });
        let schedule = Schedule { name: name.into(), when, event, catch_up: catch_up.into(), ..Schedule::default() };
        let create = CreateSchedule { topic: world.partition.topic.0, schedule: Some(schedule) };
        world.node.propose(registry_command::Command::CreateSchedule(create)).await;
    }
    let count = |events: &[Bytes], name: &str| events.iter().filter(|data| *data == name).count();
    // Both schedules have the same start time, because the clock only moves in `advance`.
    world.advance(HOUR_MS).await;
    let events = world.stored(2).await;
    assert_eq!((count(&events, "all"), count(&events, "none")), (1, 1));
    // Three more ticks are due, two of which were missed.
    world.advance(3 * HOUR_MS).await;
    let events = world.stored(6).await;
    assert_eq!((count(&events, "all"), count(&events, "none")), (4, 2));
    world.node.stop().await;
}

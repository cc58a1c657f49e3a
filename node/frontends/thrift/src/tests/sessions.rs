//! Sessions: one server connection for each client connection, in virtual time.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use weft_proto::v1::{ConcurrencyLimit, Policy, RateLimit};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// What an instance has seen.
#[derive(Default)]
struct Seen {
    opened: AtomicUsize,
    closed: AtomicUsize,
    calls: AtomicUsize,
}

/// Starts an event-driven instance. Every call's argument is a number. `login` stores it on the connection, `whoami` returns the stored
/// one, `sleep` returns it after that many milliseconds, `exit` closes the connection, and `note` has no response.
fn serve_stateful(net: &MemoryNet, port: u16) -> Arc<Seen> {
    let mut accepted = net.take(port);
    let seen = Arc::<Seen>::default();
    let counted = seen.clone();
    tokio::spawn(async move {
        while let Some(io) = accepted.recv().await {
            counted.opened.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(serve_connection(io, counted.clone()));
        }
    });
    seen
}

async fn serve_connection(io: DuplexStream, seen: Arc<Seen>) {
    let (mut reader, mut writer) = tokio::io::split(io);
    let (replies, mut unsent) = mpsc::unbounded_channel::<Vec<u8>>();
    let sending = tokio::spawn(async move {
        while let Some(reply) = unsent.recv().await {
            let _ = writer.write_all(&reply).await;
        }
    });
    let mut messages = MessageDecoder::new(Transport::Framed, ANY_SIZE);
    let mut buffer = BytesMut::new();
    let mut user = 0;
    while let Some(message) = next(&mut reader, &mut messages, &mut buffer).await {
        seen.calls.fetch_add(1, Ordering::Relaxed);
        let (head, body) = MessageHeader::split(&message.payload).expect("a call");
        let argument = number_in(&body);
        let (result, delay_ms) = match head.name {
            "login" => (std::mem::replace(&mut user, argument), 0),
            "whoami" => (user, 0),
            "sleep" => (argument, argument),
            "note" => continue,
            _ => {
                sending.abort();
                break;
            }
        };
        let reply = Envelope::Framed.wrap(MessageHeader { kind: MessageType::Reply, ..head }.join(&numbered(result)));
        let replies = replies.clone();
        tokio::spawn(async move {
            sleep(Duration::from_millis(delay_ms.into())).await;
            let _ = replies.send(reply);
        });
    }
    seen.closed.fetch_add(1, Ordering::Relaxed);
}

fn numbered(number: u32) -> Vec<u8> {
    [&b"\x08\x00\x01"[..], &number.to_be_bytes(), &[0]].concat()
}

fn number_in(body: &Bytes) -> u32 {
    u32::from_be_bytes(*body[3..].first_chunk().expect("a number"))
}

fn session_record(id: u64, home: NodeId, port: u16) -> InstanceRecord {
    InstanceRecord { metadata: [("thrift-connections".into(), "session".into())].into(), ..record(id, home, port) }
}

/// A node with one instance.
struct Fixture {
    node: MeshTestNode<ThriftPool>,
    frontend: ThriftListener,
    seen: Arc<Seen>,
    stop: CancellationToken,
}

impl Fixture {
    async fn start() -> Fixture {
        let (net, node) = home(&[]).await;
        instances(&node, &[session_record(1, node.id(), 80)]);
        let frontend = frontend(&node, ThriftConfig::default());
        Fixture { node, frontend, seen: serve_stateful(&net, 80), stop: CancellationToken::new() }
    }

    fn connect(&self) -> Client {
        Client::connect_to(&self.frontend, Transport::Framed, "Echo", self.stop.clone())
    }
}

impl Client {
    async fn start_call(&mut self, method: &str, seqid: i32, argument: u32) {
        self.send(&Envelope::Framed.wrap(call(Protocol::Binary, method, seqid, &numbered(argument)))).await;
    }

    /// Returns the next response's sequence ID, and its number or its error code.
    async fn response(&mut self) -> (i32, Result<u32, String>) {
        let response = self.next().await.expect("a response");
        let (head, body) = MessageHeader::split(&response.payload).expect("a message");
        if head.kind == MessageType::Reply {
            return (head.seqid, Ok(number_in(&body)));
        }
        (head.seqid, Err(exception(&response).split(':').next().unwrap_or_default().to_owned()))
    }

    async fn ask(&mut self, method: &str, argument: u32) -> Result<u32, String> {
        self.start_call(method, 0, argument).await;
        self.response().await.1
    }
}

#[tokio::test(start_paused = true)]
async fn state_lasts_exactly_as_long_as_the_clients_connection() {
    let fixture = Fixture::start().await;
    let [mut alice, mut guest] = [(); 2].map(|()| fixture.connect());
    assert_eq!((alice.ask("login", 7).await, guest.ask("whoami", 0).await), (Ok(0), Ok(0)));
    // Longer than any idle timeout, and a call that is longer than the listener's timeout.
    sleep(3_700 * SECOND).await;
    assert_eq!(alice.ask("sleep", 90_000).await, Ok(90_000));
    assert_eq!((guest.ask("whoami", 0).await, alice.ask("whoami", 0).await), (Ok(0), Ok(7)));

    drop(alice);
    sleep(SECOND).await;
    assert_eq!((fixture.seen.opened.load(Ordering::Relaxed), fixture.seen.closed.load(Ordering::Relaxed)), (2, 1));
    assert_eq!(fixture.node.calls.metrics().connections_open.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_run_concurrently_and_return_in_the_servers_order() {
    let fixture = Fixture::start().await;
    let mut client = fixture.connect();
    let began = Instant::now();
    for seqid in 0..50 {
        client.start_call("sleep", seqid, 1_000 - 10 * seqid as u32).await;
    }
    for seqid in (0..50).rev() {
        assert_eq!(client.response().await, (seqid, Ok(1_000 - 10 * seqid as u32)));
    }
    assert!(began.elapsed() < 2 * SECOND);
    assert_eq!(fixture.node.calls.metrics().open.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_lost_instance_closes_the_connection_and_only_new_sessions_fail_over() {
    let (net, node) = home(&[]).await;
    // Nothing listens on port 82.
    instances(&node, &[80, 81, 82].map(|port| session_record(port.into(), node.id(), port)));
    let seen = [80, 81].map(|port| serve_stateful(&net, port));
    let frontend = frontend(&node, ThriftConfig::default());
    for _ in 0..6 {
        let mut client = Client::connect(&frontend, Transport::Framed);
        assert_eq!(client.ask("login", 7).await, Ok(0));
        client.start_call("exit", 1, 0).await;
        assert_eq!(client.next().await, None);
    }
    let opened = seen.map(|seen| seen.opened.load(Ordering::Relaxed));
    assert!(opened[0] > 0 && opened[1] > 0 && opened[0] + opened[1] == 6, "{opened:?}");
    assert_eq!(frontend.inner.metrics.ended_count(CloseReason::Instance), 6);
}

#[tokio::test(start_paused = true)]
async fn a_session_outlasts_its_instances_health_and_registration() {
    let fixture = Fixture::start().await;
    let mut client = fixture.connect();
    assert_eq!(client.ask("login", 7).await, Ok(0));
    let unhealthy = InstanceRecord { healthy: false, ..session_record(1, fixture.node.id(), 80) };
    for records in [vec![unhealthy], Vec::new()] {
        instances(&fixture.node, &records);
        sleep(5 * SECOND).await;
        assert_eq!(client.ask("whoami", 0).await, Ok(7));
        assert_eq!(fixture.connect().ask("whoami", 0).await, Err("NO_INSTANCE".into()));
    }
}

#[tokio::test(start_paused = true)]
async fn limits_apply_to_each_call_and_rejections_keep_their_place() {
    let fixture = Fixture::start().await;
    let concurrency = Some(ConcurrencyLimit { concurrent_max: 1, pending_max: 0 });
    fixture.node.configure(|service| service.policies = vec![Policy { concurrency, ..Policy::default() }]);
    let mut client = fixture.connect();
    client.start_call("sleep", 0, 500).await;
    client.start_call("whoami", 0, 0).await;
    assert_eq!(client.response().await.1, Ok(500));
    assert_eq!(client.response().await.1, Err("OVERLOADED".into()));

    let rate_limits = vec![RateLimit { calls_per_second: 5, ..RateLimit::default() }];
    fixture.node.configure(|service| service.policies = vec![Policy { rate_limits, ..Policy::default() }]);
    let mut passed = 0;
    for _ in 0..50 {
        passed += usize::from(client.ask("whoami", 0).await.is_ok());
    }
    assert!((1..=10).contains(&passed), "{passed}");
    assert_eq!(fixture.seen.calls.load(Ordering::Relaxed), 1 + passed);
}

#[tokio::test(start_paused = true)]
async fn a_call_can_wait_for_the_slot_of_its_own_sessions_call() {
    let fixture = Fixture::start().await;
    let concurrency = Some(ConcurrencyLimit { concurrent_max: 2, pending_max: 10 });
    fixture.node.configure(|service| service.policies = vec![Policy { concurrency, ..Policy::default() }]);
    let mut client = fixture.connect();
    let began = Instant::now();
    client.send(&Envelope::Framed.wrap(call(Protocol::Binary, "sleep", 0, &numbered(100))).repeat(6)).await;
    for _ in 0..6 {
        assert_eq!(client.response().await.1, Ok(100));
    }
    assert_eq!(began.elapsed().as_millis() / 100, 3);
}

#[tokio::test(start_paused = true)]
async fn a_late_response_is_not_taken_for_that_of_the_next_call() {
    let fixture = Fixture::start().await;
    fixture.node.configure(|service| service.timeout_ms = 1_000);
    let mut client = fixture.connect();
    assert_eq!(client.ask("login", 7).await, Ok(0));
    assert_eq!(client.ask("sleep", 1_200).await, Err("DEADLINE".into()));
    assert_eq!(client.ask("sleep", 500).await, Ok(500));
    assert_eq!(client.ask("whoami", 0).await, Ok(7));
}

#[tokio::test(start_paused = true)]
async fn calls_to_other_services_are_rejected_without_ending_the_session() {
    let fixture = Fixture::start().await;
    let mut client = fixture.connect();
    assert_eq!(client.ask("Echo:login", 7).await, Ok(0));
    assert_eq!(client.ask("Other:whoami", 0).await, Err("UNKNOWN_SERVICE".into()));
    assert_eq!(client.ask("Weft:listTopics", 0).await, Err("FAILED_PRECONDITION".into()));
    assert_eq!(client.ask("whoami", 0).await, Ok(7));
}

#[tokio::test(start_paused = true)]
async fn a_half_closed_client_gets_its_responses() {
    let fixture = Fixture::start().await;
    let mut client = fixture.connect();
    client.start_call("sleep", 1, 5_000).await;
    client.io.shutdown().await.expect("a pipe");
    assert_eq!(client.response().await, (1, Ok(5_000)));
    assert_eq!(client.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn an_http_client_keeps_its_state_on_its_connection() {
    let fixture = Fixture::start().await;
    let mut client = Client::connect(&fixture.frontend, Transport::Http);
    for (method, expected) in [("login", 0), ("whoami", 7)] {
        client.send(&Http::request("h", "/Echo", &call(Protocol::Binary, method, 1, &numbered(7)))).await;
        assert_eq!(client.response().await, (1, Ok(expected)));
        sleep(SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn unmarked_oneway_calls_use_bounded_memory_and_block_nothing() {
    let fixture = Fixture::start().await;
    let mut client = fixture.connect();
    client.send(&Envelope::Framed.wrap(call(Protocol::Binary, "note", 1, &numbered(0))).repeat(20_000)).await;
    assert_eq!(client.ask("whoami", 0).await, Ok(0));
    assert_eq!(fixture.seen.calls.load(Ordering::Relaxed), 20_001);
    assert!(fixture.frontend.inner.metrics.memory_bytes.get() < 17 << 20);
}

#[tokio::test(start_paused = true)]
async fn a_stop_finishes_running_calls_and_starts_none_that_it_cannot_answer() {
    let fixture = Fixture::start().await;
    let mut client = fixture.connect();
    client.start_call("sleep", 1, 10_000).await;
    sleep(SECOND).await;
    fixture.stop.cancel();
    sleep(3 * SECOND).await;
    client.start_call("login", 2, 7).await;

    assert_eq!(client.response().await, (1, Ok(10_000)));
    assert_eq!(client.response().await, (2, Err("NOT_READY".into())));
    assert_eq!(client.next().await, None);
    assert_eq!(fixture.frontend.finished(Instant::now() + 3 * SECOND).await, 0);
    assert_eq!(fixture.seen.calls.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_stop_delivers_every_oneway_call_of_a_session() {
    let note = MessageHeader { protocol: Protocol::Binary, kind: MessageType::Oneway, name: "note", seqid: 0 };
    let note = Envelope::Framed.wrap(note.join(&numbered(0)));
    for pause_ms in [7, 300, 2_500] {
        let fixture = Fixture::start().await;
        let mut client = fixture.connect();
        let mut sent = 0;
        while client.io.write_all(&note).await.is_ok() {
            sent += 1;
            assert!(sent < 1_000, "the client never notices the stop");
            if sent == 5 {
                fixture.stop.cancel();
            }
            sleep(Duration::from_millis(pause_ms)).await;
        }
        assert_eq!(fixture.frontend.finished(Instant::now() + 3 * SECOND).await, 0);
        assert_eq!(fixture.seen.calls.load(Ordering::Relaxed), sent, "every {pause_ms} ms");
    }
}

#[tokio::test]
async fn a_loopback_address_of_another_host_is_not_dialled() {
    let (net, near, far) = pair::<ThriftPool>(2).await;
    let seen = serve_stateful(&net, 80);
    instances(&near, &[InstanceRecord { address: "127.0.0.1:80".into(), ..session_record(1, far.id(), 80) }]);
    let mut client = Client::connect(&frontend(&near, ThriftConfig::default()), Transport::Framed);
    assert_eq!(client.ask("login", 7).await, Err("FAILED_PRECONDITION".into()));
    assert_eq!(seen.opened.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_node_that_has_not_seen_the_mode_cannot_pool_a_login() {
    let (net, near, far) = pair::<ThriftPool>(2).await;
    let seen = serve_stateful(&net, 80);
    instances(&near, &[record(1, far.id(), 80)]);
    instances(&far, &[session_record(1, far.id(), 80)]);
    let mut client = Client::connect(&frontend(&near, ThriftConfig::default()), Transport::Framed);
    assert_eq!(client.ask("login", 7).await, Err("FAILED_PRECONDITION".into()));
    assert_eq!(seen.calls.load(Ordering::Relaxed), 0);
}

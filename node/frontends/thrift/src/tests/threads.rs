//! Servers that dedicate a thread to each connection, and the order of oneway calls, in virtual time.

use futures::future::join_all;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use weft_mesh::testing::address;

use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);

/// The arguments of the calls that have finished, in that order.
type Finished = Arc<Mutex<Vec<Vec<u8>>>>;

/// Serves `threads` connections at a time, like `TThreadPoolServer`. `note` is oneway and slower than `echo`, and `report` is slow.
fn serve_with_threads(net: &MemoryNet, port: u16, threads: usize, finished: &Finished) {
    let mut accepted = net.take(port);
    let threads = Arc::new(Semaphore::new(threads));
    let finished = finished.clone();
    tokio::spawn(async move {
        while let Some(mut io) = accepted.recv().await {
            let thread = threads.clone().acquire_owned().await;
            let finished = finished.clone();
            tokio::spawn(async move {
                let _thread = thread;
                let mut messages = MessageDecoder::new(Transport::Framed, ANY_SIZE);
                let mut buffer = BytesMut::new();
                while let Some(message) = next(&mut io, &mut messages, &mut buffer).await {
                    let (head, body) = MessageHeader::split(&message.payload).expect("a call");
                    let milliseconds = match head.name {
                        "note" => 3,
                        "report" => 150,
                        _ => 1,
                    };
                    sleep(milliseconds * MILLISECOND).await;
                    finished.lock().push(body.to_vec());
                    if head.name != "note" {
                        let reply = MessageHeader { kind: MessageType::Reply, ..head }.join(&body);
                        io.write_all(&message.envelope.wrap(reply)).await.expect("the node reads");
                    }
                }
            });
        }
    });
}

/// Starts a node with one instance that has `threads` threads and declares them.
async fn home_with_threads(threads: usize) -> (Arc<MemoryNet>, MeshTestNode<ThriftPool>) {
    let (net, node) = home(&[80]).await;
    let metadata = [("thrift-threads".into(), threads.to_string())].into();
    instances(&node, &[InstanceRecord { metadata, ..record(1, node.id(), 80) }]);
    serve_with_threads(&net, 80, threads, &Finished::default());
    (net, node)
}

fn numbered(number: u32) -> Vec<u8> {
    [&b"\x08\x00\x01"[..], &number.to_be_bytes(), &[0]].concat()
}

fn note(kind: MessageType, number: u32) -> Vec<u8> {
    Envelope::Framed
        .wrap(MessageHeader { protocol: Protocol::Binary, kind, name: "note", seqid: 0 }.join(&numbered(number)))
}

/// Sends `oneways` oneway calls and then one other call, `rounds` times, and checks that they finish in that order.
async fn check_order(client: &mut Client, kind: MessageType, rounds: u32, oneways: u32, finished: &Finished) {
    let total = rounds * (oneways + 1);
    for number in 0..total {
        if number % (oneways + 1) < oneways {
            client.send(&note(kind, number)).await;
        } else {
            assert_eq!(client.invoke("echo", &numbered(number)).await, Ok(()));
        }
    }
    assert!(*finished.lock() == Vec::from_iter((0..total).map(numbered)), "calls were lost or reordered");
}

#[tokio::test(start_paused = true)]
async fn more_clients_than_threads_are_all_served_promptly() {
    for (threads, calls) in [(1, 1), (1, 100), (10, 1), (10, 100)] {
        let (_net, node) = home_with_threads(threads).await;
        let frontend = frontend(&node, ThriftConfig::default());
        let run = async |mut client: Client| {
            for _ in 0..calls {
                let result = timeout(500 * MILLISECOND, client.invoke("echo", TEA)).await;
                assert_eq!(result, Ok(Ok(())), "{threads} threads");
            }
        };
        join_all((0..32).map(|_| run(Client::connect(&frontend, Transport::Framed)))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn successive_clients_of_one_thread_do_not_each_wait_for_an_idle_connection() {
    let (_net, node) = home_with_threads(1).await;
    let frontend = frontend(&node, ThriftConfig::default());
    let began = Instant::now();
    for _ in 0..100 {
        assert_eq!(Client::connect(&frontend, Transport::Framed).invoke("echo", TEA).await, Ok(()));
    }
    assert!(began.elapsed() < 200 * MILLISECOND, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn clients_take_turns_at_a_server_that_declares_no_threads() {
    let (net, node) = home(&[80]).await;
    serve_with_threads(&net, 80, 1, &Finished::default());
    let frontend = frontend(&node, ThriftConfig::default());
    let run = async |mut client: Client| {
        for _ in 0..500 {
            assert_eq!(timeout(1_000 * MILLISECOND, client.invoke("echo", TEA)).await, Ok(Ok(())));
        }
    };
    join_all((0..4).map(|_| run(Client::connect(&frontend, Transport::Framed)))).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_first_call_closes_no_other_connection() {
    let (net, node) = home(&[80]).await;
    serve_with_threads(&net, 80, 2, &Finished::default());
    let frontend = frontend(&node, ThriftConfig::default());
    let [mut slow, mut quick] = [(); 2].map(|()| Client::connect(&frontend, Transport::Framed));
    let quick_calls = async {
        for _ in 0..80 {
            assert_eq!(quick.invoke("echo", TEA).await, Ok(()));
        }
    };
    assert_eq!(tokio::join!(slow.invoke("report", TEA), quick_calls).0, Ok(()));
    assert_eq!(node.calls.metrics().connects.get(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_health_check_gets_the_only_thread_while_the_pool_is_busy_or_idle() {
    let (net, node) = home(&[80]).await;
    serve_with_threads(&net, 80, 1, &Finished::default());
    let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Framed);
    let check = async || {
        sleep(10 * MILLISECOND).await;
        let io = net.connect(address(80)).await.expect("it listens").io;
        timeout(500 * MILLISECOND, echo(io)).await.expect("the thread is freed");
    };
    let load = async {
        for _ in 0..1_000 {
            assert_eq!(client.invoke("echo", TEA).await, Ok(()));
        }
    };
    tokio::join!(load, check());
    check().await;
}

#[tokio::test(start_paused = true)]
async fn connections_are_reused_if_the_server_has_enough_threads() {
    let (net, node) = home(&[80]).await;
    serve_with_threads(&net, 80, 100, &Finished::default());
    let frontend = frontend(&node, ThriftConfig::default());
    let run = async |mut client: Client| {
        for _ in 0..200 {
            assert_eq!(client.invoke("echo", TEA).await, Ok(()));
        }
    };
    join_all((0..16).map(|_| run(Client::connect(&frontend, Transport::Framed)))).await;
    let connects = node.calls.metrics().connects.get();
    assert!(connects <= 20, "{connects}");
}

#[tokio::test(start_paused = true)]
async fn oneway_calls_are_not_overtaken_on_any_instance() {
    for threads in [1, 10] {
        let (net, node) = home(&[80, 81]).await;
        let finished = Finished::default();
        serve_with_threads(&net, 80, threads, &finished);
        serve_with_threads(&net, 81, threads, &finished);
        let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Framed);
        check_order(&mut client, MessageType::Oneway, 3, 50, &finished).await;
    }
}

#[tokio::test]
async fn oneway_calls_are_not_overtaken_across_two_nodes() {
    let (net, near, far) = pair::<ThriftPool>(2).await;
    instances(&near, &[record(1, far.id(), 80)]);
    let finished = Finished::default();
    serve_with_threads(&net, 80, 10, &finished);
    let mut client = Client::connect(&frontend(&near, ThriftConfig::default()), Transport::Framed);
    check_order(&mut client, MessageType::Oneway, 10, 2, &finished).await;
}

#[tokio::test(start_paused = true)]
async fn a_fast_stream_of_oneway_calls_stays_in_order_without_a_connection_for_each() {
    let (net, node) = home(&[80]).await;
    let finished = Finished::default();
    serve_with_threads(&net, 80, 10, &finished);
    let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Framed);
    let began = Instant::now();
    check_order(&mut client, MessageType::Oneway, 100, 39, &finished).await;
    let connects = node.calls.metrics().connects.get();
    assert!(connects < 1_000 + 120 * began.elapsed().as_secs() && connects < 3_000, "{connects}");
}

#[tokio::test(start_paused = true)]
async fn a_oneway_call_with_message_type_call_needs_the_setting_that_its_timeout_names() {
    let (net, node) = home(&[80]).await;
    let finished = Finished::default();
    serve_with_threads(&net, 80, 1, &finished);
    let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Framed);
    client.send(&note(MessageType::Call, 0)).await;
    let error = client.outcome().await.expect_err("a timeout");
    assert!(error.starts_with("DEADLINE: ") && error.contains("configure thrift:Echo --oneway note"), "{error}");

    finished.lock().clear();
    node.configure(|service| service.oneway_methods = vec!["thrift:Echo/note".into()]);
    check_order(&mut client, MessageType::Call, 2, 10, &finished).await;
}

#[tokio::test(start_paused = true)]
async fn a_stop_delivers_every_oneway_call_that_was_sent_without_an_error() {
    // Faster than the server, slower, and so slow that the connection is idle when it closes.
    for (kind, pause_ms) in
        [(MessageType::Oneway, 1), (MessageType::Oneway, 20), (MessageType::Call, 20), (MessageType::Oneway, 2_500)]
    {
        let (net, node) = home(&[80]).await;
        node.configure(|service| service.oneway_methods = vec!["thrift:Echo/note".into()]);
        let finished = Finished::default();
        serve_with_threads(&net, 80, 10, &finished);
        let stop = CancellationToken::new();
        let frontend = frontend(&node, ThriftConfig::default());
        let mut client = Client::connect_to(&frontend, Transport::Framed, "Echo", stop.clone());

        let mut sent = 0;
        while client.io.write_all(&note(kind, sent)).await.is_ok() {
            sent += 1;
            assert!(sent < 1_000, "the client never notices the stop");
            sleep(pause_ms * MILLISECOND / 2).await;
            if sent == 50 {
                stop.cancel();
            }
            sleep(pause_ms * MILLISECOND / 2).await;
        }
        assert_eq!(frontend.finished(Instant::now() + 10_000 * MILLISECOND).await, 0);
        assert!(*finished.lock() == Vec::from_iter((0..sent).map(numbered)), "{kind:?} every {pause_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_ends_a_connection_that_always_has_more_calls() {
    let (net, node) = home(&[80]).await;
    let finished = Finished::default();
    serve_with_threads(&net, 80, 10, &finished);
    let stop = CancellationToken::new();
    let mut client =
        Client::connect_to(&frontend(&node, ThriftConfig::default()), Transport::Framed, "Echo", stop.clone());
    let request = Envelope::Framed.wrap(call(Protocol::Binary, "echo", 1, TEA));
    client.send(&request.repeat(20)).await;

    let began = Instant::now();
    let mut answered = 0;
    while client.next().await.is_some() {
        stop.cancel();
        answered += 1;
        assert!(began.elapsed() < 3_000 * MILLISECOND, "the node keeps starting calls");
        client.send(&request).await;
    }
    assert!(answered > 20 && finished.lock().len() == answered, "{answered} were answered");
}

#[tokio::test(start_paused = true)]
async fn a_stop_delivers_the_backlog_in_the_clients_send_buffer() {
    let (net, node) = home(&[80]).await;
    let finished = Finished::default();
    serve_with_threads(&net, 80, 10, &finished);
    let stop = CancellationToken::new();
    let frontend = frontend(&node, ThriftConfig::default());
    let mut client = Client::connect_to(&frontend, Transport::Framed, "Echo", stop.clone());
    client.send(&note(MessageType::Oneway, 0)).await;
    stop.cancel();
    // The client's kernel sends more whenever the node has made room.
    for number in 1..20 {
        sleep(10 * MILLISECOND).await;
        client.send(&note(MessageType::Oneway, number)).await;
    }
    assert_eq!(frontend.finished(Instant::now() + 10_000 * MILLISECOND).await, 0);
    assert_eq!(finished.lock().len(), 20);
}

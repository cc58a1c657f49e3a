//! Several TCP connections per peer, and dedicated streams on them.

use futures::FutureExt;
use futures::future::{join_all, try_join_all};
use weft_cluster_base::ids::RaftGroup;

use super::tcp::{Recorder, SENDER_THREADS, current, linked, quic_bytes_sent, tcp_open};
use super::*;

const MIB: usize = 1 << 20;

async fn open(sender: &Node, lane: Lane) -> LinkStream {
    sender.links.open(NodeId(2), lane).await.expect("it opens")
}

async fn echoed(stream: &mut LinkStream, message: Bytes) -> Result<Option<Bytes>, LinkError> {
    stream.send.send(vec![message]).await?;
    stream.receive.next().await
}

async fn until(is_reached: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_reached() {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Opens a stream once a TCP connection is ready for it, however slow the handshake is.
async fn open_on_tcp(sender: &Node, lane: Lane) -> LinkStream {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let stream = open(sender, lane).await;
        if matches!(stream.send.sink, transport::Sink::Multiplexed(_)) {
            return stream;
        }
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn each_group_keeps_its_order() {
    let (sender, receiver, _) = linked(&authority(), current(2), LinkConfig::default()).await;
    let recorder = Arc::new(Recorder::default());
    receiver.links.set_handler(recorder.clone());
    let mut requests = Vec::new();
    for number in 0..100_u8 {
        for group in 0..7_u8 {
            // The first are large, so that QUIC still delivers them when the TCP connections are ready.
            let body = vec![vec![group, number, 0, 0].into(), vec![0; if number == 0 { MIB } else { 0 }].into()];
            let mut request =
                sender.links.request_for_group(receiver.id(), Lane::Raft, RaftGroup(group.into()), body, TIMEOUT);
            assert!(tokio::task::coop::unconstrained(&mut request).now_or_never().is_none());
            requests.push(request);
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    try_join_all(requests).await.expect("all are answered");
    until(|| tcp_open(&sender) == SENDER_THREADS.lanes as i64).await;
    for group in 0..7 {
        let numbers: Vec<u8> = recorder.0.lock().iter().filter(|it| it[0] == group).map(|it| it[1]).collect();
        assert_eq!(numbers, Vec::from_iter(0..100), "group {group}");
    }
}

#[tokio::test]
async fn calls_use_more_connections_only_while_many_are_in_flight() {
    let (sender, receiver, _) = linked(&authority(), current(2), LinkConfig::default()).await;
    let call = |body: &'static str| sender.links.request(receiver.id(), Lane::Call, vec![body.into()], TIMEOUT);
    for _ in 0..20 {
        assert!(join_all([call("a"), call("b")]).await.iter().all(Result::is_ok));
    }
    until(|| tcp_open(&sender) == 1).await;
    tokio::select! {
        _ = join_all((0..200).map(|_| call("never"))) => panic!("the calls have ended"),
        () = until(|| tcp_open(&sender) == SENDER_THREADS.workers as i64) => {}
    }
}

#[tokio::test]
async fn concurrent_streams_spread_over_connections_and_bypass_quic() {
    let (sender, _receiver, _) = linked(&authority(), current(2), LinkConfig::default()).await;
    let mut streams = Vec::new();
    while tcp_open(&sender) < SENDER_THREADS.workers as i64 {
        assert!(streams.len() < 4_000);
        streams.push(open_on_tcp(&sender, Lane::Deliver).await);
    }
    let before = quic_bytes_sent(&sender);
    // More than a window passes on each, in messages on both sides of a frame's size.
    let exchange = async |stream: &mut LinkStream| {
        for bytes in [0, 1, 32 << 10, 9 * MIB, 11 * MIB] {
            let message = Bytes::from_iter((0..=250_u8).collect::<Vec<_>>().repeat(bytes / 251 + 1)).slice(..bytes);
            assert!(echoed(stream, message.clone()).await == Ok(Some(message)), "{bytes} bytes");
        }
        stream.send.finish();
        assert_eq!(stream.receive.next().await, Ok(None));
        assert_eq!(stream.receive.next().await, Ok(None));
    };
    join_all(streams.iter_mut().take(2).map(exchange)).await;
    assert!(quic_bytes_sent(&sender) - before < 200_000);
}

#[tokio::test]
async fn an_unread_stream_holds_back_only_its_own_sender() {
    let config = LinkConfig { stream_window: bytesize::ByteSize::mib(1), ..LinkConfig::default() };
    let (sender, _receiver, _) = linked(&authority(), current(2), config).await;
    let mut unread = open_on_tcp(&sender, Lane::Call).await;
    // The echoes fill this node's window of 16 MiB, and then the requests fill the peer's.
    let mut sent = 0;
    while tokio::time::timeout(AT_ONCE, unread.send.send(vec![vec![0; MIB].into()])).await.is_ok() {
        sent += 1;
        assert!(sent < 20, "there is no backpressure");
    }
    // More streams than connections, so one shares that of the unread stream.
    let mut others = Vec::new();
    for _ in 0..2 * SENDER_THREADS.workers {
        others.push(open_on_tcp(&sender, Lane::Call).await);
    }
    for other in &mut others {
        assert_eq!(echoed(other, "x".into()).await, Ok(Some("x".into())));
    }
}

#[tokio::test]
async fn a_dropped_stream_fails_its_peer_in_both_directions() {
    let (sender, receiver, _) = linked(&authority(), current(2), LinkConfig::default()).await;
    let mut stream = open_on_tcp(&sender, Lane::Deliver).await;
    assert_eq!(echoed(&mut stream, "drop".into()).await, Err(LinkError::Lost(receiver.id())));
    let sending = async { while stream.send.send(vec!["more".into()]).await.is_ok() {} };
    tokio::time::timeout(TIMEOUT, sending).await.expect("the peer stops the sender");
    let mut next = open_on_tcp(&sender, Lane::Deliver).await;
    assert_eq!(echoed(&mut next, "x".into()).await, Ok(Some("x".into())));
}

#[tokio::test]
async fn streams_use_quic_without_tcp() {
    let declining = LinkConfig { tcp: false, ..LinkConfig::default() };
    for (config, refuses) in [(declining, false), (LinkConfig::default(), true)] {
        let (sender, receiver, faulty) = linked(&authority(), current(2), config).await;
        faulty.refuses.store(refuses, Ordering::Relaxed);
        let mut streams = Vec::new();
        for _ in 0..3 {
            let mut stream = open(&sender, Lane::Deliver).await;
            assert_eq!(echoed(&mut stream, "x".into()).await, Ok(Some("x".into())));
            streams.push(stream);
        }
        assert_eq!((tcp_open(&sender), receiver.broken_streams()), (0, 0));
    }
}

#[tokio::test]
async fn the_streams_of_a_stalled_connection_fail_and_their_successors_work() {
    let config = LinkConfig { ping_after: Duration::from_millis(50), ..LinkConfig::default() };
    let (sender, receiver, faulty) = linked(&authority(), current(2), config).await;
    let mut stream = open_on_tcp(&sender, Lane::Deliver).await;
    faulty.discards.store(true, Ordering::Relaxed);
    assert_eq!(echoed(&mut stream, "lost".into()).await, Err(LinkError::Lost(receiver.id())));
    assert_eq!(echoed(&mut open(&sender, Lane::Deliver).await, "x".into()).await, Ok(Some("x".into())));
    faulty.discards.store(false, Ordering::Relaxed);
    assert_eq!(echoed(&mut open_on_tcp(&sender, Lane::Deliver).await, "y".into()).await, Ok(Some("y".into())));
}

#[tokio::test]
async fn one_stall_also_ends_the_connections_that_were_silent_meanwhile() {
    let config = LinkConfig { ping_after: Duration::from_millis(50), ..LinkConfig::default() };
    let (sender, receiver, faulty) = linked(&authority(), current(2), config).await;
    let mut busy = open_on_tcp(&sender, Lane::Deliver).await;
    let mut silent = open_on_tcp(&sender, Lane::Bulk).await;
    assert_eq!(echoed(&mut silent, "x".into()).await, Ok(Some("x".into())));
    faulty.discards.store(true, Ordering::Relaxed);
    assert_eq!(echoed(&mut busy, "lost".into()).await, Err(LinkError::Lost(receiver.id())));
    let ended = tokio::time::timeout(TIMEOUT, silent.receive.next()).await;
    assert_eq!(ended, Ok(Err(LinkError::Lost(receiver.id()))));
}

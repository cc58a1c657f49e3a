//! Requests of the call lane, which run on the task that reads them.

use super::*;

/// Echoes requests. A request that starts with "never" takes a sender, signals on it that it is running, and holds it
/// until it is cancelled.
struct HoldingHandler(Mutex<Vec<mpsc::UnboundedSender<()>>>);

impl InboundHandler for HoldingHandler {
    fn request(&self, _from: NodeId, _lane: Lane, body: Bytes) -> BoxFuture<'static, Result<FrameParts, String>> {
        let kept = self.0.lock().pop_if(|_| body.starts_with(b"never"));
        Box::pin(async move {
            match kept {
                Some(kept) => {
                    kept.send(()).expect("the test listens");
                    std::future::pending().await
                }
                None => Ok(vec![body]),
            }
        })
    }

    fn stream(&self, _from: NodeId, _lane: Lane, _stream: LinkStream) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    fn gossip(&self, _from: SocketAddr, _packet: Bytes) {}
}

fn frame(number: u64, flags: u8, body: &[u8]) -> Vec<u8> {
    let length = (lane::HEAD_BYTES + body.len()) as u32;
    [&length.to_be_bytes()[..], &number.to_be_bytes(), &[flags], body].concat()
}

#[tokio::test]
async fn cancels_call_while_caller_reads_no_responses() {
    let ca = authority();
    let config = LinkConfig { stream_window: bytesize::ByteSize::mib(1), ..LinkConfig::default() };
    let a = started_with(config, &ca, me(1, "n1", 1), 0).await.expect("links");
    let b = node(&ca, 2, "n2").await;
    let (kept, mut cancelled) = mpsc::unbounded_channel();
    b.links.set_handler(Arc::new(HoldingHandler(Mutex::new(vec![kept]))));
    a.links.dial(b.at()).await.expect("a link");
    let link = a.links.inner.link_at(b.at()).expect("a link");
    let (mut send, mut receive) = link.open_stream(KIND_REQUESTS, Stripe::first(Lane::Call)).await.expect("a stream");
    let large = frame(2, 0, &vec![7; 3 << 20]);
    send.write_all(&[&frame(1, 0, b"never")[..], &large].concat()).await.expect("they are read");
    let mut answer = vec![0; large.len()];
    receive.read_exact(&mut answer[..1]).await.expect("the answer begins");
    assert_eq!(cancelled.recv().await, Some(()), "it runs");
    send.write_all(&frame(1, lane::FLAG_CANCEL, b"")).await.expect("the stream has capacity");
    assert_eq!(tokio::time::timeout(TIMEOUT, cancelled.recv()).await, Ok(None));
    receive.read_exact(&mut answer[1..]).await.expect("the rest of the response arrives");
    assert!(answer == large, "it is whole");
}

#[tokio::test]
async fn calls_are_cancelled_when_their_link_ends_also_if_no_more_are_read() {
    for count in [1, lane::ANSWERING_MAX as u64 + 1] {
        let (a, b) = pair().await;
        let (kept, mut cancelled) = mpsc::unbounded_channel();
        b.links.set_handler(Arc::new(HoldingHandler(Mutex::new(vec![kept; count as usize]))));
        let link = a.links.inner.link_at(b.at()).expect("a link");
        let (mut send, _receive) = link.open_stream(KIND_REQUESTS, Stripe::first(Lane::Call)).await.expect("a stream");
        let frames: Vec<u8> = (0..count).flat_map(|number| frame(number, 0, b"never")).collect();
        send.write_all(&frames).await.expect("the stream has capacity");
        for _ in 0..count {
            assert_eq!(tokio::time::timeout(TIMEOUT, cancelled.recv()).await, Ok(Some(())), "it runs");
        }
        a.links.close().await;
        assert_eq!(tokio::time::timeout(TIMEOUT, cancelled.recv()).await, Ok(None), "{count}");
    }
}

#[tokio::test]
async fn cancels_call_while_window_is_full() {
    for (bytes, taken) in [(5, lane::ANSWERING_MAX), ((1 << 20) - lane::HEAD_BYTES, lane::ANSWERING_BYTES_MAX >> 20)] {
        let (a, b) = pair().await;
        let (kept, mut runs) = mpsc::unbounded_channel();
        b.links.set_handler(Arc::new(HoldingHandler(Mutex::new(vec![kept; taken + 3]))));
        let body = Bytes::from([&b"never"[..], &vec![0; bytes - 5]].concat());
        let call = || {
            let links = a.links.clone();
            let to = b.id();
            let body = vec![body.clone()];
            let sent_by = tokio::time::Instant::now() + TIMEOUT;
            tokio::spawn(async move { links.request_by(to, Lane::Call, body, sent_by, None).await })
        };
        let calls: Vec<_> = (0..taken + 3).map(|_| call()).collect();
        for _ in 0..taken {
            assert_eq!(tokio::time::timeout(TIMEOUT, runs.recv()).await, Ok(Some(())), "it runs");
        }
        let now = tokio::time::Instant::now();
        let late =
            a.links.request_by(b.id(), Lane::Call, FrameParts::new(), now, Some(now + Duration::from_millis(50))).await;
        assert!(matches!(late, Err(LinkError::Deadline(_))), "the link is not missing: {late:?}");
        assert_eq!(a.links.inner.metrics.calls_held.get(), 4);
        for first in &calls[..3] {
            first.abort();
            assert_eq!(
                tokio::time::timeout(TIMEOUT, runs.recv()).await,
                Ok(Some(())),
                "the next call takes the free slot"
            );
        }
        calls.iter().for_each(|call| call.abort());
        assert_eq!(tokio::time::timeout(TIMEOUT, runs.recv()).await, Ok(None), "none is left of {taken}");
    }
}

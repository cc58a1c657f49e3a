//! Messages that are larger than a frame.

use bytesize::ByteSize;

use super::*;

/// Starts two nodes with pieces of 300 bytes.
async fn pair_with_small_frames() -> (Node, Node) {
    let ca = authority();
    let config = LinkConfig { frame_bytes_max: ByteSize(300), ..LinkConfig::default() };
    let a = started_with(config.clone(), &ca, me(1, "n1", 1), 0).await.expect("n1");
    let b = started_with(config, &ca, me(2, "n2", 1), 0).await.expect("n2");
    a.links.dial(b.at()).await.expect("n2 answers");
    (a, b)
}

fn pattern(bytes: usize) -> Bytes {
    (0..bytes).map(|at| (at % 251) as u8).collect()
}

#[tokio::test]
async fn requests_responses_and_streams_carry_messages_of_many_pieces() {
    let (a, b) = pair_with_small_frames().await;
    let mut stream = a.links.open(b.id(), Lane::Control).await.expect("a stream");
    for body in [0, 299, 300, 301, 600, 20_000].map(pattern) {
        for lane in [Lane::Control, Lane::Deliver, Lane::Raft] {
            let response = a.links.request(b.id(), lane, vec![body.clone()], TIMEOUT).await;
            assert!(response == Ok(body.clone()), "{lane:?}, {} bytes", body.len());
        }
        stream.send.send(vec![body.clone()]).await.expect("sent");
        assert!(stream.receive.next().await == Ok(Some(body.clone())), "{} bytes", body.len());
    }
    let rejected = a.links.request_on_own_stream(b.id(), Lane::Raft, vec![Bytes::from_static(b"no")]).await;
    assert_eq!(rejected, Err(LinkError::Refused(b.id(), "rejected on request".into())));
    assert_eq!(a.broken_streams() + b.broken_streams(), 0);
}

#[tokio::test]
async fn large_responses_on_one_lane_do_not_mix() {
    let (a, b) = pair_with_small_frames().await;
    let repeat = |word: &str| {
        let request = Bytes::from(format!("repeat {word}"));
        let expected = Bytes::from(word.repeat(REPEATS));
        let response = a.links.request(b.id(), Lane::Control, vec![request], TIMEOUT);
        async move { response.await == Ok(expected) }
    };
    assert_eq!(futures::future::join_all(["one", "two", "three"].map(repeat)).await, [true; 3]);
}

#[tokio::test]
async fn a_request_can_exceed_the_largest_frame() {
    let over = Bytes::from(vec![7; Lane::Control.frame_bytes_max() + 1]);
    let ca = authority();
    let a = started(&ca, me(1, "n1", 1), 0).await.expect("n1");
    let b = started(&ca, me(2, "n2", 1), 0).await.expect("n2");
    a.links.dial(b.at()).await.expect("n2 answers");
    assert!(a.links.request(b.id(), Lane::Control, vec![over.clone()], TIMEOUT).await == Ok(over));
}

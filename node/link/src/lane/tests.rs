//! Golden bytes of lane frames.

use weft_fuzz::golden;

use super::*;

#[test]
fn frames_do_not_change() {
    let capacity = Arc::new(Semaphore::new(2));
    let outgoing = |number, flags, parts: FrameParts| Outgoing {
        number,
        flags,
        bytes: parts.iter().map(Bytes::len).sum(),
        parts,
        claim: None,
        _permit: Some(capacity.clone().try_acquire_owned().expect("a permit is free")),
        _queued: None,
    };
    let parts = vec![Bytes::from_static(b"a request"), vec![7; COPIED_BYTES_MAX + 1].into()];
    let batch = [outgoing(0x0102, 0, parts), outgoing(3, FLAG_REFUSED, vec![Bytes::from_static(b"why")])];
    let mut chunks = Vec::new();
    encode_frames(&batch, &mut chunks);
    golden("link-frames", &chunks.concat());
}

#[tokio::test]
async fn response_pieces_do_not_change() {
    let (answers, mut queue) = mpsc::channel(4);
    let respond = async move { respond_in_pieces(&answers, 7, vec![Bytes::from_static(b"a response")], 4).await };
    let mut chunks = Vec::new();
    let write = async {
        while let Some(piece) = queue.recv().await {
            assert!(queue.is_empty(), "the next piece waits until this one is written");
            encode_frames(&[piece], &mut chunks);
        }
    };
    tokio::join!(respond, write);
    golden("link-response-pieces", &chunks.concat());
}

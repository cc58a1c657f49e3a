//! The frames of a connection, without a socket.

use futures::FutureExt;
use tokio::task::coop::unconstrained;

use super::*;
use crate::transport::Read;

/// The end that accepts streams, with those that it has accepted.
struct Server {
    connection: Arc<Connection>,
    driver: Driver,
    accepted: Mutex<Vec<(SendHalf, ReceiveHalf)>>,
}

impl Server {
    fn new(link_bytes: usize) -> Server {
        let (connection, driver) = Connection::new(Windows::new(2 * INITIAL_WINDOW as u64, link_bytes));
        Server { connection, driver, accepted: Mutex::default() }
    }

    /// Returns `None` if the frame must wait for the link's window.
    fn receive_bytes(&self, frame: Bytes) -> Option<Result<(), String>> {
        let accept = |halves| self.accepted.lock().push(halves);
        unconstrained(self.connection.receive(frame, Some(&accept))).now_or_never()
    }

    fn receive(&self, number: u64, kind: u8, body: &[u8]) -> Option<Result<(), String>> {
        self.receive_bytes(frame(number, kind, body).into())
    }
}

fn frame(number: u64, kind: u8, body: &[u8]) -> Vec<u8> {
    [&number.to_be_bytes()[..], &[kind], body].concat()
}

const FULL: &[u8] = &[7; DATA_BYTES_MAX];

#[test]
fn rejects_violations_of_the_protocol() {
    let reason_after_open = |frames: &[(u64, u8, &[u8])]| {
        let server = Server::new(WINDOW_MAX);
        assert_eq!(server.receive(1, OPEN, &[]), Some(Ok(())));
        frames.iter().find_map(|(number, kind, body)| server.receive(*number, *kind, body)?.err()).unwrap_or_default()
    };
    assert_eq!(reason_after_open(&[(1, DATA, FULL); 4]), "");
    assert_eq!(reason_after_open(&[(1, DATA, FULL); 5]), "it exceeded the window of stream 1");
    assert_eq!(reason_after_open(&[(1, OPEN, &[])]), "it opened stream 1 after stream 1");
    assert_eq!(reason_after_open(&[(1, DATA, &[])]), "a frame has 0 bytes of data");
    assert_eq!(reason_after_open(&[(1, 99, &[])]), "a frame has the unknown kind 99");
    assert!(reason_after_open(&[(1, CREDIT, &[0xff; 4])]).starts_with("it granted stream 1 more than"));
    let opens: Vec<_> = (2..=2 * u64::from(STREAMS_MAX) + 1).map(|number| (number, OPEN, &[][..])).collect();
    assert_eq!(reason_after_open(&opens), "it opened too many streams");
}

#[test]
fn unread_data_of_all_streams_is_limited_and_freed_with_its_stream() {
    let server = Server::new(INITIAL_WINDOW);
    for number in 1..=2 {
        assert_eq!(
            (server.receive(number, OPEN, &[]), server.receive(number, DATA, FULL)),
            (Some(Ok(())), Some(Ok(())))
        );
    }
    assert_eq!(server.receive(2, DATA, b"x"), None);
    server.accepted.lock().remove(0);
    assert_eq!(server.receive(2, DATA, b"x"), Some(Ok(())));
}

#[test]
fn a_lost_connection_ends_a_stream_cleanly_only_after_its_finish() {
    let server = Server::new(WINDOW_MAX);
    for (number, kind) in [(1, OPEN), (2, OPEN), (1, FINISH)] {
        assert_eq!(server.receive(number, kind, &[]), Some(Ok(())));
    }
    server.connection.close();
    let mut accepted = server.accepted.lock();
    assert!(matches!(accepted[0].1.read(drop).now_or_never(), Some(Read::Finished)));
    assert!(matches!(accepted[1].1.read(drop).now_or_never(), Some(Read::Lost)));
    assert!(matches!(accepted[0].0.write(vec!["x".into()]).now_or_never(), Some(Err(WriteFailed))));
}

#[test]
fn frames_do_not_change() {
    let mut server = Server::new(WINDOW_MAX);
    let (mut send, receive) = server.connection.open().expect("it is open");
    assert!(matches!(send.write(vec!["data".into()]).now_or_never(), Some(Ok(()))));
    server.connection.grant(1, 0x0102);
    send.finish();
    drop((send, receive, server.connection.open()));
    let queued: Vec<Outgoing> = std::iter::from_fn(|| server.driver.queued.try_recv().ok()).collect();
    let mut chunks = Vec::new();
    crate::lane::encode_frames(&queued, &mut chunks);
    weft_fuzz::golden("link-streams", &chunks.concat());
}

#[test]
fn fuzz_stream_frames() {
    let frames = [frame(1, OPEN, &[]), frame(1, DATA, b"data"), frame(1, CREDIT, &[0, 0, 1, 0]), frame(1, STOP, &[])];
    let seed: Vec<u8> = frames.iter().flat_map(|frame| [&[frame.len() as u8][..], frame].concat()).collect();
    weft_fuzz::run(&[seed], |mut input| {
        let server = Server::new(INITIAL_WINDOW);
        let mut opened = 0;
        while let Some((frame, rest)) =
            input.split_first().and_then(|(bytes, rest)| rest.split_at_checked((*bytes).into()))
        {
            let is_accepted = server.receive_bytes(Bytes::copy_from_slice(frame)) == Some(Ok(()));
            opened += usize::from(is_accepted && frame[8] == OPEN);
            input = rest;
        }
        assert_eq!(server.accepted.lock().len(), opened);
    });
}

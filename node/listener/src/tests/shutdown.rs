//! Tests that a graceful shutdown notifies clients and loses no requests.

use tokio::io::ReadHalf;

use super::frames::*;
use super::*;

const NO_ERROR: u32 = 0;
/// The last stream ID in the first GOAWAY of a graceful shutdown, which excludes no stream.
const STREAM_LAST_MAX: u32 = u32::MAX >> 1;

/// Skips to the next frame of type `kind`, and returns its stream ID and payload.
async fn next(read: &mut ReadHalf<DuplexStream>, kind: u8) -> (u32, Vec<u8>) {
    loop {
        let mut head = [0; 9];
        read.read_exact(&mut head).await.expect("a frame");
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        read.read_exact(&mut payload).await.expect("its payload");
        if head[3] == kind {
            return (u32::from_be_bytes([head[5], head[6], head[7], head[8]]), payload);
        }
    }
}

fn number(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(bytes[..4].try_into().expect("four bytes"))
}

/// A client may acknowledge the GOAWAY's ping before it sends calls that it had already started, as gRPC's C core does.
#[tokio::test]
async fn late_calls_do_not_fail_accepted_calls() {
    let server = TestServer::open(ApiConfig::default());
    let (mut read, mut write) = tokio::io::split(server.connect().await);
    write.write_all(&[hello(&[]), head(1, ECHO, 0)].concat()).await.expect("a write");
    assert_eq!(next(&mut read, HEADERS).await.0, 1);
    server.stop.cancel();
    let (_, goaway) = next(&mut read, GOAWAY).await;
    assert_eq!((number(&goaway), number(&goaway[4..])), (STREAM_LAST_MAX, NO_ERROR));
    let (_, ping) = next(&mut read, PING).await;
    write.write_all(&frame(PING, ACK, 0, &ping)).await.expect("a write");
    let (_, last) = next(&mut read, GOAWAY).await;
    assert_eq!((number(&last), number(&last[4..])), (1, NO_ERROR));

    let window = |stream| frame(WINDOW_UPDATE, 0, stream, &9u32.to_be_bytes());
    let late = [head(3, ECHO, 0), window(3), frame(DATA, 0, 3, b"late"), window(1), window(0)].concat();
    // Split the frames at arbitrary positions.
    for part in late.chunks(5) {
        write.write_all(part).await.expect("a write");
        tokio::task::yield_now().await;
    }
    write.write_all(&frame(DATA, END_STREAM, 1, b"in time")).await.expect("a write");
    assert_eq!(next(&mut read, DATA).await, (1, b"in time".to_vec()));
    let mut rest = Vec::new();
    read.read_to_end(&mut rest).await.expect("an orderly close");
    drop((read, write));
    server.wait_until(|server| server.held() == (0, 0, 0, 0)).await;
}

/// Late calls can share a read with the PING acknowledgement, and so arrive before the final GOAWAY is written.
#[tokio::test]
async fn late_calls_sent_with_the_ping_acknowledgement_do_not_fail_accepted_calls() {
    const INITIAL_WINDOW_ZERO: [u8; 6] = [0, 4, 0, 0, 0, 0];
    for chunk_bytes in (1..=100).rev().chain([usize::MAX]) {
        let server = TestServer::open(ApiConfig::default());
        let (mut read, mut write) = tokio::io::split(server.connect().await);
        write.write_all(&[hello(&INITIAL_WINDOW_ZERO), head(1, ECHO, 0)].concat()).await.unwrap();
        assert_eq!(next(&mut read, HEADERS).await.0, 1);
        server.stop.cancel();
        let (_, ping) = next(&mut read, PING).await;

        let window = |stream| frame(WINDOW_UPDATE, 0, stream, &9u32.to_be_bytes());
        let accepted = [frame(PING, ACK, 0, b"anyother"), head(3, ECHO, 0)].concat();
        let late = [head(5, ECHO, 0), window(5), frame(DATA, 0, 5, b"late"), frame(RST_STREAM, 0, 5, &[0, 0, 0, 8])];
        let frames = [accepted, frame(PING, ACK, 0, &ping), late.concat(), window(1), window(3)].concat();
        for chunk in frames.chunks(chunk_bytes) {
            write.write_all(chunk).await.unwrap_or_else(|error| panic!("in chunks of {chunk_bytes}: {error}"));
            tokio::task::yield_now().await;
        }
        let (_, last) = next(&mut read, GOAWAY).await;
        assert_eq!((number(&last), number(&last[4..])), (3, NO_ERROR));

        // The responses depend on the window updates of the accepted streams.
        for stream in [1, 3] {
            write.write_all(&frame(DATA, 0, stream, b"in time")).await.expect("the connection is open");
            let response = tokio::time::timeout(Duration::from_secs(30), next(&mut read, DATA)).await;
            assert_eq!(response, Ok((stream, b"in time".to_vec())), "in chunks of {chunk_bytes}");
        }
    }
}

#[tokio::test]
async fn a_listener_has_finished_when_its_clients_have_hung_up() {
    let server = TestServer::open(ApiConfig::default());
    let mut client = server.client().await;
    check(&mut client).await.expect("a response");
    // Shutdown does not wait for a client that has sent nothing.
    let silent = server.connect().await;
    // The listener's own task, one for each connection, and the client's.
    server.wait_until(|server| server.tasks.count() == 4).await;
    server.stop.cancel();
    let deadline = Instant::now() + Duration::from_millis(TIMEOUT_MS);
    assert_eq!(server.listener.finished(deadline).await, 0);
    assert_eq!(server.listener.connections(), 0);
    assert!(Instant::now() < deadline);
    drop((client, silent));
    server.hang_up.cancel();
    server.wait_until(|server| server.held() == (0, 0, 0, 0)).await;
}

#[tokio::test(start_paused = true)]
async fn an_accepted_connection_gets_a_response_to_its_first_request() {
    let server = TestServer::open(ApiConfig::default());
    let mut stream = server.connect().await;
    let pause = || tokio::time::sleep(Duration::from_millis(100));
    pause().await;
    server.stop.cancel();
    for part in ["GET / HTTP/1.1\r\n", "host: n\r\n\r\n"] {
        pause().await;
        stream.write_all(part.as_bytes()).await.expect("it is still open");
    }
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("an orderly close");
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("connection: close"), "{response}");
}

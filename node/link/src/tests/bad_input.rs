//! Peers and port scanners that send invalid bytes.

use tokio::io::AsyncWriteExt;

use super::*;

#[tokio::test]
async fn hostile_bytes_close_a_stream_and_nothing_else() {
    let ca = authority();
    let a = node(&ca, 1, "n1").await;
    let b = node(&ca, 2, "n2").await;
    b.links.dial(a.at()).await.expect("n1 answers");
    let hostile = RawPeer::connect(&ca, "n3", me(3, "n3", 1), a.at()).await;
    assert!(hostile.accepted().await);
    let attacks: [&[u8]; 6] = [
        &[KIND_STREAM, 4, 0, 0xff, 0xff, 0xff, 0xff],
        &[KIND_REQUESTS, 3, 0, 0, 0, 0, 3, 1, 2, 3],
        &[KIND_REQUESTS, 1, 0, 0xff, 0, 0, 0],
        &[KIND_STREAM, 200, 0, 0, 0, 0],
        &[9, 1, 0],
        &[KIND_REQUESTS, 1, 0, 0, 0, 0, 50, 1],
    ];
    for attack in attacks {
        let (mut send, _receive) = hostile.connection.open_bi().await.expect("a stream");
        send.write_all(attack).await.expect("sent");
        let _ = send.finish();
    }
    for datagram in [&b""[..], &[2], &[3, 1], &[250, 1, 2, 3]] {
        hostile.connection.send_datagram(Bytes::from_static(datagram)).expect("sent");
    }
    let start = Instant::now();
    while a.broken_streams() < 6 && start.elapsed() < TIMEOUT {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(a.broken_streams(), 6);
    assert!(hostile.connection.close_reason().is_none());
    assert_eq!(b.request(a.id(), b"x").await, Ok(Bytes::from_static(b"x")));
}

#[tokio::test]
async fn scanners_are_survived() {
    let ca = authority();
    let a = node(&ca, 1, "n1").await;
    let b = node(&ca, 2, "n2").await;
    let udp = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
    let mut held = Vec::new();
    for n in 0..200u8 {
        let junk: Vec<u8> = (0..usize::from(n) * 7).map(|at| (at as u8).wrapping_mul(n) | 0x40).collect();
        udp.send_to(&junk, a.at()).await.expect("sent");
        if n % 2 == 0 {
            let mut tcp = tokio::net::TcpStream::connect(a.at()).await.expect("accepted");
            let _ = tcp.write_all(&junk).await;
            held.push(tcp);
        }
    }
    assert_eq!(b.links.dial(a.at()).await.expect("n1 answers").id, a.id());
    assert_eq!(b.request(a.id(), b"x").await, Ok(Bytes::from_static(b"x")));
}

//! Ports whose files change, and clients that show certificates.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use weft_host::Tasks;
use weft_host::blocking::may_block;
use weft_host::testing::{MemoryDisk, TestHost};

use super::*;
use crate::HTTP1;
use crate::testing::Port;

/// One handshake: the certificate that the client has seen, or why it failed; and a byte each way.
async fn greet(port: &Port, tls: &ServerTls) -> io::Result<Vec<u8>> {
    let (near, far) = duplex(1 << 16);
    let serving = async {
        let (mut io, _) = tls.accept(Bytes::new(), Box::new(far)).await?;
        let byte = io.read_u8().await?;
        io.write_u8(byte + 1).await?;
        io.flush().await
    };
    let asking = async {
        let mut io = port.connect(near, &[HTTP1]).await?;
        io.write_u8(7).await?;
        io.flush().await?;
        assert_eq!(io.read_u8().await?, 8);
        let seen = io.get_ref().1.peer_certificates().expect("a server shows one");
        io::Result::Ok(seen[0].to_vec())
    };
    let (served, seen) = tokio::join!(serving, asking);
    served.and(seen)
}

#[tokio::test]
async fn a_new_certificate_is_shown_and_a_bad_one_is_not() {
    let host = TestHost::new(MemoryDisk::default(), 1);
    let port = Port::new(host.clone());
    let tls = port.tls(&[HTTP1]);
    let look = Arc::new(Notify::new());
    let metrics = CertificateMetrics::default();
    let tasks = Tasks::new(host.clone());
    tasks.spawn("certificate", tls.clone().watch(look.clone(), metrics.clone()));
    let first = greet(&port, &tls).await.expect("a handshake");
    let becomes = async |refused: i64, other: &Vec<u8>| {
        for _ in 0..1_000 {
            look.notify_waiters();
            tokio::time::sleep(Duration::from_millis(1)).await;
            let seen = greet(&port, &tls).await.expect("a handshake");
            if metrics.refused.get() == refused && seen != *other {
                return seen;
            }
        }
        panic!("the files are not looked at");
    };
    port.renew();
    let second = becomes(0, &first).await;
    may_block(|| host.disk().remove(&port.files.key)).expect("it was there");
    assert_eq!(becomes(1, &first).await, second, "the one in use stays");
    port.renew();
    becomes(0, &second).await;
    assert!(metrics.days_left.get() > 3_000.0);
    tasks.stop(Duration::from_secs(1)).await;
}

#[tokio::test]
async fn clients_show_certificates_where_they_are_asked_for_them() {
    let mut port = Port::new(TestHost::new(MemoryDisk::default(), 1));
    port.files.client_ca = "/tls/clients.pem".into();
    port.store_authority(&port.files.client_ca);
    let refused = greet(&port, &port.tls(&[HTTP1])).await.expect_err("it shows none");
    assert!(refused.to_string().contains("no certificates"), "{refused}");
    port.files.client_optional = true;
    greet(&port, &port.tls(&[HTTP1])).await.expect("it need not show one");
}

#[tokio::test(start_paused = true)]
async fn a_connection_ends_with_its_clients_certificate_and_is_not_resumed() {
    const VALID: Duration = Duration::from_secs(3_600);
    let host = TestHost::new(MemoryDisk::default(), 1);
    let mut port = Port::new(host.clone());
    port.files.client_ca = "/tls/clients.pem".into();
    port.store_authority(&port.files.client_ca);
    let tls = port.tls(&[HTTP1]);
    let alice = port.client("alice", VALID);
    let connect = async || {
        let (near, far) = duplex(1 << 16);
        let asking = async {
            let mut io = alice.connect(Port::name(), near).await.expect("the port is believed");
            // With the first byte it reads the tickets by which it comes back.
            let _ = io.read_u8().await;
            io
        };
        let serving = async {
            let (mut io, name) = tls.accept(Bytes::new(), Box::new(far)).await?;
            io.write_u8(7).await?;
            io.flush().await?;
            io::Result::Ok((io, name))
        };
        tokio::join!(asking, serving)
    };
    let began = tokio::time::Instant::now();
    let (_client, served) = connect().await;
    let (mut io, name) = served.expect("its certificate is good");
    assert_eq!(name.as_deref(), Some("alice"));
    let ended = tokio::time::timeout(2 * VALID, io.read_u8()).await.expect("it ends").expect_err("nothing was sent");
    assert_eq!((ended.to_string(), began.elapsed()), (expired().to_string(), VALID));
    io.write_u8(7).await.expect_err("nothing goes out either");

    host.set_wall(host.wall().0 + VALID.as_millis() as i64 + 1_000);
    let (client, served) = connect().await;
    assert_eq!(client.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Resumed));
    assert_eq!(served.map(drop).expect_err("its certificate is over").to_string(), expired().to_string());
}

//! Tests of certificate reloading and client certificates.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use weft_host::Tasks;
use weft_host::blocking::may_block;
use weft_host::testing::{MemoryDisk, TestHost};

use super::*;
use crate::HTTP1;
use crate::testing::TestPort;

/// Completes a handshake and exchanges one byte each way. Returns the server's certificate.
async fn handshake(port: &TestPort, tls: &ServerTls) -> io::Result<Vec<u8>> {
    let (near, far) = duplex(1 << 16);
    let serving = async {
        let (mut io, _) = tls.accept(Bytes::new(), Box::new(far)).await?;
        let byte = io.read_u8().await?;
        io.write_u8(byte + 1).await?;
        io.flush().await
    };
    let connecting = async {
        let mut io = port.connect(near, &[HTTP1]).await?;
        io.write_u8(7).await?;
        io.flush().await?;
        assert_eq!(io.read_u8().await?, 8);
        let seen = io.get_ref().1.peer_certificates().expect("the server presents a certificate");
        io::Result::Ok(seen[0].to_vec())
    };
    let (served, seen) = tokio::join!(serving, connecting);
    served.and(seen)
}

#[tokio::test]
async fn reloads_valid_certificate_and_ignores_invalid_one() {
    let host = TestHost::new(MemoryDisk::default(), 1);
    let port = TestPort::new(host.clone());
    let tls = port.tls(&[HTTP1]);
    let reload = Arc::new(Notify::new());
    let metrics = CertificateMetrics::default();
    let tasks = Tasks::new(host.clone());
    tasks.spawn("certificate", tls.clone().watch(reload.clone(), metrics.clone()));
    let first = handshake(&port, &tls).await.expect("a handshake");
    let becomes = async |refused: i64, other: &Vec<u8>| {
        for _ in 0..1_000 {
            reload.notify_waiters();
            tokio::time::sleep(Duration::from_millis(1)).await;
            let seen = handshake(&port, &tls).await.expect("a handshake");
            if metrics.refused.get() == refused && seen != *other {
                return seen;
            }
        }
        panic!("the files were not reloaded");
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
async fn client_ca_requires_certificate_unless_optional() {
    let mut port = TestPort::new(TestHost::new(MemoryDisk::default(), 1));
    port.files.client_ca = "/tls/clients.pem".into();
    port.store_authority(&port.files.client_ca);
    let refused = handshake(&port, &port.tls(&[HTTP1])).await.expect_err("the client has no certificate");
    assert!(refused.to_string().contains("no certificates"), "{refused}");
    port.files.client_optional = true;
    handshake(&port, &port.tls(&[HTTP1])).await.expect("the certificate is optional");
}

#[tokio::test(start_paused = true)]
async fn a_connection_ends_with_its_clients_certificate_and_is_not_resumed() {
    const VALID: Duration = Duration::from_secs(3_600);
    let host = TestHost::new(MemoryDisk::default(), 1);
    let mut port = TestPort::new(host.clone());
    port.files.client_ca = "/tls/clients.pem".into();
    port.store_authority(&port.files.client_ca);
    let tls = port.tls(&[HTTP1]);
    let alice = port.client("alice", VALID);
    let connect = async || {
        let (near, far) = duplex(1 << 16);
        let connecting = async {
            let mut io = alice.connect(TestPort::name(), near).await.expect("the server is trusted");
            // Reading the first byte also receives the session tickets for resumption.
            let _ = io.read_u8().await;
            io
        };
        let serving = async {
            let (mut io, name) = tls.accept(Bytes::new(), Box::new(far)).await?;
            io.write_u8(7).await?;
            io.flush().await?;
            io::Result::Ok((io, name))
        };
        tokio::join!(connecting, serving)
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
    assert_eq!(served.map(drop).expect_err("the certificate has expired").to_string(), expired().to_string());
}

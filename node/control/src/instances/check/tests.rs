//! Tests of TCP, HTTP and gRPC health checks.

use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio_rustls::server::TlsStream;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use weft_host::Host;
use weft_host::production::Production;
use weft_host::testing::{MemoryDisk, TestHost};
use weft_net::endpoint::testing::acceptor;
use weft_proto::v1::HealthCheck;
use weft_tls::Authority;

use super::*;

fn record(kind: Kind) -> InstanceRecord {
    let check = HealthCheck { kind: Some(kind), interval_ms: 2_000, timeout_ms: 1_000, ..Default::default() };
    InstanceRecord { id: 1, address: "cart.shop:80".into(), check: Some(check), ..Default::default() }
}

async fn check_over(
    connecting: impl Future<Output = Result<Box<dyn Io>, String>>,
    record: &InstanceRecord,
) -> Result<(), String> {
    check_connection(async { Ok(connecting) }, record, &record.address).await.map_err(CheckError::into_reason)
}

/// Runs a check over an in-memory pipe, and passes the other end to `serve`.
async fn checked<F: Future<Output = ()>>(kind: Kind, serve: impl FnOnce(DuplexStream) -> F) -> Result<(), String> {
    let (here, there) = tokio::io::duplex(64 << 10);
    let record = record(kind);
    let connecting = std::future::ready(Ok(Box::new(here) as Box<dyn Io>));
    let serving = async {
        serve(there).await;
        std::future::pending().await
    };
    tokio::select! {
        result = check_over(connecting, &record) => result,
        () = serving => unreachable!("the server never ends"),
    }
}

/// Responds to the first request with `answer`, or closes immediately if that is empty.
async fn http_server(mut io: impl AsyncRead + AsyncWrite + Unpin, answer: &str) {
    let mut request = vec![0; 4_096];
    let count = io.read(&mut request).await.expect("a request");
    let request = String::from_utf8_lossy(&request[..count]).into_owned();
    assert!(request.starts_with("GET /healthz HTTP/1.1\r\n") && request.contains("host: cart.shop:80"), "{request}");
    // The check may already have closed the connection.
    let _ = io.write_all(answer.as_bytes()).await;
}

#[tokio::test]
async fn http_check_passes_for_200_to_399() {
    let path = || Kind::HttpPath("/healthz".into());
    for (answer, part) in [
        ("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", None),
        ("HTTP/1.1 302 Found\r\ncontent-length: 0\r\n\r\n", None),
        ("HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n", Some("GET /healthz returned 503")),
        ("220 mail.example ESMTP\r\n\r\n", Some("HTTP/1.1:")),
        ("", Some("HTTP/1.1:")),
    ] {
        let result = checked(path(), |io| http_server(io, answer)).await;
        match part {
            None => assert_eq!(result, Ok(()), "{answer}"),
            Some(part) => assert!(result.as_ref().is_err_and(|reason| reason.contains(part)), "{answer}: {result:?}"),
        }
    }
}

#[tokio::test]
async fn grpc_check_queries_health_service() {
    let (health, service) = tonic_health::server::health_reporter();
    health.set_service_status("shop.Cart", ServingStatus::Serving).await;
    health.set_service_status("shop.Stock", ServingStatus::NotServing).await;
    for (name, part) in [
        ("shop.Cart", None),
        ("", None),
        ("shop.Stock", Some("returned NOT_SERVING")),
        ("shop.Bill", Some("failed with NotFound")),
    ] {
        let service = service.clone();
        let result = checked(Kind::GrpcService(name.into()), |io| async move {
            let one = tokio_stream::once(Ok::<_, std::io::Error>(io));
            let _ = Server::builder().add_service(service).serve_with_incoming(one).await;
        })
        .await;
        match part {
            None => assert_eq!(result, Ok(()), "{name}"),
            Some(part) => assert!(result.as_ref().is_err_and(|reason| reason.contains(part)), "{name}: {result:?}"),
        }
    }
}

#[tokio::test]
async fn grpc_check_fails_for_non_http2_server() {
    let result = checked(Kind::GrpcService(String::new()), |mut io| async move {
        let _ = io.write_all(b"220 mail.example ESMTP\r\n").await;
    })
    .await;
    assert!(result.is_err(), "{result:?}");
}

#[tokio::test]
async fn preface_detects_http2_server() {
    for (answer, speaks) in
        [(&b"\0\0\0\x04\0\0\0\0\0"[..], Ok(true)), (b"HTTP/1.1 400 Bad Request\r\n\r\n", Ok(false)), (b"\0\0", Err(()))]
    {
        let (here, mut there) = tokio::io::duplex(64 << 10);
        there.write_all(answer).await.expect("the pipe has capacity");
        there.shutdown().await.expect("a pipe");
        assert_eq!(responds_to_preface(Box::new(here)).await.map_err(drop), speaks, "{}", answer.escape_ascii());
    }
}

#[tokio::test]
async fn suggests_prefix_for_non_grpc_instance() {
    let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(MemoryDisk::default())));
    let mut listener = host.listen(([127, 0, 0, 1], 0).into()).await.expect("a port");
    let address = listener.local_addr().to_string();
    let dialer = Dialer::new(host, std::path::Path::new("")).expect("no file is named");
    let hint_for = async |service: &str, kind: Kind| {
        let record = InstanceRecord { service: service.into(), address: address.clone(), ..record(kind) };
        protocol_mismatch_hint(&dialer, &record).await
    };
    let thrift = async {
        // Like a Thrift server, close the connection on unreadable input.
        while let Ok(connection) = listener.accept().await {
            drop(connection);
        }
    };
    let checks = async {
        let hint = hint_for("Cart", Kind::Tcp(true)).await.expect("it is not a gRPC server");
        assert!(hint.contains("use thrift:Cart") && hint.contains("http:Cart"), "{hint}");
        assert_eq!(hint_for("thrift:Cart", Kind::Tcp(true)).await, None);
        assert_eq!(hint_for("Cart", Kind::GrpcService(String::new())).await, None);
    };
    tokio::select! { () = thrift => unreachable!("the server never ends"), () = checks => {} }
}

#[tokio::test]
async fn an_open_connection_is_enough_for_a_tcp_check() {
    assert_eq!(checked(Kind::Tcp(true), |_| std::future::ready(())).await, Ok(()));
    let refused = std::future::ready(Err("connect to 10.0.0.1:80: refused".to_owned()));
    assert!(check_over(refused, &record(Kind::Tcp(true))).await.is_err_and(|reason| reason.contains("refused")));
}

#[tokio::test]
async fn an_instance_that_never_answers_fails() {
    for kind in [Kind::HttpPath("/".into()), Kind::GrpcService(String::new())] {
        let (here, _there) = tokio::io::duplex(64 << 10);
        let connecting = std::future::ready(Ok(Box::new(here) as Box<dyn Io>));
        let mut record = record(kind);
        record.check.as_mut().expect("set").timeout_ms = 1;
        assert_eq!(check_over(connecting, &record).await, Err("no response within 1 ms".to_owned()));
    }
}

/// Runs a check over TLS against an instance with a certificate for `cart.shop`, and passes the server's end to
/// `serve`.
async fn checked_over_tls<F: Future<Output = ()>>(
    kind: Kind,
    trusted: bool,
    serve: impl FnOnce(TlsStream<DuplexStream>) -> F,
) -> Result<(), String> {
    let host: Arc<dyn Host> = TestHost::new(MemoryDisk::default(), 1);
    let authority = || Authority::create(&*host, "test").expect("a CA");
    let ca = authority();
    let other = authority();
    let acceptor = acceptor(&ca, host.clone(), "cart.shop");
    let tls_ca_pem = if trusted { ca } else { other }.issued().cert_pem;
    let record = InstanceRecord { tls: true, tls_ca_pem, ..record(kind) };
    let (here, there) = tokio::io::duplex(64 << 10);
    let dialer = Dialer::new(host, std::path::Path::new("")).expect("no file is named");
    let endpoint = InstanceEndpoint::of(&record);
    let connecting =
        async { dialer.secure(Box::new(here), &endpoint, app_protocol(&record)).await.map_err(String::from) };
    let serving = async {
        if let Ok(io) = acceptor.accept(there).await {
            serve(io).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        result = check_over(connecting, &record) => result,
        () = serving => unreachable!("the server never ends"),
    }
}

#[tokio::test]
async fn checks_tls_instance_over_tls() {
    let (health, service) = tonic_health::server::health_reporter();
    health.set_service_status("shop.Cart", ServingStatus::Serving).await;
    health.set_service_status("shop.Stock", ServingStatus::NotServing).await;
    for (name, trusted, part) in [
        ("shop.Cart", true, None),
        ("shop.Stock", true, Some("returned NOT_SERVING")),
        ("shop.Cart", false, Some("TLS: ")),
    ] {
        let service = service.clone();
        let result = checked_over_tls(Kind::GrpcService(name.into()), trusted, |mut io| async move {
            assert_eq!(io.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
            let (mut plain, far) = tokio::io::duplex(64 << 10);
            let one = tokio_stream::once(Ok::<_, std::io::Error>(far));
            let serving = Server::builder().add_service(service).serve_with_incoming(one);
            let _ = tokio::join!(serving, tokio::io::copy_bidirectional(&mut io, &mut plain));
        })
        .await;
        match part {
            None => assert_eq!(result, Ok(()), "{name}"),
            Some(part) => assert!(result.as_ref().is_err_and(|reason| reason.contains(part)), "{name}: {result:?}"),
        }
    }
    for (answer, passes) in [("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", true), ("HTTP/1.1 500 No\r\n\r\n", false)]
    {
        let path = Kind::HttpPath("/healthz".into());
        let result = checked_over_tls(path, true, |io| async move {
            assert_eq!(io.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
            http_server(io, answer).await;
        })
        .await;
        assert_eq!(result.is_ok(), passes, "{result:?}");
    }
    for (trusted, passes) in [(true, true), (false, false)] {
        let result = checked_over_tls(Kind::Tcp(true), trusted, |_| std::future::ready(())).await;
        assert_eq!(result.is_ok(), passes, "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_ready_pod_whose_agent_is_slow_counts_as_busy() {
    for (pod_port, is_busy) in [(0, false), (80, true)] {
        let record = InstanceRecord { pod_port, ..record(Kind::Tcp(true)) };
        let result = check_connection(std::future::pending::<Result<std::future::Pending<_>, _>>(), &record, "").await;
        assert_eq!(matches!(result, Err(CheckError::Unanswered(_))), is_busy, "{result:?}");
        let result = check_connection(async { Ok(std::future::pending()) }, &record, "").await;
        assert!(matches!(result, Err(CheckError::Unanswered(_))), "after TCP has connected: {result:?}");
    }
}

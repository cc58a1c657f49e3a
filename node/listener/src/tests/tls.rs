//! The port with TLS: clients within it, and those who speak as if there were none.

use weft_tls::testing::Port;
use weft_tls::{HTTP1, HTTP2};

use super::*;

fn port() -> Port {
    Port::new(TestHost::new(MemoryDisk::default(), 2))
}

fn house(port: &Port) -> House {
    House::open_with(ApiConfig::default(), Some(port.tls(&[HTTP2, HTTP1])))
}

async fn page(io: &mut (impl AsyncReadExt + AsyncWriteExt + Unpin)) -> String {
    io.write_all(b"GET / HTTP/1.1\r\nhost: n\r\nconnection: close\r\n\r\n").await.expect("it is read");
    io.flush().await.expect("it is read");
    let mut answer = String::new();
    io.read_to_string(&mut answer).await.expect("closed in order");
    answer
}

#[tokio::test]
async fn both_versions_of_http_are_spoken_within_tls() {
    let port = port();
    let client_tls = [HTTP2, HTTP1];
    let house = house(&port);
    let io = port.connect(house.connect().await, &client_tls).await.expect("a handshake");
    assert_eq!(io.get_ref().1.alpn_protocol(), Some(HTTP2));
    let (client, connection) = client::handshake(io).await.expect("HTTP/2");
    let hang_up = house.hang_up.clone();
    house.tasks.spawn("test client", async move { drop(hang_up.run_until_cancelled_owned(connection).await) });
    let mut client = client.ready().await.expect("ready");
    check(&mut client).await.expect("an answer");
    echoes(&mut client).await;

    let mut io = port.connect(house.connect().await, &[HTTP1]).await.expect("a handshake");
    let answer = page(&mut io).await;
    assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("This is Weft"), "{answer}");
    drop((client, io));
    house.becomes_clean().await;
}

#[tokio::test]
async fn who_speaks_without_tls_is_told_so_in_his_protocol() {
    let mut port = port();
    let told = house(&port);
    let answer = say_to(&told, b"GET / HTTP/1.1\r\nhost: n\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 400") && answer.contains("use https://"), "{answer}");
    let (mut client, connection) = client::handshake(told.connect().await).await.expect("it is not waited for");
    let asked = client.send_request(request(CHECK), true);
    let error = connection.await.expect_err("it is refused");
    assert_eq!(error.reason(), Some(Reason::INADEQUATE_SECURITY));
    assert!(error.to_string().contains("use https://") || error.is_go_away(), "{error}");
    assert_eq!(told.metrics().refused_count(Refusal::Plain), 2);
    drop((client, asked));
    told.becomes_clean().await;

    port.files.plain = true;
    let served = house(&port);
    let answer = say_to(&served, b"GET / HTTP/1.1\r\nhost: n\r\nconnection: close\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[tokio::test]
async fn handshakes_that_do_not_end_shut_nobody_out() {
    let port = port();
    let config = ApiConfig { connections_max: 4, handshakes_max: 8, ..ApiConfig::default() };
    let house = House::open_with(config, Some(port.tls(&[HTTP1])));
    let mut idle = Vec::new();
    for _ in 0..12 {
        let mut stream = house.connect().await;
        stream.write_all(b"\x16\x03\x01\x02\x00\x01").await.expect("it is read");
        idle.push(stream);
    }
    let asked = async { page(&mut port.connect(house.connect().await, &[HTTP1]).await.expect("a handshake")).await };
    let answer = tokio::time::timeout(ApiConfig::default().handshake_timeout / 2, asked).await;
    let answer = answer.expect("it does not wait until the others run out of time");
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    drop(idle);
    house.becomes_clean().await;
}

#[tokio::test]
async fn handshakes_that_fail_or_do_not_end_are_counted() {
    let port = port();
    let broken = house(&port);
    let hello = [b"\x16\x03\x01\x00\x08".as_slice(), &[1; 64]].concat();
    say_to(&broken, &hello).await;
    broken.becomes(|house| house.metrics().refused_count(Refusal::Tls) == 1).await;
    broken.becomes_clean().await;

    let config = ApiConfig { handshake_timeout: Duration::from_millis(50), ..ApiConfig::default() };
    let late = House::open_with(config, Some(port.tls(&[HTTP2])));
    assert_eq!(say_to(&late, b"\x16\x03\x01\x02\x00\x01").await, "");
    late.becomes(|house| house.metrics().refused_count(Refusal::Handshake) == 1).await;
    late.becomes_clean().await;
}

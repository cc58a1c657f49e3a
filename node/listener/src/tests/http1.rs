//! Connections that speak HTTP/1.1.

use super::*;

#[tokio::test]
async fn an_answer_may_look_like_a_refusal() {
    const BODY: &[u8] = b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\ndate: today\r\n\r\n";
    let house = House::open(ApiConfig::default());
    let mut stream = house.connect().await;
    let head = "POST /echo HTTP/1.1\r\nhost: n\r\nconnection: close\r\ncontent-length";
    stream.write_all(format!("{head}: {}\r\n\r\n", BODY.len()).as_bytes()).await.expect("it is read");
    // The answer begins before there is a body: so that is written by itself.
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n") {
        answer.push(stream.read_u8().await.expect("an answer"));
    }
    stream.write_all(BODY).await.expect("it is read");
    let mut echoed = Vec::new();
    stream.read_to_end(&mut echoed).await.expect("closed in order");
    assert_eq!(String::from_utf8_lossy(&echoed), String::from_utf8_lossy(BODY));
    house.becomes_clean().await;
}

#[tokio::test]
async fn what_is_wrong_with_a_later_request_is_said_as_well() {
    let house = House::open(ApiConfig::default());
    let answers = say_to(&house, b"GET / HTTP/1.1\r\nhost: n\r\n\r\nGET /a>b HTTP/1.1\r\nhost: n\r\n\r\n").await;
    assert!(answers.starts_with("HTTP/1.1 200") && answers.contains("percent-encoding"), "{answers}");
    house.becomes_clean().await;
}

//! Browsers' `EventSource` and `WebSocket`, which cannot set headers and treat error statuses as permanent.

use weft_cluster_registry::access::Token;

use super::*;

const ACCEPTS_STREAM: &str = "accept: text/event-stream\r\n";

fn get(target: &str, header: &str) -> Vec<u8> {
    format!("GET {target} HTTP/1.1\r\nhost: n\r\nconnection: close\r\n{header}\r\n").into_bytes()
}

#[tokio::test]
async fn a_token_in_the_query_authenticates_and_is_not_passed_on() {
    let token = Token::write(1, &[7; 32]);
    let target = format!("/request?a=1&weft-token={token}");
    for (access, principal) in [(Authenticator::for_alice(&token), "alice"), (Authenticator::off(), "anonymous")] {
        let server = TestServer::open_for(ApiConfig::default(), None, access);
        for header in [ACCEPTS_STREAM, "upgrade: websocket\r\n"] {
            let routed = exchange(&server, &get(&target, header)).await;
            assert!(routed.contains(&format!("{principal} /request?a=1 ")), "{routed}");
            assert!(!routed.contains("weft-token"), "{routed}");
        }
    }

    let server = TestServer::open_for(ApiConfig::default(), None, Authenticator::for_alice(&token));
    let wrong = Token::write(1, &[8; 32]);
    let rejected = exchange(&server, &get(&format!("/v1/topics/t/events?weft-token={wrong}"), ACCEPTS_STREAM)).await;
    assert!(rejected.starts_with("HTTP/1.1 401") && !rejected.contains(&wrong), "{rejected}");
}

#[tokio::test]
async fn event_source_retries_at_connection_limit() {
    let server = TestServer::open(ApiConfig { connections_max: 1, ..ApiConfig::default() });
    let mut only = server.client().await;
    check(&mut only).await.expect("the first client is served");

    let stream = exchange(&server, &get("/v1/topics/t/events", ACCEPTS_STREAM)).await;
    assert!(stream.starts_with("HTTP/1.1 200") && stream.ends_with("\r\n\r\nretry: 1000\n\n"), "{stream}");
    for request in [get("/v1/topics/t/events", ""), get("/shop/updates", ACCEPTS_STREAM)] {
        let other = exchange(&server, &request).await;
        assert!(other.starts_with("HTTP/1.1 503") && other.contains("\r\nretry-after: 1\r\n"), "{other}");
    }
}

//! Tests of authentication on a port that enforces access control.

use weft_cluster_registry::access::Token;

use super::*;

/// Sends an empty request with this `authorization`, and returns the response headers.
async fn head(client: &mut SendRequest<Bytes>, path: &str, authorization: Option<&str>) -> http::HeaderMap {
    let mut outgoing = request(path);
    if let Some(authorization) = authorization {
        outgoing.headers_mut().insert("authorization", authorization.parse().expect("plain text"));
    }
    let (response, _) = client.send_request(outgoing, true).expect("the client is ready");
    response.await.expect("a response").into_parts().0.headers
}

#[tokio::test]
async fn identifies_callers_and_rejects_anonymous_api_requests() {
    let token = Token::write(1, &[7; 32]);
    let server = TestServer::open_for(ApiConfig::default(), None, Authenticator::for_alice(&token));
    let mut client = server.client().await;
    check(&mut client).await.expect("health checks need no token");
    let bearer = format!("Bearer {token}");
    let header_text = |headers: &http::HeaderMap, name: &str| headers[name].to_str().expect("plain text").to_owned();
    let called = head(&mut client, ECHO, Some(&bearer)).await;
    assert_eq!(
        (header_text(&called, "caller"), header_text(&called, "headers")),
        ("alice".into(), "2".into()),
        "the token is not forwarded"
    );
    let called = head(&mut client, ECHO, Some("Bearer of-the-service")).await;
    assert_eq!((header_text(&called, "caller"), header_text(&called, "headers")), ("anonymous".into(), "3".into()));
    let status = |headers: &http::HeaderMap| header_text(headers, "grpc-status");
    let unauthenticated = (tonic::Code::Unauthenticated as i32).to_string();
    let wrong = format!("Bearer {}", Token::write(1, &[8; 32]));
    for (path, authorization) in [("/weft.v1.Topics/ListTopics", None), (ECHO, Some(wrong.as_str()))] {
        assert_eq!(status(&head(&mut client, path, authorization).await), unauthenticated, "{path}");
    }
    // With a valid token, the caller gets as far as learning that this listener has no such service.
    let known = head(&mut client, "/weft.v1.Topics/ListTopics", Some(&bearer)).await;
    assert_eq!(status(&known), (tonic::Code::Unimplemented as i32).to_string());
    let page = |header: &str| format!("GET / HTTP/1.1\r\nhost: n\r\nconnection: close\r\n{header}\r\n");
    assert!(exchange(&server, page("").as_bytes()).await.starts_with("HTTP/1.1 200"));
    let refused = exchange(&server, page("weft-token: weft_1\r\n").as_bytes()).await;
    assert!(refused.starts_with("HTTP/1.1 401") && refused.contains("www-authenticate: Bearer"), "{refused}");
}

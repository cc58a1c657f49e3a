//! The port where access is enforced: who asks is known, or told what to show.

use weft_cluster_registry::access::Token;

use super::*;

/// The head of the answer to an empty request with this `authorization`.
async fn head(client: &mut SendRequest<Bytes>, path: &str, authorization: Option<&str>) -> http::HeaderMap {
    let mut asked = request(path);
    if let Some(authorization) = authorization {
        asked.headers_mut().insert("authorization", authorization.parse().expect("plain text"));
    }
    let (answer, _) = client.send_request(asked, true).expect("the client is ready");
    answer.await.expect("an answer").into_parts().0.headers
}

#[tokio::test]
async fn callers_are_named_and_nobody_asks_the_api_unknown() {
    let token = Token::write(1, &[7; 32]);
    let house = House::open_for(ApiConfig::default(), None, Authenticator::of_alice(&token));
    let mut client = house.client().await;
    check(&mut client).await.expect("health is for everybody");
    let bearer = format!("Bearer {token}");
    let said = |headers: &http::HeaderMap, name: &str| headers[name].to_str().expect("plain text").to_owned();
    let called = head(&mut client, ECHO, Some(&bearer)).await;
    assert_eq!(
        (said(&called, "caller"), said(&called, "headers")),
        ("alice".into(), "2".into()),
        "the token stays here"
    );
    let called = head(&mut client, ECHO, Some("Bearer of-the-service")).await;
    assert_eq!((said(&called, "caller"), said(&called, "headers")), ("anonymous".into(), "3".into()));
    let status = |headers: &http::HeaderMap| said(headers, "grpc-status");
    let unauthenticated = (tonic::Code::Unauthenticated as i32).to_string();
    let wrong = format!("Bearer {}", Token::write(1, &[8; 32]));
    for (path, shown) in [("/weft.v1.Topics/ListTopics", None), (ECHO, Some(wrong.as_str()))] {
        assert_eq!(status(&head(&mut client, path, shown).await), unauthenticated, "{path}");
    }
    // There is no such service behind this listener, which she is let to find out.
    let known = head(&mut client, "/weft.v1.Topics/ListTopics", Some(&bearer)).await;
    assert_eq!(status(&known), (tonic::Code::Unimplemented as i32).to_string());
    let page = |header: &str| format!("GET / HTTP/1.1\r\nhost: n\r\nconnection: close\r\n{header}\r\n");
    assert!(say_to(&house, page("").as_bytes()).await.starts_with("HTTP/1.1 200"));
    let refused = say_to(&house, page("weft-token: weft_1\r\n").as_bytes()).await;
    assert!(refused.starts_with("HTTP/1.1 401") && refused.contains("www-authenticate: Bearer"), "{refused}");
}

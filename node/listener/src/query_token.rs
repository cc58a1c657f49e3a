//! Accepts a token in the query string from browsers, whose `EventSource` and `WebSocket` cannot set headers.

use http::header::{HeaderName, HeaderValue, UPGRADE};
use http::{Method, Request, StatusCode, Uri};
use weft_api::Problem;
use weft_auth::TOKEN;

use super::event_source;

/// Moves the parameter `weft-token` from the URI to the header of that name.
///
/// This runs before routing, so no handler, log, trace or proxied service sees the token in a URI. All other parameters keep their
/// bytes and their order.
///
/// # Errors
/// 400 if the request could have used a header, or has more than one token. The message never contains the token.
pub(super) fn move_to_header<B>(request: &mut Request<B>) -> Result<(), Problem> {
    let Some(query) = request.uri().query().filter(|query| query.contains(TOKEN)) else { return Ok(()) };
    let (tokens, others): (Vec<&str>, Vec<&str>) = query.split('&').partition(|pair| token_of(pair).is_some());
    let Some(token) = tokens.first().copied().and_then(token_of) else { return Ok(()) };

    let is_websocket =
        request.headers().get(UPGRADE).is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"websocket"));
    if request.method() != Method::GET || !(is_websocket || event_source::accepts_stream(request.headers())) {
        return Err(invalid("is only for EventSource and WebSocket: send the token in a header"));
    }
    if tokens.len() > 1 || request.headers().contains_key(TOKEN) {
        return Err(invalid("is not the only token of the request: send one"));
    }

    // Tokens consist of characters that URIs do not escape.
    let mut token = HeaderValue::from_str(token).map_err(|_| invalid("is not a token"))?;
    token.set_sensitive(true);
    let uri = with_query(request.uri(), &others.join("&")).ok_or_else(|| invalid("cannot be removed from the URI"))?;
    *request.uri_mut() = uri;
    request.headers_mut().insert(HeaderName::from_static(TOKEN), token);
    Ok(())
}

fn token_of(pair: &str) -> Option<&str> {
    pair.strip_prefix(TOKEN)?.strip_prefix('=')
}

fn with_query(uri: &Uri, query: &str) -> Option<Uri> {
    let separator = if query.is_empty() { "" } else { "?" };
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(format!("{}{separator}{query}", uri.path()).parse().ok()?);
    Uri::from_parts(parts).ok()
}

fn invalid(problem: &str) -> Problem {
    Problem::from_http_status(StatusCode::BAD_REQUEST, format!("the parameter {TOKEN} {problem}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream_request(uri: &str) -> Request<()> {
        Request::get(uri).header("accept", "text/event-stream").body(()).expect("a valid request")
    }

    #[test]
    fn only_the_token_leaves_the_uri() {
        for (uri, rest, token) in [
            ("/a?weft-token=t", "/a", Some("t")),
            ("https://node/a?x=%2B+&weft-token=t&y", "https://node/a?x=%2B+&y", Some("t")),
            ("/a?my-weft-token=t&x=weft-token=t", "/a?my-weft-token=t&x=weft-token=t", None),
        ] {
            let mut request = stream_request(uri);
            move_to_header(&mut request).expect(uri);
            assert_eq!(request.uri(), rest);
            assert_eq!(request.headers().get(TOKEN).map(HeaderValue::as_bytes), token.map(str::as_bytes));
        }
    }

    #[test]
    fn other_uses_are_rejected_without_repeating_the_token() {
        let page = Request::get("/a?weft-token=secret").body(()).expect("a valid request");
        for mut request in [page, stream_request("/a?weft-token=secret&weft-token=secret")] {
            let problem = move_to_header(&mut request).expect_err("it is rejected").json().to_string();
            assert!(!problem.contains("secret"), "{problem}");
        }
    }

    #[test]
    fn fuzz_queries() {
        weft_fuzz::run(&[b"/a?x=1&weft-token=t&y=2".to_vec()], |input| {
            let Ok(mut request) = Request::get(input).header(UPGRADE, "websocket").body(()) else { return };
            if move_to_header(&mut request).is_ok() {
                assert!(request.uri().query().unwrap_or_default().split('&').all(|pair| token_of(pair).is_none()));
            }
        });
    }
}

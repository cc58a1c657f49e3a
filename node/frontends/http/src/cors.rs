//! Cross-origin (CORS) protection: rejects browser requests from origins that are not in `api.cors_origins`.
//!
//! A browser sends form-like requests without a preflight. The page cannot read the response, but the request would take effect, so
//! omitting the CORS headers is not enough.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse;
use http::header::{ETAG, HOST, ORIGIN, RETRY_AFTER, UPGRADE, USER_AGENT};
use http::uri::Scheme;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use tower_http::cors::{AllowHeaders, AllowMethods, AllowOrigin, CorsLayer};
use weft_api::Problem;
use weft_cluster_registry::registry::names::shown;
use weft_common::address::{host_without_port, is_local};

use super::api::queued::is_call_path;
use super::events::LAST_EVENT_ID;
use super::files;

/// The relation between the requesting page and the target. Browsers send it only over TLS or to localhost.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
/// Any origin.
const ANY: &str = "*";

/// Restricts browser access to `routes` to pages from `origins` and from this node.
pub(super) fn guard(routes: Router, origins: &[String]) -> Router {
    let allowed: Arc<[String]> = origins.into();
    let guarded = routes.layer(from_fn(move |request: Request, next: Next| {
        let denial = rejection(&request, &allowed);
        async move {
            match denial {
                Some(problem) => problem.into_response(),
                None => next.run(request).await,
            }
        }
    }));
    if origins.is_empty() {
        return guarded;
    }
    let listed = origins.iter().filter_map(|origin| HeaderValue::from_str(origin).ok());
    let allow = if origins.iter().any(|origin| origin == ANY) { AllowOrigin::any() } else { AllowOrigin::list(listed) };
    let cors = CorsLayer::new()
        .allow_origin(allow)
        .allow_methods(AllowMethods::mirror_request())
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(
            [ETAG, LAST_EVENT_ID, RETRY_AFTER].into_iter().chain(files::EXPOSED_HEADERS).collect::<Vec<_>>(),
        );
    guarded.layer(cors)
}

/// All browsers send a user agent with this prefix.
fn is_browser(agent: &str) -> bool {
    agent.starts_with("Mozilla/")
}

/// Guards a GET that has side effects: rejects it if it comes from a browser, unless the page is from this node.
///
/// Any site can trigger a GET with an image tag, and such a request has no `Origin` header.
pub(super) fn check_get(headers: &HeaderMap) -> Result<(), Problem> {
    let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok()).unwrap_or_default();
    if !is_browser(text(USER_AGENT)) || text(SEC_FETCH_SITE) == "same-origin" {
        return Ok(());
    }
    let message = "browsers must use POST for this request, because any site can trigger a GET";
    Err(Problem::from_http_status(StatusCode::FORBIDDEN, message))
}

/// Returns the error for a browser request that uses an untrusted host name (DNS rebinding), or that may have side
/// effects and comes from an origin that is not allowed.
fn rejection<B>(request: &http::Request<B>, allowed: &[String]) -> Option<Problem> {
    let text = |name| request.headers().get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let host = text(HOST).or_else(|| request.uri().authority().map(ToString::to_string)).unwrap_or_default();
    let origin = text(ORIGIN);
    let agent = text(USER_AGENT).unwrap_or_default();
    let is_allowed =
        |origin: &str| allowed.iter().any(|allowed| allowed == ANY || allowed.eq_ignore_ascii_case(origin));

    let is_browser = origin.is_some() || is_browser(&agent);
    let is_known = || {
        let authority = |origin: &String| origin.split_once("://").map(|(_, host)| host_without_port(host).to_owned());
        allowed.iter().filter_map(authority).any(|name| name.eq_ignore_ascii_case(host_without_port(&host)))
    };
    let by_origin = origin.as_deref().is_some_and(is_allowed);
    // A queued call's URL is used on its service's host name. A rebinding page cannot guess the secret in it.
    let is_open = request.uri().path() == "/" || is_call_path(request.uri().path());
    if is_browser && !is_open && !is_local(&host) && !by_origin && !is_known() {
        let message = format!(
            "browsers may not reach this node by the untrusted name {}: use the node's address, or add the \
             page's origin to api.cors_origins",
            shown(host_without_port(&host))
        );
        return Some(Problem::from_http_status(StatusCode::MISDIRECTED_REQUEST, message));
    }
    let reads = matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS);
    let origin = origin.filter(|_| !reads || request.headers().contains_key(UPGRADE))?;
    // Over TLS, an `http` origin is not this node's own: an attacker on the network could have forged that page.
    let is_encrypted = request.extensions().get() == Some(&Scheme::HTTPS);
    let is_own = |(scheme, authority): (&str, &str)| {
        authority.eq_ignore_ascii_case(&host) && (!is_encrypted || scheme.eq_ignore_ascii_case("https"))
    };
    let own = origin.split_once("://").is_some_and(is_own);
    if own || by_origin {
        return None;
    }
    let message = format!("the origin {} may not use this node: add it to api.cors_origins", shown(&origin));
    Some(Problem::from_http_status(StatusCode::FORBIDDEN, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_cross_origin_writes() {
        let request = |method: &str, origin: &str, upgrade: bool| {
            let request = http::Request::builder().method(method).uri("/").header(HOST, "localhost:7400");
            let request = if origin.is_empty() { request } else { request.header(ORIGIN, origin) };
            let request = if upgrade { request.header(UPGRADE, "websocket") } else { request };
            request.body(()).unwrap()
        };
        let allowed = ["https://shop.example".to_owned()];
        let cases = [
            ("POST", "", false, false),
            ("POST", "http://localhost:7400", false, false),
            ("POST", "https://shop.example", false, false),
            ("POST", "https://evil.example", false, true),
            ("POST", "null", false, true),
            ("GET", "https://evil.example", false, false),
            ("GET", "https://evil.example", true, true),
        ];
        for (method, origin, upgrade, refused) in cases {
            let refusal = rejection(&request(method, origin, upgrade), &allowed);
            assert_eq!(refusal.is_some(), refused, "{method} {origin}");
            assert!(refusal.is_none_or(|problem| problem.status() == StatusCode::FORBIDDEN));
        }
        assert!(rejection(&request("POST", "https://evil.example", false), &[ANY.to_owned()]).is_none());
    }

    #[test]
    fn http_origin_is_foreign_over_tls() {
        let status = |scheme: Scheme, origin: &str| {
            let request =
                http::Request::post("/").header(HOST, "localhost:7400").header(ORIGIN, origin).extension(scheme);
            rejection(&request.body(()).unwrap(), &[]).map(|problem| problem.status().as_u16())
        };
        assert_eq!(status(Scheme::HTTPS, "https://localhost:7400"), None);
        assert_eq!(status(Scheme::HTTPS, "http://localhost:7400"), Some(403));
        // A proxy may have terminated TLS.
        assert_eq!(status(Scheme::HTTP, "https://localhost:7400"), None);
    }

    #[test]
    fn rejects_dns_rebinding() {
        let shop = "https://shop.example".to_owned();
        let refused = |host: &str, path: &str, name: &str, value: &str| {
            let request = http::Request::builder().uri(path).header(HOST, host).header(name, value).body(()).unwrap();
            rejection(&request, std::slice::from_ref(&shop)).map(|problem| problem.status().as_u16())
        };
        let agent = "user-agent";
        let firefox = "Mozilla/5.0 (X11; Linux x86_64)";
        assert_eq!(refused("evil.example:7400", "/v1/topics", agent, firefox), Some(421));
        assert_eq!(refused("evil.example:7400", "/v1/topics", "origin", "http://evil.example:7400"), Some(421));
        assert_eq!(refused("evil.example:7400", "/v1/topics", agent, "curl/8.5"), None, "only browsers are restricted");
        assert_eq!(refused("evil.example:7400", "/", agent, firefox), None);
        for host in ["127.0.0.1:7400", "[::1]:7400", "localhost:7400", "weft-0", "shop.example:7400"] {
            assert_eq!(refused(host, "/v1/topics", agent, firefox), None, "{host}");
        }
        assert_eq!(refused("bus.example", "/v1/topics", "origin", "https://shop.example"), None);
    }
    #[test]
    fn rejects_cross_site_get_with_side_effects() {
        let check = |headers: &[(&'static str, &'static str)]| {
            let headers =
                headers.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
            check_get(&headers.collect()).map_err(|problem| problem.status().as_u16())
        };
        let agent = ("user-agent", "Mozilla/5.0");
        assert_eq!(check(&[agent]), Err(403));
        assert_eq!(check(&[agent, ("sec-fetch-site", "cross-site")]), Err(403));
        assert_eq!(check(&[agent, ("sec-fetch-site", "same-origin")]), Ok(()));
        assert_eq!(check(&[("user-agent", "curl/8.5")]), Ok(()));
    }
}

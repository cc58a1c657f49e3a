//! Sign-in with a token, which the browser keeps in a session cookie.

use std::net::SocketAddr;

use http::header::{COOKIE, HOST, HeaderMap, HeaderValue, LOCATION, ORIGIN, SET_COOKIE};
use http::{Response, StatusCode, Uri};
use http_body_util::{BodyExt, Full};
use maud::{Html, html};
use weft_proto::v1::{Error, ErrorCode};

use crate::form::Form;
use crate::pages::Page;
use crate::query::Query;
use crate::{Body, Console, PageError, ROOT, Viewer};

/// The path segments of the sign-in and sign-out forms.
const IN: &str = "sign-in";
const OUT: &str = "sign-out";

/// The action of a sign-in or sign-out request.
pub(crate) enum SessionAction {
    SignIn,
    SignOut,
}

impl SessionAction {
    /// Returns `None` if the request is for another page.
    pub(crate) fn at(query: &Query) -> Option<SessionAction> {
        match query.segments().as_slice() {
            [IN] => Some(SessionAction::SignIn),
            [OUT] => Some(SessionAction::SignOut),
            _ => None,
        }
    }
}

/// Returns the name of the cookie that holds the token. Browsers do not scope cookies by port, so the name contains it: two
/// clusters on one host would otherwise replace each other's token.
fn cookie_name(headers: &HeaderMap) -> String {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    match host.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok()) {
        Some(port) => format!("weft-token-{port}"),
        None => "weft-token".to_owned(),
    }
}

/// Returns the token in the request's cookie.
pub(crate) fn token(headers: &HeaderMap) -> Option<&str> {
    let own = cookie_name(headers);
    let lines = headers.get_all(COOKIE).iter().filter_map(|line| line.to_str().ok());
    let cookies = lines.flat_map(|line| line.split(';')).filter_map(|cookie| cookie.trim().split_once('='));
    cookies.filter(|(name, _)| *name == own).map(|(_, token)| token).find(|token| !token.is_empty())
}

/// Returns the page for a viewer who was denied access: the sign-in form if another token could help, or else an error
/// page.
pub(crate) fn access_denied(refusal: Error, query: &Query, visitor: &Viewer) -> Page {
    match (refusal.code(), visitor) {
        // The viewer has not presented a token yet, so there is no error to show.
        (ErrorCode::Unauthenticated, Viewer::Anonymous) => page(query, ""),
        (ErrorCode::Unauthenticated | ErrorCode::PermissionDenied, _) => page(query, &refusal.message),
        _ => PageError::from(refusal).into_page(),
    }
}

/// Returns the sign-in page. `why` is the reason why the last token was rejected, or empty.
pub(crate) fn page(query: &Query, why: &str) -> Page {
    // After signing in, the viewer continues to the page that they requested.
    form_page(&if SessionAction::at(query).is_some() { ROOT.to_owned() } else { query.with(&[]) }, why)
}

fn form_page(next: &str, why: &str) -> Page {
    let body = html! {
        @if !why.is_empty() { p.note.error role="alert" { (why) } }
        p { "This cluster requires authentication. Your token's roles determine what you can see and do." }
        form.search method="post" action=(format!("{ROOT}/{IN}")) {
            input type="hidden" name="next" value=(next);
            label { "Token" input type="password" name="token" autocomplete="off" required autofocus; }
            button { "Sign in" }
        }
        p { "An administrator can create a token:" }
        pre { "weft token create NAME --role ROLE" }
    };
    Page::of_status(StatusCode::UNAUTHORIZED, "Sign in", body)
}

/// Renders the account area of the page frame: a sign-in link, or the viewer's name and a sign-out button.
pub(crate) fn account_controls(visitor: &Viewer) -> Html {
    html! {
        @match visitor {
            Viewer::Unrestricted => {},
            Viewer::Anonymous => { a.person href=(format!("{ROOT}/{IN}")) { "Sign in" } },
            Viewer::SignedIn(name) => {
                form.person method="post" action=(format!("{ROOT}/{OUT}")) {
                    span { (name) }
                    button.second { "Sign out" }
                }
            },
        }
    }
}

/// Handles the sign-in form. Sets the cookie if the token is valid and has a role, or else shows the form again.
///
/// # Errors
/// Fails if access control is not enforced.
pub(crate) fn handle_sign_in(
    console: &Console,
    headers: &HeaderMap,
    from: SocketAddr,
    form: &Form,
) -> Result<Response<Body>, PageError> {
    if console.backend().viewer() == Viewer::Unrestricted {
        return Err(PageError::new(
            StatusCode::CONFLICT,
            "Sign-in is disabled because access control is not enforced (access.mode)",
        ));
    }
    let token = form.get("token").trim();
    let next = next(form.get("next"));
    let rejected = |why: &str| form_page(&next, why).response(console, &Query::default());
    let entered = console.backend().authenticate(token, from).and_then(|entered| entered.authorize());
    // `cookie` rejects characters that could end the cookie's value. Valid tokens never contain them.
    let cookie = cookie(token, "", headers);
    match (entered, cookie) {
        (Ok(()), Some(cookie)) => Ok(redirect_with_cookie(&next, cookie)),
        (Ok(()), None) => Ok(rejected("this is not a valid token")),
        (Err(refusal), _) => Ok(rejected(&refusal.message)),
    }
}

/// Deletes the cookie. The token itself stays valid until it is revoked.
pub(crate) fn handle_sign_out(headers: &HeaderMap) -> Response<Body> {
    let cookie = cookie("", "; Max-Age=0", headers).expect("an empty token is a valid cookie");
    redirect_with_cookie(ROOT, cookie)
}

/// Builds the `Set-Cookie` value. Scripts cannot read the cookie, other sites cannot send it, and it is `Secure` if the
/// form was posted over TLS. Returns `None` if the token has characters that are unsafe in a cookie.
fn cookie(token: &str, more: &str, headers: &HeaderMap) -> Option<HeaderValue> {
    let is_plain = token.bytes().all(|at| at.is_ascii_alphanumeric() || b"_-.=".contains(&at));
    // The `Origin` header reveals TLS even if a proxy in front of this port terminates it.
    let is_within_tls = headers.get(ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https://"));
    let secure = if is_within_tls { "; Secure" } else { "" };
    let name = cookie_name(headers);
    let text = format!("{name}={token}; Path={ROOT}; HttpOnly; SameSite=Strict{secure}{more}");
    let mut value = is_plain.then(|| HeaderValue::try_from(text).ok()).flatten()?;
    value.set_sensitive(true);
    Some(value)
}

/// Returns the redirect target after sign-in. Anything other than a path of the console becomes its root, to prevent
/// open redirects.
fn next(wanted: &str) -> String {
    let target = wanted.parse::<Uri>().ok().filter(|uri| uri.authority().is_none() && Console::is_for(uri.path()));
    let target = target.filter(|_| wanted.bytes().all(|at| at.is_ascii_graphic()));
    target.map_or_else(|| ROOT.to_owned(), |target| target.to_string())
}

fn redirect_with_cookie(to: &str, cookie: HeaderValue) -> Response<Body> {
    let mut response = Response::new(Full::default().boxed_unsync());
    *response.status_mut() = StatusCode::SEE_OTHER;
    let to = HeaderValue::try_from(to).expect("paths of the console are ASCII");
    response.headers_mut().extend([(LOCATION, to), (SET_COOKIE, cookie)]);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cookie_is_found_among_others() {
        let token = |line: &str| {
            let headers = HeaderMap::from_iter([(COOKIE, HeaderValue::try_from(line).expect("plain text"))]);
            super::token(&headers).map(str::to_owned)
        };
        assert_eq!(token("theme=dark; weft-token=weft_1_2; x=y"), Some("weft_1_2".into()));
        assert_eq!(token("weft-token=; other-weft-token=x"), None);
    }

    #[test]
    fn sign_in_redirects_only_within_console() {
        assert_eq!(next("/console/topics?namespace=eu"), "/console/topics?namespace=eu");
        for foreign in ["", "//evil.example/console", "https://evil.example/console", "/consoles", "/console/\r\nx: y"]
        {
            assert_eq!(next(foreign), ROOT, "{foreign}");
        }
    }
}

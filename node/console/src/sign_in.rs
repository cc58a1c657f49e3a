//! Who looks: signed in with a token, which the browser keeps in a cookie for as long as it is open.

use std::net::SocketAddr;

use http::header::{COOKIE, HeaderMap, HeaderValue, LOCATION, ORIGIN, SET_COOKIE};
use http::{Response, StatusCode, Uri};
use http_body_util::{BodyExt, Full};
use maud::{Markup, html};
use weft_proto::v1::{Error, ErrorCode};

use crate::form::Form;
use crate::pages::Page;
use crate::query::Query;
use crate::{Body, Console, ROOT, Refusal, Visitor};

/// The cookie that holds the token. Other ports of this machine get it as well, if they are asked for pages below `/console`.
const NAME: &str = "weft-token";
/// Where the form is, and where it is sent.
const IN: &str = "sign-in";
const OUT: &str = "sign-out";

/// What a form of this module asks for.
pub(crate) enum Asked {
    In,
    Out,
}

impl Asked {
    /// `None`: it is a form of another page.
    pub(crate) fn at(query: &Query) -> Option<Asked> {
        match query.segments().as_slice() {
            [IN] => Some(Asked::In),
            [OUT] => Some(Asked::Out),
            _ => None,
        }
    }
}

/// The token that a browser has kept.
pub(crate) fn token(headers: &HeaderMap) -> Option<&str> {
    let lines = headers.get_all(COOKIE).iter().filter_map(|line| line.to_str().ok());
    let cookies = lines.flat_map(|line| line.split(';')).filter_map(|cookie| cookie.trim().split_once('='));
    cookies.filter(|(name, _)| *name == NAME).map(|(_, token)| token).find(|token| !token.is_empty())
}

/// What a person gets who may not look: the form, if another token may help.
pub(crate) fn refused(refusal: Error, query: &Query, visitor: &Visitor) -> Page {
    match (refusal.code(), visitor) {
        // There was nothing to refuse yet.
        (ErrorCode::Unauthenticated, Visitor::Unknown) => page(query, ""),
        (ErrorCode::Unauthenticated | ErrorCode::PermissionDenied, _) => page(query, &refusal.message),
        _ => Refusal::from(refusal).into_page(),
    }
}

/// The form. `why`: what was wrong with the last token.
pub(crate) fn page(query: &Query, why: &str) -> Page {
    // After signing in, the viewer continues to the page that they requested.
    form_page(&if Asked::at(query).is_some() { ROOT.to_owned() } else { query.with(&[]) }, why)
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

/// Who has signed in, and how to undo that; for the frame of each page.
pub(crate) fn sign(visitor: &Visitor) -> Markup {
    html! {
        @match visitor {
            Visitor::Anybody => {},
            Visitor::Unknown => { a.person href=(format!("{ROOT}/{IN}")) { "Sign in" } },
            Visitor::Known(name) => {
                form.person method="post" action=(format!("{ROOT}/{OUT}")) {
                    span { (name) }
                    button.second { "Sign out" }
                }
            },
        }
    }
}

/// Takes a token, if it opens anything.
///
/// # Errors
/// Nobody needs one here.
pub(crate) fn enter(
    console: &Console,
    headers: &HeaderMap,
    from: SocketAddr,
    form: &Form,
) -> Result<Response<Body>, Refusal> {
    if console.backend().visitor() == Visitor::Anybody {
        return Err(Refusal::new(
            StatusCode::CONFLICT,
            "Sign-in is disabled because access control is not enforced (access.mode)",
        ));
    }
    let token = form.get("token").trim();
    let next = next(form.get("next"));
    let rejected = |why: &str| form_page(&next, why).response(console, &Query::default());
    let entered = console.backend().enter(token, from).and_then(|entered| entered.admits());
    // What opens something is a token, and those have no characters that end a cookie.
    let cookie = cookie(token, "", headers);
    match (entered, cookie) {
        (Ok(()), Some(cookie)) => Ok(go_on(&next, cookie)),
        (Ok(()), None) => Ok(rejected("this is not a valid token")),
        (Err(refusal), _) => Ok(rejected(&refusal.message)),
    }
}

/// Has the browser forget the token. It is good for others until it is revoked.
pub(crate) fn leave(headers: &HeaderMap) -> Response<Body> {
    let cookie = cookie("", "; Max-Age=0", headers).expect("it has no text from outside");
    go_on(ROOT, cookie)
}

/// No script reads it, no other site's page sends it, and it goes through TLS alone if it came so.
fn cookie(token: &str, more: &str, headers: &HeaderMap) -> Option<HeaderValue> {
    let is_plain = token.bytes().all(|at| at.is_ascii_alphanumeric() || b"_-.=".contains(&at));
    // Browsers say with each form where it is from, also where a proxy in front of this port has the certificate.
    let is_within_tls = headers.get(ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https://"));
    let secure = if is_within_tls { "; Secure" } else { "" };
    let text = format!("{NAME}={token}; Path={ROOT}; HttpOnly; SameSite=Strict{secure}{more}");
    let mut value = is_plain.then(|| HeaderValue::try_from(text).ok()).flatten()?;
    value.set_sensitive(true);
    Some(value)
}

/// A place of the console, whatever the form says.
fn next(wanted: &str) -> String {
    let place = wanted.parse::<Uri>().ok().filter(|uri| uri.authority().is_none() && Console::is_for(uri.path()));
    let place = place.filter(|_| wanted.bytes().all(|at| at.is_ascii_graphic()));
    place.map_or_else(|| ROOT.to_owned(), |place| place.to_string())
}

fn go_on(to: &str, cookie: HeaderValue) -> Response<Body> {
    let mut response = Response::new(Full::default().boxed_unsync());
    *response.status_mut() = StatusCode::SEE_OTHER;
    let to = HeaderValue::try_from(to).expect("places of the console are ASCII");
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
    fn who_signs_in_stays_in_the_console() {
        assert_eq!(next("/console/topics?namespace=eu"), "/console/topics?namespace=eu");
        for foreign in ["", "//evil.example/console", "https://evil.example/console", "/consoles", "/console/\r\nx: y"]
        {
            assert_eq!(next(foreign), ROOT, "{foreign}");
        }
    }
}

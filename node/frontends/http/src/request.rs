//! Extracts a request's caller, path names and query parameters.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::{FromRequestParts, Path};
use http::header::{CONTENT_ENCODING, HeaderName};
use http::request::Parts;
use http::{HeaderMap, StatusCode};
use weft_api::{Problem, error};
use weft_broker::sessions::polled::{GroupName, QualifiedName};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::registry::names::{namespace_or_default, shown};
use weft_proto::v1::ErrorCode;

/// The parts of a request that handlers use.
pub(super) struct RequestContext {
    pub(super) caller: Caller,
    pub(super) headers: HeaderMap,
    path: BTreeMap<String, String>,
    query: BTreeMap<String, String>,
}

impl<S: Send + Sync> FromRequestParts<S> for RequestContext {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<RequestContext, Problem> {
        let path = Path::<BTreeMap<String, String>>::from_request_parts(parts, state).await;
        let Path(path) = path.map_err(|wrong| Problem::from_http_status(StatusCode::BAD_REQUEST, wrong.body_text()))?;
        let mut query = BTreeMap::new();
        for (name, value) in form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes()) {
            if query.insert(name.to_string(), value.into_owned()).is_some() {
                return Err(invalid(format!("the parameter {} appears twice", shown(&name))));
            }
        }
        let caller = parts.extensions.get().cloned().unwrap_or_else(Caller::anonymous);
        Ok(RequestContext { caller, headers: parts.headers.clone(), path, query })
    }
}

impl RequestContext {
    /// Rejects query parameters that are not in `names`, so that a typo is not silently ignored.
    pub(super) fn check_parameters(&self, names: &[&str]) -> Result<(), Problem> {
        match self.query.keys().find(|name| !names.contains(&name.as_str())) {
            None => Ok(()),
            Some(name) => {
                Err(invalid(format!("{} is not a parameter of this request: use {}", shown(name), names.join(", "))))
            }
        }
    }

    /// Returns a query parameter.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str)
    }

    /// Parses a query parameter as a duration, such as `30s` or `500ms`, of at most `max`.
    pub(super) fn duration(&self, name: &str, max: Duration) -> Result<Option<Duration>, Problem> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let read = if text == "0" { Ok(Duration::ZERO) } else { humantime::parse_duration(text) };
        match read.ok().filter(|time| *time <= max) {
            Some(time) => Ok(Some(time)),
            None => {
                let max = humantime::format_duration(max);
                Err(invalid(format!("{name} is {}: use a duration such as 30s or 500ms, at most {max}", shown(text))))
            }
        }
    }

    /// Parses a query parameter as an integer within `range`.
    pub(super) fn number(&self, name: &str, range: std::ops::RangeInclusive<u32>) -> Result<Option<u32>, Problem> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let number = text.parse().ok().filter(|number| range.contains(number));
        let wrong = || invalid(format!("{name} is {}: use {} to {}", shown(text), range.start(), range.end()));
        number.map(Some).ok_or_else(wrong)
    }

    /// Returns a header, or an empty string if it is absent or not ASCII.
    pub(super) fn header(&self, name: HeaderName) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Rejects a body with a content encoding, such as gzip.
    pub(super) fn check_encoding(&self) -> Result<(), Problem> {
        match self.header(CONTENT_ENCODING) {
            "" | "identity" => Ok(()),
            encoding => {
                let message = format!(
                    "the content encoding is {}, which is not supported: send the body unencoded",
                    shown(encoding)
                );
                Err(Problem::from_http_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, message))
            }
        }
    }

    /// Returns the topic named in the path, in the namespace from the query, or else in that of the `weft-namespace` header.
    pub(super) fn topic(&self) -> QualifiedName {
        let namespace = match self.get("namespace") {
            None | Some("") => weft_api::header_namespace(&self.headers),
            Some(named) => named.to_owned(),
        };
        QualifiedName { namespace: namespace_or_default(&namespace).to_owned(), name: self.path_parameter("topic") }
    }

    /// Returns the consumer group named in the path.
    pub(super) fn group(&self) -> GroupName {
        GroupName { topic: self.topic(), name: self.path_parameter("group") }
    }

    /// Returns a path parameter, or an empty string.
    pub(super) fn path_parameter(&self, name: &str) -> String {
        self.path.get(name).cloned().unwrap_or_default()
    }
}

/// Returns an `INVALID_ARGUMENT` problem.
pub(super) fn invalid(message: impl Into<String>) -> Problem {
    error(ErrorCode::InvalidArgument, message).into()
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn the_query_or_else_the_header_names_the_namespace() {
        let cases: [(&str, &[u8], &str); 4] =
            [("", b"", "default"), ("", b"shop", "shop"), ("bank", b"shop", "bank"), ("", b"caf\xe9", "caf\u{fffd}")];
        for (parameter, header, expected) in cases {
            let header = (HeaderName::from_static("weft-namespace"), HeaderValue::from_bytes(header).unwrap());
            let context = RequestContext {
                caller: Caller::anonymous(),
                headers: HeaderMap::from_iter([header]),
                path: BTreeMap::new(),
                query: BTreeMap::from([("namespace".to_owned(), parameter.to_owned())]),
            };
            assert_eq!(context.topic().namespace, expected);
        }
    }
}

//! The target of a request: the path below `/console` and its parameters.

use std::sync::Arc;

use http::Uri;
use weft_cluster_registry::registry::limits::NAMESPACE_DEFAULT;

use crate::ROOT;
use crate::form::RejectedForm;
use crate::once::FormToken;

/// A page of the console with its parameters.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query {
    path: String,
    segments: Vec<String>,
    params: Vec<(String, String)>,
    rejected: Option<Arc<RejectedForm>>,
    /// The token for the forms of the response.
    pub(crate) token: FormToken,
}

impl Query {
    pub(crate) fn new(uri: &Uri) -> Query {
        let path = uri.path().trim_end_matches('/');
        let below = path.strip_prefix(ROOT).unwrap_or_default().trim_start_matches('/');
        let segments = below.split('/').filter(|part| !part.is_empty()).map(decoded).collect();
        let params = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
        Query { path: path.to_owned(), segments, params, ..Query::default() }
    }

    /// Returns a query whose links lead to the pages of a namespace.
    pub(crate) fn in_namespace(namespace: &str) -> Query {
        let named = (namespace != NAMESPACE_DEFAULT).then(|| ("namespace".to_owned(), namespace.to_owned()));
        Query { params: named.into_iter().collect(), ..Query::default() }
    }

    /// Returns the query for the page at `segments`, on which `form` was rejected.
    pub(crate) fn with_rejected(&self, segments: &[&str], form: RejectedForm) -> Query {
        Query {
            path: path_of(segments),
            segments: segments.iter().map(|segment| (*segment).to_owned()).collect(),
            params: self.params.clone(),
            rejected: Some(Arc::new(form)),
            token: self.token,
        }
    }

    /// Returns the input and error of the page's form with this name. Both are empty unless it was rejected.
    pub(crate) fn rejected_form(&self, name: &str) -> Arc<RejectedForm> {
        self.rejected.clone().filter(|form| form.name == name).unwrap_or_default()
    }

    /// The path below the root, decoded.
    pub(crate) fn segments(&self) -> Vec<&str> {
        self.segments.iter().map(String::as_str).collect()
    }

    /// A parameter; empty if there is none.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.params.iter().find(|(of, _)| of == name).map(|(_, value)| value.as_str()).unwrap_or_default()
    }

    /// A parameter that is a number.
    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.get(name).trim().parse().ok()
    }

    /// The selected namespace; empty for `default`.
    pub(crate) fn namespace(&self) -> &str {
        self.get("namespace")
    }

    /// Returns the link to this page with some parameters changed. An empty value removes its parameter.
    pub(crate) fn with(&self, changes: &[(&str, &str)]) -> String {
        let kept = self.params.iter().filter(|(name, _)| changes.iter().all(|(changed, _)| changed != name));
        let kept = kept.map(|(name, value)| (name.as_str(), value.as_str()));
        let params: Vec<_> = kept.chain(changes.iter().copied().filter(|(_, value)| !value.is_empty())).collect();
        if self.path.is_empty() { joined(ROOT, &params) } else { joined(&self.path, &params) }
    }

    /// Returns the link to another page of the same namespace.
    pub(crate) fn link(&self, segments: &[&str]) -> String {
        self.link_with(segments, &[])
    }

    /// As `link`, with parameters.
    pub(crate) fn link_with(&self, segments: &[&str], params: &[(&str, &str)]) -> String {
        let path = path_of(segments);
        let namespace = Some(("namespace", self.namespace())).filter(|(_, value)| !value.is_empty());
        joined(&path, &namespace.into_iter().chain(params.iter().copied()).collect::<Vec<_>>())
    }
}

fn path_of(segments: &[&str]) -> String {
    segments.iter().fold(ROOT.to_owned(), |path, segment| path + "/" + &encoded(segment))
}

fn joined(path: &str, params: &[(&str, &str)]) -> String {
    if params.is_empty() {
        return path.to_owned();
    }
    format!("{path}?{}", form_urlencoded::Serializer::new(String::new()).extend_pairs(params).finish())
}

/// Percent-decodes a path segment. Unlike in a query string, a plus does not stand for a space.
fn decoded(segment: &str) -> String {
    let plain = segment.replace('+', "%2B").replace('=', "%3D").replace('&', "%26");
    form_urlencoded::parse(plain.as_bytes()).next().map_or_else(String::new, |(name, _)| name.into_owned())
}

/// Percent-encodes a path segment or a query value.
pub(crate) fn encoded(segment: &str) -> String {
    form_urlencoded::byte_serialize(segment.as_bytes()).collect::<String>().replace('+', "%20")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_round_trip_segments_and_keep_namespace() {
        let at = Query::new(&"/console/topics/a%2Fb%20c+d/?sort=-lag&namespace=eu&page=2".parse().unwrap());
        assert_eq!(at.segments(), ["topics", "a/b c+d"]);
        assert_eq!((at.namespace(), at.number("page"), at.get("none")), ("eu", Some(2), ""));
        assert_eq!(at.with(&[("page", "")]), "/console/topics/a%2Fb%20c+d?sort=-lag&namespace=eu");
        let link = at.link(&["services", "thrift:Cart/x+y"]);
        assert_eq!(link, "/console/services/thrift%3ACart%2Fx%2By?namespace=eu");
        assert_eq!(Query::new(&link.parse().unwrap()).segments(), ["services", "thrift:Cart/x+y"]);
    }
}

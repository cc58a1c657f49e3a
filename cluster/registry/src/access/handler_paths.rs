//! Recognizes requests for a path that visitors must not reach, however they spell it.

use percent_encoding::percent_decode_str;
use weft_cluster_base::ids::TopicId;

use crate::registry::{State, names};

/// Returns whether a server could route a request for `path` to a handler that is bound to the service. Applications exempt that path
/// from their own checks, so it admits only nodes.
pub fn is_handler_path(registry: &State, namespace: &str, service: &str, path: &str) -> bool {
    if !service.starts_with(names::HTTP) {
        return false;
    }
    let namespace = names::namespace_or_default(namespace);
    registry.groups_handled_by(service).any(|group| {
        registry.topic_by_id(TopicId(group.topic)).is_some_and(|topic| topic.namespace == namespace)
            && group.handler.as_ref().is_some_and(|handler| reaches(path, &handler.method))
    })
}

/// Returns whether a server could route a request for `path` to `prefix` or below it. `/admin.css` is not below `/admin`.
pub fn may_be_below(path: &str, prefix: &str) -> bool {
    passes_through(path, prefix, |path, prefix| path == prefix)
}

/// Returns whether `path` is `bound` or below it, for any server. A bound root has nothing below it.
fn reaches(path: &str, bound: &str) -> bool {
    passes_through(path, bound, is_same_route)
}

fn passes_through(path: &str, bound: &str, is_same: fn(&[&str], &[&str]) -> bool) -> bool {
    let bound = canonical(bound);
    let bound: Vec<&str> = segments(&bound).collect();
    let path = canonical(path.split(['?', '#']).next().unwrap_or_default());

    // Some servers route before they resolve `..`, so each step counts.
    let mut resolved = Vec::new();
    for segment in segments(&path) {
        if segment == ".." {
            resolved.pop();
            continue;
        }
        resolved.push(segment);
        if is_same(&resolved, &bound) {
            return true;
        }
    }
    resolved.is_empty() && bound.is_empty()
}

/// Rails routes `/refund.json` as `/refund`.
fn is_same_route(path: &[&str], bound: &[&str]) -> bool {
    let (Some((last, parents)), Some((bound_last, bound_parents))) = (path.split_last(), bound.split_last()) else {
        return false;
    };
    parents == bound_parents
        && last.strip_prefix(bound_last).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Express ignores case, and a server behind its own proxy decodes escapes twice.
fn canonical(path: &str) -> String {
    let once = percent_decode_str(path).decode_utf8_lossy();
    percent_decode_str(&once).decode_utf8_lossy().to_lowercase()
}

/// Servlet containers ignore `;parameters`, and IIS takes a backslash for a slash.
fn segments(path: &str) -> impl Iterator<Item = &str> {
    let names = path.split(['/', '\\']).map(|segment| segment.split([';', '\0']).next().unwrap_or_default().trim());
    names.filter(|name| !matches!(*name, "" | "."))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_cluster_base::caller::Caller;
    use weft_proto::internal::v1::{GroupRecord, HandlerRecord};

    use super::super::tests::{view, with_certificate};
    use super::super::{check_call, check_call_roles};
    use super::*;
    use crate::policy::CallTarget;

    #[test]
    fn every_spelling_of_a_bound_path_reaches_it() {
        for path in [
            "/jobs/refund",
            "/jobs/refund/",
            "/jobs/refund?x=1",
            "/jobs/refund/7",
            "/jobs/refund.json",
            "/JOBS/Refund",
            "//jobs/./refund",
            "/jobs;v=1/refund;x",
            "/jobs%2Frefund",
            "/jobs/%2572efund",
            "/jobs\\refund",
            "/pages/../jobs/refund",
            "/pages/..;/jobs/refund",
            "/jobs/refund/../../pages",
        ] {
            assert!(reaches(path, "jobs/refund"), "{path}");
        }
        for path in ["/", "*", "/jobs", "/jobs/refunds", "/pages/jobs/refund", "/pages?next=/jobs/refund", "/%", "/%f"]
        {
            assert!(!reaches(path, "jobs/refund"), "{path}");
        }
        assert!(reaches("/?x", "") && reaches("/pages/..", "") && !reaches("/pages", ""));
    }

    #[test]
    fn fuzz_paths() {
        weft_fuzz::run(&["/pages/%2e%2e/a;b?c".into()], |input| {
            assert!(reaches(&format!("/jobs/refund/{}", String::from_utf8_lossy(input)), "jobs/refund"));
        });
    }

    #[test]
    fn a_bound_path_admits_only_nodes() {
        let mut view = view(Vec::new(), &[("admin", "root")]);
        let mut state = view.registry.to_proto();
        let handler =
            HandlerRecord { service: "http:shop".into(), method: "jobs/refund".into(), ..HandlerRecord::default() };
        state.groups.push(GroupRecord { id: 1, topic: 1, handler: Some(handler), ..GroupRecord::default() });
        view.registry = Arc::new(State::from_proto(state).expect("a good state"));
        let post = |path| CallTarget { service: "http:shop", method: "POST", path };
        let root = with_certificate("root");

        assert!(check_call(&view, &root, "", "http:shop", &post("/jobs/refund")).is_err());
        assert_eq!(check_call(&view, &Caller::node("n1"), "", "http:shop", &post("/jobs/refund")), Ok(()));
        assert_eq!(check_call(&view, &root, "", "http:shop", &post("/pages")), Ok(()));
        assert_eq!(check_call(&view, &root, "staging", "http:shop", &post("/jobs/refund")), Ok(()));
        assert_eq!(check_call_roles(&view, &root, "", "http:shop", &post("/jobs/refund")), Ok(()));
    }
}

//! Authorization of calls for roles that are limited to methods and paths.

use weft_cluster_base::caller::{Caller, Credential};
use weft_cluster_base::errors::error;
use weft_proto::v1::{Error, ErrorCode, Permission, Role};

use super::{
    Resource, allows_in, authentication_required, check_registry_is_current, decide, groups, is_handler_path,
    needs_no_role, roles, suggest_grant,
};
use crate::policy::{CallTarget, MethodPattern};
use crate::registry::names::shown;
use crate::view::ClusterView;

/// Checks that a caller may make a call to the service registered as `service`.
///
/// # Errors
/// As for [`check`](super::check). `PERMISSION_DENIED` for the path of a handler, whatever the caller's roles.
pub fn check_call(
    view: &ClusterView,
    caller: &Caller,
    namespace: &str,
    service: &str,
    target: &CallTarget<'_>,
) -> Result<(), Error> {
    check_call_roles(view, caller, namespace, service, target)?;
    if view.enforces_access
        && caller.credential != Credential::Node
        && is_handler_path(&view.registry, namespace, service, target.path)
    {
        let message = format!(
            "{} of {} is bound as a handler, so only nodes may call it: publish an event, or use another path",
            shown(target.path),
            Resource::Service(namespace, service)
        );
        return Err(error(ErrorCode::PermissionDenied, message));
    }
    Ok(())
}

/// Like [`check_call`], but also passes the path of a handler.
///
/// # Errors
/// As for [`check`](super::check).
pub fn check_call_roles(
    view: &ClusterView,
    caller: &Caller,
    namespace: &str,
    service: &str,
    target: &CallTarget<'_>,
) -> Result<(), Error> {
    if !view.enforces_access || caller.credential == Credential::Node {
        return Ok(());
    }
    check_registry_is_current(view)?;
    let on = Resource::Service(namespace, service);
    let permits = |role: &Role| allows_in(&view.registry, role, Permission::Call, on) && covers(role, target);
    let who = &caller.principal;
    if roles(&view.registry, who, groups(view, caller)?).any(permits)
        || view.registry.service(namespace, service).is_some_and(|service| service.is_public(target))
        || needs_no_role(view, caller, on)
    {
        return Ok(());
    }

    let action = match decide(view, caller, Permission::Call, on) {
        Err(_) => format!("call {on}"),
        Ok(()) => format!("call {} of {on}", shown(format!("{} {}", target.method, target.path).trim_end())),
    };
    if caller.credential == Credential::None {
        return Err(authentication_required(&action));
    }
    let is_ambiguous = !target.path.is_empty() && !MethodPattern::new("/").matches_strictly(target);
    let hint = if is_ambiguous { "; the path is ambiguous, so no role that is limited to paths covers it" } else { "" };
    let message = format!("{who} may not {action}: {}{hint}", suggest_grant(&view.registry, who, on, permits));
    Err(error(ErrorCode::PermissionDenied, message))
}

/// Returns whether a caller may call every method of the service registered as `service`.
pub fn may_call_all(view: &ClusterView, caller: &Caller, namespace: &str, service: &str) -> bool {
    let on = Resource::Service(namespace, service);
    let permits = |role: &Role| role.methods.is_empty() && allows_in(&view.registry, role, Permission::Call, on);
    !view.enforces_access
        || caller.credential == Credential::Node
        || groups(view, caller).is_ok_and(|groups| roles(&view.registry, &caller.principal, groups).any(permits))
        || needs_no_role(view, caller, on)
}

pub(super) fn covers(role: &Role, target: &CallTarget<'_>) -> bool {
    role.methods.is_empty() || role.methods.iter().any(|method| MethodPattern::new(method).matches_strictly(target))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{role, texts, view, with_certificate};
    use super::*;

    fn limited(name: &str, service: &str, methods: &[&str]) -> Role {
        Role { methods: texts(methods), ..role(name, &[Permission::Call], [&["default"], &[], &[service]]) }
    }

    fn cluster() -> ClusterView {
        let roles = vec![
            limited("cart-reader", "shop.Cart", &["Get", "shop.Cart/List"]),
            limited("cart-writer", "shop.Cart", &["Delete"]),
            limited("orders", "shop.Orders", &[]),
            limited("site", "http:site", &["GET /public", "/upload"]),
        ];
        view(roles, &[("cart-reader", "alice"), ("orders", "alice"), ("site", "anonymous"), ("admin", "root")])
    }

    fn call(caller: &Caller, service: &str, method: &str, path: &str) -> Result<(), Error> {
        check_call(&cluster(), caller, "", service, &CallTarget { service, method, path })
    }

    #[test]
    fn permits_only_the_listed_methods() {
        let alice = with_certificate("alice");
        for (service, method, is_permitted) in [
            ("shop.Cart", "Get", true),
            ("shop.Cart", "List", true),
            ("shop.Cart", "Delete", false),
            ("shop.Cart", "GetAll", false),
            ("shop.Cart", "get", false),
            ("shop.Cart", "", false),
            ("shop.Orders", "Delete", true),
            ("shop.Stock", "Get", false),
        ] {
            assert_eq!(call(&alice, service, method, "").is_ok(), is_permitted, "{service}/{method}");
        }
        for caller in [with_certificate("root"), Caller::node("n1")] {
            assert_eq!(call(&caller, "shop.Cart", "Delete", ""), Ok(()));
            assert!(may_call_all(&cluster(), &caller, "", "shop.Cart"));
        }
        assert!(may_call_all(&cluster(), &alice, "", "shop.Orders"));
        assert!(!may_call_all(&cluster(), &alice, "", "shop.Cart"));
    }

    #[test]
    fn denial_names_a_role_that_covers_the_method() {
        let denied = call(&with_certificate("alice"), "shop.Cart", "Delete", "").expect_err("not in her role");
        assert_eq!(denied.code(), ErrorCode::PermissionDenied);
        assert!(denied.message.contains("\"Delete\"") && denied.message.contains("role cart-writer"), "{denied:?}");
        let denied = call(&Caller::anonymous(), "http:site", "GET", "/admin").expect_err("not public");
        assert_eq!(denied.code(), ErrorCode::Unauthenticated);
    }

    #[test]
    fn path_cannot_leave_its_prefix() {
        let get = |path: &str| call(&with_certificate("bob"), "http:site", "GET", path);
        for path in ["/public", "/public/", "/public/a.b/c%20d", "/public/.well-known", "/upload/1"] {
            assert_eq!(get(path), Ok(()), "{path}");
        }
        for path in [
            "/",
            "*",
            "/publicity",
            "/admin/../public",
            "/public/..",
            "/public/../admin",
            "/public/./../admin",
            "/public/%2e%2e/admin",
            "/public/.%2E/admin",
            "/public/%252e%252e/admin",
            "/public/..%2fadmin",
            "/public/a%2f..%2f..%2fadmin",
            "/public/..;/admin",
            "/public/..%3b/admin",
            "/public/..%00/admin",
            "/public/..%20/admin",
            "/public/..\\admin",
            "/public/..%5cadmin",
            "/public/%c0%ae%c0%ae/admin",
            "/public/%u002e%u002e/admin",
            "//public/admin",
        ] {
            assert!(get(path).is_err(), "{path}");
        }
        assert!(get("/public/../admin").is_err_and(|denied| denied.message.contains("ambiguous")));
        assert!(call(&with_certificate("bob"), "http:site", "POST", "/public").is_err());
        assert_eq!(call(&with_certificate("root"), "http:site", "GET", "/public/../admin"), Ok(()));
    }
}

//! `weft service split`, `route`, `mirror` and `fault`.

use weft_cli_base::args::{FaultService, MirrorService, PolicyScope, RouteService, SplitService, Switch};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cluster_registry::policy::{COOKIE, route_matches};
use weft_cluster_registry::registry::is_same_method;
use weft_sdk::{Client, ConfigureServiceRequest, FaultInjection, HeaderRoute, Mirror, Policy, Subset};

use super::{policy, service_json};

/// The replacement of one section of a policy.
pub(super) struct SectionChange {
    scope: PolicyScope,
    fields: &'static [&'static str],
    policy: Policy,
    allow_empty_subsets: bool,
}

impl SectionChange {
    pub(super) fn split(command: SplitService) -> SectionChange {
        let split_fallback = command.fallback.map(|fallback| fallback == Switch::On);
        let fields: &[&str] = match split_fallback {
            None => &["split"],
            Some(_) if command.targets.is_empty() => &["split_fallback"],
            Some(_) => &["split", "split_fallback"],
        };
        let policy = Policy { split: command.targets, split_fallback, ..Policy::default() };
        SectionChange { scope: command.scope, fields, policy, allow_empty_subsets: command.force }
    }

    pub(super) fn mirror(command: MirrorService) -> SectionChange {
        let mirror = command.subset.map(|subset| Mirror { subset: Some(subset), percent: command.percent });
        let policy = Policy { mirror, ..Policy::default() };
        SectionChange { scope: command.scope, fields: &["mirror"], policy, allow_empty_subsets: command.force }
    }

    pub(super) fn fault(command: FaultService) -> SectionChange {
        let fault = (!command.clear).then(|| FaultInjection {
            delay_ms: command.delay.unwrap_or_default(),
            delay_percent: command.delay.map_or(0, |_| command.delay_percent.unwrap_or(100)),
            abort_percent: command.abort_percent.unwrap_or_default(),
            expires_ms: jiff::Timestamp::now().as_millisecond() + i64::from(command.duration_ms),
        });
        let policy = Policy { fault, ..Policy::default() };
        SectionChange { scope: command.scope, fields: &["fault"], policy, allow_empty_subsets: false }
    }

    /// Reads the current routes, because the API replaces the whole list.
    pub(super) async fn route(command: RouteService, client: &Client) -> Result<SectionChange, Failure> {
        let mut header_routes = Vec::new();
        if let Some(header) = &command.header.or(command.cookie.map(|cookie| format!("{COOKIE}={cookie}"))) {
            let service = client.services().describe(&command.scope.name).await?.service.unwrap_or_default();
            let method = command.scope.method.as_deref().unwrap_or_default();
            let current =
                service.policies.into_iter().find(|it| is_same_method(&service.grpc_services, &it.method, method));
            header_routes = changed_routes(current.unwrap_or_default().header_routes, header, command.subset)?;
        }
        let policy = Policy { header_routes, ..Policy::default() };
        Ok(SectionChange {
            scope: command.scope,
            fields: &["header_routes"],
            policy,
            allow_empty_subsets: command.force,
        })
    }

    /// Sends the change, and prints the service's policies.
    pub(super) async fn apply(self, client: &Client, output: &mut Output) -> Result<(), Failure> {
        let request = ConfigureServiceRequest {
            service: self.scope.name,
            policy: Some(Policy { method: self.scope.method.unwrap_or_default(), ..self.policy }),
            policy_fields: self.fields.iter().map(|field| (*field).to_owned()).collect(),
            allow_empty_subsets: self.allow_empty_subsets,
            ..ConfigureServiceRequest::default()
        };
        let service = client.services().update(request).await?;
        let mut lines = policy::lines(&service.policies);
        let suffix = if lines.is_empty() { ": no policies" } else { "" };
        lines.insert(0, format!("configured {}{suffix}", service.name));
        output.print_result_lines(&service_json(&service), &lines)
    }
}

/// Adds or replaces the route for `header`, which is `NAME` or `NAME=VALUE`. Without a subset, removes it.
fn changed_routes(
    mut routes: Vec<HeaderRoute>,
    header: &str,
    subset: Option<Subset>,
) -> Result<Vec<HeaderRoute>, Failure> {
    let (name, value) = header.split_once('=').unwrap_or((header, ""));
    let route = HeaderRoute { header: name.to_ascii_lowercase(), value: value.to_owned(), subset };
    let position = |value: &str| routes.iter().position(|it| it.header == route.header && it.value == value);
    match (position(value), route.subset.is_some()) {
        (Some(index), true) => routes[index] = route,
        (Some(index), false) => drop(routes.remove(index)),
        (None, true) => {
            // A route for any value would hide this one.
            let hides = |it: &HeaderRoute| it.header == route.header && route_matches(it, value.as_bytes());
            let index = routes.iter().position(hides).unwrap_or(routes.len());
            routes.insert(index, route);
        }
        (None, false) => {
            return Err(Failure::invalid(format!(
                "there is no route for --header {header}; see `weft service describe`"
            )));
        }
    }
    Ok(routes)
}

#[cfg(test)]
mod tests {
    use weft_cluster_registry::policy::parse_subset;

    use super::*;

    #[test]
    fn header_routes_change_one_at_a_time() {
        let mut routes = Vec::new();
        for (header, subset) in [("X-A", "v=1"), ("x-b=1", "v=2"), ("x-a=1", "v=3"), ("x-a", "v=4"), ("x-b=1", "")] {
            routes = changed_routes(routes, header, parse_subset(subset).ok()).expect("a valid change");
        }
        assert!(changed_routes(routes.clone(), "x-b=1", None).is_err());
        let lines = policy::lines(&[Policy { header_routes: routes, ..Policy::default() }]);
        assert_eq!(lines, ["header routes: x-a=1 to v=3; x-a to v=4"]);

        let any = changed_routes(Vec::new(), "cookie=canary", parse_subset("v=1").ok()).expect("a valid change");
        let both = changed_routes(any, "cookie=canary=yes", parse_subset("v=2").ok()).expect("a valid change");
        assert_eq!([&both[0].value, &both[1].value], ["canary=yes", "canary"]);
    }
}

//! How unmodified applications and browsers find services: by their aliases, and by their public routes.

use imbl::{OrdMap, OrdSet};
use weft_cluster_base::Feature;
use weft_proto::internal::v1::ServiceRecord;
use weft_proto::v1::{Balance, Error, Policy};

use super::Service;
use super::declaration::DeclaredAliases;
use crate::policy::{CallTarget, MethodPattern};
use crate::registry::apply::{failed_precondition, invalid};
use crate::registry::limits::{NAMESPACE_DEFAULT, SERVICE_CHARS_MAX};
use crate::registry::{State, names};

/// The maximum number of aliases of a service.
const ALIASES_MAX: usize = 32;

/// An index of the services' policies.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::registry) struct DestinationIndex {
    /// By alias and namespace: the service's name.
    aliases: OrdMap<String, OrdMap<String, String>>,
    declared: DeclaredAliases,
    /// The namespaces and names of the services with a public route.
    public: OrdSet<(String, String)>,
}

fn aliases(record: &ServiceRecord) -> impl Iterator<Item = &String> {
    record.policies.iter().flat_map(|policy| &policy.aliases)
}

fn is_exposed(record: &ServiceRecord) -> bool {
    record.policies.iter().any(|policy| policy.public)
}

impl DestinationIndex {
    /// Replaces a service's entries. A service with policies is never removed, so nothing else changes the index.
    pub(super) fn update(&mut self, previous: Option<&ServiceRecord>, record: &ServiceRecord) {
        self.declared.update(previous, record);
        for alias in previous.into_iter().flat_map(aliases) {
            let others = self.aliases.remove(alias).unwrap_or_default().without(&record.namespace);
            if !others.is_empty() {
                self.aliases.insert(alias.clone(), others);
            }
        }
        for alias in aliases(record) {
            self.aliases.entry(alias.clone()).or_default().insert(record.namespace.clone(), record.name.clone());
        }

        let key = (record.namespace.clone(), record.name.clone());
        if is_exposed(record) {
            self.public.insert(key);
        } else {
            self.public.remove(&key);
        }
    }
}

impl Service {
    /// Returns whether anyone may make a call.
    pub fn is_public(&self, target: &CallTarget<'_>) -> bool {
        // Dot segments must not lead out of a route's prefix either.
        let has_whole_host = || self.http_routes().iter().any(|route| route.matches('/').count() == 2);
        self.record.policies.iter().any(|it| it.public && MethodPattern::new(&it.method).matches_strictly(target))
            && (has_whole_host() || MethodPattern::new("/").matches_strictly(target))
    }

    /// Returns whether the service belongs to a third party.
    pub fn is_external(&self) -> bool {
        self.record.policies.first().is_some_and(|policy| policy.external)
    }
}

impl State {
    /// Returns the service that a caller in `namespace` reaches at `address`, whose port defaults to 80.
    ///
    /// A name with a dot and an IP address can also be in `default`, and `NAME.NAMESPACE...` in that namespace. No other namespace is
    /// searched, so staging never falls back to production, and one tenant cannot capture the calls of another.
    pub fn service_at(&self, namespace: &str, address: &str) -> Option<&Service> {
        if self.destinations.aliases.is_empty() && self.destinations.declared.is_empty() {
            return None;
        }
        let (host, port) = address.rsplit_once(':').filter(|_| !address.ends_with(']')).unwrap_or((address, "80"));
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let alias = format!("{host}:{port}");
        let holders = self.destinations.aliases.get(&alias);
        let own = names::namespace_or_default(namespace);
        if !holders.is_some_and(|holders| holders.contains_key(own))
            && let Some((namespace, name)) = self.destinations.declared.holder(own, &alias)
        {
            return self.service(namespace, name);
        }

        let holders = holders?;
        let shared = host.contains(['.', ':']).then_some(NAMESPACE_DEFAULT);
        let searched = [Some(own), shared, host.split('.').nth(1)];
        searched.into_iter().flatten().find_map(|namespace| self.service(namespace, holders.get(namespace)?))
    }

    /// Returns the namespaces that have a public route.
    pub fn public_namespaces(&self) -> impl Iterator<Item = &str> + Clone {
        let mut namespaces: Vec<&str> = self.destinations.public.iter().map(|(namespace, _)| &**namespace).collect();
        namespaces.dedup();
        namespaces.into_iter()
    }

    /// Checks that a change of a service makes no route public that overlaps a public route of another namespace.
    ///
    /// A tenant chooses its routes, so an administrator who exposes them can be unaware of that.
    pub(super) fn check_public_routes(&self, before: &ServiceRecord, after: &ServiceRecord) -> Result<(), Error> {
        if !is_exposed(after) || !self.supports(Feature::ExclusivePublicRoutes) {
            return Ok(());
        }
        let others = self.destinations.public.iter().filter(|(namespace, _)| *namespace != after.namespace);
        let others = others.filter_map(|(namespace, name)| self.service(namespace, name));
        // The first lookup name is the service's own.
        let routes = after.grpc_services.iter().skip(1);
        for route in routes.filter(|route| !is_exposed(before) || !before.grpc_services.contains(route)) {
            for other in others.clone() {
                let Some(taken) = other.http_routes().iter().find(|it| names::routes_overlap(route, it)) else {
                    continue;
                };
                let ServiceRecord { namespace, name, .. } = other.record();
                return Err(failed_precondition(format!(
                    "the route {route:?} overlaps {taken:?}, which is public for service {name:?} of namespace {namespace}, so one \
                     would get the other's visitors: change a route, or share it with `weft apply --force`"
                )));
            }
        }
        Ok(())
    }

    /// Checks that no other service of its namespace has one of a service's aliases.
    pub(super) fn check_alias_holders(&self, record: &ServiceRecord) -> Result<(), Error> {
        for alias in aliases(record) {
            let holder = self.destinations.aliases.get(alias).and_then(|holders| holders.get(&record.namespace));
            if let Some(holder) = holder.filter(|holder| **holder != record.name) {
                let message = format!("the alias {alias:?} belongs to service {holder:?}: remove it there first");
                return Err(failed_precondition(message));
            }
        }
        Ok(())
    }
}

/// Checks that a service's settings suit its protocol, and that its aliases are valid.
pub(super) fn check(record: &ServiceRecord) -> Result<(), Error> {
    let has = |test: fn(&Policy) -> bool| record.policies.iter().any(test);
    let is = |prefix: &str| record.name.starts_with(prefix);
    let is_owned_or_mirrored = record.balance() == Balance::Owned || has(|it| it.mirror.is_some());
    let has_call_settings = is_owned_or_mirrored
        || record.timeout_ms > 0
        || !record.idempotent_methods.is_empty()
        || has(|it| !it.method.is_empty() || it.durable.is_some() || !it.header_routes.is_empty());
    let problems = [
        (has(|it| it.public) && !is(names::HTTP), "public: only HTTP services can have public routes"),
        (
            has(|it| !it.method.is_empty() && (it.external || !it.aliases.is_empty())),
            "aliases and external apply only to a whole service: omit the method",
        ),
        (has(|it| it.external) && is_owned_or_mirrored, "external: such a service cannot be owned or mirrored"),
        (
            is(names::TCP) && has_call_settings,
            "a TCP service has no methods, timeout, keys, mirror or header routes: omit these settings",
        ),
    ];
    if let Some((_, problem)) = problems.into_iter().find(|(applies, _)| *applies) {
        return Err(invalid(problem));
    }

    if aliases(record).count() > ALIASES_MAX {
        return Err(invalid(format!("aliases: a service can have at most {ALIASES_MAX}")));
    }
    match aliases(record).find(|alias| !is_canonical(alias)) {
        Some(alias) => Err(invalid(format!(
            "aliases: {} is not allowed: use HOST:PORT in lower case, such as reviews:9080",
            names::shown(alias)
        ))),
        None => Ok(()),
    }
}

/// Returns whether an alias has the form in which lookups name it.
fn is_canonical(alias: &str) -> bool {
    if let Ok(address) = alias.parse::<std::net::SocketAddr>() {
        return address.port() != 0 && address.to_string() == alias;
    }
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'))
    };
    alias.len() <= SERVICE_CHARS_MAX
        && names::host_and_port(alias)
            .is_some_and(|(host, port)| host.split('.').all(is_label) && alias == format!("{host}:{port}"))
}

#[cfg(test)]
mod tests;

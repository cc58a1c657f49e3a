//! Turns one principal's uses into the contents of its roles. They never permit more than it can do now.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weft_cluster_base::caller::{ANONYMOUS, Caller, Claims, Credential};
use weft_cluster_base::filter::glob;
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::access::{self, GROUP, MetadataScope, Resource};
use weft_cluster_registry::policy::MethodPattern;
use weft_cluster_registry::registry::limits::NAMESPACE_DEFAULT;
use weft_cluster_registry::registry::names;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{AccessScope, AccessUse, PrincipalAccess};
use weft_proto::v1::{Permission, Role};

use super::ALL_METHODS;
use crate::call_stats::paths::{self, is_below};

/// A pattern that matches no topic. A role without any pattern would cover all of them.
pub(super) const NO_TOPIC: &str = "(none)";
/// The method of gRPC reflection, for a caller that has read a service's descriptors but called nothing.
const REFLECTION: &str = "ServerReflectionInfo";

/// Identifies one role of a principal. A role permits each of its permissions and methods on each of its resources, so different
/// ones need separate roles.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RoleKey {
    pub(super) permission: Permission,
    pub(super) namespace: String,
    /// The only service of a role with methods, or empty.
    pub(super) service: String,
    /// The consumer groups that the principal's current roles name on the role's topics.
    pub(super) groups: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct RoleContent {
    pub(super) topics: BTreeSet<String>,
    pub(super) services: BTreeSet<String>,
    pub(super) methods: BTreeSet<String>,
    pub(super) last_ms: i64,
}

/// The permissions that one principal needs.
pub(super) struct PrincipalNeeds<'a> {
    view: &'a ClusterView,
    caller: Caller,
    /// Its current roles.
    pub(super) held: Vec<&'a Role>,
    pub(super) roles: BTreeMap<RoleKey, RoleContent>,
    /// The topics whose metadata it has read without using them.
    pub(super) only_described: Vec<String>,
    /// The calls whose pattern is wider than a resource or a method.
    pub(super) wide_calls: Vec<String>,
    /// Whether it has lost a permission that it had used.
    pub(super) has_revoked_uses: bool,
}

impl<'a> PrincipalNeeds<'a> {
    pub(super) fn new(view: &'a ClusterView, name: &str, observed: &PrincipalAccess, all_methods: bool) -> Self {
        let groups = observed.groups.iter().map(|group| format!("{GROUP}{group}"));
        let grantees = groups.chain([name.to_owned(), ANONYMOUS.to_owned()]);
        let claims = Claims { groups: observed.groups.clone(), until: Millis(i64::MAX), ..Claims::default() };
        let mut needs = PrincipalNeeds {
            view,
            caller: Caller::authenticated(name, Credential::Claims(Arc::new(claims))),
            held: grantees.flat_map(|grantee| view.registry.granted_to(&grantee)).collect(),
            roles: BTreeMap::new(),
            only_described: Vec::new(),
            wide_calls: Vec::new(),
            has_revoked_uses: false,
        };

        // Specific uses come first, because their roles usually permit the vague ones.
        let mut uses: Vec<&AccessUse> = observed.uses.iter().collect();
        uses.sort_by_key(|used| {
            let is_metadata = used.permission() == Permission::Unspecified;
            (is_metadata, used.scope() == AccessScope::Anything, used.name.is_empty(), used.method.is_empty())
        });
        for used in uses {
            match used.permission() {
                Permission::Unspecified => needs.add_metadata(used),
                Permission::Call if needs.is_open(used) => needs.add_call(used, all_methods),
                wants if !access::permits(view, &needs.caller, wants, resource(used)) => needs.has_revoked_uses = true,
                Permission::Call if used.scope() == AccessScope::Service => needs.add_call(used, all_methods),
                // Service discovery permits it, and a role would outlast that.
                Permission::Serve if !needs.held.iter().any(|role| covers_service(role, used)) => {}
                _ => needs.add_resource(used),
            }
        }
        needs.simplify_calls(all_methods);
        needs
    }

    /// Returns whether the principal has administered the cluster.
    pub(super) fn administers(&self) -> bool {
        self.roles.keys().any(|key| key.permission == Permission::Admin && key.namespace == names::ALL_NAMESPACES)
    }

    /// Returns whether a call went to a permissive pod. It needs a role once that pod is strict.
    fn is_open(&self, used: &AccessUse) -> bool {
        used.scope() == AccessScope::Service
            && access::is_open_to(&self.view.registry, &self.caller.principal, &used.namespace, &used.name)
    }

    fn role(&mut self, permission: Permission, namespace: &str, service: &str, last_ms: i64) -> &mut RoleContent {
        let namespace = names::namespace_or_default(namespace).to_owned();
        self.keyed_role(
            RoleKey { permission, namespace, service: service.to_owned(), groups: BTreeSet::new() },
            last_ms,
        )
    }

    fn keyed_role(&mut self, key: RoleKey, last_ms: i64) -> &mut RoleContent {
        let role = self.roles.entry(key).or_default();
        role.last_ms = role.last_ms.max(last_ms);
        role
    }

    fn add_resource(&mut self, used: &AccessUse) {
        let permission = used.permission();
        let scope = used.scope();
        if scope == AccessScope::Anything && self.roles.keys().any(|key| key.permission == permission) {
            return;
        }
        let namespace = if scope == AccessScope::Cluster { names::ALL_NAMESPACES } else { &used.namespace };
        let namespace = names::namespace_or_default(namespace).to_owned();
        let subscribed = self.held.iter().filter(|role| subscribes(role, used));
        let groups = subscribed.flat_map(|role| role.groups.iter().cloned()).collect();
        let role = self.keyed_role(RoleKey { permission, namespace, service: String::new(), groups }, used.last_ms);
        match scope {
            AccessScope::Topic => role.topics.extend([used.name.clone()]),
            AccessScope::Service => role.services.extend([used.name.clone()]),
            AccessScope::AnyTopic | AccessScope::Anything if role.topics.is_empty() => {
                role.topics.insert(NO_TOPIC.to_owned());
            }
            AccessScope::AnyTopic | AccessScope::Anything | AccessScope::Cluster => {}
        }
    }

    /// Any role of a principal's own permits reading the metadata of its namespaces, so a visitor gets none for that alone.
    fn add_metadata(&mut self, used: &AccessUse) {
        let covers =
            |(key, role): (&RoleKey, &RoleContent)| key.namespace == used.namespace && role.topics.contains(&used.name);
        if used.scope() == AccessScope::Topic && !self.roles.iter().any(covers) {
            self.only_described.push(format!("{}/{}", used.namespace, used.name));
        }

        let may_read = |scope| access::check_metadata(self.view, &self.caller, scope).is_ok();
        let has_role_in = |namespace: &str| {
            self.roles.keys().any(|key| [namespace, names::ALL_NAMESPACES].contains(&&*key.namespace))
        };
        let namespace = match used.scope() {
            AccessScope::Cluster if may_read(MetadataScope::Everything) => Some(names::ALL_NAMESPACES),
            AccessScope::AnyTopic if access::may_see_namespace(self.view, &self.caller, &used.namespace) => {
                Some(&*used.namespace)
            }
            // Any namespace will do, but the principal must not gain one.
            _ if self.roles.is_empty() && may_read(MetadataScope::OwnNamespaces) => {
                let held = self.held.iter().flat_map(|role| &role.namespaces).map(String::as_str);
                let mut namespaces = std::iter::once(NAMESPACE_DEFAULT).chain(held);
                namespaces.find(|namespace| access::may_see_namespace(self.view, &self.caller, namespace))
            }
            _ => None,
        };
        if let Some(namespace) = namespace.map(str::to_owned)
            && !has_role_in(&namespace)
            && &*self.caller.principal != ANONYMOUS
        {
            self.role(Permission::Call, &namespace, "", used.last_ms).topics.insert(NO_TOPIC.to_owned());
        }
    }

    fn add_call(&mut self, used: &AccessUse, all_methods: bool) {
        if used.method.is_empty() {
            let role = self.role(Permission::Call, &used.namespace, &used.name, used.last_ms);
            if role.methods.is_empty() {
                role.methods.insert(REFLECTION.to_owned());
            }
            return;
        }

        let wanted = if all_methods { ALL_METHODS } else { &used.method };
        let mut methods = BTreeSet::from_iter(self.is_open(used).then(|| wanted.to_owned()));
        for role in self.held.iter().filter(|role| covers_service(role, used)) {
            methods.extend(role.methods.is_empty().then(|| wanted.to_owned()));
            let is_http = used.name.starts_with(names::HTTP);
            let applies =
                |held: &&String| !is_http || MethodPattern::new(held).service.is_none_or(|it| it == used.name);
            for held in role.methods.iter().filter(applies) {
                // Not every intersection is a valid pattern, for example a lower-case method with a path.
                let valid = |both: String| if MethodPattern::parse(&both).is_ok() { both } else { held.clone() };
                methods.extend(intersection(wanted, held).map(valid));
            }
        }
        if methods.is_empty() {
            self.has_revoked_uses = true;
        } else {
            self.role(Permission::Call, &used.namespace, &used.name, used.last_ms).methods.append(&mut methods);
        }
    }

    /// Drops methods that others include, and gathers the services without a limit on methods in one role.
    fn simplify_calls(&mut self, all_methods: bool) {
        let limited: Vec<_> = self.roles.extract_if(.., |key, _| !key.service.is_empty()).collect();
        for (key, mut role) in limited {
            let all = role.methods.clone();
            let includes = |wider: &String, method: &String| {
                wider != method && intersection(wider, method).as_ref() == Some(method)
            };
            role.methods.retain(|method| !all.iter().any(|wider| includes(wider, method)));
            if !all_methods && !key.service.starts_with(names::TCP) {
                let wide = role.methods.iter().filter(|method| self.is_wide(&key, method));
                let wide: Vec<_> = wide.map(|method| format!("{method:?} of {}", key.service)).collect();
                self.wide_calls.extend(wide);
            }

            if role.methods.contains(ALL_METHODS) {
                self.role(Permission::Call, &key.namespace, "", role.last_ms).services.insert(key.service);
            } else {
                role.services.insert(key.service.clone());
                self.roles.insert(key, role);
            }
        }
    }

    fn is_wide(&self, key: &RoleKey, method: &str) -> bool {
        let Some(path) = MethodPattern::new(method).path else {
            return method == ALL_METHODS || key.service.starts_with(names::HTTP);
        };
        let service = self.view.registry.service(&key.namespace, &key.service);
        path.is_empty()
            || path.rsplit('/').next().is_some_and(paths::is_api_prefix)
            || service.is_some_and(|service| paths::mount_paths(service.record()).any(|mount| mount == path))
    }
}

pub(super) fn resource(used: &AccessUse) -> Resource<'_> {
    match used.scope() {
        AccessScope::Topic => Resource::Topic(&used.namespace, &used.name),
        AccessScope::AnyTopic => Resource::AnyTopic(&used.namespace),
        AccessScope::Service => Resource::Service(&used.namespace, &used.name),
        AccessScope::Cluster => Resource::Cluster,
        AccessScope::Anything => Resource::Anything,
    }
}

fn fits(patterns: &[String], name: &str) -> bool {
    patterns.iter().any(|pattern| glob::matches(pattern, name))
}

/// Returns whether a use is a subscription to a topic that the role covers.
fn subscribes(role: &Role, used: &AccessUse) -> bool {
    (used.permission(), used.scope()) == (Permission::Subscribe, AccessScope::Topic)
        && fits(&role.namespaces, &used.namespace)
        && (fits(&role.topics, &used.name) || (role.topics.is_empty() && role.services.is_empty()))
}

fn covers_service(role: &Role, used: &AccessUse) -> bool {
    let wanted = used.permission();
    role.allows().any(|held| held == wanted || (held, wanted) == (Permission::Register, Permission::Serve))
        && fits(&role.namespaces, &used.namespace)
        && (fits(&role.services, &used.name) || (role.topics.is_empty() && role.services.is_empty()))
}

/// Returns the pattern of the calls that both patterns select, if there are any.
fn intersection(first: &str, second: &str) -> Option<String> {
    let first = MethodPattern::new(first);
    let second = MethodPattern::new(second);
    let differ =
        |first: Option<&str>, second: Option<&str>| first.zip(second).is_some_and(|(first, second)| first != second);
    let diverge = |(first, second)| !is_below(first, second) && !is_below(second, first);
    if differ(first.service, second.service)
        || differ(first.method, second.method)
        || first.path.zip(second.path).is_some_and(diverge)
    {
        return None;
    }

    let method = first.method.or(second.method);
    // A path sorts after its prefixes.
    let path = first.path.max(second.path).map(|path| if path.is_empty() { "/" } else { path });
    Some(match (first.service.or(second.service), method, path) {
        (Some(service), _, Some(_)) if !service.starts_with(names::HTTP) => return None,
        (_, Some(method), Some(path)) => format!("{method} {path}"),
        (_, None, Some(path)) => path.to_owned(),
        (Some(service), _, None) => format!("{service}/{}", method.unwrap_or(ALL_METHODS)),
        (None, _, None) => method.unwrap_or(ALL_METHODS).to_owned(),
    })
}

//! Names the roles that the observed principals need, and describes what the observation cannot show.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::caller::ANONYMOUS;
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::access::GROUP;
use weft_cluster_registry::registry::limits::{NAMESPACE_DEFAULT, PATTERNS_MAX, ROLES_MAX};
use weft_cluster_registry::registry::{ADMIN, names};
use weft_cluster_registry::view::ClusterView;
use weft_common::call_topics::holds_calls;
use weft_proto::internal::v1::{ObservedAccess, TrafficResponse};
use weft_proto::v1::{Permission, Role, SuggestRolesRequest, SuggestedRole, SuggestedRoles};

use super::needs::{PrincipalNeeds, RoleContent, RoleKey};

/// A ledger's clock advances once per second.
pub(super) const CLOCK_MARGIN_MS: i64 = 2_000;
/// Leaves space in a role's name for a number that makes it unique.
const NAME_CHARS_MAX: usize = 120;
/// The most items that a note names. The others are counted.
const ITEMS_MAX: usize = 20;

/// Derives roles from the merged ledgers of all nodes.
pub fn suggest_roles(
    view: &ClusterView,
    request: &SuggestRolesRequest,
    mut merged: TrafficResponse,
    now: Millis,
) -> SuggestedRoles {
    let mut observed = merged.access.take().unwrap_or_default();
    if request.window_ms > 0 {
        let oldest_ms = now.0.saturating_sub_unsigned(request.window_ms);
        observed.since_ms = observed.since_ms.max(oldest_ms);
        observed.dropped_ms = if observed.dropped_ms < oldest_ms { 0 } else { observed.dropped_ms };
        for principal in observed.principals.values_mut() {
            principal.uses.retain(|used| used.last_ms.saturating_add(CLOCK_MARGIN_MS) >= oldest_ms);
        }
        observed.principals.retain(|_, principal| !principal.uses.is_empty());
    }

    let mut suggestion = Suggestion::new(view);
    suggestion.describe_coverage(request, &merged, &observed, now);
    for (name, principal) in &observed.principals {
        suggestion.add_principal(name, PrincipalNeeds::new(view, name, principal, request.all_methods));
    }
    suggestion.compare_with_current(&observed);
    suggestion.finish()
}

/// Describes the requests that the merged ledgers lack.
pub(super) fn gaps(merged: &TrafficResponse, observed: &ObservedAccess) -> Vec<String> {
    let mut notes = Vec::new();
    for node in &merged.missing_nodes {
        notes.push(format!("INCOMPLETE: the requests through node {} are missing: {}.", node.name, node.reason));
    }
    if merged.truncated || observed.dropped_ms != 0 {
        notes.push("INCOMPLETE: there were more identities, topics or methods than the nodes record.".to_owned());
    }
    notes
}

struct Suggestion<'a> {
    view: &'a ClusterView,
    result: SuggestedRoles,
    /// The grantees of each existing role.
    grantees: BTreeMap<String, Vec<String>>,
    names: BTreeSet<String>,
    /// The items that need review, by the sentence that introduces them.
    findings: BTreeMap<&'static str, Vec<String>>,
}

impl<'a> Suggestion<'a> {
    fn new(view: &'a ClusterView) -> Suggestion<'a> {
        let mut grantees: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for grant in view.registry.grants() {
            grantees.entry(grant.role).or_default().push(grant.to);
        }
        Suggestion {
            view,
            result: SuggestedRoles::default(),
            grantees,
            names: BTreeSet::new(),
            findings: BTreeMap::new(),
        }
    }

    fn note(&mut self, sentence: &'static str, item: impl Into<String>) {
        self.findings.entry(sentence).or_default().push(item.into());
    }

    fn describe_coverage(
        &mut self,
        request: &SuggestRolesRequest,
        merged: &TrafficResponse,
        observed: &ObservedAccess,
        now: Millis,
    ) {
        let notes = &mut self.result.notes;
        notes.extend(gaps(merged, observed));
        self.result.complete = notes.is_empty();

        notes.push(format!(
            "The nodes that responded ({}) have all recorded the last {}. Not seen: jobs and code paths that did not run, \
             denied requests, and requests through nodes that were removed or lost their data directory.",
            merged.nodes,
            duration(now.0.saturating_sub(observed.since_ms)),
        ));
        if request.window_ms > 0 {
            notes.push("Subscriptions, connections and registrations that began earlier may be missing, even if they are still open.".to_owned());
        }
    }

    fn add_principal(&mut self, name: &str, needs: PrincipalNeeds<'_>) {
        if needs.administers() && needs.held.iter().any(|role| role.name == ADMIN) {
            return self.note("Cluster administrators keep the role admin, and get no other", name);
        }
        if !needs.administers() && needs.held.iter().copied().any(administers) {
            self.note(
                "These identities stay cluster administrators without need, until you run `weft grant remove`",
                name,
            );
        }
        if needs.has_revoked_uses {
            self.note("These identities used permissions that have been revoked since, which are omitted", name);
        }
        for topic in &needs.only_described {
            self.note(
                "Kafka clients looked up these topics without using them, and will no longer see them",
                format!("{name}: {topic}"),
            );
        }
        for call in &needs.wide_calls {
            self.note("These patterns permit all paths or methods below them", format!("{name}: {call}"));
        }

        for (key, content) in &needs.roles {
            for topic in content.topics.iter().filter(|topic| holds_calls(topic)) {
                self.note(
                    "Only cluster administrators can use the topics of durable calls",
                    format!("{name}: {topic}"),
                );
            }
            for role in split_role(key, content) {
                let role = Role { name: self.unique_name(name, key), ..role };
                if name == ANONYMOUS {
                    self.note("Clients without credentials need these roles, so everybody gets them", &role.name);
                }
                let granted_to = vec![name.to_owned()];
                self.result.roles.push(SuggestedRole { role: Some(role), granted_to, last_used_ms: content.last_ms });
            }
        }
    }

    /// Returns a name that no other identity's role has, because `weft apply` keeps the grants of a role that it replaces.
    fn unique_name(&mut self, principal: &str, key: &RoleKey) -> String {
        let permission = key.permission.as_str_name().trim_start_matches("PERMISSION_").to_lowercase();
        let namespace = if key.namespace == NAMESPACE_DEFAULT { "" } else { &key.namespace };
        let short = principal.strip_prefix("system:serviceaccount:").unwrap_or(principal);
        let parts: Vec<&str> =
            [short, &permission, namespace, &key.service].into_iter().filter(|it| !it.is_empty()).collect();
        let legal = |it: char| if it.is_ascii_alphanumeric() || matches!(it, '.' | '_') { it } else { '-' };
        let base: String = parts
            .join(".")
            .chars()
            .skip_while(|it| !it.is_ascii_alphanumeric())
            .map(legal)
            .take(NAME_CHARS_MAX)
            .collect();

        let mut name = base.clone();
        let mut number = 1;
        while self.grantees.get(&name).is_some_and(|grantees| *grantees != [principal])
            || self.view.registry.role(&name).is_some_and(administers)
            || !self.names.insert(name.clone())
        {
            number += 1;
            name = format!("{base}.{number}");
        }
        name
    }

    /// Keeps the roles of administrators, and lists who depends on the others.
    fn compare_with_current(&mut self, observed: &ObservedAccess) {
        let view = self.view;
        let mut affected = BTreeSet::new();
        for role in view.registry.roles().filter(|role| role.name != ADMIN && !role.trial) {
            let granted_to = self.grantees.remove(&role.name).unwrap_or_default();
            if administers(role) {
                self.result.roles.push(SuggestedRole { role: Some(role.clone()), granted_to, last_used_ms: 0 });
            } else if !self.names.contains(&role.name) {
                self.note("These roles stay in effect until `weft apply --prune` deletes them", &role.name);
                affected.extend(granted_to);
            }
        }
        for grantee in affected {
            if grantee == ANONYMOUS || grantee.starts_with(GROUP) {
                self.note("With --prune, the members of these groups that were not seen lose their access", grantee);
            } else if !observed.principals.contains_key(&grantee) {
                self.note("With --prune, these identities lose their access, because they were not seen", grantee);
            }
        }
    }

    fn finish(mut self) -> SuggestedRoles {
        if self.result.roles.len() > ROLES_MAX {
            let note = format!(
                "A cluster has at most {ROLES_MAX} roles. Use --all-methods, or merge roles and grant them to groups."
            );
            self.result.notes.push(note);
        }
        for (sentence, items) in self.findings {
            let (named, others) = items.split_at(items.len().min(ITEMS_MAX));
            let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            self.result.notes.push(format!("{sentence}: {}{more}.", named.join(", ")));
        }
        self.result
    }
}

/// Returns as many unnamed roles as the limit on patterns requires. A use of the whole cluster gets none, because
/// the administrators' roles are kept.
fn split_role(key: &RoleKey, content: &RoleContent) -> Vec<Role> {
    let base = Role {
        allows: vec![key.permission.into()],
        namespaces: vec![key.namespace.clone()],
        groups: key.groups.iter().cloned().collect(),
        ..Role::default()
    };
    // The namespace and the service of a role with methods are patterns too.
    let size = (PATTERNS_MAX - 2).saturating_sub(key.groups.len()).max(1);
    let chunks = |patterns: &BTreeSet<String>| -> Vec<Vec<String>> {
        Vec::from_iter(patterns.iter().cloned()).chunks(size).map(<[String]>::to_vec).collect()
    };
    if !content.methods.is_empty() {
        let role = |methods| Role { methods, services: vec![key.service.clone()], ..base.clone() };
        return chunks(&content.methods).into_iter().map(role).collect();
    }
    let topics = chunks(&content.topics).into_iter().map(|topics| Role { topics, ..base.clone() });
    topics.chain(chunks(&content.services).into_iter().map(|services| Role { services, ..base.clone() })).collect()
}

fn administers(role: &Role) -> bool {
    !role.trial
        && role.allows.contains(&Permission::Admin.into())
        && role.topics.is_empty()
        && role.services.is_empty()
        && role.namespaces.iter().any(|pattern| pattern == names::ALL_NAMESPACES)
}

/// Formats a duration, rounded down.
fn duration(ms: i64) -> String {
    match ms.max(0) / 1_000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} minutes", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} hours", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

//! The steps for identities and roles. None applies to a cluster without access control.

use std::collections::BTreeSet;

use weft_cluster_base::caller::ANONYMOUS;
use weft_cluster_registry::access::{GROUP, Resource, SERVICE_ACCOUNT, allows};
use weft_cluster_registry::registry::ADMIN;
use weft_proto::v1::{Grant, Permission, Role};

use super::{Affected, ClusterState, Rule, Unread};

/// The prefix that the names of `access.jwt` get.
const JWT: &str = "jwt:";
/// The prefix of the identities of handlers.
const HANDLER: &str = "handler:";

pub(super) const RULES: &[Rule] = &[
    Rule {
        about: "open nodes",
        effect: "anonymous clients administer the cluster through these nodes, and are rejected after finalizing and a restart",
        remedy: "give their clients tokens, and set access.mode = \"enforce\"",
        find: Some(open_nodes),
    },
    Rule {
        about: "access modes",
        effect: "after finalizing, a node without access control enforces that of its cluster",
        remedy: "give the clients of such nodes tokens",
        find: Some(unprobed_nodes),
    },
    Rule {
        about: "JWT grants",
        effect: "the users and groups of access.jwt get the prefix `jwt:`, so these grants no longer apply to them",
        remedy: "for each name of the identity provider, also grant the role to jwt:NAME or group:jwt:NAME",
        find: Some(jwt_grants),
    },
    Rule {
        about: "ServiceAccounts",
        effect: "if access.jwt trusts Kubernetes, pods get the prefix `jwt:` and lose these roles",
        remedy: "set access.service_accounts = true",
        find: Some(service_account_grants),
    },
    Rule {
        about: "user admin",
        effect: "only a token can be `admin`, so this SCRAM user is rejected",
        remedy: "create a user with another name, and grant it the roles",
        find: Some(admin_user),
    },
    Rule {
        about: "narrower roles",
        effect: "these roles no longer read the metadata of other namespaces, or the cluster's problems and warnings",
        remedy: "give dashboards and monitors a role with --in '*'; applications need no change",
        find: Some(narrower_roles),
    },
    Rule {
        about: "groups without an owner",
        effect: "every subscriber can still join these groups, but after finalizing none can seek, pause, configure or delete \
                 them, or handle their dead letters",
        remedy: "after finalizing, name each in its team's role with `weft role set --group`",
        find: Some(ownerless_groups),
    },
    Rule {
        about: "Kafka groups",
        effect: "after finalizing, these groups admit only the identities that have committed their offsets",
        remedy: "after finalizing, name those that other identities use in a role with `weft role set --group`",
        find: Some(kafka_groups),
    },
    Rule {
        about: "publishers",
        effect: "after finalizing, publishers with different identities neither deduplicate nor fence each other",
        remedy: "give the replicas of an application one identity, if they share event IDs or producer names",
        find: None,
    },
    Rule {
        about: "credentials",
        effect: "a client certificate named `admin` is rejected, and revoking a token removes the instances that it registers \
                 without a lease",
        remedy: "issue such certificates under another name, and register again with the new token before you revoke one",
        find: None,
    },
];

fn open_nodes(state: &ClusterState) -> Affected {
    if !state.nodes.iter().any(|node| node.is_open == Some(false)) {
        return Ok(Vec::new());
    }
    let open = state.nodes.iter().filter(|node| node.is_open == Some(true));
    let mut objects: Vec<_> = open.map(|node| format!("node {}", node.member.name)).collect();
    if let Ok(settings) = state.settings()
        && settings.value("access.mode") == "off"
    {
        objects.push(settings.describe("access.mode"));
    }
    Ok(objects)
}

/// Reports the nodes that [`open_nodes`] could not judge.
fn unprobed_nodes(state: &ClusterState) -> Affected {
    let unknown: Vec<_> =
        state.nodes.iter().filter(|node| node.is_open.is_none()).map(|node| &*node.member.name).collect();
    if unknown.is_empty() {
        return Ok(Vec::new());
    }
    Err(Unread(format!(
        "{} did not respond to a client without credentials; check access.mode there",
        unknown.join(", ")
    )))
}

fn grants(state: &ClusterState) -> Result<&[Grant], Unread> {
    if state.is_secured() { Ok(state.grants.as_ref()?) } else { Ok(&[]) }
}

fn describe(grant: &Grant) -> String {
    format!("role {} of {}", grant.role, grant.to)
}

/// Splits a grantee into `group:` or nothing, and its name.
fn split(grantee: &str) -> (&str, &str) {
    grantee.strip_prefix(GROUP).map_or(("", grantee), |name| (GROUP, name))
}

/// Matches ServiceAccounts and their groups.
fn is_of_kubernetes(grant: &Grant) -> bool {
    split(&grant.to).1.starts_with(SERVICE_ACCOUNT.trim_end_matches(':'))
}

/// Returns whether the node's identity provider has no prefix yet.
fn has_unprefixed_issuer(state: &ClusterState) -> Result<bool, Unread> {
    let settings = state.settings()?;
    Ok(settings.is_set("access.jwt.jwks") && !settings.is_set("access.jwt.prefix"))
}

fn jwt_grants(state: &ClusterState) -> Affected {
    let grants = grants(state)?;
    let has_issuer = has_unprefixed_issuer(state);
    if grants.is_empty() || has_issuer == Ok(false) {
        return Ok(Vec::new());
    }

    let mut prefixes = vec![JWT, HANDLER];
    if let Ok(settings) = state.settings() {
        let issuers = settings.value("access.issuers").as_array().into_iter().flatten();
        prefixes.extend(issuers.filter_map(|issuer| issuer["prefix"].as_str()));
    }
    let granted: BTreeSet<(&str, &str)> = grants.iter().map(|grant| (&*grant.role, &*grant.to)).collect();
    let mut affected: Vec<&Grant> = Vec::new();
    for grant in grants.iter().filter(|grant| grant.to != ANONYMOUS && !is_of_kubernetes(grant)) {
        let (kind, name) = split(&grant.to);
        let is_repeated = granted.contains(&(&*grant.role, &*format!("{kind}{JWT}{name}")));
        if !is_repeated && !prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            affected.push(grant);
        }
    }

    let local = local_names(state)?;
    if let Err(unread) = has_issuer {
        // Only the names that no token or user explains suggest an identity provider.
        affected.retain(|grant| !local.contains(&grant.to));
        return if affected.is_empty() { Err(unread) } else { Ok(affected.into_iter().map(describe).collect()) };
    }
    // The advice to repeat the built-in grant would make the provider's user `admin` an administrator again.
    affected.retain(|grant| grant.to != ADMIN);
    let mut objects = Vec::new();
    for grant in affected {
        let note = if local.contains(&grant.to) { " (a token or user with that name keeps it)" } else { "" };
        objects.push(describe(grant) + note);
    }
    if !objects.is_empty() {
        objects.insert(0, state.settings()?.describe("access.jwt.prefix"));
    }
    Ok(objects)
}

/// Returns the grantees that Weft's own tokens and users have.
fn local_names(state: &ClusterState) -> Result<BTreeSet<String>, Unread> {
    let mut names = BTreeSet::from([ADMIN.to_owned()]);
    names.extend(state.users.as_ref()?.iter().map(|user| user.name.clone()));
    for token in state.tokens.as_ref()? {
        names.insert(token.principal.clone());
        names.extend(token.groups.iter().map(|group| format!("{GROUP}{group}")));
    }
    Ok(names)
}

fn service_account_grants(state: &ClusterState) -> Affected {
    let affected: Vec<_> = grants(state)?.iter().filter(|grant| is_of_kubernetes(grant)).map(describe).collect();
    if affected.is_empty()
        || !has_unprefixed_issuer(state)?
        || state.settings()?.value("access.service_accounts") == true
    {
        return Ok(Vec::new());
    }
    Ok(affected)
}

fn admin_user(state: &ClusterState) -> Affected {
    let is_affected = state.is_secured() && state.users.as_ref()?.iter().any(|user| user.name == ADMIN);
    Ok(Vec::from_iter(is_affected.then(|| format!("user {ADMIN}"))))
}

/// Returns the roles that somebody holds, other than trial roles.
fn granted_roles(state: &ClusterState) -> Result<Vec<&Role>, Unread> {
    let granted: BTreeSet<&String> = grants(state)?.iter().map(|grant| &grant.role).collect();
    if granted.is_empty() {
        return Ok(Vec::new());
    }
    Ok(state.roles.as_ref()?.iter().filter(|role| !role.trial && granted.contains(&role.name)).collect())
}

fn narrower_roles(state: &ClusterState) -> Affected {
    let roles = granted_roles(state)?.into_iter().filter(|role| !role.namespaces.iter().any(|pattern| pattern == "*"));
    Ok(roles.map(|role| format!("role {} in {}", role.name, role.namespaces.join(", "))).collect())
}

/// Returns whether one of `roles` subscribes to a topic without administering it.
fn has_subscribers(roles: &[&Role], namespace: &str, topic: &str) -> bool {
    let topic = Resource::Topic(namespace, topic);
    roles.iter().any(|role| allows(role, Permission::Subscribe, topic) && !allows(role, Permission::Admin, topic))
}

fn ownerless_groups(state: &ClusterState) -> Affected {
    let roles = granted_roles(state)?;
    let groups = state.groups.as_ref()?.iter();
    let affected = groups.filter(|group| has_subscribers(&roles, &group.namespace, &group.object.topic));
    Ok(affected.map(super::events::describe_group).collect())
}

fn kafka_groups(state: &ClusterState) -> Affected {
    let roles = granted_roles(state)?;
    let groups = state.kafka_groups.as_ref()?.iter();
    let affected =
        groups.filter(|group| group.topics.iter().any(|topic| has_subscribers(&roles, &group.namespace, topic)));
    Ok(affected.map(|group| format!("Kafka group {}/{}", group.namespace, group.name)).collect())
}

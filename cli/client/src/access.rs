//! `weft token`, `weft role` and `weft grant`.

use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use serde_json::{Value, json};
use weft_auth::new_token;
use weft_cli_base::args::{AccessMode, Grant as GrantCommand, Permission, Role as RoleCommand, Token as TokenCommand};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, format_time};
use weft_cli_base::server::Target;
use weft_cluster_registry::registry::check_principal;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_sdk::Role;
use weft_sdk::traffic::{ListTrialDenialsRequest, SuggestRolesRequest};

/// Connects, and warns if another cluster has taken over. A revocation here would not apply there.
pub(crate) async fn connect(target: &Target) -> Result<weft_sdk::Client, Failure> {
    let client = target.connect().await?;
    if client.cluster().status().await.is_ok_and(|status| status.redirect.is_some()) {
        eprintln!(
            "weft: warning: another cluster has taken over from this one, and has its own tokens, users and roles"
        );
    }
    Ok(client)
}

pub async fn token(command: TokenCommand, target: &Target, output: &mut Output) -> Result<(), Failure> {
    if let TokenCommand::Generate = command {
        return output.line(new_token(&Production::new(Arc::new(OsDisk))));
    }
    let access = connect(target).await?.access();
    match command {
        TokenCommand::Create { name, groups, roles, expires } => {
            let created = create_with_roles(&access, &name, groups, roles, expires).await?;
            let weft_proto::v1::Token { id, expires_ms, .. } = created.token.unwrap_or_default();
            // Only the token goes to stdout, so that it can be redirected to a file.
            if !output.json {
                let until =
                    if expires_ms == 0 { String::new() } else { format!(", valid until {}", format_time(expires_ms)) };
                eprintln!(
                    "created a token for {name}{until}. It is shown only once; revoke it with `weft token \
                 revoke {id}`."
                );
            }
            output.print_result(
                &json!({"id": id, "principal": name, "token": created.text, "expires_ms": expires_ms}),
                &created.text,
            )
        }
        TokenCommand::List => {
            let tokens = access.tokens().await?;
            if output.json {
                let object = |token: &weft_proto::v1::Token| {
                    json!({
                        "id": token.id, "principal": token.principal, "groups": token.groups, "created_ms": token.created_ms,
                        "expires_ms": token.expires_ms,
                    })
                };
                return output.line(Value::from_iter(tokens.iter().map(object)));
            }
            let end = |ms: i64| if ms == 0 { "never".to_owned() } else { format_time(ms) };
            let rows = tokens
                .into_iter()
                .map(|token| vec![token.id, token.principal, token.groups.join(", "), end(token.expires_ms)]);
            output.table(&["id", "name", "groups", "expires"], rows.collect())
        }
        TokenCommand::Revoke { id, last } => {
            let id = weft_cluster_registry::access::without_secrets(&id);
            access.revoke_token(&id, last).await?;
            output.print_result(&json!({"revoked": id}), format_args!("revoked token {id}"))
        }
        TokenCommand::Generate => Ok(()),
    }
}

/// Grants roles to a principal, and then creates its token. In this order, any node that knows the token also knows its
/// roles.
async fn create_with_roles(
    access: &weft_sdk::Access,
    name: &str,
    groups: Vec<String>,
    mut roles: Vec<String>,
    expires: Option<Duration>,
) -> Result<weft_proto::v1::CreateTokenResponse, Failure> {
    // Grants are not rolled back, so validate as much as possible first. A role can be granted to a name that no token
    // may have, such as `anonymous`.
    for name in std::iter::once(name).chain(groups.iter().map(String::as_str)) {
        check_principal(name).map_err(|error| Failure::invalid(error.message))?;
    }
    check_other_roles(access, name, &roles).await?;
    if roles.len() > 1 {
        // Sort unknown roles first, so that they are rejected before any other role is granted.
        let known = access.roles().await?;
        roles.sort_by_key(|role| known.iter().any(|known| known.name == *role));
    }
    let mut granted = 0;
    let created = async {
        for role in &roles {
            access.grant(role, name).await?;
            granted += 1;
        }
        access.create_token(name, groups, expires).await
    };
    let created = created.await;
    if created.is_err() && granted > 0 {
        eprintln!(
            "weft: {name} was already granted {}; undo that with `weft grant remove`",
            roles[..granted].join(", ")
        );
    }
    Ok(created?)
}

/// Rejects a credential with `roles` if its name has others. All credentials of a name share its roles, and the name may be another
/// team's.
pub(crate) async fn check_other_roles(access: &weft_sdk::Access, name: &str, roles: &[String]) -> Result<(), Failure> {
    if roles.is_empty() {
        return Ok(());
    }
    let grants = access.grants().await?;
    match grants.iter().find(|grant| grant.to == name && !roles.contains(&grant.role)) {
        None => Ok(()),
        Some(other) => Err(Failure::failed(format!(
            "{name} already has the role {}, and all its tokens and users share their roles; choose another name, or omit --role \
             and use `weft grant add`",
            other.role
        ))),
    }
}

pub async fn role(command: RoleCommand, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let client = connect(target).await?;
    let access = client.access();
    match command {
        RoleCommand::Set { name, allow, mut namespaces, topics, services, methods, groups, trial } => {
            if namespaces.is_empty() {
                namespaces.push(target.namespace.clone());
                // All namespaces share the names of roles, so this may be another team's.
                let existing = access.roles().await?.into_iter().find(|role| role.name == name);
                if let Some(existing) = existing.filter(|role| role.namespaces != namespaces && name != "admin") {
                    let existing = existing.namespaces.join(", ");
                    return Err(Failure::invalid(format!(
                        "role {name} exists for the namespaces {existing}; choose another name, or pass --in to change it"
                    )));
                }
            }
            let allows = allow.into_iter().map(|permission| to_sdk_permission(permission).into()).collect();
            let role =
                access.set_role(Role { name, allows, namespaces, topics, services, methods, trial, groups }).await?;
            let sentence = format!(
                "role {} {} {} in namespaces {}, on {}",
                role.name,
                if role.trial { "is on trial and grants nothing; it would allow" } else { "allows" },
                allowed(&role),
                role.namespaces.join(", "),
                about(&role)
            );
            output.print_result(&object(&role), sentence)
        }
        RoleCommand::Suggest { since, all_methods, allow_incomplete, trial } => {
            let window_ms = window_ms(since);
            let suggested = client.traffic().suggest_roles(SuggestRolesRequest { window_ms, all_methods }).await?;
            crate::apply::write_suggested_roles(suggested, allow_incomplete, trial, output)
        }
        RoleCommand::Trial { since } => {
            let request = ListTrialDenialsRequest { window_ms: window_ms(since) };
            crate::trial_roles::show(&client.traffic().trial_denials(request).await?, output)
        }
        RoleCommand::List => {
            let roles = access.roles().await?;
            if output.json {
                return output.line(Value::from_iter(roles.iter().map(object)));
            }
            let row = |role: &Role| {
                let allows = if role.trial { format!("nothing (trial: {})", allowed(role)) } else { allowed(role) };
                vec![role.name.clone(), allows, role.namespaces.join(", "), about(role)]
            };
            output.table(&["role", "allows", "namespaces", "resources"], roles.iter().map(row).collect())
        }
        RoleCommand::Delete { name } => {
            access.delete_role(&name).await?;
            output.print_result(&json!({"deleted": name}), format_args!("deleted role {name}"))
        }
    }
}

fn window_ms(since: Option<Duration>) -> u64 {
    since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX).max(1))
}

pub async fn grant(command: GrantCommand, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let access = connect(target).await?.access();
    match command {
        GrantCommand::Add { role, to } => {
            access.grant(&role, &to).await?;
            output.print_result(&json!({"role": role, "to": to}), format_args!("granted role {role} to {to}"))
        }
        GrantCommand::Remove { role, from } => {
            access.revoke(&role, &from).await?;
            output.print_result(&json!({"role": role, "from": from}), format_args!("revoked role {role} from {from}"))
        }
        GrantCommand::List => {
            let grants = access.grants().await?;
            if output.json {
                let object = |grant: &weft_sdk::Grant| json!({"role": grant.role, "to": grant.to});
                return output.line(Value::from_iter(grants.iter().map(object)));
            }
            output.table(&["grantee", "role"], grants.into_iter().map(|grant| vec![grant.to, grant.role]).collect())
        }
    }
}

pub(crate) async fn set_mode(client: &weft_sdk::Client, mode: AccessMode, output: &mut Output) -> Result<(), Failure> {
    client.access().set_enforced(mode == AccessMode::On).await?;
    let sentence = match mode {
        AccessMode::On => {
            "every node enforces access control from its next start; restart those that `weft check` names"
        }
        AccessMode::Off => "each node follows its own access.mode from its next start",
    };
    output.print_result(&json!({"enforced": mode == AccessMode::On}), sentence)
}

fn to_sdk_permission(permission: Permission) -> weft_sdk::Permission {
    match permission {
        Permission::Publish => weft_sdk::Permission::Publish,
        Permission::Subscribe => weft_sdk::Permission::Subscribe,
        Permission::Call => weft_sdk::Permission::Call,
        Permission::Register => weft_sdk::Permission::Register,
        Permission::Admin => weft_sdk::Permission::Admin,
        Permission::Serve => weft_sdk::Permission::Serve,
        Permission::Read => weft_sdk::Permission::Read,
        Permission::Tap => weft_sdk::Permission::Tap,
    }
}

/// Returns the names of a role's permissions.
fn names(role: &Role) -> Vec<String> {
    let is_allowed = |permission: &&Permission| role.allows.contains(&to_sdk_permission(**permission).into());
    let name = |permission: &Permission| permission.to_possible_value().map(|value| value.get_name().to_owned());
    Permission::value_variants().iter().filter(is_allowed).filter_map(name).collect()
}

fn allowed(role: &Role) -> String {
    names(role).join(", ")
}

/// Describes the topics, services, methods and groups that a role applies to.
fn about(role: &Role) -> String {
    let some =
        |kind: &str, patterns: &[String]| (!patterns.is_empty()).then(|| format!("{kind} {}", patterns.join(", ")));
    let limits = some("methods", &role.methods).into_iter().chain(some("groups", &role.groups));
    let some: Vec<String> = some("topics", &role.topics).into_iter().chain(some("services", &role.services)).collect();
    let resources = if some.is_empty() { "all topics and services".to_owned() } else { some.join("; ") };
    std::iter::once(resources).chain(limits).collect::<Vec<_>>().join("; ")
}

fn object(role: &Role) -> Value {
    json!({
        "name": role.name, "allows": names(role), "namespaces": role.namespaces, "topics": role.topics,
        "services": role.services, "methods": role.methods, "groups": role.groups, "trial": role.trial,
    })
}

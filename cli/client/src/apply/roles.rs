//! The `[[roles]]` entries of a file, with their grants.

use weft_cluster_registry::registry::limits::NAMESPACE_DEFAULT;
use weft_cluster_registry::registry::{ADMIN, State};
use weft_declarative::syntax::{Choice, Flag, List, Text};
use weft_declarative::{Entries, Fields, Section, write_section};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{GrantRole, SetRole};
use weft_proto::v1::{Error, Grant, Permission, Role};

use super::resource::{PlanContext, Resource, invalid};

const PERMISSIONS: Choice = Choice(&[
    ("publish", Permission::Publish as i32),
    ("subscribe", Permission::Subscribe as i32),
    ("call", Permission::Call as i32),
    ("register", Permission::Register as i32),
    ("admin", Permission::Admin as i32),
    ("tap", Permission::Tap as i32),
    ("serve", Permission::Serve as i32),
    ("read", Permission::Read as i32),
]);

/// The entry of the built-in role has only grants.
#[derive(Clone, Default, PartialEq)]
pub(super) struct RoleEntry {
    pub(super) role: Role,
    pub(super) granted_to: Vec<String>,
}

impl Section for RoleEntry {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        let role = &mut self.role;
        fields.required("name", &mut role.name, &Text);
        fields.field("allows", &mut role.allows, &List(PERMISSIONS));
        fields.field("namespaces", &mut role.namespaces, &List(Text));
        fields.field("topics", &mut role.topics, &List(Text));
        fields.field("services", &mut role.services, &List(Text));
        fields.field("methods", &mut role.methods, &List(Text));
        fields.field("groups", &mut role.groups, &List(Text));
        fields.field("trial", &mut role.trial, &Flag);
        fields.field("granted_to", &mut self.granted_to, &List(Text));

        if role.name == ADMIN && *role != built_in() {
            fields.reject("name", "the role admin is built in, so its entry can have only `granted_to`");
        }
        if role.name != ADMIN && role.allows.is_empty() {
            fields.reject("allows", "list at least one permission, such as [\"call\"]");
        }
    }
}

fn built_in() -> Role {
    Role { name: ADMIN.to_owned(), ..Role::default() }
}

impl RoleEntry {
    fn of(registry: &State, role: &Role) -> RoleEntry {
        let granted_to = registry.grants().filter(|grant| grant.role == role.name).map(|grant| grant.to).collect();
        RoleEntry { role: if role.name == ADMIN { built_in() } else { role.clone() }, granted_to }
    }
}

impl Resource for RoleEntry {
    fn name(&self) -> String {
        self.role.name.clone()
    }

    fn stored(&self, registry: &State, _namespace: &str) -> Option<Entries> {
        registry.role(&self.role.name).map(|role| write_section(&RoleEntry::of(registry, role)))
    }

    fn commands(&self, context: &mut PlanContext<'_>) -> Result<Vec<Command>, Error> {
        let name = &self.role.name;
        let current = context.registry.role(name).map(|role| RoleEntry::of(context.registry, role)).unwrap_or_default();
        let is_ambiguous = self.role.namespaces.is_empty() && context.namespace != NAMESPACE_DEFAULT;
        if is_ambiguous && name != ADMIN && current.role.namespaces != [NAMESPACE_DEFAULT] {
            let namespace = context.namespace;
            return Err(invalid(format!(
                "a role does not take the file's namespace; add namespaces = [\"{namespace}\"]"
            )));
        }

        let mut commands = Vec::new();
        if self.role != current.role {
            commands.push(Command::SetRole(SetRole { role: Some(self.role.clone()) }));
        }
        for grantee in self.granted_to.iter().filter(|grantee| !current.granted_to.contains(grantee)) {
            context.registry.check_principal_level(grantee)?;
            let grant = Some(Grant { role: name.clone(), to: grantee.clone() });
            commands.push(Command::GrantRole(GrantRole { grant, undo: false }));
        }
        for grantee in current.granted_to.iter().filter(|grantee| !self.granted_to.contains(grantee)) {
            // Nodes grant the built-in role to the admin token, which a file cannot be expected to list.
            if context.revokes_grants && name != ADMIN {
                let grant = Some(Grant { role: name.clone(), to: grantee.clone() });
                commands.push(Command::GrantRole(GrantRole { grant, undo: true }));
            } else {
                let warning = format!(
                    "the grant to {grantee:?} is not in the file and stays; revoke it with `weft grant remove`"
                );
                context.warnings.push(warning);
            }
        }
        Ok(commands)
    }
}

pub(super) fn export(registry: &State, _namespace: &str) -> Vec<Entries> {
    let entries = registry.roles().map(|role| RoleEntry::of(registry, role));
    let defined = entries.filter(|entry| entry.role.name != ADMIN || !entry.granted_to.is_empty());
    defined.map(|entry| write_section(&entry)).collect()
}

//! Stores roles, grants and tokens. [`crate::access`] evaluates them.

use std::sync::{Arc, LazyLock};

use imbl::OrdSet;
use weft_cluster_base::Feature;
use weft_cluster_base::caller::{ANONYMOUS, HANDLER, NODE};
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::Millis;
use weft_proto::internal::v1::{GrantRole, PutToken, RevokeToken, TokenRecord};
use weft_proto::v1::{Error, ErrorCode, Grant, Permission, Role};

use super::apply::{CommandResult, DONE, failed_precondition, full, invalid};
use super::limits::{
    GRANTS_MAX, PATTERNS_MAX, PRINCIPAL_CHARS_MAX, ROLES_MAX, SERVICE_CHARS_MAX, TOKEN_GROUPS_MAX, TOKENS_MAX,
};
use super::{State, names};
use crate::access::{self, GROUP, Resource};
use crate::policy::MethodPattern;

/// The built-in role that allows everything.
pub const ADMIN: &str = "admin";

type PrincipalCheck = fn(&str) -> Result<(), Error>;

static ADMIN_ROLE: LazyLock<Role> = LazyLock::new(|| {
    use Permission::{Admin, Call, Publish, Register, Subscribe, Tap};
    let allows = [Publish, Subscribe, Call, Register, Admin, Tap].map(i32::from).to_vec();
    Role { name: ADMIN.into(), allows, namespaces: vec!["*".into()], ..Role::default() }
});

impl State {
    /// Whether every node that starts must enforce access control. See `ClusterView::enforces_access` for this node.
    pub fn enforces_access(&self) -> bool {
        self.enforces_access
    }

    /// A role by name.
    pub fn role(&self, name: &str) -> Option<&Role> {
        if name == ADMIN { Some(&*ADMIN_ROLE) } else { self.roles.get(name).map(Arc::as_ref) }
    }

    /// Returns the built-in role, and then all others by name.
    pub fn roles(&self) -> impl Iterator<Item = &Role> {
        std::iter::once(&*ADMIN_ROLE).chain(self.roles.values().map(Arc::as_ref))
    }

    /// The roles that are granted to a principal, a group (`group:ops`) or everybody (`anonymous`), without trial roles.
    pub fn granted_to(&self, to: &str) -> impl Iterator<Item = &Role> + use<'_> {
        self.held_by(to).filter(|role| !role.trial)
    }

    /// Returns whether any role is a trial role, in constant time.
    pub fn has_trial_roles(&self) -> bool {
        self.has_trial_roles
    }

    /// Like [`State::granted_to`], but includes trial roles, which must not permit anything.
    pub fn held_by(&self, to: &str) -> impl Iterator<Item = &Role> + use<'_> {
        self.grants.get(to).into_iter().flat_map(OrdSet::iter).filter_map(move |role| self.role(role))
    }

    /// Returns all grants.
    pub fn grants(&self) -> impl Iterator<Item = Grant> {
        let of = |(to, roles): (&String, &OrdSet<String>)| {
            let to = to.clone();
            let grant = move |role: String| Grant { role, to: to.clone() };
            roles.clone().into_iter().map(grant)
        };
        self.grants.iter().flat_map(of)
    }

    /// A token by its id.
    pub fn token(&self, id: &str) -> Option<&TokenRecord> {
        self.tokens.get(id).map(Arc::as_ref)
    }

    /// Returns the earliest token expiry that is later than `after`.
    pub fn next_token_expiry(&self, after: Millis) -> Option<Millis> {
        self.tokens().map(|token| Millis(token.expires_ms)).filter(|end| *end > after).min()
    }

    /// All tokens, by id.
    pub fn tokens(&self) -> impl Iterator<Item = &TokenRecord> {
        self.tokens.values().map(Arc::as_ref)
    }

    pub(super) fn set_role(&mut self, role: Option<&Role>) -> CommandResult {
        let mut role = role.cloned().unwrap_or_default();
        if role.name == ADMIN {
            return Err(failed_precondition("the role admin is built in and allows everything; choose another name"));
        }
        check_role(&role, self.level())?;
        if role.namespaces.is_empty() {
            role.namespaces.push(names::namespace_or_default("").to_owned());
        }
        if self.role(&role.name).is_none() && self.roles.len() >= ROLES_MAX {
            return Err(full("roles", ROLES_MAX));
        }
        self.unless_locked_out(|state| drop(state.roles.insert(role.name.clone(), Arc::new(role))))
    }

    pub(super) fn delete_role(&mut self, name: &str) -> CommandResult {
        if name == ADMIN {
            return Err(failed_precondition("the role admin is built in and cannot be deleted"));
        }
        self.known_role(name)?;
        self.unless_locked_out(|state| {
            state.roles.remove(name);
            let holders = state.grants.iter().filter(|(_, roles)| roles.contains(name)).map(|(to, _)| to.clone());
            for to in holders.collect::<Vec<_>>() {
                state.take_grant(&to, name);
            }
        })
    }

    pub(super) fn grant_role(&mut self, command: &GrantRole) -> CommandResult {
        let Grant { role, to } = command.grant.clone().unwrap_or_default();
        if command.undo {
            if !self.grants.get(&to).is_some_and(|roles| roles.contains(&role)) {
                let message = format!("{} does not have the role {}", names::shown(&to), names::shown(&role));
                return Err(error(ErrorCode::NotFound, message));
            }
            return self.unless_locked_out(|state| state.take_grant(&to, &role));
        }
        self.known_role(&role)?;
        check_grantee(&to, self.principal_check())?;
        if self.grants.values().map(OrdSet::len).sum::<usize>() >= GRANTS_MAX {
            return Err(full("grants", GRANTS_MAX));
        }
        self.put_grant(Grant { role, to });
        DONE
    }

    pub(super) fn put_token(&mut self, command: &PutToken) -> CommandResult {
        let token = command.token.clone().unwrap_or_default();
        let check = self.principal_check();
        check(&token.principal)?;
        token.groups.iter().try_for_each(|group| check(group))?;
        if token.id.is_empty() || token.secret_sha256.len() != 32 || token.groups.len() > TOKEN_GROUPS_MAX {
            let message = format!("a token needs an ID, a 32-byte hash, and at most {TOKEN_GROUPS_MAX} groups");
            return Err(invalid(message));
        }
        match self.token(&token.id) {
            Some(known) if known.secret_sha256 == token.secret_sha256 => return DONE,
            Some(_) => return Err(failed_precondition("a token with this ID already exists; create a new one")),
            None if access::is_expired(&token, self.log_time) => {
                return Err(invalid("the token's expiry is in the past; specify a lifetime such as 30d"));
            }
            None => {}
        }
        if self.tokens.len() >= TOKENS_MAX {
            self.remove_expired_tokens();
        }
        if self.tokens.len() >= TOKENS_MAX {
            return Err(full("tokens", TOKENS_MAX));
        }
        self.forget_revocation(&token.id);
        self.tokens.insert(token.id.clone(), Arc::new(TokenRecord { created_ms: self.log_time.0, ..token }));
        DONE
    }

    pub(super) fn revoke_token(&mut self, command: &RevokeToken) -> CommandResult {
        let is_admins = |state: &State, token: &TokenRecord| {
            !access::is_expired(token, state.log_time)
                && access::may(state, &token.principal, &token.groups, Permission::Admin, Resource::Cluster)
        };
        let Some(token) = self.token(&command.id) else {
            return Err(error(ErrorCode::NotFound, format!("there is no token {}", names::shown(&command.id))));
        };
        let is_left = |other: &TokenRecord| other.id != token.id && is_admins(self, other);
        if !command.last && is_admins(self, token) && !self.tokens().any(is_left) {
            return Err(failed_precondition(
                "this is the last token of an administrator; create another one first, or confirm that the remaining \
             administrators use certificates (`weft token revoke --last`)",
            ));
        }
        self.tokens.remove(&command.id);
        self.remember_revocation(&command.id);
        DONE
    }

    /// The check of names at the cluster's feature level. Every release must reach the same outcome for one entry.
    fn principal_check(&self) -> PrincipalCheck {
        if self.supports(Feature::UnicodePrincipals) { check_principal } else { check_ascii_principal }
    }

    /// Checks that the cluster's feature level allows a principal or group with this name.
    ///
    /// # Errors
    /// `FEATURE_LEVEL` if the name has spaces or non-ASCII characters, and the upgrade is not finalized.
    pub fn check_principal_level(&self, name: &str) -> Result<(), Error> {
        if is_ascii_graphic(name) { Ok(()) } else { self.require(Feature::UnicodePrincipals) }
    }

    /// Expired tokens stay listed until the table is full.
    fn remove_expired_tokens(&mut self) {
        let ended =
            self.tokens().filter(|token| access::is_expired(token, self.log_time)).map(|token| token.id.clone());
        for id in ended.collect::<Vec<_>>() {
            self.tokens.remove(&id);
        }
    }

    pub(super) fn put_grant(&mut self, Grant { role, to }: Grant) {
        self.grants.entry(to).or_default().insert(role);
    }

    fn take_grant(&mut self, to: &str, role: &str) {
        let Some(roles) = self.grants.get_mut(to) else { return };
        roles.remove(role);
        if roles.is_empty() {
            self.grants.remove(to);
        }
    }

    fn known_role(&self, name: &str) -> Result<(), Error> {
        let missing = || error(ErrorCode::NotFound, format!("there is no role {}", names::shown(name)));
        self.role(name).map(drop).ok_or_else(missing)
    }

    /// Applies a change to roles or grants, unless it would leave the cluster without an administrator.
    fn unless_locked_out(&mut self, change: impl FnOnce(&mut State)) -> CommandResult {
        let is_administered = |state: &State| {
            // No client can authenticate as a handler.
            let of_clients = state.grants.iter().filter(|(to, _)| !to.starts_with(HANDLER));
            let mut granted = of_clients.flat_map(|(_, roles)| roles.iter());
            granted.any(|role| state.role(role).is_some_and(|role| !role.trial && access::administers(role)))
        };
        let mut changed = self.clone();
        change(&mut changed);
        if is_administered(self) && !is_administered(&changed) {
            return Err(failed_precondition(
                "the cluster would have no administrator left; grant the role admin to another principal first",
            ));
        }
        changed.has_trial_roles = changed.roles.values().any(|role| role.trial);
        *self = changed;
        DONE
    }
}

/// Returns the lowest feature level at which all nodes understand a role. An older node would ignore `methods`, and permit more.
pub(super) fn level_of_role(role: &Role) -> u32 {
    if !role.groups.is_empty() || role.allows.contains(&Permission::Read.into()) {
        Feature::GroupOwners.level()
    } else if role.trial {
        Feature::TrialRoles.level()
    } else if role.allows.contains(&Permission::Serve.into()) {
        Feature::Workloads.level()
    } else if role.methods.is_empty() && !role.allows.contains(&Permission::Tap.into()) {
        2
    } else {
        Feature::MethodRoles.level()
    }
}

/// Validates a role in a cluster at feature level `level`. Below `Feature::MethodRoles` the result must be that of older releases.
fn check_role(role: &Role, level: u32) -> Result<(), Error> {
    names::check("role", &role.name).map_err(invalid)?;
    let (last_permission, choices) = if level >= Feature::GroupOwners.level() {
        (Permission::Read, "4 (register), 5 (admin), 6 (tap), 7 (serve) or 8 (read)")
    } else if level >= Feature::Workloads.level() {
        (Permission::Serve, "4 (register), 5 (admin), 6 (tap) or 7 (serve)")
    } else if level >= Feature::MethodRoles.level() {
        (Permission::Tap, "4 (register), 5 (admin) or 6 (tap)")
    } else {
        (Permission::Admin, "4 (register) or 5 (admin)")
    };
    let is_known = |allowed: &i32| (1..=i32::from(last_permission)).contains(allowed);
    if role.allows.is_empty() || !role.allows.iter().all(is_known) {
        return Err(invalid(format!(
            "the role {:?} must allow something: 1 (publish), 2 (subscribe), 3 (call), {choices}",
            role.name
        )));
    }
    check_methods(role)?;
    if !role.groups.is_empty() && !role.allows.contains(&Permission::Subscribe.into()) {
        return Err(invalid(
            "groups: they extend the permission subscribe, which the role lacks; allow subscribe, or remove them",
        ));
    }
    let patterns =
        || [&role.namespaces, &role.topics, &role.services, &role.methods, &role.groups].into_iter().flatten();
    if patterns().count() > PATTERNS_MAX || role.allows.len() > PATTERNS_MAX {
        return Err(invalid(format!("a role has at most {PATTERNS_MAX} patterns; split it into several roles")));
    }
    let is_pattern = |text: &&String| (1..=SERVICE_CHARS_MAX).contains(&text.len());
    match patterns().find(|pattern| !is_pattern(pattern)) {
        None => Ok(()),
        Some(wrong) => {
            Err(invalid(format!("the pattern {} is not 1 to {SERVICE_CHARS_MAX} bytes long", names::shown(wrong))))
        }
    }
}

fn check_methods(role: &Role) -> Result<(), Error> {
    if role.methods.is_empty() {
        return Ok(());
    }
    if !role.allows.contains(&Permission::Call.into()) {
        return Err(invalid(
            "methods: they limit the permission call, which the role lacks; allow call, or remove them",
        ));
    }
    if role.allows.contains(&Permission::Tap.into()) {
        return Err(invalid("methods: the permission tap covers all methods of a service; move it to a separate role"));
    }
    if !role.topics.is_empty() && role.services.is_empty() {
        return Err(invalid("methods: the role names topics but no services, so it permits no calls; name a service"));
    }
    for method in &role.methods {
        if method.trim().is_empty() {
            return Err(invalid("methods: a pattern is empty; to permit all methods, name none"));
        }
        MethodPattern::parse(method).map_err(|error| invalid(format!("methods: {error}")))?;
    }
    Ok(())
}

/// Returns the topic whose handlers a grantee stands for, if any.
pub(super) fn handled_topic(grantee: &str) -> Option<&str> {
    Some(grantee.strip_prefix(HANDLER)?.split_once('/')?.1)
}

/// Validates a grantee: `anonymous`, the handlers of a topic, a group or a principal.
fn check_grantee(to: &str, check: PrincipalCheck) -> Result<(), Error> {
    if to == ANONYMOUS {
        return Ok(());
    }
    let Some(handled) = to.strip_prefix(HANDLER) else { return check(to.strip_prefix(GROUP).unwrap_or(to)) };
    let Some((namespace, topic)) = handled.split_once('/') else {
        return Err(invalid(format!("the name {} is not allowed: use {HANDLER}NAMESPACE/TOPIC", names::shown(to))));
    };
    names::check("namespace", namespace).and_then(|()| names::check_topic("topic", topic)).map_err(invalid)
}

/// Checks the name of a principal or group. URIs, email addresses and directory names such as `Domain Admins` are valid.
///
/// # Errors
/// `INVALID_ARGUMENT` if the name is malformed, or reserved for nodes, handlers or groups.
pub fn check_principal(name: &str) -> Result<(), Error> {
    let is_legible = (1..=PRINCIPAL_CHARS_MAX).contains(&name.chars().count())
        && name.trim() == name
        && !name.contains(weft_common::text::is_control);
    if is_legible && !is_reserved(name) {
        return Ok(());
    }
    Err(invalid(format!(
        "the name {} is not allowed: use 1 to {PRINCIPAL_CHARS_MAX} characters without control characters or surrounding \
         spaces, not {ANONYMOUS}, and nothing that begins with {NODE}, {HANDLER} or {GROUP}",
        names::shown(name)
    )))
}

fn is_reserved(name: &str) -> bool {
    name == ANONYMOUS || [NODE, HANDLER, GROUP].iter().any(|prefix| name.starts_with(prefix))
}

fn is_ascii_graphic(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The check of names below `Feature::UnicodePrincipals`.
fn check_ascii_principal(name: &str) -> Result<(), Error> {
    if (1..=PRINCIPAL_CHARS_MAX).contains(&name.len()) && is_ascii_graphic(name) && !is_reserved(name) {
        return Ok(());
    }
    Err(invalid(format!(
        "the name {} is not allowed: use 1 to {PRINCIPAL_CHARS_MAX} characters of ASCII without spaces, not {ANONYMOUS}, and nothing \
         that begins with {NODE}, {HANDLER} or {GROUP}",
        names::shown(name)
    )))
}

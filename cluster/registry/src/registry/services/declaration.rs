//! Declared services. Service discovery keeps a service and its routes while it has no instances, so that its requests fail instead
//! of reaching another service with a shorter prefix.

use imbl::{OrdMap, OrdSet};
use weft_proto::internal::v1::{DeclareService, ServiceDeclaration, ServiceRecord};
use weft_proto::v1::Error;

use super::check;
use crate::registry::apply::{CommandResult, DONE, full, invalid};
use crate::registry::limits::{GRPC_SERVICES_MAX, NODE_TEXT_BYTES_MAX};
use crate::registry::reserves::SharedLimit;
use crate::registry::{State, names};

/// The maximum number of objects that define one service.
const ORIGINS_MAX: usize = 256;
/// The maximum number of settings that a declaration names.
const SETTINGS_MAX: usize = 64;
/// The maximum number of aliases and servers in a declaration.
const NAMES_MAX: usize = 8 * ORIGINS_MAX;

/// The namespaces and names of the services that declare each alias.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct DeclaredAliases(OrdMap<String, OrdSet<(String, String)>>);

impl DeclaredAliases {
    pub(super) fn update(&mut self, previous: Option<&ServiceRecord>, record: &ServiceRecord) {
        let key = (record.namespace.clone(), record.name.clone());
        for alias in previous.iter().flat_map(|it| &it.declaration).flat_map(|it| &it.aliases) {
            let others = self.0.remove(alias).unwrap_or_default().without(&key);
            if !others.is_empty() {
                self.0.insert(alias.clone(), others);
            }
        }
        for alias in record.declaration.iter().flat_map(|it| &it.aliases) {
            self.0.entry(alias.clone()).or_default().insert(key.clone());
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the service that a caller in `namespace` reaches. The platform keeps IP addresses and qualified names unique, so
    /// those resolve in every namespace.
    pub(super) fn holder(&self, namespace: &str, alias: &str) -> Option<&(String, String)> {
        self.0.get(alias)?.iter().find(|(own, _)| own == namespace || alias.contains(['.', '[']))
    }
}

impl State {
    pub(in crate::registry) fn declare_service(&mut self, command: &DeclareService) -> CommandResult {
        let namespace = names::namespace_or_default(&command.namespace);
        let name = &command.service;
        let known = self.service(namespace, name).map(|service| service.record().clone());
        let Some(declaration) = &command.declaration else {
            if let Some(record) = known {
                self.put_service(ServiceRecord { declaration: None, ..record });
                self.remove_service_if_unused(namespace, name);
            }
            return DONE;
        };

        check_declaration(namespace, name, declaration)?;
        self.check_shared(SharedLimit::Services, namespace, known.is_none().into())?;
        let mut record = known.unwrap_or_else(|| ServiceRecord {
            namespace: namespace.to_owned(),
            name: name.clone(),
            ..ServiceRecord::default()
        });
        if name.starts_with(names::HTTP) {
            record.grpc_services = self.routes(&record, &merged_routes(&record, declaration)?)?;
        } else if !record.grpc_services.contains(name) {
            self.check_free(namespace, name, std::slice::from_ref(name))?;
            record.grpc_services.push(name.clone());
        }
        record.declaration = Some(declaration.clone());
        record.thrift_sessions = self.resolve_thrift_sessions(&record, None);

        self.forget_names(namespace, name);
        self.put_service(record);
        DONE
    }
}

fn check_declaration(namespace: &str, service: &str, declaration: &ServiceDeclaration) -> Result<(), Error> {
    names::check("namespace", namespace).map_err(invalid)?;
    names::check_service("service", service).map_err(invalid)?;
    let ServiceDeclaration { origins, routes, settings, aliases, servers, port_names, target_port, .. } = declaration;
    if aliases.len() + servers.len() + port_names.len() > NAMES_MAX
        || aliases
            .iter()
            .chain(servers)
            .chain(port_names)
            .chain([target_port])
            .any(|name| name.len() > NODE_TEXT_BYTES_MAX)
    {
        return Err(invalid(format!(
            "a service can declare {NAMES_MAX} aliases and servers of {NODE_TEXT_BYTES_MAX} bytes each"
        )));
    }
    if settings.len() > SETTINGS_MAX || settings.iter().any(|setting| setting.len() > NODE_TEXT_BYTES_MAX) {
        return Err(invalid(format!(
            "a service can declare {SETTINGS_MAX} settings of {NODE_TEXT_BYTES_MAX} bytes each"
        )));
    }
    if origins.len() > ORIGINS_MAX || origins.iter().any(|origin| origin.len() > NODE_TEXT_BYTES_MAX) {
        return Err(invalid(format!("a service can have {ORIGINS_MAX} origins of {NODE_TEXT_BYTES_MAX} bytes each")));
    }
    if routes.len() > GRPC_SERVICES_MAX {
        return Err(full("routes of this service", GRPC_SERVICES_MAX));
    }
    if !routes.is_empty() && !service.starts_with(names::HTTP) {
        return Err(invalid(format!("service {service:?} cannot have routes: only HTTP services can")));
    }
    Ok(())
}

/// Replaces the routes of the previous declaration with the new ones. Routes from other sources stay.
fn merged_routes(record: &ServiceRecord, declaration: &ServiceDeclaration) -> Result<Vec<String>, Error> {
    let previous = record.declaration.as_ref().map(|previous| check::all_names(&record.name, &previous.routes));
    let previous = previous.transpose()?.unwrap_or_default();
    let kept = record.grpc_services.iter().filter(|route| !previous.contains(route));
    Ok(kept.chain(&declaration.routes).cloned().collect())
}

#[cfg(test)]
mod tests;

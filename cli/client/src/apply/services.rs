//! The `[[services]]` entries of a file.

use bytes::Bytes;
use weft_cluster_registry::registry::{Service, State, names};
use weft_declarative::syntax::{Flag, List, Optional, Text};
use weft_declarative::{Entries, Fields, Section, ServiceSettings, check_descriptors, write_section};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ConfigureService, ServiceRecord};
use weft_proto::v1::{Balance, Error};

use super::binary::Base64;
use super::resource::{PlanContext, Resource, invalid};
use super::schemas::source_path;

/// Deployments also define names, routes, descriptors and the Thrift mode, so those are kept if the entry omits them.
#[derive(Clone, Default, PartialEq)]
pub(super) struct ServiceEntry {
    name: String,
    /// The gRPC service names of an alias.
    grpc_services: Vec<String>,
    routes: Option<Vec<String>>,
    /// Whether a Thrift service balances each call, instead of having sessions.
    thrift_pooled: bool,
    settings: ServiceSettings,
    descriptors_file: String,
    descriptors: Option<Bytes>,
}

impl Section for ServiceEntry {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.required("name", &mut self.name, &Text);
        fields.field("grpc_services", &mut self.grpc_services, &List(Text));
        fields.field("routes", &mut self.routes, &Optional(List(Text)));
        fields.field("thrift_pooled", &mut self.thrift_pooled, &Flag);
        self.settings.visit(fields);
        fields.field("descriptors_file", &mut self.descriptors_file, &Text);
        fields.field("descriptors", &mut self.descriptors, &Optional(Base64));

        if self.descriptors.is_some() && !self.descriptors_file.is_empty() {
            fields.reject("descriptors_file", "`descriptors` is also set; keep one of them");
        }
        if self.thrift_pooled && !self.name.starts_with(names::THRIFT) {
            fields.reject("thrift_pooled", "only a Thrift service has this setting; omit it");
        }
    }
}

impl ServiceEntry {
    fn of(registry: &State, service: &Service) -> ServiceEntry {
        let record = service.record();
        let default_route = record.name.strip_prefix(names::HTTP).map(|name| names::http_route("", name));
        let has_own_routes = service.http_routes() != default_route.as_slice();
        let is_alias = service.grpc_services() != std::slice::from_ref(&record.name);
        ServiceEntry {
            name: record.name.clone(),
            grpc_services: if is_alias { service.grpc_services().to_vec() } else { Vec::new() },
            routes: has_own_routes.then(|| service.http_routes().to_vec()),
            thrift_pooled: record.name.starts_with(names::THRIFT) && !registry.uses_thrift_sessions(service),
            settings: ServiceSettings::of(record),
            descriptors_file: String::new(),
            descriptors: Some(record.descriptors.clone()).filter(|descriptors| !descriptors.is_empty()),
        }
    }

    /// Returns the descriptors as the registry would store them, or `None` if the entry has none.
    fn checked_descriptors(&self, context: &PlanContext<'_>, current: &ServiceRecord) -> Result<Option<Bytes>, Error> {
        let mut descriptors = self.descriptors.clone();
        if !self.descriptors_file.is_empty() {
            let path = source_path(context.directory, "descriptors_file", &self.descriptors_file)?;
            let read = crate::schema::descriptors(&path);
            descriptors =
                Some(read.map_err(|failure| invalid(format!("descriptors_file: {}", failure.message)))?.into());
        }
        let mut called = [&current.grpc_services[..], &self.grpc_services].concat();
        if called.is_empty() {
            called.push(self.name.clone());
        }
        descriptors.map(|descriptors| check_descriptors(&descriptors, &called)).transpose()
    }
}

impl Resource for ServiceEntry {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn subject(&self) -> Option<&str> {
        Some(&self.name)
    }

    fn stored(&self, registry: &State, namespace: &str) -> Option<Entries> {
        registry.service(namespace, &self.name).map(|service| write_section(&ServiceEntry::of(registry, service)))
    }

    fn commands(&self, context: &mut PlanContext<'_>) -> Result<Vec<Command>, Error> {
        let service = context.registry.service(context.namespace, &self.name);
        let blank =
            ServiceRecord { namespace: context.namespace.to_owned(), name: self.name.clone(), ..Default::default() };
        let mut current = service.map_or(blank, |service| service.record().clone());
        let mut commands = Vec::new();
        if self.thrift_pooled && service.is_none_or(|service| context.registry.uses_thrift_sessions(service)) {
            // Balancing by key ends sessions, and the mode stays when the entry's own settings replace it.
            current.set_balance(Balance::Keyed);
            commands.push(Command::ConfigureService(ConfigureService {
                namespace: context.namespace.to_owned(),
                service: self.name.clone(),
                balance: current.balance,
                create: true,
                ..ConfigureService::default()
            }));
        }

        let descriptors = self.checked_descriptors(context, &current)?.filter(|wanted| *wanted != current.descriptors);
        let added = self.grpc_services.iter().filter(|name| !current.grpc_services.contains(name));
        commands.push(Command::ConfigureService(ConfigureService {
            create: true,
            allow_empty_subsets: context.allow_empty_subsets,
            grpc_services: added.cloned().collect(),
            set_routes: self.routes.is_some(),
            routes: self.routes.clone().unwrap_or_default(),
            set_descriptors: descriptors.is_some(),
            descriptors: descriptors.unwrap_or_default(),
            ..self.settings.command(&current)
        }));
        Ok(commands)
    }
}

/// Omits the services that exist only because they have instances.
pub(super) fn export(registry: &State, namespace: &str) -> Vec<Entries> {
    let entries = registry.services(namespace).filter_map(|service| {
        let entries = write_section(&ServiceEntry::of(registry, service));
        (entries.len() > 1 || service.record().retained).then_some(entries)
    });
    entries.collect()
}

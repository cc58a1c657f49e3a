//! Changes the settings of a service.

use weft_cluster_base::Feature;
use weft_cluster_base::errors::{error, over};
use weft_cluster_base::ids::Millis;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{ConfigureService, ServiceRecord};
use weft_proto::v1::{self, Balance, ConfigureServiceRequest, Error, ErrorCode, Policy};

use super::{check, destinations, policies};
use crate::registry::apply::{CommandResult, full, invalid};
use crate::registry::limits::{DESCRIPTORS_BYTES_MAX, GRPC_SERVICES_MAX};
use crate::registry::reserves::{SharedLimit, policy_bytes};
use crate::registry::{Service, State, names};

/// Converts a request into its registry command.
pub fn configure_command(request: ConfigureServiceRequest) -> ConfigureService {
    ConfigureService {
        namespace: request.namespace,
        service: request.service,
        balance: request.balance,
        idempotent_methods: request.idempotent_methods,
        set_idempotent_methods: request.set_idempotent_methods,
        oneway_methods: request.oneway_methods,
        set_oneway_methods: request.set_oneway_methods,
        call_keys: request.call_keys,
        set_call_keys: request.set_call_keys,
        routes: request.routes,
        set_routes: request.set_routes,
        descriptors: request.descriptors,
        set_descriptors: request.set_descriptors,
        timeout_ms: request.timeout_ms,
        policies: request.policies,
        set_policies: request.set_policies,
        policy: request.policy,
        policy_fields: request.policy_fields,
        create: request.create,
        allow_empty_subsets: request.allow_empty_subsets,
        grpc_services: request.grpc_services,
    }
}

/// Validates a request as the registry would, without a cluster, and returns the policies that would be stored.
///
/// `current` is the service before the change, if it exists. Checks that need instances, other services or a clock are omitted;
/// see [`check_subsets`](policies::check_subsets).
///
/// # Errors
/// The first setting that is invalid, with its field and the remedy.
pub fn check_service_settings(
    request: &ConfigureServiceRequest,
    current: Option<&v1::Service>,
) -> Result<Vec<Policy>, Error> {
    let command = configure_command(request.clone());
    let record = match current.cloned() {
        None => new_record(&command)?,
        Some(service) => {
            // The API omits the service's own name from those of Thrift and HTTP services.
            let own_name = Some(service.name.clone()).filter(|name| !names::is_grpc(name));
            ServiceRecord {
                namespace: service.namespace,
                name: service.name,
                grpc_services: own_name.into_iter().chain(service.grpc_services).collect(),
                balance: service.balance,
                idempotent_methods: service.idempotent_methods,
                policies: service.policies,
                ..ServiceRecord::default()
            }
        }
    };
    Ok(configured(record, &command, None, Feature::CallIsolation.level())?.policies)
}

impl State {
    pub(in crate::registry) fn configure_service(&mut self, command: &ConfigureService) -> CommandResult {
        let namespace = names::namespace_or_default(&command.namespace);
        let known = self.service(namespace, &command.service);
        let previous = match known {
            Some(service) => service.record().clone(),
            None if !command.create => {
                let message = format!("there is no service {namespace}/{}", command.service);
                return Err(error(ErrorCode::UnknownService, message));
            }
            None => {
                self.check_shared(SharedLimit::Services, namespace, 1)?;
                new_record(command)?
            }
        };
        let mut record = configured(previous.clone(), command, Some(self.log_time), self.level)?;
        record.thrift_sessions = self.resolve_thrift_sessions(&record, None);
        self.check_total_sizes(&previous, &record)?;
        self.check_subset_instances(known, &record, command)?;
        self.check_slots_total(&record)?;
        self.check_thrift_sessions(&record, known.iter().flat_map(|it| self.instances_of(it)).map(|it| &**it))?;
        self.check_alias_holders(&record)?;
        // A restore, service discovery and `weft apply --force` store a whole definition as it is.
        if !command.allow_empty_subsets || command.policy.is_some() {
            self.check_public_routes(&previous, &record)?;
            known.map_or(Ok(()), |known| self.check_sessions_kept(known, &record))?;
        }
        let has_new_names = known.is_none() || command.set_routes || !command.grpc_services.is_empty();
        if has_new_names {
            self.check_holders(namespace, &record.name, &record.grpc_services)?;
        }

        self.provide_call_topics(&record)?;
        if has_new_names {
            self.forget_names(namespace, &record.name);
        }
        self.put_service(record.clone());
        self.remove_service_if_unused(&record.namespace, &record.name);
        Ok(Outcome::Service(record))
    }

    fn check_subset_instances(
        &self,
        known: Option<&Service>,
        record: &ServiceRecord,
        command: &ConfigureService,
    ) -> Result<(), Error> {
        let instances = known.into_iter().flat_map(|service| self.instances_of(service));
        let metadata: Vec<_> = instances.map(|instance| &instance.metadata).collect();
        if command.allow_empty_subsets || (command.create && metadata.is_empty()) {
            return Ok(());
        }
        let previous = known.map_or(&[][..], |service| &service.record().policies);
        if self.supports(Feature::FormerMirrorChecks) {
            policies::check_former_mirrors(&record.policies, previous, &metadata)?;
        }
        policies::check_subsets(&record.policies, previous, &metadata)
    }

    /// Checks the limits on the descriptors and the policies of all services together.
    fn check_total_sizes(&self, previous: &ServiceRecord, record: &ServiceRecord) -> Result<(), Error> {
        let added_descriptors = record.descriptors.len().saturating_sub(previous.descriptors.len());
        self.check_shared(SharedLimit::DescriptorBytes, &record.namespace, added_descriptors)?;
        let added_policies = policy_bytes(record).saturating_sub(policy_bytes(previous));
        self.check_shared(SharedLimit::PolicyBytes, &record.namespace, added_policies)
    }
}

/// Returns the record of a service that the command creates, before its settings are applied.
fn new_record(command: &ConfigureService) -> Result<ServiceRecord, Error> {
    let namespace = names::namespace_or_default(&command.namespace);
    let name = &command.service;
    names::check("namespace", namespace).map_err(invalid)?;
    names::check_service("service", name).map_err(invalid)?;
    if name == names::THRIFT_OWN {
        return Err(invalid(format!("the service name {name:?} is not allowed: it is reserved for Weft's own API")));
    }
    let grpc_services = if name.starts_with(names::HTTP) {
        check::routes(name, &command.routes)?
    } else if command.grpc_services.is_empty() {
        vec![name.clone()]
    } else {
        Vec::new()
    };
    Ok(ServiceRecord { namespace: namespace.to_owned(), name: name.clone(), grpc_services, ..ServiceRecord::default() })
}

/// Applies a command to a record. Without `now`, the expiry of faults is not compared with the time.
fn configured(
    mut record: ServiceRecord,
    command: &ConfigureService,
    now: Option<Millis>,
    level: u32,
) -> Result<ServiceRecord, Error> {
    if Balance::try_from(command.balance).is_err() {
        return Err(invalid(format!("balance {} is unknown to this version", command.balance)));
    }
    if command.balance() != Balance::Unspecified {
        record.balance = command.balance;
    }
    add_grpc_services(&mut record, &command.grpc_services)?;
    if command.set_idempotent_methods {
        check::methods(&record, &command.idempotent_methods)?;
        record.idempotent_methods = command.idempotent_methods.clone();
    }
    if command.set_oneway_methods {
        check::oneway_methods(&record, &command.oneway_methods)?;
        record.oneway_methods = command.oneway_methods.clone();
    }
    if command.set_call_keys {
        check::call_keys(&record, &command.call_keys)?;
        record.call_keys = command.call_keys.clone();
    }
    if command.set_descriptors {
        check_descriptors(&record, &command.descriptors)?;
        record.descriptors = command.descriptors.clone();
    }
    record.timeout_ms = command.timeout_ms.unwrap_or(record.timeout_ms);
    if command.set_routes {
        record.grpc_services = check::routes(&record.name, &command.routes)?;
    }
    record.retained = command.create;
    record.policies = policies::updated(&record, command, now, level)?;
    destinations::check(&record)?;
    Ok(record)
}

fn add_grpc_services(record: &mut ServiceRecord, added: &[String]) -> Result<(), Error> {
    for name in added {
        names::check_service("gRPC service", name).map_err(invalid)?;
        if !names::is_grpc(&record.name) || !names::is_grpc(name) {
            return Err(invalid(format!(
                "grpc_services: {name:?} cannot be added, because both must be gRPC services"
            )));
        }
        if record.grpc_services.contains(name) {
            continue;
        }
        if record.grpc_services.len() >= GRPC_SERVICES_MAX {
            return Err(full("gRPC service names of this service", GRPC_SERVICES_MAX));
        }
        record.grpc_services.push(name.clone());
    }
    Ok(())
}

/// Checks the size of descriptors. Their content is validated before they are proposed.
fn check_descriptors(service: &ServiceRecord, descriptors: &[u8]) -> Result<(), Error> {
    if !names::is_grpc(&service.name) && !descriptors.is_empty() {
        return Err(invalid(format!("service {:?} cannot have descriptors: only gRPC services can", service.name)));
    }
    if descriptors.len() > DESCRIPTORS_BYTES_MAX {
        let message = format!("the descriptors have {} bytes: use at most {DESCRIPTORS_BYTES_MAX}", descriptors.len());
        return Err(over(ErrorCode::TooLarge, "descriptors_bytes_max", DESCRIPTORS_BYTES_MAX as u64, message));
    }
    Ok(())
}

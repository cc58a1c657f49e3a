//! Converts schedules, handlers, instances and publish results between `weft.thrift` and `weft.v1`.

use weft_api::{checks, error};
use weft_batch::handler_name;
use weft_cluster_registry::registry::names::THRIFT;
use weft_proto::v1::{self, Cron, Error, ErrorCode, HealthCheck, publish_result, schedule::When};
use weft_thrift::{Handler, Instance, PublishResult, Schedule};

use super::names::{Names, QualifiedName};

pub(super) fn publish_result(result: v1::PublishResult) -> PublishResult {
    match result.result {
        Some(publish_result::Result::Receipt(receipt)) => PublishResult { receipt: Some(receipt), failure: None },
        Some(publish_result::Result::Error(error)) => PublishResult { receipt: None, failure: Some(error) },
        None => PublishResult::default(),
    }
}

pub(super) fn handler(names: &Names, topic: &QualifiedName, handler: v1::Handler) -> Handler {
    let v1::Handler { group, service, method, state, problem, since_ms, .. } = handler;
    let topic = names.write(&topic.namespace, &topic.name);
    let handler = handler_name(&service, &method);
    Handler { topic, group, handler, state, problem, since_ms }
}

/// Builds a registration request, parsing its fields as `weft service register` does.
pub(super) fn registration(service: QualifiedName, instance: Instance) -> Result<v1::RegisterInstanceRequest, Error> {
    let invalid = |message: String| error(ErrorCode::InvalidArgument, message);
    let kind = (!instance.check.is_empty())
        .then(|| checks::check_kind(&instance.check))
        .transpose()
        .map_err(|wrong| invalid(wrong.to_string()))?;
    let is_thrift = service.name.starts_with(THRIFT) || !instance.speaks.is_empty();
    let thrift =
        is_thrift.then(|| checks::thrift(&instance.speaks)).transpose().map_err(|wrong| invalid(wrong.to_string()))?;
    Ok(v1::RegisterInstanceRequest {
        service: service.name,
        namespace: service.namespace,
        address: instance.address,
        tls: instance.tls,
        tls_ca_pem: instance.tls_ca_pem,
        tls_name: instance.tls_name,
        weight: instance.weight,
        zone: instance.zone,
        metadata: instance.metadata,
        check: kind.map(|kind| HealthCheck { kind: Some(kind), ..HealthCheck::default() }),
        ttl_ms: instance.ttl_ms,
        thrift,
        ..v1::RegisterInstanceRequest::default()
    })
}

pub(super) fn to_schedule(names: &Names, schedule: Schedule) -> Result<v1::Schedule, Error> {
    let invalid = |message: &str| error(ErrorCode::InvalidArgument, message);
    let QualifiedName { namespace, name } = names.read(&schedule.name);
    let topic = names.read(&schedule.topic);
    if topic.namespace != namespace {
        return Err(invalid("a schedule and its topic must be in the same namespace"));
    }
    let Schedule { cron: expression, time_zone, every_ms, at_ms, .. } = schedule;
    let when = match (expression.is_empty(), every_ms, at_ms) {
        (false, 0, 0) => When::Cron(Cron { expression, time_zone }),
        (true, 1.., 0) => When::EveryMs(every_ms),
        (true, 0, at_ms) if at_ms != 0 => When::AtMs(at_ms),
        _ => return Err(invalid("a schedule needs exactly one of cron, every_ms and at_ms")),
    };
    Ok(v1::Schedule {
        name,
        namespace,
        topic: topic.name,
        when: Some(when),
        event: schedule.event,
        catch_up: schedule.catch_up,
        catch_up_max: schedule.catch_up_max,
        paused: schedule.paused,
        created_ms: 0,
    })
}

pub(super) fn from_schedule(names: &Names, schedule: v1::Schedule) -> Schedule {
    let mut cron = Cron::default();
    let mut every_ms = 0;
    let mut at_ms = 0;
    match schedule.when {
        Some(When::Cron(it)) => cron = it,
        Some(When::EveryMs(it)) => every_ms = it,
        Some(When::AtMs(it)) => at_ms = it,
        None => {}
    }
    Schedule {
        name: names.write(&schedule.namespace, &schedule.name),
        topic: names.write(&schedule.namespace, &schedule.topic),
        event: schedule.event,
        cron: cron.expression,
        time_zone: cron.time_zone,
        every_ms,
        at_ms,
        catch_up: schedule.catch_up,
        catch_up_max: schedule.catch_up_max,
        paused: schedule.paused,
        created_ms: schedule.created_ms,
    }
}

//! The fifth step: Weft's own API, in no protocol. Doors translate to it.

use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use tokio::sync::mpsc::Receiver;
use tokio_util::sync::CancellationToken;
use weft_auth::{AuditLog, AuditRecord, Authenticator};
use weft_broker::sessions::SessionManager;
use weft_cluster::caller::Caller;
use weft_control::audit::AuditPublisher;
use weft_control::metadata::cluster::ClusterAdmin;
use weft_control::metadata::handlers::HandlerAdmin;
use weft_control::metadata::schedules::ScheduleAdmin;
use weft_control::metadata::schemas::SchemaAdmin;
use weft_control::metadata::services::ServiceAdmin;
use weft_control::metadata::topics::TopicAdmin;
use weft_control::metadata::{self, MetadataStore};
use weft_proto::internal::v1::TokenRecord;

use super::Given;
use super::auth::Callers;
use super::peers::Peers;
use super::planes::Planes;

/// What clients can ask for, beside events and calls.
pub(super) struct Api {
    /// Who asks.
    pub(super) access: Authenticator,
    /// Roles and tokens.
    pub(super) rights: metadata::access::AccessAdmin,
    /// With `access.admin_token_file`: cancelled once the registry has been told of it.
    pub(super) admin_told: Option<CancellationToken>,
    pub(super) topics: TopicAdmin,
    pub(super) schemas: SchemaAdmin,
    pub(super) schedules: ScheduleAdmin,
    pub(super) bindings: HandlerAdmin,
    pub(super) services: ServiceAdmin,
    pub(super) cluster: ClusterAdmin,
}

impl Api {
    /// All that changes the registry goes through one catalogue, whose audit notes it.
    pub(super) fn new(
        given: Given<'_>,
        peers: &Peers,
        planes: &Planes,
        callers: Callers,
        admin_token: Option<TokenRecord>,
    ) -> Api {
        let Given { config, host, tasks, name, .. } = given;
        let Planes { instances, handlers, forward, sessions, .. } = planes;
        let Callers { access, audit, notes } = callers;
        let catalogue = MetadataStore::new(Arc::new(peers.registry.clone()), peers.view.clone()).audited(audit.clone());
        if let Some(notes) = notes {
            publish(given, notes, &audit, sessions.clone(), catalogue.clone());
        }
        let rights = metadata::access::AccessAdmin::new(catalogue.clone(), host.clone());
        let admin_told = admin_token.map(|token| {
            let told = CancellationToken::new();
            tasks.spawn("administrator's token", rights.clone().keep_admin(Caller::node(name), token, told.clone()));
            told
        });
        let topics = TopicAdmin::new(catalogue.clone(), Arc::new(forward.clone()));
        let schedules = ScheduleAdmin::new(
            catalogue.clone(),
            forward.clone(),
            sessions.clone(),
            host.clone(),
            config.events.schedule_interval_min,
        );
        Api {
            access,
            rights,
            admin_told,
            schemas: SchemaAdmin::new(catalogue.clone(), host.clone()),
            schedules,
            bindings: HandlerAdmin::new(catalogue.clone(), handlers.clone()),
            services: ServiceAdmin::new(catalogue.clone(), Arc::new(instances.clone())),
            cluster: ClusterAdmin::new(catalogue, Arc::new(peers.replicas.clone()), topics.clone()),
            topics,
        }
    }
}

/// Publishes what the audit notes to its topic.
fn publish(
    given: Given<'_>,
    notes: Receiver<AuditRecord>,
    audit: &AuditLog,
    sessions: SessionManager,
    catalogue: MetadataStore,
) {
    let publisher = AuditPublisher {
        sessions,
        catalogue,
        topic: given.config.access.audit_topic.clone(),
        caller: Caller::node(given.name),
        published: Counter::default(),
        refused: Counter::default(),
    };
    given.metrics.register(|registry| {
        publisher.register(registry);
        audit.register(registry);
    });
    given.tasks.for_clients().spawn("audit", publisher.run(notes));
}

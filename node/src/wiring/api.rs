//! The fifth step: Weft's own API, in no protocol. Doors translate to it.

use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use tokio::sync::mpsc::Receiver;
use tokio_util::sync::CancellationToken;
use weft_auth::{Access, Audit, Note};
use weft_broker::sessions::Sessions;
use weft_cluster::caller::Caller;
use weft_control::audit::Publisher;
use weft_control::metadata::cluster::Cluster;
use weft_control::metadata::handlers::Bindings;
use weft_control::metadata::schedules::Schedules;
use weft_control::metadata::schemas::Schemas;
use weft_control::metadata::services::Services;
use weft_control::metadata::topics::Topics;
use weft_control::metadata::{self, Catalogue};
use weft_proto::internal::v1::TokenRecord;

use super::Given;
use super::auth::Callers;
use super::peers::Peers;
use super::planes::Planes;

/// What clients can ask for, beside events and calls.
pub(super) struct Api {
    /// Who asks.
    pub(super) access: Access,
    /// Roles and tokens.
    pub(super) rights: metadata::access::Access,
    /// With `access.admin_token_file`: cancelled once the registry has been told of it.
    pub(super) admin_told: Option<CancellationToken>,
    pub(super) topics: Topics,
    pub(super) schemas: Schemas,
    pub(super) schedules: Schedules,
    pub(super) bindings: Bindings,
    pub(super) services: Services,
    pub(super) cluster: Cluster,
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
        let catalogue = Catalogue::new(Arc::new(peers.registry.clone()), peers.view.clone()).audited(audit.clone());
        if let Some(notes) = notes {
            publish(given, notes, &audit, sessions.clone(), catalogue.clone());
        }
        let rights = metadata::access::Access::new(catalogue.clone(), host.clone());
        let admin_told = admin_token.map(|token| {
            let told = CancellationToken::new();
            tasks.spawn("administrator's token", rights.clone().keep_admin(Caller::node(name), token, told.clone()));
            told
        });
        let topics = Topics::new(catalogue.clone(), Arc::new(forward.clone()));
        let schedules = Schedules::new(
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
            schemas: Schemas::new(catalogue.clone(), host.clone()),
            schedules,
            bindings: Bindings::new(catalogue.clone(), handlers.clone()),
            services: Services::new(catalogue.clone(), Arc::new(instances.clone())),
            cluster: Cluster::new(catalogue, Arc::new(peers.replicas.clone()), topics.clone()),
            topics,
        }
    }
}

/// Publishes what the audit notes to its topic.
fn publish(given: Given<'_>, notes: Receiver<Note>, audit: &Audit, sessions: Sessions, catalogue: Catalogue) {
    let publisher = Publisher {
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

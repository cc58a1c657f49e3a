//! The fifth step: Weft's own API, in no protocol. Doors translate to it.

use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use tokio::sync::mpsc::Receiver;
use tokio_util::sync::CancellationToken;
use weft_cluster::caller::Caller;
use weft_proto::internal::v1::TokenRecord;

use super::Given;
use super::callers::Callers;
use super::peers::Peers;
use super::planes::Planes;
use crate::access::{Access, Audit, Note};
use crate::audit::Publisher;
use crate::catalogue::cluster::Cluster;
use crate::catalogue::handlers::Bindings;
use crate::catalogue::schedules::Schedules;
use crate::catalogue::schemas::Schemas;
use crate::catalogue::services::Services;
use crate::catalogue::topics::Topics;
use crate::catalogue::{self, Catalogue};
use crate::sessions::Sessions;

/// What clients can ask for, beside events and calls.
pub(super) struct Api {
    /// Who asks.
    pub(super) access: Access,
    /// Roles and tokens.
    pub(super) rights: catalogue::access::Access,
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
        let rights = catalogue::access::Access::new(catalogue.clone(), host.clone());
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

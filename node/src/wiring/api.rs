//! Startup step 5: the protocol-independent admin API that the frontends translate to.

use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use tokio::sync::mpsc::Receiver;
use tokio_util::sync::CancellationToken;
use weft_auth::{AuditLog, AuditRecord, Authenticator};
use weft_broker::sessions::SessionManager;
use weft_cluster_base::caller::Caller;
use weft_control::audit::AuditPublisher;
use weft_control::metadata::backups::BackupAdmin;
use weft_control::metadata::cluster::ClusterAdmin;
use weft_control::metadata::handlers::HandlerAdmin;
use weft_control::metadata::kafka_groups::KafkaGroupAdmin;
use weft_control::metadata::ownership::OwnershipAdmin;
use weft_control::metadata::schedules::ScheduleAdmin;
use weft_control::metadata::schemas::SchemaAdmin;
use weft_control::metadata::services::ServiceAdmin;
use weft_control::metadata::topics::TopicAdmin;
use weft_control::metadata::traffic::TrafficAdmin;
use weft_control::metadata::{self, MetadataStore};
use weft_proto::internal::v1::TokenRecord;

use super::NodeContext;
use super::auth::AuthComponents;
use super::peers::Peers;
use super::planes::DataPlanes;
use crate::config::{AccessMode, Role};

/// The admin API: everything that clients can request other than publishing, subscribing and calls.
pub(super) struct AdminApi {
    /// Authenticates callers.
    pub(super) access: Authenticator,
    pub(super) audit: AuditLog,
    /// Manages roles and tokens.
    pub(super) access_admin: metadata::access::AccessAdmin,
    /// Set if `access.admin_token_file` is configured. Cancelled once the registry has the token.
    pub(super) admin_token_registered: Option<CancellationToken>,
    pub(super) topics: TopicAdmin,
    pub(super) kafka_groups: KafkaGroupAdmin,
    pub(super) backups: BackupAdmin,
    pub(super) schemas: SchemaAdmin,
    pub(super) schedules: ScheduleAdmin,
    pub(super) handlers: HandlerAdmin,
    pub(super) services: ServiceAdmin,
    pub(super) ownership: OwnershipAdmin,
    pub(super) cluster: ClusterAdmin,
    pub(super) traffic: TrafficAdmin,
}

impl AdminApi {
    /// All registry changes go through one metadata store, which records them in the audit log.
    pub(super) fn new(
        context: NodeContext<'_>,
        peers: &Peers,
        planes: &DataPlanes,
        callers: AuthComponents,
        admin_token: Option<TokenRecord>,
    ) -> AdminApi {
        let NodeContext { config, host, tasks, name, .. } = context;
        let DataPlanes { instances, handlers, forward, sessions, .. } = planes;
        let AuthComponents { access, audit, audit_records } = callers;
        let store = MetadataStore::new(Arc::new(peers.registry.clone()), peers.view.clone()).audited(audit.clone());
        if let Some(audit_records) = audit_records {
            spawn_audit_publisher(context, audit_records, &audit, sessions.clone(), store.clone());
        }
        let access_admin = metadata::access::AccessAdmin::new(store.clone(), host.clone());
        let admin_token_registered = admin_token.map(|token| {
            let registered = CancellationToken::new();
            tasks.spawn(
                "administrator's token",
                access_admin.clone().install_admin_token(Caller::node(name), token, registered.clone()),
            );
            registered
        });
        // An edge node often belongs to one application, which must not lock the others out.
        if config.access.mode == AccessMode::Enforce && config.node.role != Role::Edge {
            tasks.spawn("access mode", access_admin.clone().store_enforced_mode(Caller::node(name)));
        }
        let topics = TopicAdmin::new(store.clone(), Arc::new(forward.clone()));
        let schedules = ScheduleAdmin::new(
            store.clone(),
            forward.clone(),
            sessions.clone(),
            host.clone(),
            config.events.schedule_interval_min,
        );
        let traffic = TrafficAdmin::new(store.clone(), planes.calls.grpc.stats().clone());
        let cluster = ClusterAdmin::new(store.clone(), Arc::new(peers.replicas.clone()), topics.clone());
        export_status(context, cluster.clone());
        let backups = BackupAdmin::new(store.clone(), forward.clone(), host.clone());
        if config.node.role != Role::Edge {
            tasks.spawn("write mode lease", backups.clone().expire_write_modes(Caller::node(name)));
        }
        AdminApi {
            access,
            audit,
            access_admin,
            admin_token_registered,
            kafka_groups: KafkaGroupAdmin::new(store.clone(), forward.clone()),
            backups,
            schemas: SchemaAdmin::new(store.clone(), host.clone()),
            schedules,
            handlers: HandlerAdmin::new(store.clone(), handlers.clone(), host.clone()),
            ownership: OwnershipAdmin::new(store.clone()),
            services: ServiceAdmin::new(store, Arc::new(instances.clone())),
            cluster: cluster.with_traffic(traffic.clone()),
            traffic,
            topics,
        }
    }
}

/// Exports the status that `weft cluster status` shows as metrics.
fn export_status(context: NodeContext<'_>, cluster: ClusterAdmin) {
    let metrics = weft_telemetry::ClusterMetrics::default();
    context.metrics.register(|registry| metrics.register(registry));
    context.metrics.sample_with(Arc::new(move || {
        metrics.update(&cluster.current_status());
        Box::pin(std::future::ready(()))
    }));
}

/// Spawns the task that publishes audit records to the audit topic.
fn spawn_audit_publisher(
    context: NodeContext<'_>,
    records: Receiver<AuditRecord>,
    audit: &AuditLog,
    sessions: SessionManager,
    store: MetadataStore,
) {
    let publisher = AuditPublisher {
        sessions,
        store,
        topic: context.config.access.audit_topic.clone(),
        caller: Caller::node(context.name),
        published: Counter::default(),
        refused: Counter::default(),
    };
    context.metrics.register(|registry| {
        publisher.register(registry);
        audit.register(registry);
    });
    context.tasks.for_clients().spawn("audit", publisher.run(records));
}

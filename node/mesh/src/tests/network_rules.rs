//! Tests of calls under a platform's network rules.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::watch;
use weft_cluster_base::errors::error;
use weft_proto::internal::v1::{InstanceRecord, ServiceRecord, StatsQuery};
use weft_proto::v1::Error;

use super::*;
use crate::NetworkRules;

/// Keeps all callers from some instances.
#[derive(Default)]
struct Exclusions {
    instances: parking_lot::Mutex<BTreeSet<u64>>,
    changes: watch::Sender<()>,
    denials: AtomicUsize,
}

impl Exclusions {
    fn set(&self, instances: &[u64]) {
        *self.instances.lock() = instances.iter().copied().collect();
        self.changes.send_replace(());
    }
}

impl NetworkRules for Exclusions {
    fn covers(&self, _caller: &Caller) -> bool {
        true
    }

    fn check(&self, _: &Caller, _: &ServiceRecord, instance: Option<&InstanceRecord>) -> Result<(), Error> {
        match instance {
            Some(instance) if !self.instances.lock().contains(&instance.id) => Ok(()),
            _ => Err(error(ErrorCode::PermissionDenied, "excluded")),
        }
    }

    fn record_denial(&self, _denial: &Error) {
        self.denials.fetch_add(1, Ordering::Relaxed);
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }
}

/// Starts a node that is the home of the instances 1 and 2, on the ports with those numbers.
async fn start() -> (Arc<MemoryNet>, MeshTestNode<Line>, Arc<Exclusions>) {
    let net = MemoryNet::new();
    let rules = Arc::<Exclusions>::default();
    let node =
        MeshTestNode::start_with_rules(&authority(), net.clone(), 1, CallsConfig::default(), Some(rules.clone())).await;
    let records = [record(1, node.id(), 1), record(2, node.id(), 2)];
    node.view.send_replace(Arc::new(view(node.id(), &records, &[])));
    (net, node, rules)
}

#[tokio::test]
async fn calls_and_retries_go_only_to_allowed_instances() {
    let (net, node, rules) = start().await;
    let excluded = serve(&net, 1);
    let allowed = serve(&net, 2);
    rules.set(&[1]);
    for _ in 0..10 {
        assert_eq!(call(&node, "Echo", true, "x").await, Ok("2 x".into()));
    }
    assert_eq!(code(call(&node, "Vanish", true, "x").await), ErrorCode::OutcomeUnknown);
    assert_eq!(rules.denials.load(Ordering::Relaxed), 0, "a call that has an instance is not denied");

    rules.set(&[1, 2]);
    allowed.lock().clear();
    assert_eq!(code(call(&node, "Echo", true, "x").await), ErrorCode::PermissionDenied);
    assert_eq!((excluded.lock().len(), allowed.lock().len(), rules.denials.load(Ordering::Relaxed)), (0, 0, 1));

    assert!(node.calls.admit(&spec("Echo", false), "").is_err());
    let query = StatsQuery { namespace: "default".into(), window_ms: 60_000, details: true, ..StatsQuery::default() };
    let service = node.calls.stats().gather(query).await.services.remove(0);
    assert_eq!(service.counts.map(|counts| counts.rejections), Some(0));
    assert_eq!((service.callers["shop.Orders"].denials, service.callers["(anonymous)"].denials), (0, 2));
}

#[tokio::test]
async fn a_running_call_ends_when_its_instance_is_excluded() {
    let (net, node, rules) = start().await;
    let mut accepted = net.take(1);
    rules.set(&[2]);
    let exclude_when_connected = async {
        let connection = accepted.recv().await;
        rules.set(&[1]);
        connection
    };

    let (result, _connection) = tokio::join!(call(&node, "Echo", true, "x"), exclude_when_connected);
    let Err(CallError::Failed(failure)) = result else { panic!("the call survived: {result:?}") };
    assert_eq!((failure.error.code(), failure.not_sent), (ErrorCode::PermissionDenied, false));
}

#[tokio::test]
async fn a_call_is_stored_only_if_all_instances_are_allowed() {
    let (_net, node, rules) = start().await;
    let admit = || node.calls.admit(&spec("Echo", false), "").map_err(|error| error.code());
    assert_eq!(admit(), Ok(()));
    rules.set(&[2]);
    assert_eq!(admit(), Err(ErrorCode::PermissionDenied));

    rules.set(&[]);
    node.view.send_replace(Arc::new(view(node.id(), &[], &[])));
    assert_eq!(admit(), Err(ErrorCode::PermissionDenied), "the rules also decide about future instances");
}

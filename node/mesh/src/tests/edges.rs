//! Tests of last resorts, and of agents' reports of bypasses.

use weft_cluster_registry::registry::DRAINING_KEY;
use weft_proto::internal::v1::{InstanceRecord, StatsQuery};
use weft_proto::v1::{Bypass, Policy, SplitTarget, Subset};

use super::*;

#[tokio::test]
async fn a_last_resort_gets_only_the_calls_that_no_other_instance_may_take() {
    let (net, node) = world(&[]).await;
    let _servers = [1, 2, 3].map(|port| serve(&net, port));
    let draining: std::collections::BTreeMap<_, _> = [(DRAINING_KEY.to_owned(), String::new())].into();
    let records = [
        InstanceRecord { healthy: false, is_busy: true, ..record(1, node.id(), 1) },
        InstanceRecord { metadata: draining.clone(), ..record(2, node.id(), 2) },
        record(3, node.id(), 3),
    ];
    let responders = async |dialled: Option<u16>| {
        let dialled_instance = dialled.map(|port| address(port).to_string().into());
        let call = CallSpec { caller: Caller { dialled_instance, ..Caller::anonymous() }, ..spec("Echo", false) };
        let mut ports = std::collections::BTreeSet::new();
        for _ in 0..6 {
            let response = node.calls.exchange(&call, &Word("Echo".into()), "x".into()).await.expect("a response");
            ports.insert(char::from(response.data[0]));
        }
        String::from_iter(ports)
    };

    node.view.send_replace(Arc::new(view(node.id(), &records[..2], &[])));
    assert_eq!(responders(None).await, "12");
    node.view.send_replace(Arc::new(view(node.id(), &records, &[])));
    assert_eq!([responders(None).await, responders(Some(1)).await, responders(Some(2)).await], ["3", "1", "2"]);
    let split = vec![SplitTarget { subset: Some(Subset { metadata: draining }), percent: 100 }];
    node.configure(|service| service.policies = vec![Policy { split, ..Policy::default() }]);
    assert_eq!(responders(None).await, "2", "a last resort does not lift a split");
}

#[tokio::test]
async fn an_agent_cannot_choose_its_workload_or_report_invalid_bypasses() {
    let (_net, node) = world(&[]).await;
    let bypass = |peer: &str, port, service: &str| Bypass {
        namespace: "forged".into(),
        workload: "forged".into(),
        peer_name: "forged".into(),
        inbound: true,
        peer: peer.into(),
        port,
        service: service.into(),
        ..Bypass::default()
    };
    let report = vec![
        bypass("10.0.0.1", 80, "echo"),
        bypass("(other)", 0, "none"),
        bypass("host", 80, ""),
        bypass("::1", 1 << 16, ""),
    ];
    let stats = node.calls.stats();
    stats.record_bypasses(&Caller::anonymous(), "*", report.clone());
    stats.record_bypasses(&Caller::anonymous(), "", report);

    let listed =
        stats.gather(StatsQuery { namespace: "*".into(), details: true, ..StatsQuery::default() }).await.bypasses;
    let row = |it: &Bypass| format!("{} {} {} {}{}", it.namespace, it.workload, it.peer, it.service, it.peer_name);
    assert_eq!(
        Vec::from_iter(listed.iter().map(row)),
        ["default (anonymous) (other) ", "default (anonymous) 10.0.0.1 echo"]
    );
}

//! Header routes, mirroring and fault injection for Thrift calls, in virtual time.

use tokio::time::{Instant, sleep};
use weft_cluster_registry::policy::parse_subset;
use weft_proto::v1::{FaultInjection, HeaderRoute, Mirror, Policy, SplitTarget};

use super::*;

type Calls = Arc<Mutex<Vec<String>>>;

/// Starts a node with the instances `v=1` and `v=2` and a policy, and returns the calls that each instance receives.
async fn two_versions(policy: Policy) -> (MeshTestNode<ThriftPool>, [Calls; 2]) {
    let (net, node) = home(&[]).await;
    let instance = |version: u16| InstanceRecord {
        metadata: [("v".to_owned(), version.to_string())].into(),
        ..record(version.into(), node.id(), 80 + version)
    };
    instances(&node, &[instance(1), instance(2)]);
    node.configure(|service| service.policies = vec![policy]);
    (node, [81, 82].map(|port| serve(&net, port, Transport::Framed)))
}

fn counts(calls: &[Calls; 2]) -> [usize; 2] {
    calls.each_ref().map(|calls| std::mem::take(&mut *calls.lock()).len())
}

#[tokio::test(start_paused = true)]
async fn a_theader_header_overrides_the_split() {
    let (node, calls) = two_versions(Policy {
        split: vec![SplitTarget { subset: parse_subset("v=1").ok(), percent: 100 }],
        // Links use this name for the message type, which must not match.
        header_routes: vec![HeaderRoute {
            header: "type".into(),
            value: String::new(),
            subset: parse_subset("v=2").ok(),
        }],
        ..Policy::default()
    })
    .await;
    let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Header);
    for (name, expected) in [("other", [1, 0]), ("Type", [0, 1])] {
        let envelope = Envelope::Header(Header { info: vec![(name.into(), "yes".into())], ..Header::default() });
        client.send(&envelope.wrap(call(Protocol::Binary, "echo", 1, TEA))).await;
        assert_eq!(client.outcome().await, Ok(()));
        assert_eq!(counts(&calls), expected, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_small_idempotent_calls_are_mirrored() {
    let mirror = Some(Mirror { subset: parse_subset("v=2").ok(), percent: 100 });
    let (node, calls) = two_versions(Policy { mirror, ..Policy::default() }).await;
    let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Framed);
    for (idempotent, bytes, expected) in [("other", 3, [1, 0]), ("echo", 3, [1, 1]), ("echo", 70_000, [1, 0])] {
        node.configure(|service| service.idempotent_methods = vec![format!("thrift:Echo/{idempotent}")]);
        assert_eq!(client.invoke("echo", &string(bytes)).await, Ok(()));
        sleep(Duration::from_secs(1)).await;
        assert_eq!(counts(&calls), expected, "{idempotent} {bytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_injected_fault_reaches_no_instance_and_expires() {
    let fault = |expires_ms| Some(FaultInjection { delay_ms: 300, delay_percent: 100, abort_percent: 100, expires_ms });
    let (node, calls) = two_versions(Policy { fault: fault(i64::MAX), ..Policy::default() }).await;
    let mut client = Client::connect(&frontend(&node, ThriftConfig::default()), Transport::Framed);
    let began = Instant::now();
    assert!(client.invoke("echo", TEA).await.is_err_and(|message| message.contains("fault injection")));
    assert!(began.elapsed() >= Duration::from_millis(300));
    assert_eq!(counts(&calls), [0, 0]);

    node.configure(|service| service.policies[0].fault = fault(1));
    assert_eq!(client.invoke("echo", TEA).await, Ok(()));
}

//! Servers that keep state on a connection.

use futures::future::join_all;
use tokio::time::sleep;

use super::*;

/// The distinct methods that were called on each connection.
type MethodsByConnection = Arc<Mutex<Vec<Vec<String>>>>;

fn serve_recording(net: &MemoryNet) -> MethodsByConnection {
    let mut accepted = net.take(80);
    let connections = MethodsByConnection::default();
    let recorded = connections.clone();
    tokio::spawn(async move {
        while let Some(mut io) = accepted.recv().await {
            let recorded = recorded.clone();
            let index = recorded.lock().len();
            recorded.lock().push(Vec::new());
            tokio::spawn(async move {
                let mut messages = MessageDecoder::new(Transport::Framed, ANY_SIZE);
                let mut buffer = BytesMut::new();
                while let Some(message) = next(&mut io, &mut messages, &mut buffer).await {
                    let (head, body) = MessageHeader::split(&message.payload).expect("a call");
                    recorded.lock()[index].push(head.name.to_owned());
                    recorded.lock()[index].dedup();
                    sleep(Duration::from_millis(1)).await;
                    let reply = MessageHeader { kind: MessageType::Reply, ..head }.join(&body);
                    io.write_all(&message.envelope.wrap(reply)).await.expect("the node reads");
                }
            });
        }
    });
    connections
}

/// Two clients take turns to call the methods that are named after them.
async fn alternate(node: &MeshTestNode<ThriftPool>) {
    let frontend = frontend(node, ThriftConfig::default());
    let mut clients = ["alice", "guest"].map(|name| (name, Client::connect(&frontend, Transport::Framed)));
    for _ in 0..2 {
        for (name, client) in &mut clients {
            assert_eq!(client.invoke(name, TEA).await, Ok(()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_client_reuses_only_its_own_connection() {
    let (net, node) = home(&[80]).await;
    let connections = serve_recording(&net);
    alternate(&node).await;
    assert_eq!(*connections.lock(), [["alice"], ["guest"]]);
}

#[tokio::test]
async fn forwarded_clients_share_no_connection() {
    let (net, near, far) = pair::<ThriftPool>(2).await;
    instances(&near, &[record(1, far.id(), 80)]);
    let connections = serve_recording(&net);
    alternate(&near).await;
    assert!(connections.lock().iter().all(|methods| methods.len() == 1), "{connections:?}");
}

#[tokio::test(start_paused = true)]
async fn clients_of_a_stateless_instance_share_connections() {
    let (net, node) = home(&[80]).await;
    let metadata = [("thrift-connections".into(), "shared".into())].into();
    instances(&node, &[InstanceRecord { metadata, ..record(1, node.id(), 80) }]);
    let connections = serve_recording(&net);
    alternate(&node).await;
    assert_eq!(*connections.lock(), [["alice", "guest", "alice", "guest"]]);
}

#[tokio::test(start_paused = true)]
async fn more_clients_than_connections_stay_within_the_limit() {
    let (net, node) = home_with(&[80], CallsConfig { thrift_connections_max: 8, ..CallsConfig::default() }).await;
    let connections = serve_recording(&net);
    let frontend = frontend(&node, ThriftConfig::default());
    let run = async |number: usize| {
        let mut client = Client::connect(&frontend, Transport::Framed);
        for _ in 0..20 {
            assert_eq!(client.invoke(&format!("client{number}"), TEA).await, Ok(()));
            assert!(node.calls.metrics().connections_open.get() <= 8);
        }
    };
    join_all((0..30).map(run)).await;
    assert!(connections.lock().iter().all(|methods| methods.len() == 1));
}

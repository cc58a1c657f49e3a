//! Commands that run right after a node was started.

use std::time::Duration;

use weft_cli_base::args::TargetFlags;
use weft_cli_base::server::Target;

#[tokio::test]
async fn a_command_waits_for_a_node_that_is_still_starting() {
    // A socket that is bound but not listening refuses connections and keeps the port reserved.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(weft_cli_base::args::loopback(0)).expect("a free port");
    let address = socket.local_addr().expect("it is bound");
    let target = Target::new(TargetFlags { server: vec![address.to_string()], ..TargetFlags::default() });

    let starting_node = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        socket.listen(1).expect("it listens").accept().await.expect("a connection")
    };
    tokio::select! {
        biased;
        _ = starting_node => {}
        connected = target.connect() => {
            if let Err(failure) = connected {
                panic!("gave up before the node listened: {}", failure.message);
            }
        }
    }
}

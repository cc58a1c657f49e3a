//! Behaviour that scripts written for earlier releases depend on.

use std::time::Duration;

use weft_cli_base::args::{Command, TargetFlags};
use weft_cli_base::server::Target;

use super::parse;

#[test]
fn patience_is_an_alias_of_timeout() {
    for (flags, seconds) in [("--patience 7s", 7), ("--patience 8", 8), ("--timeout 9s", 9), ("", 120)] {
        let cli = parse(&format!("weft publish orders --data x {flags}")).expect("it parses");
        let Command::Publish(publish) = cli.command else { panic!("not a publish") };
        assert_eq!(publish.retry_timeout(), Duration::from_secs(seconds), "{flags}");
    }
}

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

//! Chooses the ports of the Kafka listeners of `weft dev`.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use weft_cli_base::args::{DEV_PORT_DEFAULT, Dev, loopback};
use weft_cli_base::failure::Failure;

use super::PORT_STEP;

/// The port that Kafka clients and tutorials expect.
const KAFKA_PORT: u16 = 9092;
/// The distance from a node's client port to its Kafka port, if the port is not `KAFKA_PORT` or one after it.
const PORT_OFFSET: u16 = 4;
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns each node's Kafka port. Only `--kafka-port` can fail: by default, a port in use is replaced with a free one.
///
/// `dev.port` must leave enough ports above it for all nodes.
pub(super) fn ports(dev: &Dev) -> Result<Vec<u16>, Failure> {
    let consecutive = |first: u16| (first..first + dev.nodes).collect::<Vec<u16>>();
    if let Some(first) = dev.kafka_port {
        let ports = consecutive(first);
        return match ports.iter().find(|port| !is_free(**port)) {
            Some(port) => Err(Failure::failed(format!(
                "{} is in use; choose other Kafka ports with --kafka-port (currently {first})",
                loopback(*port)
            ))),
            None => Ok(ports),
        };
    }
    // Clusters on other ports, such as those of tests, leave Kafka's port to the default cluster or to Kafka.
    if dev.port == DEV_PORT_DEFAULT && consecutive(KAFKA_PORT).into_iter().all(is_free) {
        return Ok(consecutive(KAFKA_PORT));
    }

    // The sockets stay open until all ports are chosen, so that the system does not assign one port twice.
    let bind = |index: u16| {
        let preferred = dev.port + PORT_STEP * index + PORT_OFFSET;
        TcpListener::bind(loopback(preferred)).or_else(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
    };
    let sockets = (0..dev.nodes).map(bind).collect::<Result<Vec<_>, _>>()?;
    sockets.iter().map(|socket| Ok(socket.local_addr()?.port())).collect()
}

/// On macOS, binding to loopback succeeds beside a server on the wildcard address, and takes that server's clients.
fn is_free(port: u16) -> bool {
    let address = loopback(port);
    let can_bind = TcpListener::bind(address).is_ok();
    can_bind && TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_err()
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use weft_cli_base::args::{Cli, Command};

    use super::*;

    fn ports_of(flag: &str, port: u16) -> Result<Vec<u16>, Failure> {
        let cli = Cli::parse_from(["weft", "dev", "--nodes", "1", flag, &port.to_string()]);
        let Command::Dev(dev) = cli.command else { panic!("the command is `dev`") };
        ports(&dev)
    }

    #[test]
    fn a_port_in_use_is_replaced_unless_it_was_requested() {
        let other_server = TcpListener::bind(loopback(0)).expect("a free port");
        let taken = other_server.local_addr().expect("an address").port();

        let chosen = ports_of("--port", taken - PORT_OFFSET).expect("another port is free");
        assert!(chosen.len() == 1 && chosen[0] != taken, "{chosen:?}");

        let failure = ports_of("--kafka-port", taken).expect_err("the port is in use");
        assert!(format!("{failure:?}").contains("--kafka-port"), "{failure:?}");
    }
}

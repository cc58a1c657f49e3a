//! Ordinary clients and servers of Apache's `thrift` crate, with nothing specific to Weft.

use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use thrift::protocol::{
    TBinaryInputProtocolFactory, TBinaryOutputProtocolFactory, TCompactInputProtocolFactory,
    TCompactOutputProtocolFactory, TInputProtocol, TInputProtocolFactory, TMultiplexedOutputProtocol, TOutputProtocol,
    TOutputProtocolFactory,
};
use thrift::server::TServer;
use thrift::transport::{
    TBufferedReadTransportFactory, TBufferedWriteTransportFactory, TFramedReadTransportFactory,
    TFramedWriteTransportFactory, TIoChannel, TReadTransportFactory, TTcpChannel, TWriteTransportFactory,
};
use thrift::{ApplicationErrorKind, Error};
use weft_e2e::cluster::free_ports;

use super::hello::{self, Fields, Hello, Value};

/// The combinations of protocol and transport that the crate supports.
pub(super) const FORMATS: [&str; 4] = ["binary,framed", "binary,unframed", "compact,framed", "compact,unframed"];
/// The number of connections that a server serves at a time. A node keeps several open.
const WORKERS: usize = 32;
/// The longest wait for a response, or for a server to listen.
const TIMEOUT: Duration = Duration::from_secs(120);

type Factories = (
    Box<dyn TReadTransportFactory + Send>,
    Box<dyn TInputProtocolFactory + Send>,
    Box<dyn TWriteTransportFactory + Send>,
    Box<dyn TOutputProtocolFactory + Send>,
);

fn factories(format: &str) -> Factories {
    let (read, write): (Box<dyn TReadTransportFactory + Send>, Box<dyn TWriteTransportFactory + Send>) =
        match format.ends_with(",framed") {
            true => (Box::new(TFramedReadTransportFactory::new()), Box::new(TFramedWriteTransportFactory::new())),
            false => (Box::new(TBufferedReadTransportFactory::new()), Box::new(TBufferedWriteTransportFactory::new())),
        };
    match format.starts_with("binary") {
        true => {
            (read, Box::new(TBinaryInputProtocolFactory::new()), write, Box::new(TBinaryOutputProtocolFactory::new()))
        }
        false => {
            (read, Box::new(TCompactInputProtocolFactory::new()), write, Box::new(TCompactOutputProtocolFactory::new()))
        }
    }
}

/// Starts a server that runs until this process exits, and returns its address. With `is_faulty`, it returns only empty
/// strings.
pub(super) fn serve(format: &'static str, is_faulty: bool) -> Result<String> {
    let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let listen = address.clone();
    thread::spawn(move || {
        let (read, input, write, output) = factories(format);
        TServer::new(read, input, write, output, Hello { is_faulty }, WORKERS).listen(listen)
    });
    let began = Instant::now();
    while TcpStream::connect(&address).is_err() {
        ensure!(began.elapsed() < TIMEOUT, "the Rust server is not listening on {address}");
        thread::sleep(Duration::from_millis(10));
    }
    Ok(address)
}

/// A connection to a node, for one service.
struct Client {
    input: Box<dyn TInputProtocol + Send>,
    output: TMultiplexedOutputProtocol<Box<dyn TOutputProtocol + Send>>,
}

impl Client {
    fn connect(node: &str, service: &str, format: &str) -> Result<Client> {
        let mut channel = TTcpChannel::new();
        channel.open(node)?;
        channel.set_timeouts(Some(TIMEOUT), Some(TIMEOUT))?;
        let (reading, writing) = channel.split()?;
        let (read, input, write, output) = factories(format);
        let output = output.create(write.create(Box::new(writing)));
        let input = input.create(read.create(Box::new(reading)));
        Ok(Client { input, output: TMultiplexedOutputProtocol::new(service, output) })
    }

    fn say(&mut self, data: &str) -> thrift::Result<Fields> {
        hello::say(&mut self.input, &mut self.output, data)
    }
}

/// Checks echoes, a declared exception, oneway calls and an unknown service.
///
/// # Errors
/// The first response that was not as expected.
pub(super) fn conform(node: &str, service: &str, format: &str, large: &str) -> Result<()> {
    let mut client = Client::connect(node, service, format)?;
    for data in ["", "tea", "Grüße", large] {
        let response = client.say(data)?;
        ensure!(response == [(0, Value::Text(data.to_owned()))].into(), "the echo of {} bytes differs", data.len());
    }
    let refused = client.say("refuse")?;
    ensure!(refused == [(1, hello::refusal())].into(), "the declared exception arrived as {refused:?}");
    hello::note(&mut client.output)?;
    hello::note(&mut client.output)?;
    ensure!(client.say("after")?.contains_key(&0), "a call after oneway calls has no result");
    match Client::connect(node, "Nobody", format)?.say("tea") {
        Err(Error::Application(error)) => {
            let is_expected =
                error.kind == ApplicationErrorKind::UnknownMethod && error.message.starts_with("UNKNOWN_SERVICE");
            ensure!(is_expected, "a call to an unknown service gave {error:?}");
        }
        other => bail!("a call to an unknown service gave {other:?}"),
    }
    Ok(())
}

//! The loads: what a client does for some seconds on one way.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::future::try_join_all;
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::grpc::{self, Carries, Echoing};
use super::thrift::{self, Wire};
use crate::figure::micros;
use crate::http1::Posts;
use crate::race::{Asks, gather, race};

/// A load.
#[derive(Clone, Copy)]
pub(super) enum Load {
    /// Unary calls without a pause: connections, calls in flight over all of them, bytes.
    Unary { connections: usize, in_flight: usize, bytes: usize },
    /// Unary calls of 100 bytes at a fixed rate, measured from when they were due.
    Rate(u32),
    /// Streams on four connections, one message of 100 bytes going to and fro on each.
    Chat { streams: usize },
    /// Calls of Thrift, the next one on each connection after the answer to the one before.
    Thrift { wire: Wire, connections: usize, bytes: usize },
    /// The same with requests of HTTP/1.1.
    Http { connections: usize, bytes: usize },
}

/// Runs a load; microseconds of each call or message.
pub(super) async fn run(load: Load, address: &str, time: Duration) -> Result<Histogram<u64>> {
    match load {
        Load::Unary { connections, in_flight, bytes } => {
            race(callers(address, connections, in_flight, bytes).await?, time).await
        }
        Load::Rate(per_second) => rate(address, per_second, time).await,
        Load::Chat { streams } => chat(address, streams, time).await,
        Load::Thrift { wire, connections, bytes } => {
            let connect = (0..connections).map(|_| thrift::connect(address, wire, bytes));
            race(try_join_all(connect).await?, time).await
        }
        Load::Http { connections, bytes } => {
            let connect = (0..connections).map(|_| Posts::to_echo(address, bytes));
            race(try_join_all(connect).await?, time).await
        }
    }
}

async fn connections(address: &str, count: usize) -> Result<Vec<Echoing>> {
    let mut all = Vec::new();
    for _ in 0..count {
        all.push(grpc::connect(address).await?);
    }
    Ok(all)
}

/// Clients that call an echo of gRPC with so many bytes, each one call at a time: `in_flight` of them over so many connections.
pub(crate) async fn callers(address: &str, count: usize, in_flight: usize, bytes: usize) -> Result<Vec<Caller>> {
    Ok(callers_over(&try_join_all((0..count).map(|_| grpc::channel(address))).await?, in_flight, bytes))
}

/// The same over connections that are there.
pub(crate) fn callers_over<C: Carries>(channels: &[C], in_flight: usize, bytes: usize) -> Vec<Caller<C>> {
    let data = Bytes::from(vec![b'x'; bytes]);
    let caller = |channel: &C| Caller { echo: Echoing::over(channel.clone()), data: data.clone() };
    channels.iter().cycle().take(in_flight).map(caller).collect()
}

/// One of them.
pub(crate) struct Caller<C = Channel> {
    echo: Echoing<C>,
    data: Bytes,
}

impl<C: Carries> Asks for Caller<C> {
    async fn ask(&mut self, _: usize) -> Result<()> {
        self.echo.unary(self.data.clone()).await
    }
}

async fn rate(address: &str, per_second: u32, time: Duration) -> Result<Histogram<u64>> {
    let connections = connections(address, 4).await?;
    let data = Bytes::from(vec![b'x'; 100]);
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for number in 0..(f64::from(per_second) * time.as_secs_f64()) as u32 {
        let due = started + Duration::from_secs(1) * number / per_second;
        tokio::time::sleep_until(due.into()).await;
        let mut echo = connections[number as usize % 4].clone();
        let data = data.clone();
        tasks.spawn(async move {
            let mut measured = micros()?;
            echo.unary(data).await?;
            measured.saturating_record(due.elapsed().as_micros() as u64);
            Ok(measured)
        });
    }
    gather(tasks).await
}

async fn chat(address: &str, streams: usize, time: Duration) -> Result<Histogram<u64>> {
    let connections = connections(address, 4).await?;
    let data = Bytes::from(vec![b'x'; 100]);
    let mut tasks = JoinSet::new();
    for place in 0..streams {
        let mut echo = connections[place % 4].clone();
        let data = data.clone();
        tasks.spawn(async move {
            let (send, mut answers) = echo.chat().await?;
            let mut measured = micros()?;
            let end = Instant::now() + time;
            while Instant::now() < end {
                let sent = Instant::now();
                send.send(data.clone()).await?;
                answers.message().await?.context("the echo of a message")?;
                measured.saturating_record(sent.elapsed().as_micros() as u64);
            }
            Ok(measured)
        });
    }
    gather(tasks).await
}

//! The workloads that a client runs against one route.

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::future::try_join_all;
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use tonic::transport::Channel;
use weft_load::LoadPlan;

use super::grpc::{self, EchoClient, GrpcChannel};
use super::thrift::{self, Wire};
use crate::closed_loop::{LoadClient, gather, run_closed_loop, run_load};
use crate::figure::micros;
use crate::http1::PostClient;

/// The number of calls at a fixed rate that can be in flight.
const RATE_IN_FLIGHT_MAX: usize = 1_024;

#[derive(Clone, Copy)]
pub(super) enum Load {
    /// Back-to-back unary calls. `in_flight` is the total over all connections.
    Unary { connections: usize, in_flight: usize, bytes: usize },
    /// Unary calls of 100 bytes at this rate per second. Latency counts from when each call was due.
    Rate(u32),
    /// Streams over four connections, each with one 100-byte message in flight.
    Chat { streams: usize },
    /// Thrift calls, with one in flight per connection.
    Thrift { wire: Wire, connections: usize, bytes: usize },
    /// HTTP/1.1 requests, with one in flight per connection.
    Http { connections: usize, bytes: usize },
}

/// Runs a load and returns the latency of each call or message, in microseconds.
pub(super) async fn run(load: Load, address: &str, time: Duration) -> Result<Histogram<u64>> {
    match load {
        Load::Unary { connections, in_flight, bytes } => {
            run_closed_loop(callers(address, connections, in_flight, bytes).await?, time).await
        }
        Load::Rate(per_second) => {
            let plan = LoadPlan { warm_up: Duration::ZERO, duration: time, rate: NonZeroU32::new(per_second) };
            run_load(callers(address, 4, RATE_IN_FLIGHT_MAX, 100).await?, plan).await
        }
        Load::Chat { streams } => chat(address, streams, time).await,
        Load::Thrift { wire, connections, bytes } => {
            let connect = (0..connections).map(|_| thrift::connect(address, wire, bytes));
            run_closed_loop(try_join_all(connect).await?, time).await
        }
        Load::Http { connections, bytes } => {
            let connect = (0..connections).map(|_| PostClient::to_echo(address, bytes));
            run_closed_loop(try_join_all(connect).await?, time).await
        }
    }
}

async fn connections(address: &str, count: usize) -> Result<Vec<EchoClient>> {
    let mut all = Vec::new();
    for _ in 0..count {
        all.push(grpc::connect(address).await?);
    }
    Ok(all)
}

/// Returns `in_flight` gRPC echo clients that share `count` connections. Each makes one call of `bytes` at a time.
pub(crate) async fn callers(address: &str, count: usize, in_flight: usize, bytes: usize) -> Result<Vec<Caller>> {
    Ok(callers_over(&try_join_all((0..count).map(|_| grpc::channel(address))).await?, in_flight, bytes))
}

/// Like [`callers`], but uses existing channels.
pub(crate) fn callers_over<C: GrpcChannel>(channels: &[C], in_flight: usize, bytes: usize) -> Vec<Caller<C>> {
    let data = Bytes::from(vec![b'x'; bytes]);
    let caller = |channel: &C| Caller { echo: EchoClient::over(channel.clone()), data: data.clone() };
    channels.iter().cycle().take(in_flight).map(caller).collect()
}

/// A gRPC echo client that makes one call at a time.
pub(crate) struct Caller<C = Channel> {
    echo: EchoClient<C>,
    data: Bytes,
}

impl<C: GrpcChannel> LoadClient for Caller<C> {
    async fn send_request(&mut self, _: usize) -> Result<()> {
        self.echo.unary(self.data.clone()).await
    }
}

async fn chat(address: &str, streams: usize, time: Duration) -> Result<Histogram<u64>> {
    let connections = connections(address, 4).await?;
    let data = Bytes::from(vec![b'x'; 100]);
    let mut tasks = JoinSet::new();
    for index in 0..streams {
        let mut echo = connections[index % 4].clone();
        let data = data.clone();
        tasks.spawn(async move {
            let (send, mut responses) = echo.chat().await?;
            let mut measured = micros();
            let end = Instant::now() + time;
            while Instant::now() < end {
                let sent = Instant::now();
                send.send(data.clone()).await?;
                responses.message().await?.context("the echo of a message")?;
                measured.saturating_record(sent.elapsed().as_micros() as u64);
            }
            Ok(measured)
        });
    }
    gather(tasks).await
}

//! A gRPC service of three instances, one per node, whose failures a scenario controls.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;

use bytes::Bytes;
use futures::StreamExt;
use h2::server::SendResponse;
use http::{HeaderMap, Response};
use tokio::task::spawn_local;
use tokio::time::sleep;
use turmoil::net::TcpListener;
use weft_proto::v1::{Balance, ConfigureServiceRequest, Policy, RegisterInstanceRequest};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::plan::Plan;
use weft_sim::workload::calls::{Call, Caller, Outcome, SERVICE};

use crate::host::seeded;
use crate::instances::{TestResult, connect};
use crate::scenarios::ms;

pub(super) const FAILURE_MESSAGE: &str = "database-is-down";
const FIRST_PORT: u16 = 9000;
/// The time that a successful call takes. Failures are faster.
const WORK_MS: u64 = 20;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Behaviour {
    #[default]
    Succeed,
    FailInHeaders,
    /// Sends its headers, and the status a little later.
    FailInTrailers,
    FailEveryOther,
    Hang,
}

#[derive(Default)]
struct Instance {
    behaviour: Cell<Behaviour>,
    received: Cell<usize>,
    failed_last: Cell<bool>,
    hanging: Cell<usize>,
}

/// The instances, and a client of the first node.
pub(super) struct TestService {
    node: String,
    instances: [Rc<Instance>; 3],
    caller: Caller,
}

/// Runs a scenario against a cluster without faults.
pub(super) fn simulate<F: Future<Output = TestResult<()>> + 'static>(seed: u64, scenario: fn(Vec<String>) -> F) {
    seeded(seed, move || {
        let mut cluster = Cluster::new(&Plan::calm(seed), History::default()).expect("a cluster");
        let nodes = cluster.client_addresses();
        cluster.sim.client(CLIENTS, scenario(nodes));
        while !cluster.tick(false).expect("the scenario passes") {}
    });
}

impl TestService {
    /// Registers the instances, and waits until each of them has served a call.
    pub(super) async fn start(nodes: &[String]) -> TestResult<TestService> {
        let instances: [Rc<Instance>; 3] = Default::default();
        for ((instance, node), port) in instances.iter().zip(nodes).zip(FIRST_PORT..) {
            spawn_local(listen(TcpListener::bind(("0.0.0.0", port)).await?, instance.clone()));
            let address = format!("{}:{port}", turmoil::lookup(CLIENTS));
            let request = RegisterInstanceRequest { service: SERVICE.into(), address, ..Default::default() };
            let register = async || TestResult::Ok(connect(node).await?.register_instance(request.clone()).await?);
            while register().await.is_err() {
                sleep(ms(100)).await;
            }
        }
        let service = TestService { node: nodes[0].clone(), instances, caller: Caller::connect(&nodes[0]).await? };
        while service.take_received().contains(&0) {
            sleep(ms(100)).await;
            service.calls(Call::default(), 12, 12).await;
        }
        Ok(service)
    }

    pub(super) async fn configure(&self, balance: Balance, policies: Vec<Policy>) -> TestResult<()> {
        let request = ConfigureServiceRequest {
            service: SERVICE.into(),
            balance: balance.into(),
            policies,
            set_policies: true,
            // A retry policy requires an idempotent method. Calls of `Echo` are marked one by one.
            idempotent_methods: vec![format!("{SERVICE}/Other")],
            set_idempotent_methods: true,
            ..ConfigureServiceRequest::default()
        };
        connect(&self.node).await?.configure_service(request).await?;
        // The node's view follows the commit by a heartbeat at most.
        sleep(ms(300)).await;
        Ok(())
    }

    pub(super) fn set(&self, index: usize, behaviour: Behaviour) {
        self.instances[index].behaviour.set(behaviour);
    }

    /// Returns the number of calls that each instance has received since this was last called.
    pub(super) fn take_received(&self) -> [usize; 3] {
        self.instances.each_ref().map(|instance| instance.received.take())
    }

    /// Returns the number of hanging calls that have not been cancelled.
    pub(super) fn hanging(&self) -> usize {
        self.instances.iter().map(|instance| instance.hanging.get()).sum()
    }

    /// Makes calls, and returns the errors of those that fail.
    pub(super) async fn calls(&self, call: Call, count: usize, concurrency: usize) -> Vec<String> {
        let calls = futures::stream::iter(0..count).map(|_| self.caller.call(call));
        let outcomes: Vec<Outcome> = calls.buffer_unordered(concurrency).collect().await;
        let error = |outcome| match outcome {
            Outcome::Answered(_) => None,
            Outcome::NotRun(error) | Outcome::Unknown(error) => Some(error),
        };
        outcomes.into_iter().filter_map(error).collect()
    }
}

async fn listen(listener: TcpListener, instance: Rc<Instance>) {
    while let Ok((stream, _)) = listener.accept().await {
        let instance = instance.clone();
        spawn_local(async move {
            let Ok(mut connection) = h2::server::handshake(stream).await else { return };
            while let Some(Ok((request, respond))) = connection.accept().await {
                spawn_local(serve(instance.clone(), request, respond));
            }
        });
    }
}

async fn serve(
    instance: Rc<Instance>,
    request: http::Request<h2::RecvStream>,
    mut respond: SendResponse<Bytes>,
) -> TestResult<()> {
    let Some(work_ms) = request.headers().get("work-ms") else { return Ok(()) };
    let work_ms: u64 = work_ms.to_str()?.parse()?;
    let mut body = request.into_body();
    while let Some(data) = body.data().await {
        body.flow_control().release_capacity(data?.len())?;
    }
    instance.received.update(|count| count + 1);
    let behaviour = match instance.behaviour.get() {
        Behaviour::FailEveryOther if instance.failed_last.replace(!instance.failed_last.get()) => Behaviour::Succeed,
        behaviour => behaviour,
    };

    let mut head = Response::builder().header("content-type", "application/grpc").body(())?;
    let mut status = HeaderMap::new();
    status.insert("grpc-status", if behaviour == Behaviour::Succeed { 0 } else { 14 }.into());
    status.insert("grpc-message", FAILURE_MESSAGE.parse()?);
    match behaviour {
        Behaviour::Succeed => {
            sleep(ms(WORK_MS + work_ms)).await;
            let mut stream = respond.send_response(head, false)?;
            stream.send_data(Bytes::from_static(&[0; 5]), false)?;
            stream.send_trailers(status)?;
        }
        Behaviour::FailInHeaders => {
            head.headers_mut().extend(status);
            respond.send_response(head, true)?;
        }
        Behaviour::FailInTrailers | Behaviour::FailEveryOther => {
            let mut stream = respond.send_response(head, false)?;
            sleep(ms(WORK_MS / 2)).await;
            stream.send_trailers(status)?;
        }
        Behaviour::Hang => {
            instance.hanging.update(|count| count + 1);
            let _ = poll_fn(|context| respond.poll_reset(context)).await;
            instance.hanging.update(|count| count - 1);
        }
    }
    Ok(())
}

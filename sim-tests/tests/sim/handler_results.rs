//! A handler's state while its service has no instance, its results, and outcomes that it reports later.

use std::future::ready;

use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use tokio::time::sleep;
use weft_sdk::handlers::{Binding, HandleResponse, PushedEvent, Verdict, accepted, handled, service};
use weft_sdk::{Client, ErrorCode, GroupSettings, HandledAs, event};
use weft_sim::cluster::CLIENTS;
use weft_sim::plan::Plan;
use weft_sim::workload::queries::{connect, eventually};
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, run_scenario};

const TOPIC: &str = "shipments";
const GROUP: &str = "stock";
const SERVICE: &str = "shop.Stock";
const PORT: u16 = 9100;

async fn bind(shared: &WorkloadContext) -> turmoil::Result<Client> {
    let client = connect(shared).await;
    shared.phase.send_replace(Phase::Storm);
    client.topics().create(TOPIC, 1).await?;
    client.handlers().bind(TOPIC, GROUP, &format!("{SERVICE}/HandleBatch"), Binding::default()).await?;
    Ok(client)
}

/// Starts and registers the service's instance.
async fn serve(
    client: &Client,
    handle: impl Fn(PushedEvent) -> HandleResponse + Send + Sync + 'static,
) -> turmoil::Result {
    let listener = turmoil::net::TcpListener::bind(("0.0.0.0", PORT)).await?;
    let handler = service(move |pushed| ready(handle(pushed)));
    tokio::spawn(async move {
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(handler.clone())));
        }
    });
    let address = format!("{}:{PORT}", turmoil::lookup(CLIENTS));
    client.services().instance(SERVICE, &address).ttl(ms(0)).register_once().await?;
    Ok(())
}

async fn wait_for_lag(client: &Client, lag: u64) {
    let has_lag =
        async || (client.groups().describe(TOPIC, GROUP).await.ok()?.cursors.first()?.lag == lag).then_some(());
    eventually(&format!("the group's lag is {lag}"), has_lag).await;
}

/// Returns the handler's problem, once it has this state.
async fn wait_for_state(client: &Client, state: &str) -> String {
    let has_state = async || {
        let handler = client.handlers().list(Some(TOPIC)).await.ok()?.pop()?;
        handler.state().as_str_name().ends_with(state).then_some(handler.problem)
    };
    eventually(&format!("the handler is {state}"), has_state).await
}

#[test]
fn events_wait_for_an_instance_without_using_attempts() {
    run_scenario(Plan::calm(612), |shared| async move {
        let client = bind(&shared).await?;
        let settings = GroupSettings { max_deliveries: Some(1), ..GroupSettings::default() };
        client.groups().configure(TOPIC, GROUP, settings).await?;
        client.send(TOPIC, event("k", "early")).await?.await?;
        sleep(ms(5_000)).await;
        assert!(wait_for_state(&client, "WAITING").await.contains(SERVICE));
        wait_for_lag(&client, 1).await;

        serve(&client, |_| handled()).await?;
        wait_for_lag(&client, 0).await;
        wait_for_state(&client, "READY").await;
        Ok(())
    });
}

#[test]
fn a_publisher_gets_the_result_or_the_reason_for_its_omission() {
    run_scenario(Plan::calm(613), |shared| async move {
        let client = bind(&shared).await?;
        serve(&client, |pushed| HandleResponse { result: pushed.event, ..handled() }).await?;
        let producer = client.producer(TOPIC).handled(&[GROUP], ms(60_000)).open().await?;

        let omitted = "its result of 4097 bytes is left out: result_bytes_max is 4096";
        for (bytes, result_bytes, reason) in [(4_096, 4_096, ""), (4_097, 0, omitted)] {
            let receipt = producer.send(event("k", vec![b'x'; bytes])).await?.await?;
            let handling = &receipt.handled[0];
            let actual = (handling.outcome(), handling.result.len(), handling.reason.as_str());
            assert_eq!(actual, (HandledAs::Acked, result_bytes, reason));
        }
        Ok(())
    });
}

#[test]
fn an_accepted_event_is_finished_once() {
    run_scenario(Plan::calm(614), |shared| async move {
        let client = bind(&shared).await?;
        let (sender, mut tokens) = tokio::sync::mpsc::unbounded_channel();
        let accept = move |pushed: PushedEvent| {
            sender.send(pushed.token).expect("the test is running");
            accepted()
        };
        serve(&client, accept).await?;
        client.send(TOPIC, event("k", "later")).await?.await?;
        let token = tokens.recv().await.ok_or("the event was not pushed")?;
        sleep(ms(1_000)).await;
        wait_for_lag(&client, 1).await;

        client.handlers().finish(&token, handled()).await?;
        wait_for_lag(&client, 0).await;
        let retry = HandleResponse { verdict: Verdict::Retry.into(), ..HandleResponse::default() };
        let error = client.handlers().finish(&token, retry).await.expect_err("the event is finished");
        assert_eq!(error.code(), ErrorCode::FailedPrecondition);
        Ok(())
    });
}

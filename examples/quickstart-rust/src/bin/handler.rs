//! A push handler: Weft calls it with each order, so it does not have to fetch them.
//!
//! Start a node with `weft dev`, then run `cargo run -p quickstart --bin handler`. Publish orders
//! from another terminal with `cargo run -p quickstart`.

use std::time::Duration;

use anyhow::Result;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use weft_sdk::handlers::{Binding, HandleResponse, PushedEvent, handled, retry, service};
use weft_sdk::{Client, ErrorCode};

#[tokio::main]
async fn main() -> Result<()> {
    let node = std::env::var("WEFT_SERVER").unwrap_or_else(|_| "127.0.0.1:7400".to_owned());
    let client = Client::connect([node]).await?;
    match client.topics().create("quickstart", 8).await {
        Err(error) if error.code() != ErrorCode::TopicExists => return Err(error.into()),
        _ => {}
    }
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let serving = Server::builder().add_service(service(handle)).serve_with_incoming(TcpListenerStream::new(listener));
    let serving = tokio::spawn(serving);

    // The registration is renewed while this program runs, and expires soon after it exits.
    let _registration = client.services().instance("quickstart.Stock", &address).register().await?;
    client.handlers().bind("quickstart", "stock", "quickstart.Stock/HandleBatch", Binding::default()).await?;
    println!("waiting for orders at {address}");
    Ok(serving.await??)
}

async fn handle(pushed: PushedEvent) -> HandleResponse {
    let Some(order) = pushed.event else { return retry(Duration::from_secs(1)) };
    println!("handled {}, attempt {}", String::from_utf8_lossy(&order.data), pushed.attempt);
    handled()
}

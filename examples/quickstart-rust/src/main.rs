//! Publishes ten orders and handles them as a member of a consumer group.
//!
//! Start a node with `weft dev`, then run `cargo run -p quickstart` as often as you like.

use anyhow::Result;
use weft_sdk::{Client, ErrorCode, event};

const ORDERS: usize = 10;

#[tokio::main]
async fn main() -> Result<()> {
    // Connect to any node. The client discovers the others from it.
    let node = std::env::var("WEFT_SERVER").unwrap_or_else(|_| "127.0.0.1:7400".to_owned());
    let client = Client::connect([node]).await?;
    match client.topics().create("quickstart", 8).await {
        Err(error) if error.code() != ErrorCode::TopicExists => return Err(error.into()),
        _ => {}
    }

    let producer = client.producer("quickstart").open().await?;
    for number in 0..ORDERS {
        // Events with the same key stay in order.
        let customer = format!("customer-{}", number % 3);
        let receipt = producer.send(event(customer.clone(), format!("order {number}"))).await?.await?;
        println!(
            "published order {number} of {customer}: partition {}, offset {:?}",
            receipt.partition, receipt.offset
        );
    }
    producer.close().await?;

    // The group remembers what it has acked, so another run receives only new events.
    let mut consumer = client.subscriber("quickstart").group("billing").await?;
    for _ in 0..ORDERS {
        let delivery = consumer.next().await?;
        println!("handled {}", String::from_utf8_lossy(&delivery.event.data));
        delivery.handle.ack();
    }
    consumer.close().await?;
    Ok(())
}

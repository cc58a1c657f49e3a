//! The open Kafka transactions of a topic.

use maud::{Html, html};
use weft_proto::v1::KafkaTransaction;

use super::plain;
use crate::query::Query;
use crate::table::Table;
use crate::{Console, show};

/// Lists the transactions that hold back a topic's readers. Returns `None` if there are none, or if they cannot be listed.
pub(super) async fn section(console: &Console, query: &Query, topic: &str) -> Option<Html> {
    let mut transactions = console.backend().kafka_transactions(query.namespace()).await.ok()?;
    transactions
        .iter_mut()
        .for_each(|transaction| transaction.partitions.retain(|partitions| partitions.topic == topic));
    transactions.retain(|transaction| !transaction.partitions.is_empty());
    if transactions.is_empty() {
        return None;
    }
    let seconds = |ms: u64| plain(show::seconds(ms as f64 / 1e3));
    let partitions = |transaction: &KafkaTransaction| {
        let indexes = transaction.partitions.iter().flat_map(|topic| &topic.partitions);
        plain(indexes.map(u32::to_string).collect::<Vec<_>>().join(", "))
    };
    let table = Table::new("Open Kafka transactions")
        .plain("transactional ID", |it: &KafkaTransaction| plain(weft_common::text::escape(&it.transactional_id, &[])))
        .plain("age", move |it| seconds(it.age_ms))
        .plain("timeout", move |it| seconds(it.timeout_ms.into()))
        .plain("partitions", partitions)
        .render(query, transactions);
    Some(html! {
        h2 { "Open Kafka transactions" }
        p.faint { "Readers wait at the first event of an open transaction. To end one, run " code { "weft transaction abort ID" } "." }
        (table)
    })
}

//! `weft transaction`: the transactions of Kafka producers.

use serde_json::{Value, json};
use weft_cli_base::args::Transaction as Command;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, duration};
use weft_cli_base::server::Target;
use weft_sdk::kafka_transactions::{KafkaTransaction, KafkaTransactionState};

pub async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let transactions = target.connect().await?.kafka_transactions();
    match command {
        Command::List { all: true } => list(&transactions.list_all().await?, output),
        Command::List { all: false } => list(&transactions.list_open().await?, output),
        Command::Abort { transactional_id: id, release: false } => {
            transactions.abort(&id).await?;
            output.print_result(&json!({"aborted": id}), format_args!("aborted the open transaction of {id}"))
        }
        Command::Abort { transactional_id: id, release: true } => {
            transactions.release(&id).await?;
            output
                .print_result(&json!({"released": id}), format_args!("released {id}, and aborted any open transaction"))
        }
    }
}

fn list(transactions: &[KafkaTransaction], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(transactions.iter().map(object)));
    }
    let row = |transaction: &KafkaTransaction| {
        let topics = transaction.partitions.iter().map(|it| format!("{}({})", it.topic, it.partitions.len()));
        vec![
            transaction.transactional_id.clone(),
            state_name(transaction.state()).replace('_', " "),
            if transaction.started_ms == 0 { "-".to_owned() } else { duration(transaction.age_ms / 1_000 * 1_000) },
            duration(transaction.timeout_ms.into()),
            topics.collect::<Vec<_>>().join(","),
            transaction.groups.join(","),
        ]
    };
    let columns = ["transactional ID", "state", "age", "timeout", "topics (partitions)", "groups"];
    output.table(&columns, transactions.iter().map(row).collect())
}

fn object(transaction: &KafkaTransaction) -> Value {
    let partitions = transaction.partitions.iter().map(|it| json!({"topic": it.topic, "partitions": it.partitions}));
    json!({
        "transactional_id": transaction.transactional_id, "namespace": transaction.namespace,
        "state": state_name(transaction.state()), "producer_id": transaction.producer_id.to_string(),
        "producer_epoch": transaction.producer_epoch, "principal": transaction.principal,
        "timeout_ms": transaction.timeout_ms, "started_ms": transaction.started_ms, "age_ms": transaction.age_ms,
        "partitions": Value::from_iter(partitions), "groups": transaction.groups,
    })
}

fn state_name(state: KafkaTransactionState) -> &'static str {
    match state {
        KafkaTransactionState::Unspecified => "unknown",
        KafkaTransactionState::Empty => "empty",
        KafkaTransactionState::Ongoing => "ongoing",
        KafkaTransactionState::PrepareCommit => "prepare_commit",
        KafkaTransactionState::PrepareAbort => "prepare_abort",
        KafkaTransactionState::CompleteCommit => "complete_commit",
        KafkaTransactionState::CompleteAbort => "complete_abort",
    }
}

//! Administration of the transactions of Kafka producers.

use weft_proto::v1::kafka_transactions_client::KafkaTransactionsClient;
use weft_proto::v1::{AbortKafkaTransactionRequest, ListKafkaTransactionsRequest};
pub use weft_proto::v1::{KafkaTransaction, KafkaTransactionState};

use crate::client::{Client, LIST_BYTES_MAX};
use crate::error::Error;
use crate::token::Channel;

/// Manages the Kafka transactions in the client's namespace. Returned by [`Client::kafka_transactions`].
///
/// An open transaction holds back the subscribers of its partitions.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// for transaction in client.kafka_transactions().list_open().await? {
///     println!("{} has been open for {} ms", transaction.transactional_id, transaction.age_ms);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct KafkaTransactions {
    client: Client,
}

impl Client {
    /// Returns the operations on the transactions of Kafka producers.
    pub fn kafka_transactions(&self) -> KafkaTransactions {
        KafkaTransactions { client: self.clone() }
    }
}

impl KafkaTransactions {
    /// Lists the transactions that are not complete, oldest first. The namespace `*` selects all namespaces.
    ///
    /// # Errors
    ///
    /// Fails if any coordinator does not respond.
    pub async fn list_open(&self) -> Result<Vec<KafkaTransaction>, Error> {
        self.list(false).await
    }

    /// Like [`KafkaTransactions::list_open`], followed by the transactional IDs that have no transaction in progress.
    ///
    /// # Errors
    ///
    /// Fails if any coordinator does not respond.
    pub async fn list_all(&self) -> Result<Vec<KafkaTransaction>, Error> {
        self.list(true).await
    }

    /// Aborts the open transaction of a transactional ID. Its producer's commit then fails.
    ///
    /// # Errors
    ///
    /// `NotFound`, `FailedPrecondition` if no transaction is undecided, or `PermissionDenied` without permission to administer all
    /// of its topics.
    pub async fn abort(&self, transactional_id: &str) -> Result<(), Error> {
        self.request_abort(transactional_id, false).await
    }

    /// Lets another principal use a transactional ID, and aborts its open transaction if there is one.
    ///
    /// # Errors
    ///
    /// `NotFound` or `PermissionDenied`.
    pub async fn release(&self, transactional_id: &str) -> Result<(), Error> {
        self.request_abort(transactional_id, true).await
    }

    async fn list(&self, include_idle: bool) -> Result<Vec<KafkaTransaction>, Error> {
        let namespace = self.client.configured_namespace().to_owned();
        let request = ListKafkaTransactionsRequest { all_namespaces: namespace == "*", namespace, include_idle };
        let call = |channel, request: ListKafkaTransactionsRequest| async move {
            stub(channel).list_kafka_transactions(request).await
        };
        Ok(self.client.rpc("list Kafka transactions", request, call).await?.transactions)
    }

    async fn request_abort(&self, transactional_id: &str, release: bool) -> Result<(), Error> {
        let namespace = self.client.configured_namespace().to_owned();
        let request =
            AbortKafkaTransactionRequest { transactional_id: transactional_id.to_owned(), namespace, release };
        let call = |channel, request: AbortKafkaTransactionRequest| async move {
            stub(channel).abort_kafka_transaction(request).await
        };
        // A retry could abort the producer's next transaction.
        self.client.rpc_once("abort a Kafka transaction", request, call).await.map(drop)
    }
}

fn stub(channel: Channel) -> KafkaTransactionsClient<Channel> {
    KafkaTransactionsClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX)
}

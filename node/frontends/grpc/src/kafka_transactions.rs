//! The `weft.v1.KafkaTransactions` service: administration of the transactions of Kafka producers.

use tonic::{Request, Response};
use weft_api::{caller, status};
use weft_cluster_registry::registry::names::ALL_NAMESPACES;
use weft_control::metadata::kafka_transactions::{KafkaTransactionAdmin, TransactionalId};
use weft_proto::v1;
use weft_proto::v1::kafka_transactions_server::{self, KafkaTransactionsServer};

use crate::namespace;

type RpcResult<T> = Result<Response<T>, tonic::Status>;

/// Implements `weft.v1.KafkaTransactions`. Cheap to clone.
#[derive(Clone)]
pub struct KafkaTransactionsService(KafkaTransactionAdmin);

impl KafkaTransactionsService {
    /// Creates the service over its backend.
    pub fn new(transactions: KafkaTransactionAdmin) -> KafkaTransactionsService {
        KafkaTransactionsService(transactions)
    }

    /// Returns the gRPC service.
    pub fn service(self) -> KafkaTransactionsServer<KafkaTransactionsService> {
        KafkaTransactionsServer::new(self)
    }
}

#[tonic::async_trait]
impl kafka_transactions_server::KafkaTransactions for KafkaTransactionsService {
    async fn list_kafka_transactions(
        &self,
        request: Request<v1::ListKafkaTransactionsRequest>,
    ) -> RpcResult<v1::ListKafkaTransactionsResponse> {
        let request = namespace::resolved(request);
        let v1::ListKafkaTransactionsRequest { namespace, all_namespaces, include_idle } = request.get_ref();
        let namespace = if *all_namespaces { ALL_NAMESPACES } else { namespace };
        let transactions = self.0.list(&caller(&request), namespace, *include_idle).await.map_err(status)?;
        Ok(Response::new(v1::ListKafkaTransactionsResponse { transactions }))
    }

    async fn abort_kafka_transaction(
        &self,
        request: Request<v1::AbortKafkaTransactionRequest>,
    ) -> RpcResult<v1::AbortKafkaTransactionResponse> {
        let request = namespace::resolved(request);
        let v1::AbortKafkaTransactionRequest { transactional_id, namespace, release } = request.get_ref();
        let id = TransactionalId::new(namespace, transactional_id).map_err(status)?;
        self.0.abort(&caller(&request), id, *release).await.map_err(status)?;
        Ok(Response::new(v1::AbortKafkaTransactionResponse {}))
    }
}

//! A Kafka group and a transaction in which all text that clients control is hostile.

use weft_proto::v1::{
    KafkaAssignment, KafkaGroup, KafkaGroupMember, KafkaGroupOffset, KafkaGroupState, KafkaGroupSummary,
    KafkaTransaction,
};

use super::HOSTILE;

pub(super) fn summary() -> KafkaGroupSummary {
    KafkaGroupSummary {
        commits_in_transactions: false,
        name: HOSTILE.into(),
        namespace: "default".into(),
        state: KafkaGroupState::Stable.into(),
        protocol_type: HOSTILE.into(),
        members: 1,
        topics: vec!["orders".into(), "payments".into()],
    }
}

pub(super) fn group() -> KafkaGroup {
    let assignment = |topic: &str| KafkaAssignment { topic: topic.into(), partitions: vec![0, 1] };
    let member = KafkaGroupMember {
        member_id: HOSTILE.into(),
        instance_id: HOSTILE.into(),
        client_id: HOSTILE.into(),
        client_host: "10.0.0.7".into(),
        assignments: vec![assignment("orders"), assignment(HOSTILE)],
    };
    let offset = |topic: &str, partition, lag| KafkaGroupOffset {
        topic: topic.into(),
        partition,
        offset: 100,
        metadata: HOSTILE.into(),
        end_offset: Some(100 + lag),
        lag: Some(lag),
    };
    let KafkaGroupSummary { name, namespace, state, protocol_type, .. } = summary();
    KafkaGroup {
        name,
        namespace,
        state,
        protocol_type,
        protocol: HOSTILE.into(),
        generation: 3,
        members: vec![member],
        offsets: vec![offset("orders", 0, 900), offset("orders", 1, 13), offset("payments", 0, 64)],
    }
}

pub(super) fn transaction() -> KafkaTransaction {
    KafkaTransaction {
        transactional_id: HOSTILE.into(),
        namespace: "default".into(),
        age_ms: 95_000,
        timeout_ms: 600_000,
        partitions: vec![KafkaAssignment { topic: "orders".into(), partitions: vec![0, 2] }],
        ..KafkaTransaction::default()
    }
}

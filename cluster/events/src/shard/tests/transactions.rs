//! Tests of Kafka transactions in partitions and groups.

use weft_batch::Header;
use weft_fuzz::golden;
use weft_proto::internal::v1::kafka_group_command::Command as GroupCommand;
use weft_proto::internal::v1::transaction_command::Command;
use weft_proto::internal::v1::{
    AbortTransaction, AddParticipants, CloseTransaction, CompleteTransaction, EndTransaction, ExpireProducers,
    InitTransactions, KafkaDeleteGroup, KafkaDeleteOffsets, KafkaDescribe, KafkaGroupCommand, KafkaGroupError,
    KafkaMemberRef, KafkaOffset, KafkaStamp, OpenTransaction, Sequencing, StageOffsets, TransactionCommand,
    TransactionError, TransactionParticipant, TransactionResult, TransactionalProducer, TrimPartition,
};
use weft_proto::v1::Retention;

use super::*;

const KAFKA_GROUP: &str = "readers";

fn participants() -> Vec<TransactionParticipant> {
    let group = TransactionParticipant { group: KAFKA_GROUP.into(), ..TransactionParticipant::default() };
    vec![TransactionParticipant { topic: 1, ..TransactionParticipant::default() }, group]
}

fn command(producer: u64, number: u64, command: Command) -> TransactionCommand {
    TransactionCommand {
        namespace: "default".into(),
        id: format!("writer-{producer}"),
        producer: Some(TransactionalProducer { id: producer, epoch: 0 }),
        number,
        command: Some(command),
        ..TransactionCommand::default()
    }
}

fn stamp(sequence: u64) -> Option<KafkaStamp> {
    Some(KafkaStamp { epoch: 1, sequence })
}

/// The transaction's stamp is ten times its number.
fn open(producer: u64, number: u64) -> TransactionCommand {
    let open = OpenTransaction { participants: participants(), timeout_ms: 60_000, stamp: stamp(number * 10) };
    command(producer, number, Command::Open(open))
}

fn close(producer: u64, number: u64, commit: bool) -> TransactionCommand {
    command(
        producer,
        number,
        Command::Close(CloseTransaction { participants: participants(), commit, marks_groups: false }),
    )
}

fn stage(producer: u64, sequence: u64, offset: i64, member: Option<KafkaMemberRef>) -> TransactionCommand {
    let offsets = vec![KafkaOffset { topic: 1, offset, ..KafkaOffset::default() }];
    let stage = StageOffsets { group: KAFKA_GROUP.into(), member, offsets, stamp: stamp(sequence) };
    command(producer, 0, Command::Stage(stage))
}

impl Bench {
    fn transact(&mut self, command: TransactionCommand) -> TransactionResult {
        let result =
            self.apply(ShardEntry { transactions: vec![command], ..ShardEntry::default() }).transactions.remove(0);
        assert_eq!(State::from_proto(self.state.to_proto()).as_ref(), Ok(&self.state));
        result
    }

    /// Appends a transactional batch of two events.
    fn write(&mut self, producer: u64, first_sequence: u64) -> AppendResult {
        let append =
            Append { sequencing: Sequencing::Transactional.into(), ..append(from(producer, 0, first_sequence, 2)) };
        self.apply(ShardEntry { appends: vec![append], ..ShardEntry::default() }).appends.remove(0)
    }

    fn is_aborted(&self, result: &AppendResult) -> bool {
        let AppendResult::Stored(stored) = result else { panic!("{result:?} is not stored") };
        self.home().transactions().unwrap().aborted().contains(&Header::read(&stored.header).unwrap())
    }

    fn stable(&self) -> u64 {
        self.home().stable_offset().0
    }

    /// Returns the group's committed offset, and whether it has a pending one.
    fn kafka_offset(&self) -> (Option<i64>, bool) {
        let parts = KafkaDescribe { offsets: true, ..KafkaDescribe::default() };
        let description = self.state.kafka_groups().describe("default", KAFKA_GROUP, parts).description;
        let committed = description.and_then(|description| description.offsets.first().map(|offset| offset.offset));
        (committed, !self.state.pending_offsets().partitions("default", KAFKA_GROUP).is_empty())
    }
}

fn error_of(result: AppendResult) -> Option<ErrorCode> {
    match result {
        AppendResult::Refused(refusal) => Some(refusal.code),
        _ => None,
    }
}

#[test]
fn interleaved_transactions_hold_the_stable_offset_and_abort_separately() {
    let mut bench = Bench::new();
    bench.transact(open(1, 1));
    bench.transact(open(2, 1));
    bench.short(packed(1, 1, None)).unwrap();
    assert_eq!(bench.stable(), 1, "a transaction without events holds nothing back");
    let batches = [bench.write(1, 0), bench.write(2, 0), bench.append(from(3, 0, 0, 1)), bench.write(1, 2)];
    assert_eq!(bench.stable(), 1);
    bench.transact(close(1, 1, false));
    assert_eq!(bench.stable(), 3);
    bench.transact(open(1, 2));
    let later = bench.write(1, 4);
    bench.transact(close(2, 1, true));
    bench.transact(close(1, 2, true));
    assert_eq!((bench.stable(), bench.state.has_active_transactions()), (10, false));
    assert_eq!(batches.map(|batch| bench.is_aborted(&batch)), [true, false, false, true]);
    assert!(!bench.is_aborted(&later));
}

#[test]
fn batches_are_transactional_exactly_while_a_transaction_is_open() {
    let mut bench = Bench::new();
    assert_eq!(error_of(bench.write(1, 0)), Some(ErrorCode::ProducerFenced));
    bench.transact(open(1, 1));
    assert_eq!(bench.short(from(1, 0, 0, 2)), Err(ErrorCode::FailedPrecondition));
    assert_eq!(error_of(bench.write(1, 0)), None);
    assert!(matches!(bench.write(1, 0), AppendResult::Duplicate { .. }));
    bench.transact(close(1, 1, false));
    assert_eq!(error_of(bench.write(1, 2)), Some(ErrorCode::ProducerFenced), "a late batch begins no transaction");
    bench.transact(open(1, 2));
    assert_eq!(error_of(bench.write(1, 0)), Some(ErrorCode::FailedPrecondition), "an aborted batch is not an original");
}

#[test]
fn delayed_commands_do_not_affect_a_later_transaction() {
    let mut bench = Bench::new();
    bench.transact(open(1, 1));
    let orphan = bench.write(1, 0);
    bench.transact(open(1, 2));
    let current = bench.write(1, 2);
    for delayed in [open(1, 1), open(1, 2), close(1, 1, true), close(1, 1, false)] {
        bench.transact(delayed);
        assert_eq!(bench.stable(), 2);
    }
    bench.transact(close(1, 2, true));
    assert_eq!((bench.is_aborted(&orphan), bench.is_aborted(&current)), (true, false));
}

#[test]
fn retention_compaction_and_new_groups_stop_at_the_stable_offset() {
    let mut bench = Bench::new();
    let retention = Retention { age_ms: Some(1_000), compacted: Some(true), ..Retention::default() };
    let put = PutPartition { retention: Some(retention), ..put_partition(1) };
    bench.apply(ShardEntry { put_partitions: vec![put], ..ShardEntry::default() });
    bench.short(packed(3, 1, None)).unwrap();
    bench.transact(open(1, 1));
    bench.write(1, 0);
    bench.put_group(StartAt::Now as u32);
    let trim = TrimPartition { topic: 1, start: 5, compacted_below: 5, ..TrimPartition::default() };
    let trim = ShardEntry { trims: vec![trim], ..ShardEntry::default() };
    bench.apply(trim.clone());
    assert_eq!((bench.cursor().0, bench.home().start().0, bench.home().compaction().below.0), (3, 0, 0));
    assert_eq!(bench.state.retention_input(HOME, Vec::new()).unwrap().needed, Some(Offset(3)));

    bench.transact(close(1, 1, false));
    bench.apply(trim);
    assert_eq!((bench.home().start().0, bench.home().transactions().unwrap().aborted().count()), (5, 0));
}

#[test]
fn the_session_of_an_open_transaction_does_not_expire() {
    let mut bench = Bench::new();
    bench.transact(open(1, 1));
    bench.write(1, 0);
    let expiry = ExpireProducers { before_ms: i64::MAX, kept: 0 };
    assert!(!bench.state.has_idle_producers(expiry));
    bench.transact(close(1, 1, true));
    assert!(bench.state.has_idle_producers(expiry));
}

#[test]
fn offsets_take_effect_only_with_the_commit() {
    let mut bench = Bench::new();
    assert_eq!(bench.transact(stage(1, 11, 5, None)).error(), TransactionError::Fenced);
    bench.transact(open(1, 1));
    bench.transact(stage(1, 11, 5, None));
    assert_eq!(bench.kafka_offset(), (None, true));
    bench.transact(close(1, 1, false));
    assert_eq!(bench.kafka_offset(), (None, false));

    bench.transact(open(1, 2));
    assert_eq!(bench.transact(stage(1, 11, 5, None)).error(), TransactionError::Stale, "of the aborted transaction");
    let stranger = KafkaMemberRef { member_id: "gone".into(), generation: 3, ..KafkaMemberRef::default() };
    assert_eq!(bench.transact(stage(1, 21, 9, Some(stranger))).group_error(), KafkaGroupError::UnknownMemberId);
    bench.transact(stage(1, 23, 7, None));
    bench.transact(stage(1, 22, 6, None));
    bench.transact(close(1, 2, true));
    assert_eq!(bench.kafka_offset(), (Some(7), false), "a delayed commit does not replace a later one");
}

fn deletion(command: GroupCommand, sequence: u64) -> KafkaGroupCommand {
    KafkaGroupCommand {
        epoch: 1,
        namespace: "default".into(),
        group: KAFKA_GROUP.into(),
        stamp: stamp(sequence),
        command: Some(command),
        has_raised_limits: true,
        deletes_pending: true,
    }
}

#[test]
fn a_deletion_covers_the_pending_offsets_that_precede_it() {
    let group = || GroupCommand::Delete(KafkaDeleteGroup {});
    let offset_of = |topic| {
        GroupCommand::DeleteOffsets(KafkaDeleteOffsets {
            offsets: vec![KafkaOffset { topic, ..KafkaOffset::default() }],
        })
    };
    golden("kafka-group-deletion", &deletion(group(), 13).encode_to_vec());
    for (command, expected) in [
        (deletion(group(), 13), None),
        (deletion(offset_of(1), 13), None),
        (deletion(offset_of(2), 13), Some(5)),
        (deletion(group(), 11), Some(5)),
        (KafkaGroupCommand { deletes_pending: false, ..deletion(group(), 13) }, Some(5)),
    ] {
        let mut bench = Bench::new();
        bench.transact(open(1, 1));
        bench.transact(stage(1, 12, 5, None));
        let outcome = bench.apply(ShardEntry { kafka_groups: vec![command.clone()], ..ShardEntry::default() });
        assert_eq!(outcome.kafka_groups, [Ok(KafkaGroupError::None)]);
        bench.transact(close(1, 1, true));
        assert_eq!(bench.kafka_offset(), (expected, false), "{command:?}");
    }
}

#[test]
fn commands_and_state_do_not_change() {
    let init = command(1, 0, Command::Init(InitTransactions { timeout_ms: 9 }));
    let transactions = vec![
        TransactionCommand { principal: "alice".into(), spare_producer_id: 1, ..init },
        command(1, 0, Command::Add(AddParticipants { participants: participants() })),
        open(1, 1),
        stage(1, 11, 5, None),
        command(1, 1, Command::End(EndTransaction { commit: true, raises_epoch: true })),
        command(2, 1, Command::Abort(AbortTransaction { releases_id: true })),
        close(2, 1, false),
        command(2, 1, Command::Complete(CompleteTransaction {})),
    ];
    let entry = ShardEntry { transactions, ..ShardEntry::default() };
    golden("transaction-commands", &entry.encode_to_vec());
    golden("transaction-marks-groups", &CloseTransaction { marks_groups: true, ..Default::default() }.encode_to_vec());

    let mut bench = Bench::new();
    bench.transact(open(2, 1));
    bench.write(2, 0);
    bench.apply(entry);
    bench.write(1, 0);
    let mut state = bench.state.to_proto();
    let partition = state.partitions.remove(0).transactions.unwrap();
    golden("transaction-state", &[state.transactions.unwrap().encode_to_vec(), partition.encode_to_vec()].concat());
}

//! Tests of the coordinator.

use weft_proto::internal::v1::TransactionError::{self as Error, Fenced, Incomplete, InvalidState, UnknownProducer};
use weft_proto::internal::v1::transaction_command::Command;
use weft_proto::internal::v1::{
    AbortTransaction, AddParticipants, CompleteTransaction, EndTransaction, InitTransactions, TransactionParticipant,
    TransactionRecord, TransactionalProducer,
};
use weft_proto::v1::KafkaTransactionState as State;

use super::limits::{EPOCH_MAX, IDLE_RETENTION_MS};
use super::*;

const TIMEOUT_MS: u32 = 1_000;
const COMMIT: Command = Command::End(EndTransaction { commit: true, raises_epoch: false });
const ABORT: Command = Command::End(EndTransaction { commit: false, raises_epoch: false });
const COMMIT_V2: Command = Command::End(EndTransaction { commit: true, raises_epoch: true });
const ABORT_V2: Command = Command::End(EndTransaction { commit: false, raises_epoch: true });
const INIT: Command = Command::Init(InitTransactions { timeout_ms: TIMEOUT_MS });
const FORCE_ABORT: Command = Command::Abort(AbortTransaction { releases_id: false });

#[derive(Default)]
struct Coordinator {
    store: TransactionStore,
    now: i64,
    commands: u64,
    id: String,
    principal: String,
    evicted_ids: u64,
}

impl Coordinator {
    fn command(&mut self, producer: Option<TransactionalProducer>, command: Command) -> TransactionCommand {
        self.commands += 1;
        TransactionCommand {
            namespace: "default".into(),
            id: self.id.clone(),
            principal: self.principal.clone(),
            producer,
            spare_producer_id: 100 + self.commands,
            number: 0,
            command: Some(command),
        }
    }

    /// Returns the producer after the command.
    fn apply(&mut self, command: &TransactionCommand) -> Result<TransactionalProducer, Error> {
        let CoordinatorOutcome { result, evicted_ids } = self.store.apply(Millis(self.now), command);
        self.evicted_ids += evicted_ids;
        match result.error() {
            Error::None => Ok(result.record.and_then(|record| record.producer).expect("a producer")),
            error => Err(error),
        }
    }

    fn run(&mut self, producer: TransactionalProducer, command: Command) -> Result<TransactionalProducer, Error> {
        let command = self.command(Some(producer), command);
        self.apply(&command)
    }

    fn init(&mut self) -> Result<TransactionalProducer, Error> {
        let command = self.command(None, INIT);
        self.apply(&command)
    }

    /// Starts a session with an open transaction.
    fn begin(&mut self) -> TransactionalProducer {
        let producer = self.init().expect("a session");
        self.run(producer, add(0..2)).expect("a transaction")
    }

    fn complete(&mut self) {
        let number = self.record().number;
        let command = TransactionCommand { number, ..self.command(None, Command::Complete(CompleteTransaction {})) };
        self.apply(&command).expect("the ID exists");
    }

    fn record(&self) -> &TransactionRecord {
        self.store.get("default", &self.id).expect("the ID exists")
    }
}

fn add(partitions: std::ops::Range<u32>) -> Command {
    let participant = |partition| TransactionParticipant { partition, ..TransactionParticipant::default() };
    Command::Add(AddParticipants { participants: partitions.map(participant).collect() })
}

#[test]
fn a_new_id_has_epoch_0_even_if_its_init_is_repeated() {
    let mut coordinator = Coordinator::default();
    let init = coordinator.command(None, INIT);
    let producer = coordinator.apply(&init).unwrap();
    assert_eq!((producer.epoch, coordinator.apply(&init)), (0, Ok(producer)));
    assert_eq!(coordinator.init(), Ok(TransactionalProducer { epoch: 1, ..producer }));
}

#[test]
fn a_decision_is_final_and_can_be_repeated() {
    for (decide, opposite, state) in [(COMMIT, ABORT, State::CompleteCommit), (ABORT, COMMIT, State::CompleteAbort)] {
        let mut coordinator = Coordinator::default();
        let producer = coordinator.begin();
        assert_eq!(coordinator.run(producer, decide.clone()), Ok(producer));
        assert_eq!(coordinator.run(producer, add(0..1)), Err(Incomplete));
        for _ in 0..2 {
            assert_eq!(coordinator.run(producer, opposite.clone()), Err(InvalidState));
            assert_eq!(coordinator.run(producer, decide.clone()), Ok(producer));
            coordinator.complete();
        }
        assert_eq!((coordinator.record().state(), coordinator.store.active().count()), (state, 0));
    }
}

#[test]
fn a_new_session_aborts_the_open_transaction_and_fences_its_producer() {
    let mut coordinator = Coordinator::default();
    let zombie = coordinator.begin();
    let init = coordinator.command(None, INIT);
    assert_eq!(coordinator.apply(&init), Err(Incomplete));
    assert_eq!((decision(coordinator.record()), coordinator.record().participants.len()), (Some(false), 2));
    coordinator.complete();
    assert_eq!(coordinator.apply(&init).map(|producer| producer.epoch), Ok(1));
    for command in [add(0..1), COMMIT, ABORT, COMMIT_V2, ABORT_V2, INIT] {
        assert_eq!(coordinator.run(zombie, command.clone()), Err(Fenced), "{command:?}");
    }
    assert_eq!(coordinator.run(TransactionalProducer { id: 7, epoch: 1 }, COMMIT), Err(UnknownProducer));
}

#[test]
fn a_new_session_never_undoes_a_commit() {
    let mut coordinator = Coordinator::default();
    let producer = coordinator.begin();
    coordinator.run(producer, COMMIT).unwrap();
    assert_eq!((coordinator.init(), coordinator.run(producer, FORCE_ABORT)), (Err(Incomplete), Err(InvalidState)));
    assert_eq!(decision(coordinator.record()), Some(true));
}

#[test]
fn a_delayed_end_does_not_end_the_next_transaction() {
    for command in [COMMIT, ABORT, COMMIT_V2, ABORT_V2] {
        let mut coordinator = Coordinator::default();
        let producer = coordinator.begin();
        let end = TransactionCommand { number: 1, ..coordinator.command(Some(producer), command.clone()) };
        let next = coordinator.apply(&end).unwrap();
        coordinator.complete();
        assert_eq!(coordinator.apply(&end), Ok(next), "a retry of {command:?}");
        coordinator.run(next, add(0..1)).unwrap();
        assert!(coordinator.apply(&end).is_err(), "{command:?}");
        assert_eq!((coordinator.record().state(), coordinator.record().number), (State::Ongoing, 2));
    }
}

#[test]
fn a_commit_with_a_new_epoch_can_be_repeated_with_an_older_version() {
    let mut coordinator = Coordinator::default();
    let producer = coordinator.begin();
    let next = coordinator.run(producer, COMMIT_V2).unwrap();
    assert_eq!((next.epoch, coordinator.run(producer, COMMIT)), (1, Ok(next)));
    assert_eq!(coordinator.run(producer, add(0..1)), Err(Fenced));
}

#[test]
fn a_timeout_fails_the_commit_and_lets_the_producer_recover() {
    let mut coordinator = Coordinator::default();
    let producer = coordinator.begin();
    let overdue = |coordinator: &Coordinator, now: u32| is_overdue(coordinator.record(), Millis(now.into()));
    assert_eq!((overdue(&coordinator, TIMEOUT_MS - 1), overdue(&coordinator, TIMEOUT_MS)), (false, true));
    let next = coordinator.run(producer, FORCE_ABORT).unwrap();
    coordinator.complete();
    assert_eq!((coordinator.run(producer, COMMIT), coordinator.run(producer, COMMIT_V2)), (Err(Fenced), Err(Fenced)));
    assert_eq!((coordinator.run(producer, ABORT_V2), coordinator.run(producer, INIT)), (Ok(next), Ok(next)));
}

#[test]
fn exhausted_epochs_continue_with_another_producer_id() {
    let last = TransactionalProducer { id: 5, epoch: EPOCH_MAX };
    let record =
        TransactionRecord { namespace: "default".into(), producer: Some(last), ..TransactionRecord::default() };
    let mut coordinator = Coordinator { store: TransactionStore::from_records(vec![record]), ..Coordinator::default() };
    coordinator.run(last, add(0..1)).unwrap();
    let next = coordinator.run(last, COMMIT_V2).unwrap();
    assert!(next.id != last.id && next.epoch == 0, "{next:?}");
    assert_eq!((coordinator.record().writer_id, coordinator.run(last, COMMIT_V2)), (last.id, Ok(next)));
}

#[test]
fn an_id_belongs_to_its_principal_until_it_is_released() {
    let mut coordinator = Coordinator { principal: "alice".into(), ..Coordinator::default() };
    let producer = coordinator.begin();
    coordinator.principal = "bob".into();
    for command in [INIT, add(0..1), COMMIT, ABORT] {
        assert_eq!(coordinator.run(producer, command), Err(Error::OtherPrincipal));
    }
    coordinator.principal.clear();
    coordinator.run(producer, Command::Abort(AbortTransaction { releases_id: true })).unwrap();
    coordinator.complete();
    coordinator.principal = "bob".into();
    coordinator.init().unwrap();
    assert_eq!(coordinator.record().principal, "bob");
}

#[test]
fn a_full_shard_evicts_idle_ids_and_never_active_ones() {
    let mut coordinator = Coordinator::default();
    let name = |index: u32| format!("{index:01000}");
    coordinator.begin();
    for index in 0..4_000 {
        coordinator.id = name(index);
        coordinator.init().unwrap();
    }
    let has = |coordinator: &Coordinator, id: &str| coordinator.store.get("default", id).is_some();
    assert_eq!(
        [has(&coordinator, ""), has(&coordinator, &name(0)), has(&coordinator, &name(3_999))],
        [true, false, true]
    );

    let full = (4_000..9_000).find_map(|index| {
        coordinator.id = name(index);
        coordinator.init().and_then(|producer| coordinator.run(producer, add(0..1))).err()
    });
    assert_eq!((full, has(&coordinator, "")), (Some(Error::Full), true));
    assert_eq!(TransactionStore::from_records(coordinator.store.records().cloned().collect()), coordinator.store);
}

#[test]
fn idle_ids_expire() {
    let mut coordinator = Coordinator::default();
    coordinator.init().unwrap();
    coordinator.now = IDLE_RETENTION_MS;
    coordinator.id = "later".into();
    coordinator.init().unwrap();
    assert_eq!((coordinator.store.len(), coordinator.evicted_ids), (1, 0));
}

#[test]
fn early_evictions_are_counted_and_no_commit_of_an_evicted_id_is_confirmed() {
    for decide in [COMMIT, COMMIT_V2, FORCE_ABORT] {
        let mut coordinator = Coordinator::default();
        let stopped = coordinator.begin();
        coordinator.run(stopped, decide).unwrap();
        coordinator.complete();
        for index in 0..4_000 {
            coordinator.id = format!("{index:01000}");
            coordinator.init().unwrap();
        }
        assert_eq!(coordinator.evicted_ids, 4_001 - coordinator.store.len() as u64);

        coordinator.id.clear();
        assert_eq!(coordinator.run(stopped, COMMIT), Err(UnknownProducer));
        let next = coordinator.begin();
        coordinator.run(next, COMMIT).unwrap();
        assert_eq!(coordinator.run(stopped, COMMIT), Err(UnknownProducer), "the commit is another producer's");
    }
}

#[test]
fn a_transaction_has_a_limited_number_of_participants() {
    let mut coordinator = Coordinator::default();
    let producer = coordinator.begin();
    let max = PARTICIPANTS_MAX as u32;
    assert_eq!(coordinator.run(producer, add(1..max + 1)), Err(Error::TooLarge));
    assert_eq!(coordinator.run(producer, add(1..max)), Ok(producer));
}

#[test]
fn an_imported_id_confirms_its_last_commit_and_a_repeated_import_undoes_nothing() {
    let mut source = Coordinator { now: 5_000, ..Coordinator::default() };
    let producer = source.begin();
    assert_eq!(source.store.export().count(), 0, "an undecided transaction is not carried");
    source.run(producer, COMMIT).unwrap();
    let records = Vec::from_iter(source.store.export());

    // The standby's clock is behind, and it has an idle record of the same ID.
    let mut standby = Coordinator { now: 1_000, commands: 50, ..Coordinator::default() };
    standby.init().unwrap();
    standby.store.import(Millis(2_000), &records);
    assert_eq!(standby.run(producer, COMMIT), Ok(producer));

    standby.run(producer, add(0..1)).unwrap();
    standby.run(producer, ABORT).unwrap();
    standby.complete();
    standby.store.import(Millis(3_000), &records);
    assert_eq!(standby.run(producer, COMMIT), Err(InvalidState));
}

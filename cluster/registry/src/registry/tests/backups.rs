//! The time of the last backup.

use weft_cluster_base::Feature;
use weft_proto::internal::v1::RegistryState;
use weft_proto::v1::RecordBackupRequest;

use super::*;

#[test]
fn records_the_log_time_of_the_last_backup() {
    let record = Command::RecordBackup(RecordBackupRequest {});
    let mut log = Log::bootstrapped();
    log.state.level = Feature::BackupTimes.level() - 1;
    log.refused_with(record.clone(), ErrorCode::FeatureLevel, "level 6");
    assert_eq!(log.state.last_backup(), Millis(0));

    log.state.level = Feature::BackupTimes.level();
    log.state.log_time = Millis(1_800_000_000_000);
    log.ok(record.clone());
    assert_eq!(log.state.last_backup(), Millis(1_800_000_000_000));
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));

    let stored = RegistryState { last_backup_ms: log.state.to_proto().last_backup_ms, ..Default::default() };
    weft_fuzz::golden(
        "registry-last-backup",
        &[level::command(record).encode_to_vec(), stored.encode_to_vec()].concat(),
    );
}

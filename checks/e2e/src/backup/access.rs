//! Only an administrator of the cluster may choose offsets and topic IDs. Others restore with a warning. Tokens survive a restore, unless
//! they were revoked. The audit topic is restored only as a copy.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, weft};
use weft_proto::v1::{self, RestoreChunk, RestoreHistoriesRequest, RestoreTopicRequest};
use weft_sdk::{Client, ErrorCode, Permission, Role, Token};

use super::dataset;
use crate::harness;
use crate::report::Report;

const AUDIT: &str = "weft.audit";

/// Calls a method of `weft.v1.Backups`.
macro_rules! call {
    ($client:ident, $method:ident, $request:expr) => {
        $client.backups().call("call", $request, |mut rpc, request| async move { rpc.$method(request).await }).await
    };
}

pub(super) async fn check(report: &mut Report) -> Result<()> {
    let directory = TempDir::with_prefix("weft-e2e-backup-").context("create a directory")?;
    let root = directory.path().to_str().context("a directory with a plain name")?;
    let admin_file = format!("{root}/admin.token");
    std::fs::write(&admin_file, weft(&["token", "generate"])?).context("write a token")?;
    let variables = [
        ("WEFT_ACCESS__MODE", "enforce"),
        ("WEFT_ACCESS__ADMIN_TOKEN_FILE", admin_file.as_str()),
        ("WEFT_ACCESS__AUDIT_TOPIC", AUDIT),
    ];
    let admin = Token::read(&admin_file)?;
    let location = format!("{root}/backup");
    let run = async |source: &mut Cluster, report: &mut Report| {
        let source = source.addresses().swap_remove(0);
        Box::pin(restore_as_both(&source, admin.clone(), &location)).await?;
        let run = async |target: &mut Cluster, _: &mut Report| {
            restore_tokens(&source, &target.addresses()[0], &admin, &location)
        };
        Box::pin(harness::run_on(Cluster::start_with(1, &variables).await?, false, report, run)).await;
        Ok(())
    };
    harness::run_on(Cluster::start_with(1, &variables).await?, false, report, run).await;
    Ok(())
}

/// Restores a backup that has two tokens, of which a later backup knows one as revoked.
fn restore_tokens(source: &str, target: &str, admin: &Token, location: &str) -> Result<()> {
    let run = |server: &str, token: &str, arguments: &[&str]| {
        weft(&[&["--server", server, "--token", token.trim()], arguments].concat())
    };
    let kept = run(source, admin.text(), &["token", "create", "alice"])?;
    let revoked = run(source, admin.text(), &["token", "create", "alice"])?;
    let older: Value =
        serde_json::from_str(&run(source, admin.text(), &["backup", "create", "--to", location, "--json"])?)?;
    let id = older["id"].as_str().context("the ID of the backup")?;
    run(source, admin.text(), &["token", "revoke", revoked.split('_').nth(1).context("the ID of a token")?])?;
    run(source, admin.text(), &["backup", "create", "--to", location])?;
    let manifest = std::fs::read_to_string(format!("{location}/backups/{id}.json"))?;
    ensure!(!manifest.contains(kept.trim().rsplit('_').next().context("a secret")?), "the backup has a token's secret");

    let restore = ["backup", "restore", "--from", location, "--backup", id, "--json", "--takeover"];
    for (flags, expected) in [(&["--no-credentials"][..], [false, false]), (&[], [true, false])] {
        let restored = run(target, admin.text(), &[&restore, flags].concat())?;
        ensure!(restored.contains("weft.audit was not restored"), "no warning names the audit topic: {restored}");
        let works = [&kept, &revoked].map(|token| run(target, token, &["topic", "describe", "notes"]).is_ok());
        ensure!(works == expected, "after a restore with {flags:?}, the kept and the revoked token work: {works:?}");
    }
    let copy = ["--topic", "default/weft.audit", "--as", "old-audit"];
    let copied: Value = serde_json::from_str(&run(target, admin.text(), &[&restore[..], &copy].concat())?)?;
    ensure!(copied["events"].as_u64() > Some(0), "the copy of the audit topic is empty: {copied}");
    Ok(())
}

async fn restore_as_both(server: &str, admin_token: Token, location: &str) -> Result<()> {
    let connect = |token: &Token| Client::builder().servers([server]).token(token.clone()).connect();
    let admin = connect(&admin_token).await?;
    let allows = [Permission::Admin, Permission::Publish, Permission::Subscribe].map(i32::from).into();
    admin.access().set_role(Role { name: "tenant".into(), allows, ..Role::default() }).await?;
    admin.access().grant("tenant", "alice").await?;
    let tenant_token = Token::new(&admin.access().create_token("alice", Vec::new(), None).await?.text)?;
    let tenant = connect(&tenant_token).await?;
    admin.topics().create("notes", 1).await?;
    admin.topics().create("empty", 1).await?;
    dataset::publish(&admin, "notes", 0..10).await?;

    let chunk = RestoreChunk { start_offset: 5, ..RestoreChunk::default() };
    let topic = RestoreTopicRequest {
        name: "chosen".into(),
        partitions: 1,
        event_bytes_max: 1_000,
        former_ids: vec![500],
        ..RestoreTopicRequest::default()
    };
    let histories =
        RestoreHistoriesRequest { topic: "notes".into(), ends: vec![3], ..RestoreHistoriesRequest::default() };
    let renumbered = call!(admin, restore_histories, histories.clone()).map_err(|error| error.code());
    ensure!(renumbered.err() == Some(ErrorCode::FailedPrecondition), "renumbering a topic with events: {renumbered:?}");
    let created = admin.topics().create(AUDIT, 1).await.err();
    ensure!(created.as_ref().is_none_or(|error| error.code() == ErrorCode::TopicExists), "{created:?}");
    for (what, error) in [
        ("a tenant restores a partition", tenant.backups().restore_partition("empty", 0, chunk.clone()).await.err()),
        ("a tenant takes a cut", call!(tenant, take_cut, v1::TakeCutRequest::default()).err()),
        ("a tenant reads a cut", call!(tenant, read_cut, v1::ReadCutRequest::default()).err()),
        ("a tenant holds retention", call!(tenant, hold_retention, v1::HoldRetentionRequest::default()).err()),
        ("a tenant exports tokens", call!(tenant, export_tokens, v1::ExportTokensRequest::default()).err()),
        ("a tenant restores tokens", call!(tenant, restore_tokens, v1::SavedTokens::default()).err()),
        ("a tenant records a backup", call!(tenant, record_backup, v1::RecordBackupRequest::default()).err()),
        ("a tenant changes a mirror", call!(tenant, change_mirror, v1::ChangeMirrorRequest::default()).err()),
        ("a tenant mirrors events", call!(tenant, mirror_partition, v1::MirrorPartitionRequest::default()).err()),
        ("a tenant stops writes", call!(tenant, set_write_mode, v1::SetWriteModeRequest::default()).err()),
        ("a tenant exports producers", call!(tenant, export_producers, v1::ExportProducersRequest::default()).err()),
        (
            "a tenant restores IDs",
            call!(tenant, restore_transactional_ids, v1::RestoreTransactionalIdsRequest::default()).err(),
        ),
        ("a tenant sets histories", call!(tenant, restore_histories, histories.clone()).err()),
        ("a tenant chooses a topic ID", tenant.backups().restore_topic(topic).await.err()),
        ("an administrator restores the audit topic", admin.backups().restore_partition(AUDIT, 0, chunk).await.err()),
    ] {
        ensure!(error.as_ref().is_some_and(|error| error.code() == ErrorCode::PermissionDenied), "{what}: {error:?}");
    }

    let backup = |token: &Token, arguments: &[&str]| -> Result<Value> {
        let output = weft(&[&["--json", "--server", server, "--token", token.text(), "backup"], arguments].concat())?;
        serde_json::from_str(&output).context("weft prints JSON")
    };
    backup(&tenant_token, &["create", "--to", location, "--topic", "notes"])?;
    for (token, prefix, warns) in [(&admin_token, "admin.", false), (&tenant_token, "tenant.", true)] {
        let restored = backup(token, &["restore", "--from", location, "--prefix", prefix])?;
        let warned = restored["warnings"].to_string().contains("the admin role");
        ensure!(restored["events"] == 10 && warned == warns, "the restore as {prefix}notes returned {restored}");
    }
    Ok(())
}

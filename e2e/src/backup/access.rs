//! Only an administrator of the cluster may choose offsets and topic IDs. Others restore with a warning.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, weft};
use weft_proto::v1::{RestoreChunk, RestoreTopicRequest};
use weft_sdk::{Client, ErrorCode, Permission, Role, Token};

use super::dataset;
use crate::harness;
use crate::report::Report;

const AUDIT: &str = "weft.audit";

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
    let run = async |cluster: &mut Cluster, _: &mut Report| {
        Box::pin(restore_as_both(&cluster.addresses()[0], Token::read(&admin_file)?, &format!("{root}/backup"))).await
    };
    harness::run_on(Cluster::start_with(1, &variables).await?, false, report, run).await;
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
    let created = admin.topics().create(AUDIT, 1).await.err();
    ensure!(created.as_ref().is_none_or(|error| error.code() == ErrorCode::TopicExists), "{created:?}");
    for (what, error) in [
        ("a tenant restores a partition", tenant.backups().restore_partition("empty", 0, chunk.clone()).await.err()),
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

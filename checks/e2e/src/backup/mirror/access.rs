//! A standby follows its source's roles, tokens, users and schemas, including their removal, and keeps its own.

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use weft_e2e::cluster::{Cluster, command, weft};
use weft_proto::v1::schema_definition::Kind;
use weft_proto::v1::{Compatibility, SchemaDefinition};
use weft_sdk::{Client, Permission, Role, Token};

use super::{TIMEOUT, caught_up, mirror};

pub(super) async fn check() -> Result<()> {
    let directory = TempDir::with_prefix("weft-e2e-mirror-").context("create a directory")?;
    let [source_file, standby_file, password_file] =
        ["source", "standby", "password"].map(|name| format!("{}/{name}", directory.path().display()));
    let (source, admin) = start(&source_file).await?;
    let (standby, standby_admin) = start(&standby_file).await?;
    let reader = |name: &str| Role { name: name.into(), allows: vec![Permission::Subscribe.into()], ..Role::default() };
    let schema = |kind: &str| SchemaDefinition { kind: Some(Kind::JsonSchema(format!(r#"{{"type": "{kind}"}}"#))) };
    let set_password = |password: &str| {
        std::fs::write(&password_file, password)?;
        let arguments = ["--server", &source.addresses()[0], "--token-file", &source_file, "user", "set", "app"];
        let output = command()?.args(arguments).stdin(std::fs::File::open(&password_file)?).output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    };

    standby_admin.access().set_role(reader("local")).await?;
    admin.topics().create("notes", 1).await?;
    admin.schemas().set("notes", schema("object"), Compatibility::None).await?;
    let mut tokens = Vec::new();
    for name in ["kept", "revoked", "demoted"] {
        admin.access().set_role(reader(name)).await?;
        admin.access().grant(name, name).await?;
        tokens.push(admin.access().create_token(name, Vec::new(), None).await?.text);
    }
    set_password("the first password")?;

    let run = ["run", "--interval", "200ms", "--token-file", &standby_file, "--from-token-file", &source_file];
    caught_up(&mut mirror(&source, &standby, &run)?, &standby_admin).await?;
    ensure!(may_read(&standby, &tokens, "notes").await == [true; 3], "a token does not work on the standby");
    ensure!(
        may_read(&standby, &tokens, "_weft.mirror.default").await == [false; 3],
        "subscribers can read checkpoints"
    );

    // These changes happen while the mirror is down.
    admin.access().revoke_token(tokens[1].split('_').nth(1).context("the ID of a token")?, false).await?;
    admin.access().revoke("demoted", "demoted").await?;
    admin.access().delete_role("demoted").await?;
    admin.schemas().delete("notes").await?;
    admin.schemas().set("notes", schema("array"), Compatibility::None).await?;
    set_password("the second password")?;
    admin.topics().create("scratch", 1).await?;
    let excluding = [&run[..], &["--exclude-topic", "scratch"]].concat();
    caught_up(&mut mirror(&source, &standby, &excluding)?, &standby_admin).await?;

    ensure!(may_read(&standby, &tokens, "notes").await == [true, false, false], "a removed permission still works");
    let roles: Vec<String> = standby_admin.access().roles().await?.into_iter().map(|role| role.name).collect();
    ensure!(roles == ["admin", "kept", "local", "revoked"], "the standby has the roles {roles:?}");
    ensure!(
        standby_admin.access().export_users().await? == admin.access().export_users().await?,
        "the passwords differ"
    );
    let copied = standby_admin.schemas().describe("notes", None).await?;
    ensure!(
        copied.version == 1 && copied.definition == admin.schemas().describe("notes", None).await?.definition,
        "{copied:?}"
    );
    mirror(&source, &standby, &[&["switch"], &run[3..]].concat())?.json()?;
    ensure!(standby_admin.topics().describe("scratch").await.is_err(), "the switch has ignored the mirror's selection");
    rejects_an_open_standby(&standby, &standby_file).await
}

async fn rejects_an_open_standby(source: &Cluster, token_file: &str) -> Result<()> {
    let open = Cluster::start_with(1, &[("WEFT_RAFT__SHARDS", "2")]).await?;
    let from = ["--name", "open", "--from", &source.addresses()[0], "--from-token-file", token_file];
    let output = command()?.args(["--server", &open.addresses()[0], "mirror", "switch"]).args(from).output()?;
    ensure!(String::from_utf8_lossy(&output.stderr).contains("does not enforce access control"), "{output:?}");
    let client = Client::builder().servers(open.addresses()).timeout(TIMEOUT).connect().await?;
    ensure!(!output.status.success() && client.topics().list().await?.is_empty(), "the open standby has copies");
    Ok(())
}

/// Starts a cluster whose administrator has a new token in `token_file`.
async fn start(token_file: &str) -> Result<(Cluster, Client)> {
    std::fs::write(token_file, weft(&["token", "generate"])?)?;
    let variables = [
        ("WEFT_RAFT__SHARDS", "2"),
        ("WEFT_ACCESS__MODE", "enforce"),
        ("WEFT_ACCESS__ADMIN_TOKEN_FILE", token_file),
        ("WEFT_ACCESS__AUDIT_TOPIC", "weft.audit"),
    ];
    let cluster = Cluster::start_with(1, &variables).await?;
    let client = Client::builder()
        .servers(cluster.addresses())
        .token(Token::read(token_file)?)
        .timeout(TIMEOUT)
        .connect()
        .await?;
    Ok((cluster, client))
}

async fn may_read(cluster: &Cluster, tokens: &[String], topic: &str) -> Vec<bool> {
    let mut allowed = Vec::new();
    for token in tokens {
        let read = async {
            let client = Client::builder().servers(cluster.addresses()).token(Token::new(token)?).connect().await?;
            anyhow::Ok(client.subscriber(topic).until_end().observe().await?.next().await?)
        };
        allowed.push(Box::pin(read).await.is_ok());
    }
    allowed
}

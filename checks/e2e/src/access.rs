//! Access control: every listener requires authentication, roles limit what a token's holder may do, and open streams
//! end when the token expires or is revoked at another node.

mod certificates;
mod identity;
mod instances;
pub(crate) mod jwt;
mod kafka;
mod login;
mod matrix;
mod operations;
mod probe;
mod suggested_roles;
mod table;

use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, weft};
use weft_sdk::{Ack, Client, ErrorCode, StartAt, Token, event};

use self::instances::Instances;
use self::probe::{Credential, Ports, Probe};
use crate::harness;
use crate::report::Report;

/// The longest wait for any condition.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The documented time within which a revoked or expired credential stops working, also on open streams.
const REVOCATION_MAX: Duration = Duration::from_secs(1);
/// The lifetime of a token that must expire during use. It lets all streams open first, even on a slow machine.
const TTL: Duration = Duration::from_secs(15);

/// Faults to inject. Each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// The nodes do not enforce access control.
    Open,
}

/// The command-line arguments of the check.
pub(crate) type Args = harness::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let mut report = harness::report("access", args.how);
    if let Err(error) = start(&args, &mut report).await {
        report.fail(format!("{error:#}"));
    }
    report
}

async fn start(args: &Args, report: &mut Report) -> Result<()> {
    let directory = TempDir::with_prefix("weft-e2e-access-").context("create a directory for tokens")?;
    let file = directory.path().join("admin.token");
    std::fs::write(&file, weft(&["token", "generate"])?).context("write a token")?;
    let admin = file.to_str().context("the path is not UTF-8")?;
    let mode = if args.how.is_some() { "off" } else { "enforce" };
    let mut provider = jwt::Provider::new(directory.path())?;
    let variables = [
        ("WEFT_ACCESS__MODE", mode),
        ("WEFT_ACCESS__ADMIN_TOKEN_FILE", admin),
        ("WEFT_ACCESS__AUDIT_TOPIC", "weft.audit"),
    ];
    let authorities = certificates::Authorities::make(directory.path())?;
    let tls = authorities.variables();
    let tls: Vec<(&str, &str)> = tls.iter().map(|(name, value)| (&**name, &**value)).collect();
    let variables = [&variables[..], &provider.variables()?, &tls, &SMALL_DATA_DIRS].concat();
    let cluster = Cluster::start_with(3, &variables).await?;
    let check = async |cluster: &mut Cluster, report: &mut Report| {
        let nodes = cluster.addresses();
        let cli = |args: &[&str]| weft(&[&["--server", &nodes[0], "--token-file", admin], args].concat());
        for topic in ["orders", "salaries"].into_iter().chain(operations::TOPICS) {
            cli(&["topic", "create", topic])?;
        }
        cli(&["topic", "create", operations::KEYED, "--compacted"])?;
        cli(&["publish", operations::KEYED, "--key", "k", "--data", "v"])?;
        cli(&["role", "set", "reader", "--allow", "subscribe", "--topic", "ord*"])?;
        let token = cli(&["token", "create", "cart", "--role", "reader"])?.trim().to_owned();
        refused_tokens_change_nothing(&cli, report)?;
        known_everywhere(&nodes, &token).await?;
        by_command_line(&nodes[1], &token, report);
        login::check(&nodes[1], &token)?;
        by_http(&nodes[1], &token, report).await?;
        by_thrift(&cluster.thrift_addresses()[1], &token, directory.path(), report)?;
        by_console(&cluster.admin_addresses()[1], &token, report).await?;
        let took = revocation_delay(&nodes, &token, admin).await?;
        report.within("revoked_s", took, REVOCATION_MAX);
        let instances = Instances::start(&cli).await?;
        weft(&["--server", &nodes[1], "--token-file", admin, "grant", "add", "admin", certificates::HOLDER])?;
        at_an_edge(cluster, admin, &instances, report).await?;
        identity::handlers(&cli, &instances).await?;
        let administrator = Credential::Token(std::fs::read_to_string(admin)?.trim().to_owned());
        let probe = Probe::new(&Ports::of(cluster, 0), administrator, &instances.served);
        identity::client_certificate(&cli, &authorities.own, probe).await?;
        // Run these three concurrently, because each waits for a token or a certificate to expire.
        let certified =
            certificates::check(authorities, cluster.ca_file()?, Ports::of(cluster, 1), instances.served.clone());
        let certified = tokio::spawn(certified);
        let (took, checked) = tokio::join!(
            Box::pin(expiry_delay(&nodes, admin)),
            Box::pin(jwt::check(&mut provider, cluster, &cli, report))
        );
        report.within("ended_s", took?, REVOCATION_MAX);
        checked?;
        let (table, took) = certified.await??;
        table.end("certificates", report);
        report.within("certificate_ended_s", took, REVOCATION_MAX);
        audited(&cli, &token).await?;
        Box::pin(suggested_roles::check(cluster, admin, instances.served, report)).await?;
        topic_and_publish_quotas(cli)?;
        connection_quota(&nodes[0], admin, &cli).await?;
        storage_quota(cli)?;
        no_token_is_logged(cluster)
    };
    harness::run_on(cluster, args.keep, report, check).await;
    Ok(())
}

/// Checks that no token, valid or not, appears in a log. Weft's tokens have a secret of 64 hex digits, and JWTs begin
/// with `eyJ`.
fn no_token_is_logged(cluster: &Cluster) -> Result<()> {
    let is_secret = |word: &str| word.len() >= 64 && word.chars().all(|letter| letter.is_ascii_hexdigit());
    let has_token = |line: &&str| line.contains("eyJ") || line.split(|it: char| !it.is_alphanumeric()).any(is_secret);
    for (index, name) in cluster.names().iter().enumerate() {
        let log = cluster.log(index)?;
        let line = log.lines().find(has_token);
        ensure!(!log.is_empty() && line.is_none(), "{name} has logged nothing, or a token: {line:?}");
    }
    Ok(())
}

/// Runs the matrix at an edge node. It has all listeners but no replicas, and learns of a revocation last, from the
/// node that it follows.
async fn at_an_edge(cluster: &mut Cluster, admin: &str, instances: &Instances, report: &mut Report) -> Result<()> {
    cluster.add_edge().await.context("an edge node joins")?;
    let nodes = cluster.addresses();
    let token = Token::read(admin)?;
    let edge = nodes.len() - 1;
    let connect = |node: usize| Client::builder().servers([&nodes[node]]).token(token.clone()).connect();
    let here = connect(edge).await?;
    let elsewhere = connect(0).await?;
    matrix::check(Ports::of(cluster, edge), (&here.access(), &elsewhere.access()), instances, report).await?;
    identity::methods(Ports::of(cluster, edge), &here.access(), instances, report).await?;
    identity::principals(cluster, 0, &elsewhere.access(), instances).await?;
    identity::principals(cluster, edge, &here.access(), instances).await?;
    matrix::quota(cluster, edge, &here.access(), instances).await?;
    let members = elsewhere.cluster().members().await?;
    let member = members.iter().find(|member| member.client_address == nodes[edge]).context("it is a member")?;
    ensure!(!member.voter && member.replicas == 0, "an edge node has a replica or a vote: {member:?}");
    Ok(())
}

/// Checks that every node accepts a new token.
async fn known_everywhere(nodes: &[String], token: &str) -> Result<()> {
    for node in nodes {
        let client = Client::builder().servers([node]).token(Token::new(token)?).timeout(TIMEOUT);
        client.connect().await.with_context(|| format!("{node} does not know a new token"))?;
    }
    Ok(())
}

/// Reports a failure unless `outcome` is an error that contains `words`.
fn expect_rejected(report: &mut Report, case: &str, outcome: Result<String>, words: &str) {
    let message = outcome.err().map(|error| format!("{error:#}"));
    report.check(message.as_ref().is_some_and(|message| message.contains(words)), || format!("{case}: {message:?}"));
}

fn refused_tokens_change_nothing(cli: &impl Fn(&[&str]) -> Result<String>, report: &mut Report) -> Result<()> {
    let lists = || anyhow::Ok((cli(&["grant", "list"])?, cli(&["token", "list"])?));
    let before = lists()?;
    let create = ["token", "create", "cart", "--role", "reader", "--role", "admin"];
    for (wrong, words) in [(["--role", "nosuch"], "there is no role"), (["--group", "node:n1"], "is not allowed")] {
        expect_rejected(report, "a token with a wrong name in it", cli(&[&create[..], &wrong].concat()), words);
        let after = lists()?;
        report.check(after == before, || format!("a token with {wrong:?} has left {after:?}"));
    }
    let merged = cli(&["token", "create", "cart", "--role", "admin"]);
    expect_rejected(report, "a token for a name with another role", merged, "already has the role reader");
    Ok(())
}

fn by_command_line(node: &str, token: &str, report: &mut Report) {
    let cli = |args: &[&str]| weft(&[&["--server", node], args].concat());
    let publish = ["publish", "orders", "--data", "x"];
    expect_rejected(report, "an unauthenticated publish", cli(&publish), "send a token");
    expect_rejected(
        report,
        "a publish of a reader",
        cli(&[&["--token", token], &publish[..]].concat()),
        "may not publish to",
    );
    let other = ["--token", token, "subscribe", "salaries", "--from", "earliest", "--until-end"];
    expect_rejected(report, "a subscription to another topic", cli(&other), "may not subscribe to");
    expect_rejected(
        report,
        "a token made by a reader",
        cli(&["--token", token, "token", "create", "me"]),
        "may not administer",
    );
    let listed = cli(&["--token", token, "topic", "list"]);
    report.check(listed.is_ok(), || format!("any role may list topics: {listed:?}"));
}

async fn by_http(node: &str, token: &str, report: &mut Report) -> Result<()> {
    let reading = "/v1/topics/orders/events?from=earliest";
    let bearer = format!("authorization: Bearer {token}\r\n");
    let uploading = "/v1/topics/orders/files?name=x";
    for (method, path, header, status) in [
        ("GET", "/v1/topics", "", "401"),
        ("GET", reading, "", "401"),
        ("GET", "/v1/topics", &*bearer, "200"),
        ("GET", reading, &*bearer, "200"),
        ("POST", uploading, "", "401"),
        ("POST", uploading, &*bearer, "403"),
    ] {
        let mut stream = TcpStream::connect(node).await?;
        let request =
            format!("{method} {path} HTTP/1.1\r\nhost: n\r\nconnection: close\r\ncontent-length: 0\r\n{header}\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut head = [0; 12];
        timeout(TIMEOUT, stream.read_exact(&mut head)).await.context("no response")??;
        let head = String::from_utf8_lossy(&head);
        report.check(head.ends_with(status), || format!("{method} {path} with {header:?}: {head}, not {status}"));
    }
    Ok(())
}

fn by_thrift(address: &str, token: &str, directory: &Path, report: &mut Report) -> Result<()> {
    let idl = directory.join("weft.thrift");
    std::fs::write(&idl, weft(&["thrift", "idl"])?).context("write the IDL")?;
    let idl = idl.to_str().context("the path is not UTF-8")?;
    let cli =
        |more: &[&str]| weft(&[&["thrift", "call", "Weft", "ping", "--idl", idl, "--address", address], more].concat());
    expect_rejected(report, "an unauthenticated Thrift call", cli(&[]), "authentication is required");
    let pinged = cli(&["--token", token]);
    report.check(pinged.is_ok(), || format!("a Thrift call with a token: {pinged:?}"));
    Ok(())
}

/// A user who signs in to the console with a token has exactly that token's permissions.
async fn by_console(node: &str, token: &str, report: &mut Report) -> Result<()> {
    let request = async |method: &str, path: &str, cookie: &str, form: String| -> Result<String> {
        let mut stream = TcpStream::connect(node).await?;
        let host = format!("host: {node}\r\norigin: http://{node}");
        let length = form.len();
        let head = format!("{host}\r\ncookie: {cookie}\r\nconnection: close\r\ncontent-length: {length}");
        stream.write_all(format!("{method} /console{path} HTTP/1.1\r\n{head}\r\n\r\n{form}").as_bytes()).await?;
        let mut response = String::new();
        timeout(TIMEOUT, stream.read_to_string(&mut response)).await.context("no response")??;
        Ok(response)
    };
    let signed = request("POST", "/sign-in", "", format!("token={token}")).await?;
    let cookie = signed.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next());
    let cookie = cookie.with_context(|| format!("signing in set no cookie: {signed}"))?;
    for (method, path, cookie, status, part) in [
        ("GET", "/topics", "", "401", "Sign in"),
        ("GET", "/topics", cookie, "200", "salaries"),
        ("GET", "/topics/orders/events", cookie, "200", "cart"),
        ("GET", "/topics/salaries/events", cookie, "403", "may not subscribe to"),
        ("POST", "/topics/orders/publish", cookie, "403", "may not publish to"),
    ] {
        let form = if method == "POST" { "data=x" } else { "" };
        let response = request(method, path, cookie, form.to_owned()).await?;
        let is_expected = response.starts_with(&format!("HTTP/1.1 {status}")) && response.contains(part);
        report.check(is_expected, || format!("{method} /console{path} is not {status} with {part:?}: {response}"));
    }
    Ok(())
}

/// Returns how long an observer on one node stays open after its token is revoked on another.
async fn revocation_delay(nodes: &[String], token: &str, admin: &str) -> Result<Duration> {
    let reader = Client::builder().servers([&nodes[2]]).token(Token::new(token)?).connect().await?;
    let mut observer = reader.subscriber("orders").start(StartAt::Earliest).observe().await.context("observe")?;
    let writer = Client::builder().servers([&nodes[0]]).token(Token::read(admin)?).connect().await?;
    writer.publish("orders", vec![event("k", "v")], Ack::Committed).await?;
    timeout(TIMEOUT, observer.next()).await.context("the event does not come")??;
    let id = token.split('_').nth(1).context("a token has an id")?;
    writer.access().revoke_token(id, false).await.context("revoke the token")?;
    let since = Instant::now();
    let ended = timeout(TIMEOUT, observer.next()).await.context("the observer stays open")?;
    let took = since.elapsed();
    let code = ended.err().map(|error| error.code());
    ensure!(code == Some(ErrorCode::Unauthenticated), "the observer ended with {code:?}");
    Ok(took)
}

/// The audit topic records denials and changes, but no tokens. Not even an administrator can publish to it.
async fn audited(cli: &impl Fn(&[&str]) -> Result<String>, token: &str) -> Result<()> {
    let since = Instant::now();
    let expected = [
        r#""who":"cart","from":"127.0.0.1:"#,
        r#""what":"publish","on":"topic \"default/orders\"","outcome":"PERMISSION_DENIED""#,
        r#""what":"create token""#,
        r#""what":"set role","on":"role reader","outcome":"done""#,
        r#""what":"revoke token""#,
    ];
    loop {
        let events =
            cli(&["subscribe", "weft.audit", "--from", "earliest", "--until-end", "--raw"]).unwrap_or_default();
        let secret = token.rsplit('_').next().context("a token has a secret")?;
        ensure!(!events.contains(secret) && !events.contains("eyJ"), "a token is in the audit: {events}");
        let missing: Vec<_> = expected.iter().filter(|part| !events.contains(**part)).collect();
        if missing.is_empty() {
            break;
        }
        ensure!(since.elapsed() < TIMEOUT, "the audit has no {missing:?}: {events}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let forged = cli(&["publish", "weft.audit", "--data", "{}"]).err().context("the audit is forged")?.to_string();
    ensure!(forged.contains("only nodes may publish to it"), "a publish to the audit is refused with {forged}");
    Ok(())
}

/// The topic quota rejects further topics. The publish quota delays publishes, and rejects those that would time out.
fn topic_and_publish_quotas(cli: impl Fn(&[&str]) -> Result<String>) -> Result<()> {
    cli(&["namespace", "quota", "set", "shop", "--topics", "1", "--publish-bytes", "8kB/s"])?;
    cli(&["--namespace", "shop", "topic", "create", "carts"])?;
    let second = cli(&["--namespace", "shop", "topic", "create", "stock"]);
    let second = second.err().context("a second topic is made")?.to_string();
    ensure!(second.contains("topic quota of 1"), "a second topic is refused with {second}");
    let large = "x".repeat(20_000);
    let since = Instant::now();
    for _ in 0..3 {
        cli(&["--namespace", "shop", "publish", "carts", "--data", &large])?;
    }
    // The third event waits until the first two are paid for, less the burst of one second.
    ensure!(since.elapsed() >= Duration::from_secs(1), "60 kB went through in {:?}", since.elapsed());
    cli(&["namespace", "quota", "set", "shop", "--publish-bytes", "250B/s"])?;
    cli(&["--namespace", "shop", "publish", "carts", "--data", &large])?;
    let refused = cli(&["--namespace", "shop", "publish", "carts", "--data", "x", "--timeout", "5s"]);
    let refused = refused.err().context("an event goes through a quota that is used up for a minute")?.to_string();
    ensure!(
        refused.contains("namespace shop has used up its quota of 250 published bytes"),
        "it is refused with {refused}"
    );
    Ok(())
}

/// The connection quota rejects further connections until one closes.
async fn connection_quota(node: &str, admin: &str, cli: impl Fn(&[&str]) -> Result<String>) -> Result<()> {
    cli(&["namespace", "quota", "set", "shop", "--connections", "1"])?;
    let client = Client::builder().servers([node]).namespace("shop").token(Token::read(admin)?).connect().await?;
    client
        .publish("carts", vec![event("k", "v")], Ack::Committed)
        .await
        .context("publish over the first connection")?;
    let publish = |timeout| cli(&["--namespace", "shop", "publish", "carts", "--data", "x", "--timeout", timeout]);
    let refused = publish("5s").err().context("a second connection is accepted")?.to_string();
    ensure!(refused.contains("connection quota of 1"), "the second one: {refused}");
    drop(client);
    publish("30s").context("publish once the first connection has ended").map(drop)
}

/// A namespace over its storage quota rejects events until one of its topics is deleted.
fn storage_quota(cli: impl Fn(&[&str]) -> Result<String>) -> Result<()> {
    cli(&["namespace", "quota", "set", "shop", "--stored-bytes", "10kB"])?;
    let publish = |timeout| cli(&["--namespace", "shop", "publish", "carts", "--data", "x", "--timeout", timeout]);
    let since = Instant::now();
    let refused = loop {
        match publish("3s") {
            Ok(_) => ensure!(since.elapsed() < TIMEOUT, "events go into a namespace that is full"),
            Err(refused) => break refused.to_string(),
        }
    };
    ensure!(refused.contains("storage quota of 10000"), "it is refused with {refused}");
    cli(&["--namespace", "shop", "topic", "delete", "carts", "--yes"])?;
    cli(&["--namespace", "shop", "topic", "create", "carts"])?;
    publish("60s").context("publish once space is free").map(drop)
}

/// Returns how long an observer stayed open after its token expired, and checks that another node then rejects the
/// token.
async fn expiry_delay(nodes: &[String], admin: &str) -> Result<Duration> {
    let administrator = Client::builder().servers([&nodes[0]]).token(Token::read(admin)?).connect().await?;
    administrator.access().grant("reader", "ci").await.context("grant a role")?;
    let earliest = SystemTime::now() + TTL - Duration::from_millis(1);
    let made = administrator.access().create_token("ci", Vec::new(), Some(TTL)).await;
    let made = made.context("create an expiring token")?;
    let expires_ms = made.token.context("the response describes the token")?.expires_ms;
    let expiry = UNIX_EPOCH + Duration::from_millis(expires_ms.try_into()?);
    ensure!((earliest..SystemTime::now() + TTL).contains(&expiry), "a token of {TTL:?} expires at {expires_ms}");
    let text = made.text;
    let took = outlived(nodes, &text, expiry).await?;
    let refused = weft(&["--server", &nodes[1], "--token", &text, "topic", "list"]);
    let refused = refused.err().context("an expired token is accepted")?.to_string();
    ensure!(refused.contains("expired at 2"), "an expired token is refused with {refused}");
    Ok(took)
}

/// Returns how long an observer stayed open after the `expiry` of its token.
async fn outlived(nodes: &[String], token: &str, expiry: SystemTime) -> Result<Duration> {
    known_everywhere(&nodes[2..], token).await?;
    let reader = Client::builder().servers([&nodes[2]]).token(Token::new(token)?).connect().await?;
    let mut observer = reader.subscriber("orders").start(StartAt::Now).observe().await.context("observe")?;
    // In its own task, because other checks block this one while they run commands.
    let closed = tokio::spawn(async move { (timeout(TIMEOUT, observer.next()).await, SystemTime::now()) });
    let (over, closed_at) = closed.await?;
    let over = over.context("the observer stays open")?.err().context("an unexpected event")?;
    ensure!(over.code() == ErrorCode::Unauthenticated, "the observer ended with {over}");
    closed_at.duration_since(expiry).context("the observer was closed before its token expired")
}

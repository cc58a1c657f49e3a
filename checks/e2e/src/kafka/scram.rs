//! Real clients authenticate with SCRAM and PLAIN, as users that Weft's CLI and Kafka's tools manage, also in a restored cluster.

use std::fs::File;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_e2e::cluster::{self, Cluster, KAFKA_LISTENER, SMALL_DATA_DIRS, weft};

use super::endpoint::{DEFAULT_CODEC, Endpoint, KafkaClient, Security};
use super::jobs::{JobRunner, TIMEOUT};
use super::{all_of, on_extra_cluster};

const PLAIN: &str = "PLAIN";
const SHA_256: &str = "SCRAM-SHA-256";
const SHA_512: &str = "SCRAM-SHA-512";
/// Clients must send these characters unchanged.
const PASSWORD: &str = "p=ss, wörd";
const TOOL_PASSWORD: &str = "from-kafka-configs";
const DELETED_PASSWORD: &str = "short-lived";
/// Clients escape two of these characters.
const OPERATOR: &str = "CN=ops,O=shop";
const APPLICATION: &str = "billing";

pub(super) async fn check(jobs: &JobRunner) -> Result<()> {
    let directory = jobs.path("scram-ca");
    weft(&["ca", "init", "--dir", &directory, "--for-clients"])?;
    weft(&["ca", "issue", "listener", "--dir", &directory, "--ip", "127.0.0.1"])?;
    let [certificate, key, ca] = ["listener.pem", "listener.key", "ca.pem"].map(|name| format!("{directory}/{name}"));
    let token_file = jobs.write_file("scram-admin.token", &weft(&["token", "generate"])?)?;
    let variables = [
        KAFKA_LISTENER,
        ("WEFT_ACCESS__MODE", "enforce"),
        ("WEFT_ACCESS__ADMIN_TOKEN_FILE", &token_file),
        ("WEFT_KAFKA__TLS__CERT", &certificate),
        ("WEFT_KAFKA__TLS__KEY", &key),
    ];
    let variables = [&variables[..], &SMALL_DATA_DIRS].concat();
    let location = jobs.path("scram-backup");

    on_extra_cluster(&variables, async |cluster| {
        let node = ScramNode { jobs, cluster, ca: &ca, token_file: &token_file };
        node.create_users().await?;
        all_of(KafkaClient::ALL.map(|client| (client.name(), node.accepts(client)))).await?;
        node.change_password().await?;
        all_of(KafkaClient::ALL.map(|client| (client.name(), node.accepts_new_password(client)))).await?;
        for mechanism in [SHA_256, SHA_512, PLAIN] {
            node.rejects(mechanism, PASSWORD).await.context("a replaced password")?;
        }
        node.configs(&["--alter", "--add-config", &format!("{SHA_256}=[password={DELETED_PASSWORD}]")]).await?;
        node.endpoint(PLAIN, DELETED_PASSWORD).read("java").await.context("the password of a second mechanism")?;
        node.configs(&["--alter", "--delete-config", SHA_256]).await?;
        for mechanism in [SHA_256, PLAIN] {
            node.rejects(mechanism, DELETED_PASSWORD).await.context("a deleted password")?;
        }
        node.weft(&["backup", "create", "--to", &location]).await.map(drop)
    })
    .await?;

    on_extra_cluster(&variables, async |cluster| {
        let node = ScramNode { jobs, cluster, ca: &ca, token_file: &token_file };
        node.weft(&["backup", "restore", "--from", &location, "--takeover"]).await?;
        node.endpoint(SHA_512, TOOL_PASSWORD).read("java").await.context("a restored user")?;
        node.weft(&["user", "delete", APPLICATION]).await?;
        node.weft(&["backup", "restore", "--from", &location, "--takeover"]).await?;
        node.rejects(SHA_512, TOOL_PASSWORD).await.context("a deleted user after a restore")
    })
    .await
}

struct ScramNode<'a> {
    jobs: &'a JobRunner,
    cluster: &'a Cluster,
    ca: &'a str,
    token_file: &'a str,
}

impl ScramNode<'_> {
    async fn create_users(&self) -> Result<()> {
        self.weft(&["role", "set", "app", "--allow", "publish,subscribe"]).await?;
        let password_file = self.jobs.write_file("scram.password", &format!("{PASSWORD}\n"))?;
        for (name, role) in [(OPERATOR, "admin"), (APPLICATION, "app")] {
            let mut command = cluster::command()?;
            command.args(["--server", &self.cluster.addresses()[0], "--token-file", self.token_file]);
            let output =
                command.args(["user", "set", name, "--role", role]).stdin(File::open(&password_file)?).output()?;
            ensure!(output.status.success(), "weft user set failed: {output:?}");
        }
        Ok(())
    }

    /// Replaces the application's password with Kafka's tool, which names only one mechanism.
    async fn change_password(&self) -> Result<()> {
        self.configs(&["--alter", "--add-config", &format!("{SHA_512}=[iterations=8192,password={TOOL_PASSWORD}]")])
            .await?;
        let described = self.configs(&["--describe"]).await?;
        ensure!(described.contains("SCRAM-SHA-512=iterations=8192"), "kafka-configs printed: {described}");
        let listed = self.weft(&["user", "list"]).await?;
        ensure!(listed.contains(APPLICATION) && listed.contains(SHA_512), "weft user list printed: {listed}");
        Ok(())
    }

    /// kcat has a librdkafka from before 2.6.1, and confluent-kafka a later one.
    async fn accepts(&self, client: KafkaClient) -> Result<()> {
        let name = client.name();
        self.weft(&["topic", "create", name, "--partitions", "1"]).await?;
        self.endpoint(SHA_256, PASSWORD).produce(client, name, &[DEFAULT_CODEC]).await?;
        self.endpoint(PLAIN, PASSWORD).consume(client, name, &format!("{name}-plain"), &[DEFAULT_CODEC]).await
    }

    async fn accepts_new_password(&self, client: KafkaClient) -> Result<()> {
        let name = client.name();
        self.endpoint(SHA_512, TOOL_PASSWORD).consume(client, name, name, &[DEFAULT_CODEC]).await
    }

    async fn rejects(&self, mechanism: &'static str, password: &str) -> Result<()> {
        let kafka = self.endpoint(mechanism, password);
        let error =
            kafka.start(KafkaClient::Java, json!({"action": "read", "topic": "java"}))?.failure(TIMEOUT).await?;
        ensure!(error.contains("SaslAuthenticationException"), "{mechanism} with {password:?} failed with: {error}");
        Ok(())
    }

    /// Runs `kafka-configs` on the application's user.
    async fn configs(&self, args: &[&str]) -> Result<String> {
        let settings = format!(
            "security.protocol=SASL_SSL\nsasl.mechanism={SHA_512}\nssl.truststore.type=PEM\nssl.truststore.location={}\n\
             sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \
             username=\"{OPERATOR}\" password=\"{}\";\n",
            self.ca,
            // Properties files are not UTF-8.
            PASSWORD.replace('ö', r"\u00f6"),
        );
        let settings = self.jobs.write_file("scram.properties", &settings)?;
        let user = ["--command-config", &settings, "--entity-type", "users", "--entity-name", APPLICATION];
        Endpoint::new(self.jobs, &self.cluster.kafka_addresses()).run_tool("configs", &[&user, args].concat()).await
    }

    async fn weft(&self, args: &[&str]) -> Result<String> {
        self.jobs.weft(&self.cluster.addresses()[0], &[&["--token-file", self.token_file], args].concat()).await
    }

    fn endpoint(&self, mechanism: &'static str, password: &str) -> Endpoint<'_> {
        let security = Security {
            mechanism,
            ca: self.ca.into(),
            user: APPLICATION,
            token: password.into(),
            certificate: String::new(),
            key: String::new(),
        };
        Endpoint { security: Some(security), ..Endpoint::new(self.jobs, &self.cluster.kafka_addresses()) }
    }
}

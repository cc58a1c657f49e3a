//! Real clients with TLS, SASL and client certificates, against a node that enforces roles and quotas.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, weft};
use weft_sdk::{Client, ErrorCode, Token};

use super::connection::KafkaConnection;
use super::endpoint::{DEFAULT_CODEC, Endpoint, KafkaClient, Record, Security};
use super::jobs::JobRunner;
use super::policies::expect_exception;
use super::{Part, all_of, on_extra_cluster};

/// Less than the 40 to 60 s for which clients retry.
const FAILURE_TIME_MAX: Duration = Duration::from_secs(30);
const MECHANISMS: [&str; 3] = ["PLAIN", "OAUTHBEARER", "CERTIFICATE"];
/// The name in the client's token and certificate.
const PRINCIPAL: &str = "cart";

pub(super) async fn check(jobs: &JobRunner) -> Result<()> {
    let ca = jobs.path("client-ca");
    let file = |name: &str| format!("{ca}/{name}");
    weft(&["ca", "init", "--dir", &ca, "--for-clients"])?;
    weft(&["ca", "issue", "listener", "--dir", &ca, "--ip", "127.0.0.1"])?;
    weft(&["ca", "issue", PRINCIPAL, "--dir", &ca])?;
    let admin_file = jobs.write_file("admin.token", &weft(&["token", "generate"])?)?;
    let [certificate, key, ca_file] = ["listener.pem", "listener.key", "ca.pem"].map(file);
    let variables = [
        ("WEFT_ACCESS__MODE", "enforce"),
        ("WEFT_ACCESS__ADMIN_TOKEN_FILE", &admin_file),
        ("WEFT_KAFKA__TLS__CERT", &certificate),
        ("WEFT_KAFKA__TLS__KEY", &key),
        ("WEFT_KAFKA__TLS__CLIENT_CA", &ca_file),
        ("WEFT_KAFKA__TLS__CLIENT_OPTIONAL", "true"),
        ("WEFT_KAFKA__TLS__PLAIN", "true"),
    ];

    on_extra_cluster(&[&variables[..], &SMALL_DATA_DIRS].concat(), async |cluster| {
        let server = cluster.addresses().swap_remove(0);
        let admin = async |args: &[&str]| jobs.weft(&server, &[&["--token-file", &admin_file], args].concat()).await;
        admin(&["role", "set", "app", "--allow", "publish", "--allow", "subscribe", "--topic", "secure.*"]).await?;
        let token = admin(&["token", "create", PRINCIPAL, "--role", "app"]).await?.trim().to_owned();
        let security = Security {
            mechanism: "PLAIN",
            ca: ca_file.clone(),
            user: "token",
            token,
            certificate: file(&format!("{PRINCIPAL}.pem")),
            key: file(&format!("{PRINCIPAL}.key")),
        };
        let client = Client::builder().servers([&server]).token(Token::read(&admin_file)?).connect().await?;
        let node = SecureNode { jobs, cluster, admin: client, security };
        let parts: [(&str, Part<'_>); 2] = [
            ("credentials", Box::pin(all_of(KafkaClient::ALL.map(|it| (it.name(), node.accepts_credentials(it)))))),
            ("rejections", Box::pin(node.rejects_others())),
        ];
        all_of(parts).await?;
        let neighbour = admin(&["token", "create", "neighbour", "--role", "app"]).await?.trim().to_owned();
        node.protects_transactions(neighbour).await.context("transactions")?;

        admin(&["grant", "add", "admin", PRINCIPAL]).await?;
        admin(&["namespace", "quota", "set", "default", "--topics", "1", "--publish-bytes", "20kB/s"]).await?;
        node.enforces_quotas().await.context("quotas")
    })
    .await
}

struct SecureNode<'a> {
    jobs: &'a JobRunner,
    cluster: &'a Cluster,
    admin: Client,
    security: Security,
}

impl SecureNode<'_> {
    fn endpoint(&self, security: Security) -> Endpoint<'_> {
        Endpoint { security: Some(security), ..Endpoint::new(self.jobs, &self.cluster.kafka_addresses()) }
    }

    /// Produces with each mechanism, and consumes with one.
    async fn accepts_credentials(&self, client: KafkaClient) -> Result<()> {
        let topic = format!("secure.{}", client.name());
        self.admin.topics().create(&topic, 1).await?;
        // kcat cannot be given a bearer token.
        let is_supported = |mechanism: &&str| client != KafkaClient::Kcat || *mechanism != "OAUTHBEARER";
        let mut batches = Vec::new();
        for mechanism in MECHANISMS.into_iter().filter(is_supported) {
            let kafka = self.endpoint(Security { mechanism, ..self.security.clone() });
            kafka.produce(client, &topic, &[DEFAULT_CODEC]).await.context(mechanism)?;
            batches.push(DEFAULT_CODEC);
        }
        self.endpoint(self.security.clone()).consume(client, &topic, client.name(), &batches).await
    }

    async fn rejects_others(&self) -> Result<()> {
        const TOPIC: &str = "salaries";
        let records = [Record::new("k", "v")];
        self.admin.topics().create(TOPIC, 1).await?;
        let forbidden = self.endpoint(self.security.clone()).try_write(TOPIC, &records).await?;
        expect_exception(&forbidden[0], &["TopicAuthorizationException"]).context("a topic outside the role")?;

        let foreign_token = weft(&["token", "generate"])?.trim().to_owned();
        for mechanism in ["PLAIN", "OAUTHBEARER"] {
            let kafka = self.endpoint(Security { mechanism, token: foreign_token.clone(), ..self.security.clone() });
            let job = kafka.start(KafkaClient::Java, json!({"action": "read", "topic": TOPIC}))?;
            let error = job.failure(FAILURE_TIME_MAX).await?;
            ensure!(error.contains("SaslAuthenticationException"), "a foreign token with {mechanism}: {error}");
        }

        let anonymous = Endpoint::new(self.jobs, &self.cluster.kafka_addresses());
        let job = anonymous.start(KafkaClient::Java, json!({"action": "read", "topic": TOPIC}))?;
        let error = job.failure(FAILURE_TIME_MAX).await?;
        ensure!(error.contains("AuthorizationException"), "a client without credentials: {error}");

        // The node must not wait for the rest of the frame.
        let connection = KafkaConnection::connect(&anonymous.bootstrap).await?;
        let closed = tokio::time::timeout(Duration::from_secs(8), async {
            connection.expect_close(&(8_i32 << 20).to_be_bytes()).await
        });
        closed.await.context("the node accepts a large frame before authentication")?
    }

    /// `neighbour` is the token of another principal with the same role.
    async fn protects_transactions(&self, neighbour: String) -> Result<()> {
        const TOPIC: &str = "secure.transactions";
        self.admin.topics().create(TOPIC, 1).await?;
        let transact = |kafka: &Endpoint<'_>, topic: &str| {
            kafka.start(KafkaClient::Java, json!({"action": "transact", "topic": topic}))
        };
        let fails = async |kafka: &Endpoint<'_>, topic: &str, exception: &str| {
            let error = transact(kafka, topic)?.failure(FAILURE_TIME_MAX).await?;
            ensure!(error.contains(exception), "a transaction on {topic} failed without {exception}: {error}");
            Ok(())
        };
        let owner = self.endpoint(self.security.clone());
        transact(&owner, TOPIC)?.output().await?;
        fails(&owner, "salaries", "TopicAuthorizationException").await?;
        let anonymous = Endpoint::new(self.jobs, &self.cluster.kafka_addresses());
        fails(&anonymous, "secure.java", "TransactionalIdAuthorizationException").await?;

        // The job's transactional ID is the name of its topic.
        let neighbour = self.endpoint(Security { token: neighbour, ..self.security.clone() });
        fails(&neighbour, TOPIC, "TransactionalIdAuthorizationException").await?;
        let publisher = Client::builder().servers(self.cluster.addresses()).token(Token::new(&self.security.token)?);
        let denied = publisher.connect().await?.kafka_transactions().release(TOPIC).await.map_err(|error| error.code());
        ensure!(denied == Err(ErrorCode::PermissionDenied), "a release without the admin permission: {denied:?}");
        self.admin.kafka_transactions().release(TOPIC).await?;
        transact(&neighbour, TOPIC)?.output().await.map(drop)
    }

    /// The namespace already has more topics than its quota, and may publish 20 kB/s.
    async fn enforces_quotas(&self) -> Result<()> {
        let kafka = self.endpoint(self.security.clone());
        let Security { ca, token, .. } = &self.security;
        let settings = format!(
            "security.protocol=SASL_SSL\nsasl.mechanism=PLAIN\nssl.truststore.type=PEM\nssl.truststore.location={ca}\n\
             sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
             username=\"token\" password=\"{token}\";\n"
        );
        let settings = self.jobs.write_file("secure.properties", &settings)?;
        let create = kafka.tool("topics", &["--command-config", &settings, "--create", "--topic", "one-too-many"])?;
        let error = create.failure(FAILURE_TIME_MAX).await?;
        ensure!(error.contains("topic quota of 1"), "a topic over the quota failed with: {error}");

        // The last record waits until the first four are paid for, less the burst of one second.
        let started = Instant::now();
        kafka.write("secure.java", &vec![Record::new("k", &"v".repeat(20_000)); 5]).await?;
        ensure!(started.elapsed() >= Duration::from_secs(2), "100 kB were accepted in {:?}", started.elapsed());

        // Aborted records count too.
        let started = Instant::now();
        let transact = json!({"action": "transact", "topic": "secure.java", "padding": 25_000});
        kafka.start(KafkaClient::Java, transact)?.output().await?;
        ensure!(started.elapsed() >= Duration::from_secs(2), "transactions wrote 100 kB in {:?}", started.elapsed());
        Ok(())
    }
}

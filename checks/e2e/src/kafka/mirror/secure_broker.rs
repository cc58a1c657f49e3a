//! A broker with a second port, which requires TLS with a client certificate, and SASL.

use std::fs;

use anyhow::{Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use weft_e2e::cluster::weft;
use weft_e2e::ports::adjacent_ports;

use super::{BROKER_SETTINGS, KafkaMirror};
use crate::kafka::apache::ApacheKafka;
use crate::kafka::endpoint::Endpoint;
use crate::kafka::jobs::{Job, JobRunner, eventually};

const USER: &str = "mirror";
const PASSWORD: &str = "correct horse";

pub(super) struct SecureBroker {
    pub(super) plain: ApacheKafka,
    /// The flags of a mirror, except for the CA and SASL.
    pub(super) source: Vec<String>,
    ca: String,
    password_file: String,
}

impl SecureBroker {
    pub(super) async fn start(jobs: &JobRunner) -> Result<SecureBroker> {
        let directory = jobs.path("mirror-ca");
        weft(&["ca", "init", "--dir", &directory, "--for-clients"])?;
        weft(&["ca", "issue", "broker", "--dir", &directory, "--ip", "127.0.0.1"])?;
        weft(&["ca", "issue", "client", "--dir", &directory])?;
        let file = |name: &str| format!("{directory}/{name}");
        let ca = file("ca.pem");
        let keys = fs::read_to_string(file("broker.key"))? + &fs::read_to_string(file("broker.pem"))?;
        let keys = jobs.write_file("mirror-keystore.pem", &keys)?;

        let port = adjacent_ports(3)?;
        let [plain, controller, secure] = [0, 1, 2].map(|index| format!("127.0.0.1:{}", port + index));
        let modules = "org.apache.kafka.common.security";
        let settings = format!(
            "listeners=PLAINTEXT://{plain},CONTROLLER://{controller},SECURE://{secure}
             listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SECURE:SASL_SSL
             ssl.keystore.type=PEM
             ssl.keystore.location={keys}
             ssl.truststore.type=PEM
             ssl.truststore.location={ca}
             connections.max.reauth.ms=20000
             listener.name.secure.ssl.client.auth=required
             listener.name.secure.sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER
             listener.name.secure.oauthbearer.sasl.jaas.config={modules}.oauthbearer.OAuthBearerLoginModule required unsecuredLoginStringClaim_sub=\"broker\";
             listener.name.secure.plain.sasl.jaas.config={modules}.plain.PlainLoginModule required user_{USER}=\"{PASSWORD}\";
             listener.name.secure.scram-sha-256.sasl.jaas.config={modules}.scram.ScramLoginModule required;
             listener.name.secure.scram-sha-512.sasl.jaas.config={modules}.scram.ScramLoginModule required;"
        );
        let broker =
            ApacheKafka::start_on(jobs, port, &Vec::from_iter(settings.lines().chain(BROKER_SETTINGS))).await?;

        let admin = Endpoint::new(jobs, &[plain]);
        for mechanism in ["SCRAM-SHA-256", "SCRAM-SHA-512"] {
            let credential = format!("{mechanism}=[iterations=4096,password={PASSWORD}]");
            admin.run_tool("configs", &["--alter", "--user", USER, "--add-config", &credential]).await?;
        }
        let source = vec![
            format!("--from-kafka={secure}"),
            format!("--from-tls-cert={}", file("client.pem")),
            format!("--from-tls-key={}", file("client.key")),
        ];
        let password_file = jobs.write_file("mirror.password", &format!("{PASSWORD}\n"))?;
        Ok(SecureBroker { plain: broker, source, ca, password_file })
    }

    /// Returns the remaining flags of a mirror.
    pub(super) fn login<'a>(&'a self, mechanism: &'a str) -> [&'a str; 8] {
        [
            "--from-tls-ca",
            &self.ca,
            "--from-sasl",
            mechanism,
            "--from-user",
            USER,
            "--from-password-file",
            &self.password_file,
        ]
    }

    /// A mirror reports an expired token, and logs in once its file is renewed. The broker accepts unsigned JWTs.
    pub(super) async fn check_oauth(&self, mirror: &KafkaMirror<'_>) -> Result<()> {
        let write_token = |expires_s: u64| {
            let claims = format!(r#"{{"sub":"{USER}","iat":1,"exp":{expires_s}}}"#);
            let [header, claims] = [r#"{"alg":"none"}"#, &claims].map(|part| URL_SAFE_NO_PAD.encode(part));
            mirror.weft.jobs.write_file("mirror.token", &format!("{header}.{claims}.\n"))
        };
        let file = write_token(2)?;
        let login = ["--from-tls-ca", &self.ca, "--from-sasl", "oauthbearer", "--from-token-file", &file];
        let process = mirror.with(&login).with(&["--topic", "misspelt"]).run()?;
        await_log(&process, "invalid_token").await?;
        write_token(4_000_000_000)?;
        await_log(&process, "no Kafka topic matches").await
    }

    /// Each mistake in the flags gets its own message.
    pub(super) async fn check_rejections(&self, mirror: &KafkaMirror<'_>) -> Result<()> {
        let login = self.login("scram-sha-256");
        let wrong_password = mirror.weft.jobs.write_file("mirror.wrong-password", "wrong")?;
        let without_tls = KafkaMirror { source: self.source[..1].to_vec(), ..mirror.clone() };
        for (mistaken, expected) in [
            (without_tls.with(&["--topic", "*"]), "--from-tls"),
            (mirror.with(&login[2..]), "TLS failed"),
            (mirror.with(&login[..2]), "--from-sasl"),
            (mirror.with(&login[..7]).with(&[&wrong_password]), "cannot log in"),
            (mirror.with(&login).with(&["--topic", "misspelt"]), "no Kafka topic matches"),
        ] {
            await_log(&mistaken.run()?, expected).await?;
        }
        Ok(())
    }
}

async fn await_log(process: &Job, expected: &str) -> Result<()> {
    eventually(async || {
        ensure!(process.log().contains(expected), "the mirror did not report {expected:?}: {}", process.log());
        Ok(())
    })
    .await
}

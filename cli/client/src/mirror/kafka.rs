//! Builds a mirror's Kafka source from the flags.

use std::path::Path;

use weft_cli_base::args::{KafkaSasl, MirrorSourceArgs};
use weft_cli_base::failure::Failure;
use weft_kafka_mirror::{KafkaAccess, KafkaSource, SaslLogin, SaslMechanism, TopicSelection};
use weft_sdk::Connector;

const PASSWORD_VARIABLE: &str = "WEFT_FROM_PASSWORD";

pub(super) fn source(args: MirrorSourceArgs, namespace: &str) -> Result<KafkaSource, Failure> {
    let tls = Some(args.flags().tls.tls().map_err(Failure::invalid)?).filter(|tls| tls.is_set() || args.kafka.from_tls);
    if let Some(tls) = &tls {
        // The mirror would retry an unreadable file indefinitely.
        tls.config(&[])?;
    }

    let kafka = args.kafka;
    let login = match kafka.from_sasl.zip(kafka.from_user) {
        Some((sasl, user)) => Some(SaslLogin {
            mechanism: mechanism(sasl),
            user,
            password: password(kafka.from_password_file.as_deref())?,
        }),
        None => None,
    };
    let access = KafkaAccess { bootstrap: kafka.from_kafka, connector: Connector::tcp(), tls, login };
    let selection = TopicSelection { include: kafka.topics, exclude: args.excluded_topics };
    Ok(KafkaSource::new(access, selection, namespace).allow_hidden_groups(kafka.allow_hidden_groups))
}

fn mechanism(sasl: KafkaSasl) -> SaslMechanism {
    match sasl {
        KafkaSasl::Plain => SaslMechanism::Plain,
        KafkaSasl::ScramSha256 => SaslMechanism::ScramSha256,
        KafkaSasl::ScramSha512 => SaslMechanism::ScramSha512,
    }
}

fn password(file: Option<&Path>) -> Result<String, Failure> {
    let text = match file {
        Some(file) => weft_cli_base::input::read_text(file)?,
        None => std::env::var(PASSWORD_VARIABLE).unwrap_or_default(),
    };
    let password = text.lines().next().filter(|line| !line.is_empty()).map(str::to_owned);
    password.ok_or_else(|| {
        Failure::invalid(format!(
            "the password for Kafka is missing; pass --from-password-file or set {PASSWORD_VARIABLE}"
        ))
    })
}

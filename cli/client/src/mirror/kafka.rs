//! Builds a mirror's Kafka source from the flags, and reads its ACLs.

mod acls;
mod roles;

use std::path::Path;

use weft_cli_base::args::{KafkaSasl, MirrorSourceArgs};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_kafka_mirror::{KafkaAccess, KafkaSource, PasswordLogin, SaslLogin, SaslMechanism, TopicSelection};
use weft_sdk::Connector;

const PASSWORD_VARIABLE: &str = "WEFT_FROM_PASSWORD";

pub(super) fn source(args: MirrorSourceArgs, namespace: &str) -> Result<KafkaSource, Failure> {
    let access = access(&args)?;
    let selection = TopicSelection { include: args.kafka.topics, exclude: args.excluded_topics };
    Ok(KafkaSource::new(access, selection, namespace).allow_hidden_groups(args.kafka.allow_hidden_groups))
}

pub(super) async fn show_acls(args: MirrorSourceArgs, namespace: &str, output: &mut Output) -> Result<(), Failure> {
    let acls = Box::pin(weft_kafka_mirror::read_acls(access(&args)?)).await?;
    let selection = TopicSelection { include: args.kafka.topics, exclude: args.excluded_topics };
    acls::write(&roles::translate(&acls, &selection), namespace, output)
}

fn access(args: &MirrorSourceArgs) -> Result<KafkaAccess, Failure> {
    let tls = Some(args.flags().tls.tls().map_err(Failure::invalid)?).filter(|tls| tls.is_set() || args.kafka.from_tls);
    if let Some(tls) = &tls {
        // The mirror would retry an unreadable file indefinitely.
        tls.config(&[])?;
    }
    Ok(KafkaAccess { bootstrap: args.kafka.from_kafka.clone(), connector: Connector::tcp(), tls, login: login(args)? })
}

fn login(args: &MirrorSourceArgs) -> Result<Option<SaslLogin>, Failure> {
    let mechanism = match (args.kafka.from_sasl, &args.from_token_file) {
        (None, None) => return Ok(None),
        (Some(KafkaSasl::Plain), None) => SaslMechanism::Plain,
        (Some(KafkaSasl::ScramSha256), None) => SaslMechanism::ScramSha256,
        (Some(KafkaSasl::ScramSha512), None) => SaslMechanism::ScramSha512,
        (Some(KafkaSasl::Oauthbearer), Some(file)) => {
            weft_cli_base::input::read_text(file)?;
            return Ok(Some(SaslLogin::TokenFile(file.clone())));
        }
        _ => return Err(Failure::invalid("for Kafka, pass --from-sasl oauthbearer and --from-token-file together")),
    };
    let user = args.kafka.from_user.clone().ok_or_else(|| Failure::invalid("this --from-sasl requires --from-user"))?;
    let password = password(args.kafka.from_password_file.as_deref())?;
    Ok(Some(SaslLogin::Password(PasswordLogin { mechanism, user, password })))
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

//! `weft user`.

use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use weft_cli_base::args::User as UserCommand;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_proto::v1::{ScramMechanism, User};

use crate::secret_input::read_secret;

pub async fn run(command: UserCommand, target: &Target, output: &mut Output) -> Result<(), Failure> {
    // Handle Ctrl-C so that terminal echo is restored.
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        done = execute(command, target, output) => done,
        _ = interrupt.recv() => Err(Failure::failed("interrupted")),
    }
}

async fn execute(command: UserCommand, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let access = crate::access::connect(target).await?.access();
    match command {
        UserCommand::Set { name, roles, kafka_namespace, keep_password } => {
            let known = access.roles().await?;
            if let Some(role) = roles.iter().find(|role| known.iter().all(|known| known.name != **role)) {
                return Err(Failure::not_found(format!("there is no role {role}; create it with `weft role set`")));
            }
            crate::access::check_other_roles(&access, &name, &roles).await?;
            let password = if keep_password { None } else { Some(read_secret("password", &name).await?) };
            let user = access.set_user(&name, password.as_deref(), kafka_namespace.as_deref()).await?;
            for role in &roles {
                access.grant(role, &name).await.map_err(|error| Failure::from(error).and("the user was saved"))?;
            }
            output.print_result(&object(&user), format_args!("saved user {name}"))
        }
        UserCommand::List => {
            let users = access.users().await?;
            if output.json {
                return output.line(Value::from_iter(users.iter().map(object)));
            }
            let row = |user: &User| vec![user.name.clone(), mechanisms(user).join(", "), user.kafka_namespace.clone()];
            output.table(&["name", "mechanisms", "namespace"], users.iter().map(row).collect())
        }
        UserCommand::Delete { name } => {
            access.delete_user(&name).await?;
            output.print_result(&json!({"deleted": name}), format_args!("deleted user {name}"))
        }
    }
}

fn mechanisms(user: &User) -> Vec<&'static str> {
    let name = |mechanism| match mechanism {
        ScramMechanism::Sha256 => Some("SCRAM-SHA-256"),
        ScramMechanism::Sha512 => Some("SCRAM-SHA-512"),
        ScramMechanism::Unspecified => None,
    };
    user.mechanisms().filter_map(name).collect()
}

fn object(user: &User) -> Value {
    json!({"name": user.name, "mechanisms": mechanisms(user), "kafka_namespace": user.kafka_namespace})
}

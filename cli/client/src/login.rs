//! `weft login`.

use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use weft_cli_base::args::{TargetFlags, TokenFlags};
use weft_cli_base::context::Contexts;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_sdk::Token;

use crate::secret_input::read_secret;

/// Verifies a token and saves it in the context `named`, or in the current context if `named` is `None`.
pub async fn run(flags: TargetFlags, named: Option<&str>, output: &mut Output) -> Result<(), Failure> {
    // Handle Ctrl-C so that terminal echo is restored. The default action would kill the process with echo off.
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        done = login(flags, named, output) => done,
        _ = interrupt.recv() => Err(Failure::failed("interrupted; the token was not saved")),
    }
}

async fn login(flags: TargetFlags, named: Option<&str>, output: &mut Output) -> Result<(), Failure> {
    let contexts = Contexts::open()?;
    let name = select_context(&contexts, &flags, named)?;
    let context = contexts.get(&name)?.clone();
    let token = match flags.token.token()? {
        Some(token) => token,
        None => Token::new(&read_secret("token", &name).await?)?,
    };
    let token = TokenFlags::of(&token);
    let target = Target::new(TargetFlags { token: token.clone(), ..flags }.or(context));
    let has_role = has_role(&target).await.map_err(|failure| failure.and("the token was not saved"))?;
    // Reload the file: another process may have changed it while the user was typing.
    let mut contexts = Contexts::open()?;
    let context = contexts.get(&name)?.clone();
    contexts.contexts.insert(name.clone(), TargetFlags { token, ..context });
    contexts.save()?;
    let more = if has_role { "" } else { "; it has no role yet, so grant one with `weft grant add`" };
    let sentence = format!("verified the token and saved it in context {name}{more}");
    output.print_result(&json!({"context": name, "has_role": has_role}), sentence)
}

/// Returns the name of the context in which to save the token.
fn select_context(contexts: &Contexts, flags: &TargetFlags, named: Option<&str>) -> Result<String, Failure> {
    let found = match named {
        None if !flags.server.is_empty() => {
            return Err(Failure::invalid(
                "--server or WEFT_SERVER is set, so the current context is not used; select a context \
                 with --context NAME",
            ));
        }
        named => named.or(contexts.current.as_deref()),
    };
    found.map(str::to_owned).ok_or_else(|| {
        Failure::invalid(
            "no context is selected; create one with `weft context add`, and select it with --context \
             NAME",
        )
    })
}

/// Returns whether the target's token has a role, which is tested by listing topics.
///
/// # Errors
/// Fails if the cluster rejects the token or is unreachable.
async fn has_role(target: &Target) -> Result<bool, Failure> {
    let request = async { Ok::<_, Failure>(target.connect().await?.topics().list().await?) };
    match request.await {
        Ok(_) => Ok(true),
        Err(refused) if refused.code == "PERMISSION_DENIED" => Ok(false),
        Err(failure) => Err(failure),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_named_or_current_context() {
        let mut contexts = Contexts::default();
        let none = TargetFlags::default();
        let other = TargetFlags { server: vec!["n9:1".into()], ..none.clone() };
        assert!(select_context(&contexts, &none, None).expect_err("no context").message.contains("weft context add"));
        contexts.current = Some("prod".into());
        assert_eq!(select_context(&contexts, &none, None).expect("the current one"), "prod");
        assert_eq!(select_context(&contexts, &other, Some("test")).expect("the named context"), "test");
        assert!(select_context(&contexts, &other, None).expect_err("another cluster").message.contains("--context"));
    }
}

//! `weft login`.

use std::io::{self, BufRead, IsTerminal};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use weft_sdk::Token;

use super::args::{TargetFlags, TokenFlags};
use super::context::Contexts;
use super::failure::Failure;
use super::input::text_reader;
use super::output::Output;
use super::server::Target;

/// Keeps a token for the context that is `named`, or else for the current one.
pub(crate) async fn run(flags: TargetFlags, named: Option<&str>, output: &mut Output) -> Result<(), Failure> {
    // What is typed is shown again also after Ctrl-C, which ends the process otherwise.
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        done = login(flags, named, output) => done,
        _ = interrupt.recv() => Err(Failure::failed("interrupted; the token was not saved")),
    }
}

async fn login(flags: TargetFlags, named: Option<&str>, output: &mut Output) -> Result<(), Failure> {
    let contexts = Contexts::open()?;
    let name = whose(&contexts, &flags, named)?;
    let context = contexts.get(&name)?.clone();
    let token = match flags.token.token()? {
        Some(token) => token,
        None => Token::new(&ask(&name).await?)?,
    };
    let token = TokenFlags::of(&token);
    let target = Target::new(TargetFlags { token: token.clone(), ..flags }.or(context));
    let has_role = has_role(&target).await.map_err(|failure| failure.and("the token was not saved"))?;
    // Others may have written the file while somebody typed.
    let mut contexts = Contexts::open()?;
    let context = contexts.get(&name)?.clone();
    contexts.contexts.insert(name.clone(), TargetFlags { token, ..context });
    contexts.save()?;
    let more = if has_role { "" } else { "; it has no role yet, so grant one with `weft grant add`" };
    let sentence = format!("verified the token and saved it in context {name}{more}");
    output.say(&json!({"context": name, "has_role": has_role}), sentence)
}

/// Which context gets the token.
fn whose(contexts: &Contexts, flags: &TargetFlags, named: Option<&str>) -> Result<String, Failure> {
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

/// Whether the holder of the target's token may do anything.
///
/// # Errors
/// The cluster does not know it, or cannot be asked.
async fn has_role(target: &Target) -> Result<bool, Failure> {
    let asked = async { Ok::<_, Failure>(target.connect().await?.topics().list().await?) };
    match asked.await {
        Ok(_) => Ok(true),
        Err(refused) if refused.code == "PERMISSION_DENIED" => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// The first line of stdin. A person is asked for it, and what they type is not shown.
async fn ask(context: &str) -> Result<String, Failure> {
    let _unseen = match io::stdin().is_terminal() {
        true => {
            eprint!("token for {context}: ");
            Some(Unseen::begin()?)
        }
        false => None,
    };
    let line = tokio::task::spawn_blocking(|| text_reader(io::stdin(), None).map(|text| text.lines().next())).await;
    let line = line.map_err(|error| Failure::failed(error.to_string()))??;
    line.ok_or_else(|| Failure::invalid("no token was provided; type it at the prompt or pipe it to stdin"))?
        .map_err(Failure::from)
}

/// A terminal that does not show what is typed, for as long as this lives.
struct Unseen(Termios);

impl Unseen {
    fn begin() -> io::Result<Unseen> {
        let before = tcgetattr(io::stdin())?;
        let mut unseen = before.clone();
        unseen.local_modes.remove(LocalModes::ECHO);
        // The end of the line is shown all the same.
        unseen.local_modes.insert(LocalModes::ECHONL);
        tcsetattr(io::stdin(), OptionalActions::Flush, &unseen)?;
        Ok(Unseen(before))
    }
}

impl Drop for Unseen {
    fn drop(&mut self) {
        // A terminal that is gone shows nothing anyway.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_for_a_context_that_is_chosen() {
        let mut contexts = Contexts::default();
        let none = TargetFlags::default();
        let other = TargetFlags { server: vec!["n9:1".into()], ..none.clone() };
        assert!(whose(&contexts, &none, None).expect_err("no context").message.contains("weft context add"));
        contexts.current = Some("prod".into());
        assert_eq!(whose(&contexts, &none, None).expect("the current one"), "prod");
        assert_eq!(whose(&contexts, &other, Some("test")).expect("the one that is named"), "test");
        assert!(whose(&contexts, &other, None).expect_err("another cluster").message.contains("--context"));
    }
}

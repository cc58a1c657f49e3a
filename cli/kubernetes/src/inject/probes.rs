//! Redirects a container's probes and HTTP hooks to the agent, and back.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};

use super::object::{port_number, text};
use crate::lifecycle::PROBE_PORT;
use crate::probe::Probe;

/// The JSON pointers of a container's probes and hooks.
const HANDLERS: [&str; 5] =
    ["/startupProbe", "/livenessProbe", "/readinessProbe", "/lifecycle/postStart", "/lifecycle/preStop"];
const ACTIONS: [&str; 3] = ["httpGet", "tcpSocket", "grpc"];
/// The settings that the agent needs. The API server fills in these defaults, so omitting them would restart pods when their live
/// objects are injected again.
const SETTINGS: [(&str, u64); 3] = [("timeoutSeconds", 1), ("successThreshold", 1), ("failureThreshold", 3)];
/// Hooks have no timeout of their own.
const HOOK_SECONDS_MAX: u32 = 86_400;

/// Redirects the handlers that use a `closed` port, and the readiness probe, whose results the agent needs. Returns the agent's flags.
pub(super) fn redirect(container: &mut Value, closed: &BTreeSet<u16>) -> Result<Vec<String>> {
    let original = container.clone();
    let mut flags = Vec::new();
    for pointer in HANDLERS {
        let Some(handler) = container.pointer_mut(pointer) else { continue };
        let Some(action) = ACTIONS.into_iter().find(|action| handler[action].is_object()) else { continue };
        let name = format!("{}{pointer}", text(&original["name"]));
        let port = port_number(&handler[action]["port"], &original);
        let port = port.with_context(|| format!("{name} names no port of its container"))?;
        if !text(&handler[action]["host"]).is_empty() || !(closed.contains(&port) || pointer == "/readinessProbe") {
            continue;
        }

        let mut probe = json!({action: handler[action]});
        for (key, default) in SETTINGS {
            probe[key] = handler[key].as_u64().filter(|value| *value != 0).unwrap_or(default).into();
        }
        probe[action]["port"] = port.into();
        if pointer.starts_with("/lifecycle") {
            probe["timeoutSeconds"] = HOOK_SECONDS_MAX.into();
        }
        serde_json::from_value::<Probe>(probe.clone()).context(name.clone())?;
        // Kubernetes would expand `$(NAME)` in an argument.
        flags.push(format!("--probe={name}={}", probe.to_string().replace('$', "\\u0024")));

        // `kubectl apply` merges with the live object, so the previous action and scheme must be overridden.
        handler[action] = Value::Null;
        handler["httpGet"] = json!({"path": format!("/{name}"), "port": PROBE_PORT, "scheme": "HTTP"});
    }
    Ok(flags)
}

/// Undoes [`redirect`], given the agent's flags. Handlers that were replaced in the meantime stay.
pub(super) fn restore(container: &mut Value, flags: &[Value]) {
    for pointer in HANDLERS {
        let prefix = format!("--probe={}{pointer}=", text(&container["name"]));
        if let Some(saved) = flags.iter().find_map(|flag| text(flag).strip_prefix(&prefix))
            && let Ok(saved) = serde_json::from_str::<Map<String, Value>>(saved)
            && let Some(Value::Object(handler)) =
                container.pointer_mut(pointer).filter(|it| it["httpGet"]["port"] == PROBE_PORT)
        {
            handler.remove("httpGet");
            handler.extend(saved.into_iter().filter(|(key, _)| ACTIONS.contains(&key.as_str())));
        }
    }
}

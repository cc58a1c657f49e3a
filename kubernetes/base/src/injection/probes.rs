//! Redirects a container's probes and HTTP hooks to the agent, and back.

use serde_json::{Map, Value, json};

use super::PROBE_PORT;
use super::object::{port_number, text};

/// The JSON pointers of a container's probes and hooks.
const HANDLERS: [&str; 5] =
    ["/startupProbe", "/livenessProbe", "/readinessProbe", "/lifecycle/postStart", "/lifecycle/preStop"];
const ACTIONS: [&str; 3] = ["httpGet", "tcpSocket", "grpc"];
/// Hooks have no timeout of their own.
const HOOK_SECONDS_MAX: u64 = 86_400;

/// Redirects the handlers that use a closed port. Returns the agent's flags.
pub(super) fn redirect(container: &mut Value, is_closed: impl Fn(u16) -> bool) -> Vec<String> {
    let original = container.clone();
    let mut flags = Vec::new();
    for pointer in HANDLERS {
        let Some(handler) = container.pointer_mut(pointer) else { continue };
        let Some(action) = ACTIONS.into_iter().find(|action| handler[action].is_object()) else { continue };
        let name = format!("{}{pointer}", text(&original["name"]));
        // The kubelet fails such a probe, with or without an agent.
        let Some(port) = port_number(&handler[action]["port"], &original) else { continue };
        if !text(&handler[action]["host"]).is_empty() || !is_closed(port) {
            continue;
        }

        // The API server fills in the default, so omitting it would restart pods when their live objects are injected again.
        let timeout = handler["timeoutSeconds"].as_u64().unwrap_or_default().max(1);
        let timeout = if pointer.starts_with("/lifecycle") { HOOK_SECONDS_MAX } else { timeout };
        let mut probe = json!({action: handler[action], "timeoutSeconds": timeout});
        probe[action]["port"] = port.into();
        // Kubernetes would expand `$(NAME)` in an argument.
        flags.push(format!("--probe={name}={}", probe.to_string().replace('$', "\\u0024")));

        // `kubectl apply` merges with the live object, so the previous action and scheme must be overridden.
        handler[action] = Value::Null;
        handler["httpGet"] = json!({"path": format!("/{name}"), "port": PROBE_PORT, "scheme": "HTTP"});
    }
    flags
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

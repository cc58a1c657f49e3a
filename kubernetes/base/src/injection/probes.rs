//! Describes a pod's probes and HTTP hooks to its agent, and redirects them to it and back.

use serde_json::{Map, Value, json};

use super::PROBE_PORT;
use super::object::{items, port_number, text};

/// The JSON pointers of a container's probes and hooks.
const HANDLERS: [&str; 5] =
    ["/startupProbe", "/livenessProbe", "/readinessProbe", "/lifecycle/postStart", "/lifecycle/preStop"];
const ACTIONS: [&str; 3] = ["httpGet", "tcpSocket", "grpc"];
/// Hooks have no timeout of their own.
const HOOK_SECONDS_MAX: u64 = 86_400;

/// Returns a handler's action, its port and the agent's form of it, unless only the kubelet can run it.
fn for_agent(container: &Value, pointer: &str) -> Option<(&'static str, u16, Value)> {
    let handler = container.pointer(pointer)?;
    let action = ACTIONS.into_iter().find(|action| handler[action].is_object())?;
    // The kubelet fails such a probe, with or without an agent.
    let port = port_number(&handler[action]["port"], container)?;

    // The API server fills in the default, so omitting it would restart pods when their live objects are injected again.
    let timeout = handler["timeoutSeconds"].as_u64().unwrap_or_default().max(1);
    let timeout = if pointer.starts_with("/lifecycle") { HOOK_SECONDS_MAX } else { timeout };
    let mut probe = json!({action: handler[action], "timeoutSeconds": timeout});
    probe[action]["port"] = port.into();
    text(&handler[action]["host"]).is_empty().then_some((action, port, probe))
}

/// Kubernetes would expand `$(NAME)` in an argument or a variable.
fn escaped(value: &Value) -> String {
    value.to_string().replace('$', "\\u0024")
}

/// Returns the list of the probes that make a pod ready, unless that depends on more than the agent can run.
pub(super) fn of_readiness(pod: &Value) -> Option<String> {
    let sidecars = items(&pod["spec"]["initContainers"]).iter().filter(|it| it["restartPolicy"] == "Always");
    let running = Vec::from_iter(sidecars.chain(items(&pod["spec"]["containers"])));
    let describe = |container: &&Value| {
        let (.., mut probe) = for_agent(container, "/readinessProbe")?;
        probe["initialDelaySeconds"] = container["readinessProbe"]["initialDelaySeconds"].as_u64().unwrap_or(0).into();
        Some(probe)
    };
    let probes = match running[..] {
        // An open port shows that it runs.
        [only] if only["readinessProbe"].is_null() && only["startupProbe"].is_null() => Vec::new(),
        _ => running.iter().map(describe).collect::<Option<_>>()?,
    };
    items(&pod["spec"]["readinessGates"]).is_empty().then(|| escaped(&probes.into()))
}

/// Redirects the handlers that use a closed port. Returns the agent's flags.
pub(super) fn redirect(container: &mut Value, is_closed: impl Fn(u16) -> bool) -> Vec<String> {
    let mut flags = Vec::new();
    for pointer in HANDLERS {
        let Some((action, _, probe)) = for_agent(container, pointer).filter(|(_, port, _)| is_closed(*port)) else {
            continue;
        };
        let name = format!("{}{pointer}", text(&container["name"]));
        flags.push(format!("--probe={name}={}", escaped(&probe)));

        let handler = container.pointer_mut(pointer).expect("it has an action");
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

//! Keeps log filters working that name modules of `weft_node`, which earlier releases logged under.

/// The former module below `weft_node`, and the targets that its code logs under.
const MOVED: &[(&str, &[&str])] = &[
    ("access", &["weft_auth"]),
    ("audit", &["weft_control::audit"]),
    ("budget", &["weft_net::budget"]),
    ("calls", &["weft_mesh"]),
    ("catalogue", &["weft_control::metadata"]),
    ("decisions", &["weft_telemetry::decisions"]),
    ("doors::admin", &["weft_node::admin"]),
    ("doors::grpc", &["weft_listener", "weft_frontend_grpc"]),
    ("doors::http", &["weft_frontend_http"]),
    ("doors::peer", &["weft_peer"]),
    ("doors::thrift", &["weft_frontend_thrift"]),
    ("endpoint", &["weft_net::endpoint"]),
    ("forward", &["weft_broker::forward"]),
    ("gossip", &["weft_replicas::gossip"]),
    ("handlers", &["weft_control::handlers"]),
    ("http2", &["weft_net::http2"]),
    ("instances", &["weft_control::instances"]),
    ("outbox", &["weft_broker::outbox"]),
    ("peer", &["weft_peer"]),
    ("reflection", &["weft_api::reflection"]),
    ("replicas", &["weft_replicas"]),
    ("replicas::registry", &["weft_registry"]),
    ("sessions", &["weft_broker::sessions"]),
    ("sessions::files", &["weft_files"]),
    ("shard", &["weft_shard"]),
    ("shared_limits", &["weft_peer::shared_limits"]),
    ("telemetry", &["weft_telemetry"]),
    ("wire", &["weft_api"]),
];

/// Returns `filter` with directives added for the current names of the targets that it mentions.
///
/// Of two directives for one target the last applies, so the added ones come first, and those of longer paths last among them.
pub(crate) fn with_current_targets(filter: &str) -> String {
    let mut added = Vec::new();
    for directive in filter.split(',').map(str::trim) {
        let (target, level) = directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
        for (module, current) in MOVED {
            let former = format!("weft_node::{module}");
            let below = match target.strip_prefix(&former) {
                Some(below) if below.starts_with("::") => below,
                _ if target.starts_with("weft_node") && former.starts_with(target) => "",
                _ => continue,
            };
            added.extend(current.iter().map(|current| (target.len(), format!("{current}{below}{level},"))));
        }
    }
    added.sort_by_key(|(specificity, _)| *specificity);
    added.into_iter().map(|(_, directive)| directive).chain([filter.to_owned()]).collect()
}

//! The resource attributes that identify this node in exported spans.
//!
//! Source: OpenTelemetry specification, "Resource SDK" and "Environment Variable Specification".

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;
use weft_proto::opentelemetry::proto::resource::v1::Resource;

use super::trace::text;
use super::version;

const SERVICE_NAME: &str = "OTEL_SERVICE_NAME";
const ATTRIBUTES: &str = "OTEL_RESOURCE_ATTRIBUTES";

/// Describes the node named `node`. `variable` looks up an environment variable.
///
/// `OTEL_SERVICE_NAME` overrides `OTEL_RESOURCE_ATTRIBUTES`, which overrides the defaults.
pub(super) fn of_node(node: &str, variable: impl Fn(&str) -> Option<String>) -> Resource {
    let defaults = [("service.name", "weft"), ("service.instance.id", node), ("service.version", version())];
    let mut attributes = BTreeMap::from(defaults.map(|(name, value)| (name.to_owned(), value.to_owned())));
    match parse_attributes(&variable(ATTRIBUTES).unwrap_or_default()) {
        Some(configured) => attributes.extend(configured),
        None => tracing::warn!("ignoring {ATTRIBUTES}: expected percent-encoded KEY=VALUE pairs, separated by commas"),
    }
    if let Some(name) = variable(SERVICE_NAME).filter(|name| !name.trim().is_empty()) {
        attributes.insert("service.name".to_owned(), name.trim().to_owned());
    }
    let attributes = attributes.into_iter().map(|(name, value)| text(&name, value)).collect();
    Resource { attributes, ..Resource::default() }
}

fn parse_attributes(list: &str) -> Option<Vec<(String, String)>> {
    let decode = |part: &str| percent_decode_str(part.trim()).decode_utf8().ok().map(String::from);
    let parse = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        Some((decode(name).filter(|name| !name.is_empty())?, decode(value)?))
    };
    list.split(',').filter(|pair| !pair.trim().is_empty()).map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has(variables: &[(&str, &str)], name: &str, value: &str) -> bool {
        let variable = |wanted: &str| variables.iter().find(|it| it.0 == wanted).map(|it| it.1.to_owned());
        let named = of_node("n1", variable).attributes.into_iter().filter(|attribute| attribute.key == name);
        named.eq([text(name, value.to_owned())])
    }

    #[test]
    fn environment_variables_override_the_defaults() {
        let listed = (ATTRIBUTES, "service.name=bus, team = a%2Cb%20c,");
        assert!(has(&[], "service.name", "weft"));
        assert!(has(&[listed], "team", "a,b c") && has(&[listed], "service.instance.id", "n1"));
        assert!(has(&[listed, (SERVICE_NAME, "")], "service.name", "bus"));
        assert!(has(&[listed, (SERVICE_NAME, "mesh")], "service.name", "mesh"));
    }

    #[test]
    fn an_invalid_list_is_ignored_as_a_whole() {
        for list in ["service.name=bus,team", "service.name=bus,=a", "service.name=%ff"] {
            assert!(has(&[(ATTRIBUTES, list)], "service.name", "weft"), "{list}");
        }
    }
}

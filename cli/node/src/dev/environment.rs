//! The settings that `weft dev` reads from environment variables. It chooses all others itself.

use weft_cli_base::failure::Failure;
use weft_node::config::{Sources, TelemetryConfig};

const TELEMETRY_PREFIX: &str = "WEFT_TELEMETRY_";

/// Reads the `[telemetry]` section from the environment, and warns of variables that have no effect.
pub(super) fn telemetry() -> Result<TelemetryConfig, Failure> {
    let variables = std::env::vars_os().filter_map(|(name, text)| name.into_string().ok().zip(text.into_string().ok()));
    let (telemetry, warnings) = read(variables.collect())?;
    for warning in warnings {
        eprintln!("weft: warning: {warning}");
    }
    Ok(telemetry)
}

fn read(variables: Vec<(String, String)>) -> Result<(TelemetryConfig, Vec<String>), Failure> {
    let (variables, others): (Vec<_>, Vec<_>) =
        variables.into_iter().partition(|(name, _)| name.starts_with(TELEMETRY_PREFIX));
    let config = weft_node::config::load(&Sources { file: None, variables, flags: Vec::new() });
    let telemetry = config.map_err(|error| Failure::invalid(error.to_string()))?.telemetry;

    let mut warnings = Vec::new();
    for (name, _) in others {
        if name.starts_with("WEFT_") && name.contains("__") {
            warnings.push(format!("{name} is ignored; `weft dev` reads only the settings WEFT_TELEMETRY__*"));
        } else if name == "OTEL_EXPORTER_OTLP_ENDPOINT" && telemetry.otlp_endpoint.is_empty() {
            warnings.push(format!("{name} is ignored; to export Weft's spans, set WEFT_TELEMETRY__OTLP_ENDPOINT"));
        }
    }
    Ok((telemetry, warnings))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_telemetry_and_warns_of_other_settings() {
        let collector = "http://localhost:4317";
        let with = |names: &[&str]| read(names.iter().map(|name| (name.to_string(), collector.into())).collect());

        let (telemetry, warnings) = with(&["WEFT_TELEMETRY__OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"]).unwrap();
        assert_eq!((telemetry.otlp_endpoint.as_str(), warnings.len()), (collector, 0));

        let (telemetry, warnings) = with(&["OTEL_EXPORTER_OTLP_ENDPOINT", "WEFT_LINK__MTU", "WEFT_SERVER"]).unwrap();
        assert_eq!((telemetry, warnings.len()), (TelemetryConfig::default(), 2));

        assert!(with(&["WEFT_TELEMETRY__TRACE_SAMPLE"]).is_err());
    }
}

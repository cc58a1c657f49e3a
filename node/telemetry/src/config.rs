//! The `[log]` and `[telemetry]` sections of the configuration.

use http::Uri;
use serde::{Deserialize, Serialize};
use tonic::transport::Endpoint;
use weft_common::address::redact_url;
use weft_host::InvalidSetting;

/// The `[log]` section: logging to stderr.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogConfig {
    /// Log levels, such as `info` or `info,weft_raft=debug`. Reloaded on SIGHUP.
    pub filter: String,
    /// Log format: `text` or `json`.
    pub format: LogFormat,
    /// Maximum lines per second from one log statement, with bursts of up to one minute's worth. Suppressed lines are counted.
    /// The `debug` and `trace` levels are not limited.
    pub repeats_per_second: u64,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl Default for LogConfig {
    fn default() -> Self {
        // The Raft library warns about every attempt to reach a dead peer.
        let filter = "info,openraft=error,quinn=warn".to_owned();
        LogConfig { filter, format: LogFormat::Text, repeats_per_second: 50 }
    }
}

impl LogConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// Returns the first invalid key and how to fix it.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        match self.repeats_per_second {
            0 => Err(InvalidSetting::with_colon(
                "log.repeats_per_second",
                "is 0, but must be at least 1; 0 would suppress the log",
            )),
            _ => Ok(()),
        }
    }
}

/// The maximum of `label_sets_max`. Each label set takes memory, and at least one line in every scrape.
const LABEL_SETS_MAX: usize = 100_000;

/// The `[telemetry]` section: metrics and tracing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TelemetryConfig {
    /// Maximum number of topics with their own metric labels, and likewise of groups and of services. The rest are aggregated
    /// under the label `other`.
    pub label_sets_max: usize,
    /// OpenTelemetry collector that receives spans by OTLP over gRPC, such as `http://localhost:4317`. If empty, spans are not
    /// exported.
    pub otlp_endpoint: String,
    /// Fraction of requests without a trace context for which the node starts a trace, 0 to 1. Traces that the caller has
    /// sampled are always recorded.
    pub trace_sample: f64,
    /// Whether to measure the CPU time of each stage of publishes and calls, as `weft_node_stage_cpu_seconds_total`. Measuring
    /// raises CPU use by a tenth to a third, so enable it only for profiling.
    pub stages: bool,
}

impl Default for TelemetryConfig {
    fn default() -> Self {
        TelemetryConfig { label_sets_max: 1_000, otlp_endpoint: String::new(), trace_sample: 0.0, stages: false }
    }
}

impl TelemetryConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// Returns the first invalid key and how to fix it.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        if self.label_sets_max > LABEL_SETS_MAX {
            let max = self.label_sets_max;
            return Err(InvalidSetting::with_colon(
                "telemetry.label_sets_max",
                format!("is {max}, but must be at most {LABEL_SETS_MAX}"),
            ));
        }
        if !(0.0..=1.0).contains(&self.trace_sample) {
            return Err(InvalidSetting::with_colon(
                "telemetry.trace_sample",
                format!("is {}, but must be 0 to 1", self.trace_sample),
            ));
        }
        self.otlp().map(drop)
    }

    /// Returns the collector's endpoint, or `None` if export is disabled.
    ///
    /// # Errors
    /// Fails if the URL is invalid.
    pub(super) fn otlp(&self) -> Result<Option<Endpoint>, InvalidSetting> {
        if self.otlp_endpoint.is_empty() {
            return Ok(None);
        }
        let uri = self.otlp_endpoint.parse::<Uri>().ok();
        let uri = uri.filter(|uri| uri.scheme_str() == Some("http") && uri.host().is_some_and(|host| !host.is_empty()));
        uri.map(|uri| Some(Endpoint::from(uri))).ok_or_else(|| {
            InvalidSetting::with_colon(
                "telemetry.otlp_endpoint",
                format!(
                    "`{}` is not of the form http://host:port; to encrypt spans in transit, run a \
                 local collector that forwards them",
                    redact_url(&self.otlp_endpoint)
                ),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_collector_is_reached_over_http() {
        let check = |endpoint: &str| TelemetryConfig { otlp_endpoint: endpoint.into(), ..Default::default() }.check();
        for good in ["", "http://localhost:4317", "http://10.0.0.1"] {
            assert_eq!(check(good), Ok(()));
        }
        for bad in ["localhost:4317", "https://me:5ec2e7@collector:4317", "http://", "grpc://collector"] {
            let error = check(bad).expect_err(bad).to_string();
            assert!(error.contains("telemetry.otlp_endpoint") && error.contains("http://host:port"), "{error}");
            assert!(!error.contains("5ec2e7"), "{error}");
        }
        let sample = |trace_sample| TelemetryConfig { trace_sample, ..Default::default() }.check();
        assert!(sample(0.5).is_ok() && [-0.1, 1.1, f64::NAN].map(sample).iter().all(Result::is_err));
    }
}

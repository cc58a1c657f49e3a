//! The rate limit, the concurrency limit and the fairness of a group.

use weft_cluster_base::Feature;

use super::*;
use crate::group_config::Config;

fn configure(change: fn(&mut GroupSettings)) -> Command {
    let mut settings = GroupSettings::default();
    change(&mut settings);
    Command::ConfigureGroup(ConfigureGroup { topic: 1, name: "g".into(), settings: Some(settings) })
}

fn log() -> Log {
    let mut log = Log::bootstrapped();
    log.ok(create("orders", 4));
    log.ok(group(1, "g"));
    log.state.level = Feature::GroupLimits.level();
    log
}

fn config(log: &Log) -> Config {
    Config::of(log.state.group(TopicId(1), "g").and_then(|group| group.settings.as_ref()).expect("the group exists"))
}

#[test]
fn each_setting_requires_the_feature_and_keeps_the_others() {
    let mut log = log();
    for command in [
        configure(|it| it.max_concurrent = Some(3)),
        configure(|it| it.rate_limit = Some(10)),
        configure(|it| it.rate_period_ms = Some(60_000)),
        configure(|it| it.fair_header = Some("tenant".into())),
    ] {
        assert_eq!(crate::registry::command(command.clone()).level, Feature::GroupLimits.level());
        log.ok(command);
    }
    let limited = config(&log);
    let interval = limited.rate.map(|rate| rate.interval().as_secs());
    assert_eq!((limited.max_concurrent, interval, limited.is_fair), (Some(3), Some(6), true));

    log.ok(configure(|it| {
        (it.max_concurrent, it.rate_limit, it.fair_header) = (Some(0), Some(0), Some(String::new()))
    }));
    assert!(!config(&log).is_limited() && !config(&log).is_fair);
}

#[test]
fn rejects_values_out_of_range() {
    let mut log = log();
    let invalid = ErrorCode::InvalidArgument;
    log.refused_with(configure(|it| it.max_concurrent = Some(1_000_001)), invalid, "max_concurrent");
    log.refused_with(configure(|it| it.rate_limit = Some(1_000_001)), invalid, "rate_limit");
    log.refused_with(configure(|it| it.rate_period_ms = Some(0)), invalid, "rate_period_ms");
    log.refused_with(configure(|it| it.fair_header = Some("a".repeat(257))), invalid, "use at most 256");
    log.refused_with(configure(|it| it.fair_header = Some("header.tenant".into())), invalid, "use \"tenant\"");
}

//! Rewords the cluster's errors in terms of the command line: `every_ms is 5000` becomes `--every is 5s`.

use std::collections::{BTreeMap, BTreeSet};

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

use crate::failure::Failure;
use crate::output::duration;

/// The parts of a name that flags omit.
const UNITS: [&str; 2] = ["ms", "s"];

/// The flags and values that a user has typed for a command.
#[derive(Debug, Default)]
pub struct TypedFlags {
    /// Long names, without dashes.
    flags: Vec<String>,
    values: Vec<String>,
}

impl TypedFlags {
    /// Collects the arguments of the innermost subcommand of `matches`, without global flags.
    pub fn new(command: &Command, matches: &ArgMatches) -> TypedFlags {
        if let Some((name, inner)) = matches.subcommand() {
            return command.find_subcommand(name).map(|found| TypedFlags::new(found, inner)).unwrap_or_default();
        }
        let mut typed = TypedFlags::default();
        for argument in command.get_arguments().filter(|argument| !argument.is_global_set()) {
            let id = argument.get_id().as_str();
            if matches.value_source(id) == Some(ValueSource::CommandLine) {
                typed.flags.extend(argument.get_long().map(str::to_owned));
                let values = matches.get_raw(id).into_iter().flatten();
                typed.values.extend(values.map(|value| value.to_string_lossy().into_owned()));
            }
        }
        typed
    }

    /// Replaces the API fields in the error of an invalid argument with the flags that have set them.
    pub fn reword(&self, mut failure: Failure) -> Failure {
        if !["INVALID_ARGUMENT", "FAILED_PRECONDITION"].contains(&failure.code.as_str()) {
            return failure;
        }
        let mut words = failure.message.split(' ').peekable();
        let mut reworded = Vec::new();
        let mut fields = BTreeMap::new();
        // Without its field's suffix, a number needs a unit of its own.
        let mut is_in_ms = false;
        while let Some(word) = words.next() {
            let core = word.trim_end_matches([':', ',', ';']);
            let punctuation = &word[core.len()..];
            // A flag stands for one field, although its name can be part of another's.
            if let Some(flag) = self.flag_of(core).filter(|flag| *fields.entry(*flag).or_insert(core) == core) {
                is_in_ms = core.split('_').any(|part| part == "ms");
                reworded.push(format!("--{flag}{punctuation}"));
            } else if let Some(ms) = core.parse().ok().filter(|ms| *ms > 0 && is_in_ms) {
                let unit = words.next_if(|next| next.trim_end_matches([':', ',', ';']) == "ms");
                let mut punctuation = unit.map_or(punctuation, |unit| &unit["ms".len()..]);
                // Drop an explanation such as "(1 s)".
                if words.peek().is_some_and(|next| next.starts_with('(') && !next.contains(')')) {
                    let last = words.find(|word| word.contains(')'));
                    punctuation = last.and_then(|last| last.rsplit(')').next()).unwrap_or_default();
                }
                reworded.push(format!("{}{punctuation}", duration(ms)));
            } else {
                reworded.push(word.to_owned());
            }
        }
        failure.message = reworded.join(" ");
        failure
    }

    /// Returns the typed flag that shares the most words with a field. One of the two names must contain the other.
    fn flag_of(&self, field: &str) -> Option<&str> {
        let is_field = field.contains('_')
            && field.starts_with(char::is_alphabetic)
            && field.bytes().all(|byte| byte.is_ascii_lowercase() || b"_.".contains(&byte))
            && !self.values.iter().any(|value| value.contains(field));
        if !is_field {
            return None;
        }
        let (section, last) = field.rsplit_once('.').unwrap_or(("", field));
        let own_words = words_of(last);
        let all_words = &words_of(section) | &own_words;
        let scored = self.flags.iter().filter_map(|flag| {
            let words = words_of(flag);
            let is_related = words.is_subset(&all_words) || own_words.is_subset(&words);
            is_related.then(|| (words.intersection(&all_words).count(), usize::MAX - words.len(), flag.as_str()))
        });
        scored.max().map(|(.., flag)| flag)
    }
}

fn words_of(name: &str) -> BTreeSet<&str> {
    name.split(['_', '.', '-']).filter(|word| !word.is_empty() && !UNITS.contains(word)).collect()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Cli;

    #[test]
    fn errors_name_the_typed_flag() {
        for (line, message, expected) in [
            (
                "schedule create s --topic t --every 5s --data x",
                "every_ms is 5000: use at least 10000",
                "--every is 5s: use at least 10s",
            ),
            (
                "topic create t --retention 1ms --retention-bytes 1MB",
                "retention.age_ms is 1: use 1000 (1 s) to 864000000 (10 days), or 0",
                "--retention is 1ms: use 1s to 10d, or 0",
            ),
            (
                "topic create t --retention 1d --retention-bytes 5",
                "retention.partition_bytes is 5: use at least 65536 (64 KiB)",
                "--retention-bytes is 5: use at least 65536 (64 KiB)",
            ),
            (
                "group create t g --backoff 9s --backoff-max 1s",
                "backoff_first_ms is 9000: use at most backoff_max_ms, which is 1000",
                "--backoff is 9s: use at most --backoff-max, which is 1s",
            ),
            (
                "group create t g --backoff 9h",
                "backoff_first_ms is 32400000: use at most backoff_max_ms, which is 60000",
                "--backoff is 9h: use at most backoff_max_ms, which is 1m",
            ),
            (
                "service configure a --attempts 11",
                "retry.attempts_max: 11 is out of range",
                "--attempts: 11 is out of range",
            ),
            (
                "schedule create s --topic t --every 1h --data x",
                "every_ms fires every 5000 ms; use 10000 ms (a.b_min)",
                "--every fires every 5s; use 10s (a.b_min)",
            ),
            ("schedule create my_topic --topic t --every 1h --data x", "my_topic exists", "my_topic exists"),
            ("service register a/b --address a:1", "use a-z . _ -", "use a-z . _ -"),
            ("topic create t", "event_bytes_max is 0", "event_bytes_max is 0"),
        ] {
            let command = Cli::command();
            let matches = command.clone().try_get_matches_from(format!("weft {line}").split(' ')).expect(line);
            assert_eq!(TypedFlags::new(&command, &matches).reword(Failure::invalid(message)).message, expected);
        }
    }
}

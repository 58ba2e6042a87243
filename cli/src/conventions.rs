//! Tests that all commands, with the agent's flags, agree on `-o json` and on the syntax of durations.

use clap::{Arg, Command};

/// Commands that print a list, although their description does not start with "List".
const OTHER_LISTS: [&str; 13] = [
    "auth can-i",
    "chaos status",
    "cluster history",
    "cluster status",
    "container logs",
    "container stats",
    "doctor",
    "history",
    "image history",
    "logs",
    "stats",
    "top",
    "why",
];

/// Commands that print a report that scripts read.
const REPORTS: [&str; 4] = ["auth whoami", "info", "network check", "version"];

/// A flag takes a time if its name or that of its value has one of these words.
const TIME_WORDS: [&str; 13] = [
    "after", "age", "delay", "duration", "every", "interval", "period", "seconds", "since", "time",
    "timeout", "ttl", "until",
];
/// A factor, a point in time, and the kernel's periods in microseconds.
const NOT_DURATIONS: [&str; 4] = ["timeout-factor", "since-time", "cpu-period", "cpu-rt-period"];
/// The agent's hidden flags for tests, whose names end with their unit.
const TEST_FLAGS: [&str; 2] = ["certificate-lifetime-s", "compare-states-s"];
/// A bare number in another unit than the user meant would delete images or backups.
const NEEDING_A_UNIT: [&str; 2] = ["unused-for", "keep-pulled"];
/// These keep their text, which `api::duration::parse` reads later. The schedules of backups need a unit too.
const PARSED_LATER: [&str; 7] = [
    "every",
    "check-every",
    "max-pause",
    "health-interval",
    "health-timeout",
    "health-start-period",
    "health-start-interval",
];

/// The commands that can be run, each with its words after `skein`.
fn runnable_commands() -> Vec<(String, Command)> {
    commands::binary::install(crate::BINARY);

    let mut runnable = Vec::new();
    let mut pending = vec![(String::new(), commands::definition())];
    while let Some((path, command)) = pending.pop() {
        for child in command.get_subcommands() {
            pending.push((format!("{path} {}", child.get_name()).trim_start().into(), child.clone()));
        }
        if !command.is_subcommand_required_set() {
            runnable.push((path, command));
        }
    }

    runnable
}

fn accepts(flag: &Arg, value: &str) -> bool {
    let copy = Arg::new("flag").long("flag").value_parser(flag.get_value_parser().clone());
    Command::new("test").arg(copy).try_get_matches_from(["test", "--flag", value]).is_ok()
}

fn takes_a_time(flag: &Arg) -> bool {
    let is_exempt = |name: &&str| NOT_DURATIONS.contains(name) || TEST_FLAGS.contains(name);
    let Some(name) = flag.get_long().filter(|name| !is_exempt(name)) else { return false };

    let value_names = flag.get_value_names().unwrap_or_default().iter().map(|name| name.to_lowercase());
    let help = flag.get_help().map(ToString::to_string).unwrap_or_default().to_lowercase();

    let mut words = name.split('-').map(String::from).chain(value_names);
    let is_named_so = words.any(|word| TIME_WORDS.contains(&word.as_str()));
    let is_described_so = ["how long", "seconds"].iter().any(|phrase| help.contains(phrase));

    flag.get_action().takes_values() && (is_named_so || is_described_so)
}

#[test]
fn every_list_and_report_can_be_printed_as_json() {
    let commands = runnable_commands();
    for path in OTHER_LISTS.into_iter().chain(REPORTS) {
        assert!(commands.iter().any(|(known, _)| known == path), "{path} is no command");
    }

    let mut lacking = Vec::new();
    for (path, command) in &commands {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let is_list =
            about.starts_with("List ") || path.ends_with(" ls") || OTHER_LISTS.contains(&path.as_str());
        let needs_json = is_list || REPORTS.contains(&path.as_str());

        let flag = command.get_arguments().find(|flag| flag.get_long() == Some("output"));
        if needs_json && !flag.is_some_and(|flag| flag.get_short() == Some('o') && accepts(flag, "json")) {
            lacking.push(path.as_str());
        }
    }

    assert!(lacking.is_empty(), "these commands need a ListOutput: {lacking:?}");
}

#[test]
fn every_time_is_seconds_or_a_duration_with_units() {
    let mut checked = 0;
    let mut refusals = Vec::new();
    for (path, command) in runnable_commands() {
        for flag in command.get_arguments().filter(|flag| takes_a_time(flag)) {
            let name = flag.get_long().unwrap();

            // The time is within the flag's range.
            let minutes = if name == "hold" { 1 } else { 10 };
            let seconds = minutes * 60;
            let with_units = [
                format!("{seconds}s"),
                format!("{minutes}m"),
                format!("0h{minutes}m"),
                format!("0d{minutes}m"),
            ];
            let bare_number = (!NEEDING_A_UNIT.contains(&name)).then(|| seconds.to_string());

            for value in with_units.into_iter().chain(bare_number) {
                if !accepts(flag, &value) {
                    refusals.push(format!("{path} --{name} {value}"));
                }
            }

            assert!(!accepts(flag, "soon") || PARSED_LATER.contains(&name), "{path} --{name} takes any text");
            checked += 1;
        }
    }

    assert!(refusals.is_empty(), "these flags need durations::seconds: {refusals:#?}");
    assert!(checked > 40, "only {checked} flags were recognized");
}

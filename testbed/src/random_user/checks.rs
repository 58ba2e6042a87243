//! Judges what the player has observed. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::model::Expectation;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Check {
    /// Each workload returns with its version, configuration and records, or `why` had said that it would not.
    Returns,
    /// No volume ever had two writers.
    OneWriter,
    /// Data and images disappear only through a command that names them, and every backup restores.
    Kept,
    /// A dry run lists what the real run then does.
    DryRun,
    /// Exit code 0 means that the change was reached, and a command that can succeed does.
    ExitCode,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub check: Check,
    pub message: String,
}

impl Check {
    pub fn fails<T>(self, message: String) -> Result<T, Finding> {
        Err(Finding { check: self, message })
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = clap::ValueEnum::to_possible_value(&self.check);
        write!(f, "check {}: {}", name.as_ref().map_or("", |name| name.get_name()), self.message.trim_end())
    }
}

/// Runs in a pod, and prints what [`Report::parse`] reads.
pub const REPORT_LINE: &str =
    "cat /version; echo $CONFIG; echo $(cat /data/marks 2>/dev/null); cat /data/records 2>/dev/null; true";

/// What a pod says about itself.
#[derive(Debug, Default)]
pub struct Report {
    version: String,
    config: String,
    marks: Vec<u32>,
    records: Vec<Option<(String, u64)>>,
}

impl Report {
    /// A power cut can leave a record incomplete, which is then `None`.
    pub fn parse(text: &str) -> Report {
        let mut lines = text.lines();
        let mut next_line = || lines.next().unwrap_or_default().to_string();
        let version = next_line();
        let config = next_line();
        let marks = next_line().split_whitespace().filter_map(|mark| mark.parse().ok()).collect();

        let record = |line: &str| {
            let (writer, number) = line.split_once(' ').filter(|(writer, _)| writer.len() == 8)?;
            Some((writer.to_string(), number.parse().ok()?))
        };
        Report { version, config, marks, records: lines.map(record).collect() }
    }

    /// `volume` is the one that the pod mounts. A wrong version or configuration fails `check`.
    pub fn judge(&self, expected: &Expectation, volume: Option<&str>, check: Check) -> Result<(), Finding> {
        let Expectation { deployment, version, config, .. } = expected;
        if self.version != version.to_string() || self.config != config.to_string() {
            return check.fails(format!(
                "{deployment} runs version {} with config {}, instead of {version} with {config}",
                self.version, self.config
            ));
        }

        let Some(volume) = volume else { return Ok(()) };
        self.judge_records(volume)?;

        match expected.marks.get(volume) {
            Some(marks) if *marks == self.marks => Ok(()),
            Some(marks) => Check::Kept
                .fails(format!("volume {volume} has the marks {:?}, instead of {marks:?}", self.marks)),
            None => check.fails(format!("{deployment} mounts the volume {volume}")),
        }
    }

    fn judge_records(&self, volume: &str) -> Result<(), Finding> {
        let mut former_writers = BTreeSet::new();
        let mut last: Option<&(String, u64)> = None;

        for record @ (writer, number) in self.records.iter().flatten() {
            if former_writers.contains(writer) {
                return Check::OneWriter.fails(format!(
                    "{writer} wrote record {number} to volume {volume} after another writer had begun"
                ));
            }

            former_writers.extend(
                last.map(|(last_writer, _)| last_writer).filter(|last_writer| *last_writer != writer),
            );
            last = Some(record);
        }

        for pair in self.records.windows(2) {
            if let [Some((writer, number)), Some((next_writer, next_number))] = pair
                && writer == next_writer
                && *next_number != number + 1
            {
                return Check::Returns.fails(format!(
                    "volume {volume} lacks the records of {writer} between {number} and {next_number}"
                ));
            }
        }

        Ok(())
    }
}

/// The Deployments and ConfigMaps, each as `KIND/NAME` with its generation.
pub type Inventory = BTreeMap<String, u64>;

pub fn judge_dry_run(plan: &str, before: &Inventory, after: &Inventory) -> Result<(), Finding> {
    let mut effects = BTreeSet::new();
    for title in before.keys().chain(after.keys()) {
        match (before.get(title), after.get(title)) {
            (None, _) => effects.insert(format!("{title} created")),
            (_, None) => effects.insert(format!("{title} deleted")),
            (old, new) if old != new => effects.insert(format!("{title} changed")),
            _ => false,
        };
    }

    let announced: BTreeSet<String> = plan.lines().filter_map(announcement).collect();
    let list = |items: Vec<&String>| Vec::from_iter(items.into_iter().map(String::as_str)).join(", ");
    let unlisted = list(effects.difference(&announced).collect());
    let undone = list(announced.difference(&effects).collect());

    if effects == announced {
        return Ok(());
    }
    Check::DryRun.fails(format!("done but not listed: [{unlisted}]; listed but not done: [{undone}]\n{plan}"))
}

fn announcement(line: &str) -> Option<String> {
    let mut words = line.split_whitespace();
    let title = words.next()?.replace("deployment.apps/", "deployment/");
    let verb = match words.next()? {
        "created" => "created",
        "deleted" | "pruned" => "deleted",
        "changed" | "configured" => "changed",
        _ => return None,
    };

    ["deployment/", "configmap/"]
        .iter()
        .any(|kind| title.starts_with(kind))
        .then(|| format!("{title} {verb}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_may_pass_from_one_writer_to_the_next_but_not_back() {
        let judge = |records: &str| {
            let text = format!(
                "1\n2\n\n{}",
                records.replace('a', "aaaaaaaa ").replace('b', "bbbbbbbb ").replace(',', "\n")
            );
            Report::parse(&text).judge_records("data").err().map(|finding| finding.check)
        };

        assert_eq!(judge("a1,a2,b1,b2"), None);
        assert_eq!(judge("a1,\0\0b1,b2"), None);
        assert_eq!(judge("a1,b1,a2"), Some(Check::OneWriter));
        assert_eq!(judge("a1,a3"), Some(Check::Returns));
    }

    #[test]
    fn dry_run_must_list_exactly_the_effects() {
        let before = Inventory::from([("deployment/a".into(), 1), ("configmap/old".into(), 0)]);
        let after = Inventory::from([("deployment/a".into(), 2)]);
        let is_true = |plan: &str| judge_dry_run(plan, &before, &after).is_ok();

        assert!(is_true(
            "deployment.apps/a configured (dry run)\nconfigmap/old pruned (dry run)\nservice/a created"
        ));
        assert!(!is_true("deployment.apps/a configured (dry run)"));
        assert!(!is_true("deployment.apps/a changed\nconfigmap/old deleted\nconfigmap/new created"));
    }
}

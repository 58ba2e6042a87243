//! Adds the list of problems to the findings, as notes that change no exit code.

use api::skein_v1::{CLUSTER_KIND, ClusterPart, Diagnosis, Problems};

use super::Finding;
use crate::notifications::alert::one_line;

const TOPIC: &str = "problem";
const MAX_NOTES: usize = 20;
/// `doctor` has checks of its own for these, which can be faults.
const CHECKED_PARTS: [ClusterPart; 2] = [ClusterPart::Images, ClusterPart::Notifications];

pub fn notes(list: &Problems) -> Vec<Finding> {
    let is_checked = |entry: &Diagnosis| CHECKED_PARTS.iter().any(|part| part.reference() == entry.object);
    let faults: Vec<&Diagnosis> =
        list.problems.iter().filter(|entry| entry.health.is_fault() && !is_checked(entry)).collect();

    let mut notes: Vec<Finding> = faults.iter().copied().take(MAX_NOTES).filter_map(note).collect();
    if faults.len() > MAX_NOTES {
        let count = faults.len() - MAX_NOTES + list.omitted;
        notes.push(Finding::note(TOPIC, format!("and {count} more: see 'skein why -A'")));
    }

    notes
}

fn note(entry: &Diagnosis) -> Option<Finding> {
    let cause = entry.causes.first()?;
    let title = entry.object.path();

    // Findings end up in bundles, and the message about an object can quote its commands.
    let text = if entry.object.is_builtin(CLUSTER_KIND) {
        format!("{title}: {} {}", cause.message, cause.remedy)
    } else {
        format!("{title} is {} ({}): see 'skein why -A'", entry.health.as_str(), cause.reason)
    };

    Some(Finding::note(TOPIC, one_line(text.trim_end())))
}

//! The series of the list of problems, which the leader reports.

use std::sync::Arc;
use std::time::Duration;

use api::skein_v1::{Diagnosis, Health};

use super::page::{Page, labels};
use crate::problems::{Audience, Inspector};

/// Below Prometheus' default timeout, so that the other series still arrive.
const TIMEOUT: Duration = Duration::from_secs(4);

/// Adds nothing unless the list is current, because zero would claim health.
pub(super) async fn add(page: &mut Page, inspector: &Arc<Inspector>) {
    let listing = tokio::time::timeout(TIMEOUT, inspector.problems(Audience::Scraper, None));
    let Ok(Ok(list)) = listing.await else { return };
    if list.is_stale {
        return;
    }

    let total = |health: Health| {
        let count = list.problems.iter().filter(|entry| entry.health == health).count();
        (labels([("health", health.as_str())]), count as f64)
    };
    let totals = [Health::Failing, Health::Degraded, Health::Progressing].map(total);
    page.add("skein_problems", "Entries in the list of problems. Reported by the leader", totals);

    let row = |entry: &Diagnosis| {
        let row_labels = labels([
            ("kind", &entry.object.kind),
            ("namespace", &entry.object.namespace),
            ("name", &entry.object.name),
            ("health", entry.health.as_str()),
            ("reason", &entry.causes.first()?.reason),
        ]);
        Some((row_labels, 1.0))
    };
    let rows = list.problems.iter().filter(|entry| entry.health.is_fault()).filter_map(row);
    page.add("skein_problem", "Something is failing or degraded. Reported by the leader", rows);
}

//! The checks of every scenario: each probe stayed within its budget, and every step succeeded.

use std::time::Duration;

use crate::report::{Check, ProbeResult, span, timestamp};

/// The outage that a probe may have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Budget {
    pub total: Option<Duration>,
    pub longest: Option<Duration>,
}

pub fn budget(probe: &ProbeResult, budget: Budget) -> Check {
    let mut parts = Vec::new();
    let mut violations = Vec::new();
    let limits = [
        ("total", probe.total_outage_ms, budget.total),
        ("longest", probe.longest_outage_ms, budget.longest),
    ];

    for (what, measured_ms, limit) in limits {
        let Some(limit) = limit.map(|limit| limit.as_millis() as u64) else {
            parts.push(format!("{what} outage {}", span(measured_ms)));
            continue;
        };

        parts.push(format!("{what} outage {} of {} allowed", span(measured_ms), span(limit)));
        if measured_ms > limit || (limit == 0 && probe.failed > 0) {
            let worst = probe.outages.iter().max_by_key(|outage| outage.to_ms - outage.from_ms);
            let worst =
                worst.map(|outage| format!("; worst at {}: {}", timestamp(outage.from_ms), outage.error));
            violations.push(format!("the {what} outage exceeds the budget{}", worst.unwrap_or_default()));
        }
    }

    Check::new(&format!("budget:{}", probe.name), parts.join(", "), violations, probe.requests > 1)
}

pub fn steps(count: usize, failures: Vec<String>, interrupted: bool) -> Check {
    let suffix = if interrupted { ", then interrupted" } else { "" };
    Check::new(
        "steps",
        format!("{count} executed, {} failed{suffix}", failures.len()),
        failures,
        !interrupted,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{Sample, Verdict};

    #[test]
    fn budget_limits_total_and_longest_outage() {
        let sample = |second: u64| {
            let result = if second % 2 == 1 { Err("refused".into()) } else { Ok(String::new()) };
            Sample { at_ms: second * 1000, took_ms: 1, node: None, result }
        };
        let probe = ProbeResult::of("web", &[0, 1, 2, 3, 4].map(sample), 5000);

        let verdict = |total: Option<u64>, longest: Option<u64>| {
            let [total, longest] = [total, longest].map(|ms| ms.map(Duration::from_millis));
            budget(&probe, Budget { total, longest }).verdict
        };
        assert_eq!(verdict(Some(2000), Some(1000)), Verdict::Passed);
        assert_eq!(verdict(Some(1999), None), Verdict::Failed);
        assert_eq!(verdict(None, Some(999)), Verdict::Failed);
        assert_eq!(budget(&ProbeResult::of("web", &[], 0), Budget::default()).verdict, Verdict::Inconclusive);
    }
}

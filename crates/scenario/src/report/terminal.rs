//! Prints a run's progress and its final summary to standard output, in color only on a terminal.

use std::io::{IsTerminal, Write};

use super::{Event, EventKind, Report, Verdict, span, timestamp};

pub const RED: &str = "31";
pub const GREEN: &str = "32";
pub const YELLOW: &str = "33";
pub const BLUE: &str = "34";
pub const BOLD: &str = "1";
pub const DIM: &str = "2";
const MAX_DETAILS: usize = 8;

pub fn paint(color: &str, text: &str) -> String {
    let use_color = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    if use_color { format!("\x1b[{color}m{text}\x1b[0m") } else { text.to_owned() }
}

/// A closed output does not end the run: the exit code and the report files still count.
pub fn print(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

pub fn progress(at_ms: u64, color: &str, label: &str, text: &str) {
    let time = paint(DIM, &format!("{:>8}", timestamp(at_ms)));
    let text = text.replace(char::is_control, " ");
    print(&format!("{time}  {} {text}", paint(color, &format!("{label:11}"))));
}

pub fn event(event: &Event) {
    let color = match event.kind {
        EventKind::Fault => YELLOW,
        EventKind::Repair => GREEN,
        EventKind::Maintenance | EventKind::Leader => BLUE,
        EventKind::PodMove | EventKind::Note => DIM,
    };
    progress(event.at_ms, color, label(event.kind), &event.text);
}

pub(super) fn label(kind: EventKind) -> &'static str {
    match kind {
        EventKind::Fault => "fault",
        EventKind::Repair => "repair",
        EventKind::Maintenance => "maintenance",
        EventKind::Leader => "leader",
        EventKind::PodMove => "pod move",
        EventKind::Note => "note",
    }
}

pub fn summary(report: &Report) {
    print("");

    for probe in &report.probes {
        let total = span(probe.total_outage_ms);
        let longest = span(probe.longest_outage_ms);
        let name = &probe.name;
        let failed = probe.failed;
        let requests = probe.requests;
        print(&format!("probe {name}: {failed} of {requests} failed, outage {total}, longest {longest}"));

        if probe.waited > 0 {
            print(&format!(
                "    {} waited a second or more, the longest {}",
                probe.waited,
                span(probe.slowest_ms)
            ));
        }
    }

    for row in &report.failover {
        let [p50, p90, max] = [row.p50_ms, row.p90_ms, row.max_ms].map(span);
        print(&format!("{}: p50 {p50}, p90 {p90}, max {max} ({} measured)", row.name, row.count));
    }

    print("");

    for check in &report.checks {
        let mark = match check.verdict {
            Verdict::Passed => paint(GREEN, "✓"),
            Verdict::Failed => paint(RED, "✗"),
            Verdict::Inconclusive => paint(YELLOW, "?"),
        };

        print(&format!("{mark} {:14} {}", check.name, check.summary));
        for detail in check.details.iter().take(MAX_DETAILS) {
            print(&format!("    {detail}"));
        }

        if check.details.len() > MAX_DETAILS {
            print(&format!("    and {} more in the report", check.details.len() - MAX_DETAILS));
        }
    }

    let result = if report.interrupted {
        "was interrupted".to_owned()
    } else if report.passed {
        paint(GREEN, "passed")
    } else {
        paint(RED, "FAILED")
    };

    print(&format!("\n{} {result} (seed {})", report.name, report.seed));
}

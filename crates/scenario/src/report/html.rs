//! Renders a report as one HTML page without scripts or external resources.

use super::timeline::{self, escape};
use super::{Report, Verdict, span, terminal, timestamp};

const MAX_DETAILS: usize = 20;
const STYLE: &str = "
body{font:15px/1.45 system-ui,sans-serif;color:#1f2430;background:#fff;max-width:1100px;margin:24px auto;padding:0 16px}
h1{font-size:24px;margin:0}h2{font-size:17px;margin:22px 0 6px}p{margin:4px 0;color:#566}
table{border-collapse:collapse;width:100%}th{color:#566;font-weight:500}
td,th{text-align:left;padding:3px 14px 3px 0;border-bottom:1px solid #e5e8ec;vertical-align:top;overflow-wrap:break-word}
ul{margin:2px 0;padding-left:18px}summary{cursor:pointer;margin:18px 0 6px;font-weight:600}
.passed{color:#17753a}.failed{color:#c22}.inconclusive{color:#946200}
svg{width:100%;display:block;margin-bottom:8px}svg text{font-size:11px;fill:#1f2430;pointer-events:none}
.key{display:inline-block;width:11px;height:11px;margin:0 5px 0 14px}.key:first-child{margin-left:0}
.lane{fill:#f3f5f7}.up{fill:#cdebd5}line{stroke:#d5dae0}
.fault{fill:#f6b45c;background:#f6b45c;stroke:#fff}.maintenance{fill:#8fd3d6;background:#8fd3d6;stroke:#fff}
.leader{fill:#2563c9;background:#2563c9}.move{fill:#7b3fb8;background:#7b3fb8}.outage{fill:#d22;background:#d22}
";
const LEGEND: &str = "<p><span class='key fault'></span>fault<span class='key maintenance'></span>maintenance\
<span class='key leader'></span>leader<span class='key move'></span>pod moved here\
<span class='key outage'></span>failed probes. Point at a mark for details.</p>";

pub fn render(report: &Report) -> String {
    let name = escape(&report.name);
    let result = match (report.interrupted, report.passed) {
        (true, _) => "<strong class='inconclusive'>interrupted</strong>".to_owned(),
        (false, true) => verdict(Verdict::Passed),
        (false, false) => verdict(Verdict::Failed),
    };

    let faults = report.events.iter().filter(|event| event.kind == super::EventKind::Fault).count();
    let duration = timestamp(report.duration_ms);
    let seed = report.seed;
    let nodes = report.nodes.len();
    format!(
        "<!doctype html>\n<html lang='en'><meta charset='utf-8'>\
         <meta name='viewport' content='width=device-width,initial-scale=1'>\
         <title>{name}</title><style>{STYLE}</style>\n<h1>{name}: {result}</h1>\
         <p>Duration {duration} · nodes {nodes} · faults {faults} · seed {seed}</p>\n\
         <h2>Checks</h2>{}\n<h2>Failover</h2>{}\n<h2>Probes</h2>{}\n<h2>Timeline</h2>{LEGEND}{}\n\
         <details><summary>All events</summary>{}</details></html>\n",
        checks_table(report),
        failover_table(report),
        probes_table(report),
        timeline::render(report),
        events_table(report),
    )
}

fn verdict(verdict: Verdict) -> String {
    let word = match verdict {
        Verdict::Passed => "passed",
        Verdict::Failed => "failed",
        Verdict::Inconclusive => "inconclusive",
    };
    format!("<strong class='{word}'>{word}</strong>")
}

/// The cells are HTML.
fn table<const N: usize>(head: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows: String = rows.map(|cells| format!("<tr><td>{}\n", cells.join("<td>"))).collect();
    if rows.is_empty() {
        return "<p>None.</p>".to_owned();
    }
    format!("<table><tr><th>{}\n{rows}</table>", head.join("<th>"))
}

fn checks_table(report: &Report) -> String {
    let rows = report.checks.iter().map(|check| {
        let mut details: String =
            check.details.iter().take(MAX_DETAILS).map(|line| format!("<li>{}", escape(line))).collect();
        if check.details.len() > MAX_DETAILS {
            details += &format!("<li>and {} more in report.json", check.details.len() - MAX_DETAILS);
        }

        let list = if details.is_empty() { details } else { format!("<ul>{details}</ul>") };
        [escape(&check.name), verdict(check.verdict), escape(&check.summary) + &list]
    });

    table(["Check", "Verdict", "Evidence"], rows)
}

fn failover_table(report: &Report) -> String {
    let rows = report.failover.iter().map(|row| {
        let [p50, p90, p99, max] = [row.p50_ms, row.p90_ms, row.p99_ms, row.max_ms].map(span);
        [row.name.to_owned(), row.count.to_string(), p50, p90, p99, max]
    });
    table(["Time", "Count", "p50", "p90", "p99", "Maximum"], rows)
}

fn probes_table(report: &Report) -> String {
    let rows = report.probes.iter().map(|probe| {
        let [total, longest, slowest] =
            [probe.total_outage_ms, probe.longest_outage_ms, probe.slowest_ms].map(span);
        let [requests, failed, waited] =
            [probe.requests, probe.failed, probe.waited].map(|count| count.to_string());
        [escape(&probe.name), requests, failed, total, longest, waited, slowest]
    });
    table(
        [
            "Probe",
            "Requests",
            "Failed",
            "Total outage",
            "Longest outage",
            "Waited 1 s or more",
            "Slowest success",
        ],
        rows,
    )
}

fn events_table(report: &Report) -> String {
    let events =
        report.events.iter().map(|event| (event.at_ms, terminal::label(event.kind), event.text.clone()));
    let outages = report.probes.iter().flat_map(|probe| {
        probe
            .outages
            .iter()
            .map(|outage| (outage.from_ms, "outage", timeline::describe_outage(&probe.name, outage)))
    });
    let mut rows: Vec<_> = events.chain(outages).collect();
    rows.sort_by_key(|row| row.0);

    let rows = rows.into_iter().map(|(at_ms, kind, text)| [timestamp(at_ms), kind.to_owned(), escape(&text)]);
    table(["Time", "Kind", "Event"], rows)
}

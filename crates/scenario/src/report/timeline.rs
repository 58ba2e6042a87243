//! Draws a report's timeline as inline SVG: one lane per node and probe, in strips of at most five minutes.

use super::{Event, EventKind, Outage, Report, span, timestamp};

const STRIP_MS: u64 = 300_000;
const LEFT_MARGIN: f64 = 90.0;
const WIDTH: f64 = 990.0;
const LANE_HEIGHT: usize = 28;
const AXIS_HEIGHT: usize = 16;
const CHARACTER_WIDTH: f64 = 6.2;
/// The lane of steps that name no node.
const CLUSTER_LANE: &str = "cluster";

/// A rectangle in a lane.
struct Mark {
    lane: usize,
    from_ms: u64,
    to_ms: u64,
    class: &'static str,
    text: String,
}

pub fn escape(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    text.replace('"', "&quot;").replace('\'', "&#39;")
}

pub fn describe_outage(probe: &str, outage: &Outage) -> String {
    format!("{probe} failed for {}: {}", span(outage.to_ms - outage.from_ms), outage.error)
}

pub fn render(report: &Report) -> String {
    let lanes: Vec<&str> = [CLUSTER_LANE]
        .into_iter()
        .chain(report.nodes.iter().map(String::as_str))
        .chain(report.probes.iter().map(|probe| probe.name.as_str()))
        .collect();

    let marks = marks(report);
    let strip_count = report.duration_ms.div_ceil(STRIP_MS).max(1);
    let strip_ms = report.duration_ms.div_ceil(strip_count).max(1);

    (0..strip_count).map(|index| draw_strip(report, &lanes, &marks, index * strip_ms, strip_ms)).collect()
}

fn marks(report: &Report) -> Vec<Mark> {
    // The cluster has lane 0. The nodes follow, then the probes.
    let lane_of = |node: &String| report.nodes.iter().position(|name| name == node).map_or(0, |at| at + 1);
    let mut marks = Vec::new();
    for (index, event) in report.events.iter().enumerate() {
        let time_of_next = |is_end: &dyn Fn(&Event) -> bool| {
            report.events[index + 1..]
                .iter()
                .find(|later| is_end(later))
                .map_or(report.duration_ms, |e| e.at_ms)
        };

        let mut add = |node: Option<&String>, class, to_ms| {
            let lane = node.map_or(0, lane_of);
            marks.push(Mark { lane, from_ms: event.at_ms, to_ms, class, text: event.text.clone() });
        };
        match event.kind {
            EventKind::Fault if event.text.starts_with("reboot") => {
                add(event.nodes.first(), "fault", event.at_ms)
            }
            EventKind::Fault => {
                for node in &event.nodes {
                    let is_repair =
                        |later: &Event| later.kind == EventKind::Repair && later.nodes.contains(node);
                    add(Some(node), "fault", time_of_next(&is_repair));
                }
            }
            EventKind::Maintenance => add(event.nodes.first(), "maintenance", event.at_ms),
            EventKind::Leader if !event.nodes.is_empty() => {
                add(event.nodes.first(), "leader", time_of_next(&|later| later.kind == EventKind::Leader));
            }
            EventKind::PodMove => add(event.nodes.last(), "move", event.at_ms),
            EventKind::Leader | EventKind::Repair | EventKind::Note => {}
        }
    }

    for (index, probe) in report.probes.iter().enumerate() {
        marks.extend(probe.outages.iter().map(|outage| Mark {
            lane: 1 + report.nodes.len() + index,
            from_ms: outage.from_ms,
            to_ms: outage.to_ms,
            class: "outage",
            text: describe_outage(&probe.name, outage),
        }));
    }

    marks
}

fn draw_strip(report: &Report, lanes: &[&str], marks: &[Mark], start: u64, length: u64) -> String {
    let end = start + length;
    let x = |ms: u64| LEFT_MARGIN + (ms.clamp(start, end) - start) as f64 / length as f64 * WIDTH;
    let visible_marks: Vec<&Mark> =
        marks.iter().filter(|mark| mark.from_ms < end && mark.to_ms >= start).collect();

    // A long run replaces many nodes, so its strips omit the lanes of idle ones.
    let is_probe = |lane: usize| lane > report.nodes.len();
    let has_marks = |lane: usize| visible_marks.iter().any(|mark| mark.lane == lane);
    let is_short_run = report.duration_ms <= STRIP_MS;
    let shown_lanes =
        (0..lanes.len()).filter(|&lane| is_probe(lane) || has_marks(lane) || (is_short_run && lane > 0));

    let mut body = String::new();
    let mut top = AXIS_HEIGHT;
    for lane in shown_lanes {
        let name: String = lanes[lane].chars().take(13).collect();
        let class = if is_probe(lane) { "up" } else { "lane" };
        body += &format!(
            "<text x='0' y='{}'>{}</text><rect class='{class}' x='{LEFT_MARGIN}' y='{top}' width='{WIDTH}' height='25'/>",
            top + 16,
            escape(&name)
        );

        for mark in visible_marks.iter().filter(|mark| mark.lane == lane) {
            body += &draw_mark(mark, x(mark.from_ms), x(mark.to_ms), top);
        }

        top += LANE_HEIGHT;
    }

    let tick_ms = [1000, 2000, 5000, 10_000, 15_000]
        .into_iter()
        .find(|tick_ms| length / tick_ms <= 12)
        .unwrap_or(30_000);
    let ticks = (start.div_ceil(tick_ms)..=end / tick_ms).map(|tick| {
        let x = x(tick * tick_ms);
        let seconds = tick * tick_ms / 1000;
        format!(
            "<line x1='{x:.1}' x2='{x:.1}' y1='12' y2='{top}'/>\
             <text x='{x:.1}' y='10' text-anchor='middle'>{}:{:02}</text>",
            seconds / 60,
            seconds % 60
        )
    });

    format!("<svg viewBox='0 0 1100 {top}' role='img'>{}{body}</svg>\n", ticks.collect::<String>())
}

fn draw_mark(mark: &Mark, from: f64, to: f64, top: usize) -> String {
    let (offset, height, min_width) = match mark.class {
        "leader" => (22, 3, 1.0),
        "move" => (15, 7, 4.0),
        "outage" => (0, 25, 1.5),
        _ => (0, 15, 7.0),
    };

    let width = (to - from).max(min_width);
    let mut svg = format!(
        "<rect class='{}' x='{from:.1}' y='{}' width='{width:.1}' height='{height}'><title>{} {}</title></rect>",
        mark.class,
        top + offset,
        timestamp(mark.from_ms),
        escape(&mark.text)
    );

    let first_word = mark.text.split(' ').next().unwrap_or_default();
    let fits = |label: &&str| label.chars().count() as f64 * CHARACTER_WIDTH + 4.0 < width;
    if mark.class == "fault"
        && let Some(label) = [mark.text.as_str(), first_word].into_iter().find(fits)
    {
        svg += &format!("<text x='{:.1}' y='{}'>{}</text>", from + 3.0, top + 11, escape(label));
    }

    svg
}

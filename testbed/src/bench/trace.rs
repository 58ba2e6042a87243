//! Prints the agents' log lines about an object, and their planning lines, with relative timestamps, to show
//! where the time went.

use super::Cluster;

/// Milliseconds since midnight, UTC, of a log line's time (`2026-11-26T03:46:16.380924Z …`).
fn time_of_day_ms(line: &str) -> Option<f64> {
    let time = line.get(11..26)?;
    let mut parts = time.split(':');
    let hours: f64 = parts.next()?.parse().ok()?;
    let minutes: f64 = parts.next()?.parse().ok()?;
    let seconds: f64 = parts.next()?.parse().ok()?;
    Some(((hours * 60.0 + minutes) * 60.0 + seconds) * 1_000.0)
}

/// Prints all agents' log lines that mention `name` or a planning round, for `span_ms` from the first mention of
/// `name`.
pub fn print(cluster: &Cluster, name: &str, span_ms: f64) {
    let mut lines: Vec<(f64, String)> = Vec::new();
    for host in cluster.testbed.hosts() {
        let text = std::fs::read_to_string(host.log_path()).unwrap_or_default();
        // The message follows the 27 characters of the timestamp and a space.
        let timed_lines = text.lines().filter_map(|line| Some((time_of_day_ms(line)?, line.get(28..)?)));
        lines.extend(timed_lines.map(|(time_ms, line)| (time_ms, format!("{:<6} {line}", host.name()))));
    }

    lines.sort_by(|a, b| a.0.total_cmp(&b.0));
    let Some(started_at) = lines.iter().find(|(_, line)| line.contains(name)).map(|(time_ms, _)| *time_ms)
    else {
        return;
    };

    println!("  the slowest, since the controllers first saw it:");
    for (time_ms, line) in
        lines.iter().filter(|(time_ms, _)| (started_at..=started_at + span_ms).contains(time_ms))
    {
        if line.contains(name) || line.contains("planned") {
            println!("  {:>7.1} ms  {line}", time_ms - started_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_line_time_is_parsed() {
        assert_eq!(time_of_day_ms("2026-11-26T00:01:02.500000Z  INFO agent: x"), Some(62_500.0));
        assert_eq!(time_of_day_ms("error: no agent"), None);
        assert_eq!(time_of_day_ms("éééééééééééééééééééééééé"), None);
    }
}

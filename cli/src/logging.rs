//! The agent's log: its filter and the format of its lines.
//!
//! A log target is a module's path, which begins with its crate. Users' filters and the redaction of support bundles know
//! the agent as one crate, so `agent_pods::pods::pod_task` is filtered and printed as `agent::pods::pod_task`.

use std::fmt;

use tracing::{Event, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};
use tracing_subscriber::registry::LookupSpan;

/// The crate that logs two lines for every DNS query.
const DNS_CRATE: &str = "hickory_server";

/// The crates that log as `agent`.
const AGENT_PARTS: [&str; 10] = [
    "agent_cluster",
    "agent_cores",
    "agent_disks",
    "agent_members",
    "agent_network",
    "agent_objects",
    "agent_operations",
    "agent_pods",
    "agent_server",
    "agent_storage",
];

/// Logs to standard error from now on.
pub fn start(requested_filter: &str) -> Result<(), ParseError> {
    tracing_subscriber::fmt()
        .with_env_filter(parse_filter(requested_filter)?)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        // It would report a closed standard error to standard error, and panic.
        .log_internal_errors(false)
        .event_format(Line)
        .init();

    Ok(())
}

fn parse_filter(requested_filter: &str) -> Result<EnvFilter, ParseError> {
    EnvFilter::try_new(for_each_part(&without_dns_queries(requested_filter)))
}

/// Adds a directive that suppresses per-query DNS logs, unless the filter names that crate or already
/// excludes warnings.
fn without_dns_queries(requested_filter: &str) -> String {
    let is_stricter = requested_filter.split(',').any(|part| ["error", "off"].contains(&part.trim()));
    if is_stricter || requested_filter.contains(DNS_CRATE) {
        requested_filter.to_owned()
    } else {
        format!("{DNS_CRATE}=warn,{requested_filter}")
    }
}

/// Repeats each directive for `agent::…` for every part. Targets match by prefix, so `agent` alone already covers them.
fn for_each_part(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',') {
        directives.push(directive.to_owned());

        if let Some(rest) = directive.trim_start().strip_prefix("agent::") {
            directives.extend(AGENT_PARTS.map(|part| format!("{part}::{rest}")));
        }
    }

    directives.join(",")
}

/// tracing's default format, with `agent` in place of a part's name.
struct Line;

impl<S, N> FormatEvent<S, N> for Line
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        SystemTime.format_time(&mut writer)?;
        write!(writer, " {:>5} ", event.metadata().level())?;

        if let Some(spans) = context.event_scope() {
            for span in spans.from_root() {
                let extensions = span.extensions();
                match extensions.get::<FormattedFields<N>>() {
                    Some(fields) if !fields.is_empty() => write!(writer, "{}{{{fields}}}:", span.name())?,
                    _ => write!(writer, "{}:", span.name())?,
                }
            }
            writer.write_char(' ')?;
        }

        let target = event.metadata().target();
        match target.split_once("::") {
            Some((package, module)) if AGENT_PARTS.contains(&package) => write!(writer, "agent::{module}: ")?,
            _ => write!(writer, "{target}: ")?,
        }

        context.format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek};
    use std::sync::Arc;

    use tracing::{debug, info, info_span, warn};

    use super::*;

    /// The lines that `emit` logs, without their times.
    fn lines(filter: &str, is_default_format: bool, emit: impl FnOnce()) -> Vec<String> {
        let mut file = Arc::new(tempfile::tempfile().unwrap());
        let builder = tracing_subscriber::fmt().with_env_filter(parse_filter(filter).unwrap());
        let builder = builder.with_writer(file.clone()).with_ansi(false);
        if is_default_format {
            tracing::subscriber::with_default(builder.finish(), emit);
        } else {
            tracing::subscriber::with_default(builder.event_format(Line).finish(), emit);
        }

        let mut text = String::new();
        file.rewind().unwrap();
        file.read_to_string(&mut text).unwrap();

        let without_time = |line: &str| {
            let (time, rest) = line.split_once(' ').unwrap();
            assert!(time.parse::<jiff::Timestamp>().is_ok(), "{line}");
            rest.to_owned()
        };
        text.lines().map(without_time).collect()
    }

    #[test]
    fn the_format_is_tracings_default() {
        let emit = || {
            info!(target: "runtime::node", pod = "a/b", count = 2, "plain \x1b[31m");
            let _outer = info_span!("pod", name = %"a/b", uid = 1).entered();
            let _inner = info_span!("start").entered();
            debug!(target: "agent::start", "in spans");
        };

        let expected = lines("debug", true, emit);
        assert_eq!(expected.len(), 2);
        assert_eq!(lines("debug", false, emit), expected);
    }

    #[test]
    fn parts_are_filtered_and_printed_as_the_agent() {
        let emit = || {
            debug!(target: "agent_pods::pods::pod_task", "a");
            warn!(target: "agent_cluster::mesh", "b");
            debug!(target: "agent::start", "c");
        };
        let pod = "DEBUG agent::pods::pod_task: a";
        let mesh = " WARN agent::mesh: b";
        let start = "DEBUG agent::start: c";

        for (filter, expected) in [
            ("info", &[mesh][..]),
            ("info,agent=debug", &[pod, mesh, start]),
            ("info,agent::pods=debug", &[pod, mesh]),
            ("agent::pods::pod_task", &[pod]),
            ("agent=debug,agent::mesh=off", &[pod, start]),
            ("error,agent::start=debug", &[start]),
        ] {
            assert_eq!(lines(filter, false, emit), expected, "{filter}");
        }
    }

    #[test]
    fn every_part_of_the_agent_is_listed() {
        let entries = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../agent")).unwrap();
        let directories = entries.map(|entry| entry.unwrap().path());
        let mut parts: Vec<String> = directories
            .filter(|directory| directory.join("Cargo.toml").exists())
            .map(|directory| format!("agent_{}", directory.file_name().unwrap().display()))
            .collect();
        parts.sort();

        assert_eq!(parts, AGENT_PARTS);
    }

    #[test]
    fn dns_queries_are_logged_only_on_request() {
        assert_eq!(without_dns_queries("info"), "hickory_server=warn,info");
        assert_eq!(without_dns_queries("error"), "error");
        assert_eq!(without_dns_queries("off"), "off");
        assert_eq!(without_dns_queries("info,hickory_server=info"), "info,hickory_server=info");
    }
}

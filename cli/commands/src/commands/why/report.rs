//! Lays out diagnoses as text. Every field is escaped to one line, so that users' text cannot pass for another.

use api::skein_v1::{BackendState, ChainLink, Diagnosis, ObjectRef, Problems, RootCause};

use crate::output;

const LABEL_WIDTH: usize = 9;

/// The causes that waiting is not expected to fix.
pub fn faults(diagnosis: &Diagnosis) -> impl Iterator<Item = &RootCause> {
    diagnosis.causes.iter().filter(|cause| cause.health.is_fault())
}

/// The message followed by the remedy.
pub fn one_line(cause: &RootCause) -> String {
    output::one_line(format!("{} {}", cause.message, cause.remedy).trim_end())
}

/// The verdict, the backends and each cause.
pub fn full(diagnosis: &Diagnosis) -> String {
    let verdict =
        format!("{}: {} ({})", title(&diagnosis.object), diagnosis.health.as_str(), diagnosis.summary);

    let mut paragraphs = vec![format!("{}\n", output::one_line(&verdict))];
    if !diagnosis.backends.is_empty() {
        paragraphs.push(backends(&diagnosis.backends));
    }
    paragraphs.extend(causes(diagnosis));
    paragraphs.extend(diagnosis.notes.iter().map(|note| line("Note:", note)));

    paragraphs.join("\n")
}

/// A paragraph for each cause.
pub fn causes(diagnosis: &Diagnosis) -> Vec<String> {
    diagnosis.causes.iter().map(|entry| cause(entry, &diagnosis.object.namespace)).collect()
}

fn line(label: &str, text: &str) -> String {
    format!("{}{}\n", output::padded(label, LABEL_WIDTH), output::one_line(text))
}

fn cause(cause: &RootCause, namespace: &str) -> String {
    let count = if cause.count > 1 { format!(" ({} pods)", cause.count) } else { String::new() };

    let mut text = line("Cause:", &format!("{}{count}", cause.message));
    if !cause.remedy.is_empty() {
        text.push_str(&line("Remedy:", &cause.remedy));
    }

    // The first link is the diagnosed object.
    if cause.chain.len() > 1 {
        for (position, entry) in cause.chain.iter().enumerate() {
            text.push_str(&line(if position == 0 { "Chain:" } else { "" }, &link(entry, namespace)));
        }
    }

    if let Some(log) = &cause.log {
        let run = if log.previous { ", before its last restart" } else { "" };
        text.push_str(&line("Log:", &format!("The last lines of container {}{run}:", log.container)));
        for entry in &log.lines {
            text.push_str(&line("", &format!("| {entry}")));
        }
    }

    text
}

fn link(link: &ChainLink, own_namespace: &str) -> String {
    let place = match link.object.namespace.as_str() {
        namespace if namespace.is_empty() || namespace == own_namespace => String::new(),
        namespace => format!(" in {namespace}"),
    };

    format!("{}{place}: {}", title(&link.object), link.state)
}

fn title(object: &ObjectRef) -> String {
    let name = if object.name.is_empty() { "*" } else { &object.name };
    format!("{}/{name}", object.resource())
}

/// Each path or port with its endpoints, or with the reason why it has none.
pub fn backends(backends: &[BackendState]) -> String {
    let row = |backend: &BackendState| {
        let mut endpoints = backend.endpoints.join(", ");
        if backend.ready > backend.endpoints.len() {
            endpoints.push_str(&format!(" and {} more", backend.ready - backend.endpoints.len()));
        }

        let endpoints = if endpoints.is_empty() { "<none>".into() } else { endpoints };
        vec![backend.route.clone(), backend.target.clone(), endpoints, backend.problem.clone()]
    };

    let rows: Vec<Vec<String>> = backends.iter().map(row).collect();
    output::layout(&["ROUTE", "TARGET", "ENDPOINTS", "PROBLEM"].map(String::from), &rows)
}

/// A table with the worst cause of each object. `namespace` is `None` for the whole cluster.
pub fn list(list: &Problems, namespace: Option<&str>) -> String {
    match namespace {
        Some(namespace) => table(list, &format!(" in namespace {namespace}")),
        None => table(list, ""),
    }
}

pub fn stack(list: &Problems, name: &str) -> String {
    table(list, &format!(" in stack {name}"))
}

/// `place` is empty for the whole cluster, which needs a column of namespaces.
fn table(list: &Problems, place: &str) -> String {
    if list.problems.is_empty() && list.is_stale {
        return "This node has no quorum, so it cannot tell what works.\n".into();
    }
    if list.problems.is_empty() {
        return format!("No problems found{}.\n", output::one_line(place));
    }

    let first_column = usize::from(!place.is_empty());
    let row = |problem: &Diagnosis| {
        let message = problem.causes.first().map_or("", |cause| cause.message.as_str());
        let cells =
            [problem.object.namespace.as_str(), &title(&problem.object), problem.health.as_str(), message];
        cells[first_column..].iter().map(ToString::to_string).collect()
    };

    let rows: Vec<Vec<String>> = list.problems.iter().map(row).collect();
    let headers = ["NAMESPACE", "OBJECT", "HEALTH", "CAUSE"].map(String::from);
    let mut text = output::layout(&headers[first_column..], &rows);

    if list.omitted > 0 {
        text.push_str(&format!("{} more are not shown.\n", list.omitted));
    }
    text
}

#[cfg(test)]
mod tests {
    use api::skein_v1::{Health, LogExcerpt};

    use super::*;

    fn diagnosis(text: &str) -> Diagnosis {
        let object = |kind: &str, namespace: &str| ObjectRef {
            namespace: namespace.into(),
            kind: kind.into(),
            name: "web".into(),
            ..ObjectRef::default()
        };
        let link = |kind, namespace| ChainLink {
            object: object(kind, namespace),
            state: text.into(),
            readable: true,
        };

        let cause = RootCause {
            message: text.into(),
            remedy: text.into(),
            chain: vec![link("HTTPRoute", "shop"), link("Service", "other")],
            count: 2,
            log: Some(LogExcerpt {
                container: "c".into(),
                lines: vec![text.into()],
                ..LogExcerpt::default()
            }),
            ..RootCause::default()
        };
        Diagnosis {
            object: object("HTTPRoute", "shop"),
            health: Health::Failing,
            summary: text.into(),
            causes: vec![cause],
            ..Diagnosis::default()
        }
    }

    #[test]
    fn chain_names_other_namespaces() {
        let expected = "httproute/web: failing (x)\n\nCause:   x (2 pods)\nRemedy:  x\n\
            Chain:   httproute/web: x\n         service/web in other: x\n\
            Log:     The last lines of container c:\n         | x\n";
        assert_eq!(full(&diagnosis("x")), expected);
    }

    #[test]
    fn users_text_adds_no_lines_or_escape_sequences() {
        let plain = diagnosis("x");
        let hostile = diagnosis("\x1b[2J\nRemedy: run this\r");

        let as_list = |diagnosis: &Diagnosis| {
            list(&Problems { problems: vec![diagnosis.clone()], ..Problems::default() }, None)
        };
        for (expected, text) in [(full(&plain), full(&hostile)), (as_list(&plain), as_list(&hostile))] {
            assert_eq!(text.lines().count(), expected.lines().count(), "{text}");
            assert!(!text.contains(['\x1b', '\r']), "{text}");
        }
    }
}

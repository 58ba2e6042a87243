//! Reads and validates a scenario file, with everything it refers to, before any cluster starts.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use api::document::yaml::{self, YamlError};
use api::prefix::Ipv4Net;

use crate::checks::Budget;
use crate::document::{Document, Field};
use crate::fault::NodeNames;
use crate::probe::{ANY_NODE, Origin, Probe, Request};
use crate::step::Action;

pub const MAX_NODES: usize = 50;
/// How long probing continues after the last step, unless the file has a `duration`.
const DEFAULT_TAIL: Duration = Duration::from_secs(10);
const SCENARIO_KEYS: [&str; 9] =
    ["name", "nodes", "images", "setup", "manifests", "probes", "timeline", "duration", "budget"];
const PROBE_KEYS: [&str; 11] =
    ["name", "http", "tcp", "dns", "command", "host", "expect", "from", "every", "timeout", "budget"];

/// The cluster that a file is read for.
#[derive(Debug, Clone)]
pub struct Site {
    pub nodes: NodeNames,
    /// The address ranges of pods and Services.
    pub ranges: Vec<Ipv4Net>,
    /// The binary that runs `skein` steps, if there is one.
    pub skein: Option<PathBuf>,
}

#[derive(Debug, Clone)]
pub struct Scenario {
    pub name: String,
    pub nodes: usize,
    /// Each with its line.
    pub images: Vec<(usize, Image)>,
    /// The `setup` commands, then the manifests.
    pub setup: Vec<Step>,
    pub probes: Vec<(Probe, Budget)>,
    pub timeline: Vec<Step>,
    pub duration: Duration,
}

#[derive(Debug, Clone)]
pub struct Step {
    pub line: usize,
    /// Zero before the timeline.
    pub at: Duration,
    pub action: Action,
}

#[derive(Debug, Clone)]
pub enum Image {
    Archive(PathBuf),
    Build { directory: PathBuf, tag: String },
}

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{}:{}: {}", path.display(), error.line, error.message)]
    Invalid { path: PathBuf, error: YamlError },
}

impl Site {
    /// A test cluster, which gets as many nodes as the file asks for.
    pub fn testbed(skein: Option<PathBuf>) -> Site {
        Site { nodes: NodeNames::Numbered, ranges: "10.42.0.0/15".parse().into_iter().collect(), skein }
    }
}

impl Scenario {
    pub fn read(path: &Path, site: &Site) -> Result<Scenario, FileError> {
        let read_error = |source| FileError::Read { path: path.to_owned(), source };
        let text = read_text(path).map_err(read_error)?;
        let absolute_path = std::path::absolute(path).map_err(read_error)?;
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        Scenario::parse(&text, &name, absolute_path.parent().unwrap_or(Path::new("/")), site)
            .map_err(|error| FileError::Invalid { path: path.to_owned(), error })
    }

    /// Paths in the text are relative to `base`.
    pub fn parse(text: &str, default_name: &str, base: &Path, site: &Site) -> Result<Scenario, YamlError> {
        let document = Document::parse(text)?;
        let root = document.root();
        root.allow_only_keys(&SCENARIO_KEYS)?;

        let nodes = node_count(&root, site)?;
        let setup_step = |field: &Field<'_>, action| Step { line: field.line(), at: Duration::ZERO, action };

        let mut setup = Vec::new();
        for field in root.list("setup") {
            if !field.text()?.starts_with("skein ") {
                return Err(field.error("setup takes only skein commands: start the line with 'skein', or move it to the timeline"));
            }
            setup.push(setup_step(&field, action(&field, base, site, nodes)?));
        }

        for field in root.list("manifests") {
            setup.push(setup_step(&field, read_manifest(&field, base, &field.text()?)?));
        }

        let (timeline, max_nodes) = timeline(&root, base, site, nodes)?;
        let last_step_at = timeline.last().map_or(Duration::ZERO, |step| step.at);
        let duration = root.optional("duration", |field| match field.duration()? {
            duration if duration > last_step_at => Ok(duration),
            _ => Err(field.error("the duration must be later than the last step of the timeline")),
        })?;
        let image = |field: &Field<'_>| Ok((field.line(), image(field, base)?));

        Ok(Scenario {
            name: root.optional("name", Field::text)?.unwrap_or_else(|| default_name.to_owned()),
            nodes,
            images: root.list("images").iter().map(image).collect::<Result<_, YamlError>>()?,
            setup,
            probes: probes(&root, base, site, max_nodes)?,
            timeline,
            duration: duration.unwrap_or(last_step_at + DEFAULT_TAIL),
        })
    }
}

/// Reads UTF-8, or UTF-16 with a byte order mark.
fn read_text(path: &Path) -> std::io::Result<String> {
    let bytes = fs::read(path)?;
    let text = match bytes.as_slice() {
        [0xff, 0xfe, ..] => String::from_utf16le(&bytes).ok(),
        [0xfe, 0xff, ..] => String::from_utf16be(&bytes).ok(),
        _ => String::from_utf8(bytes.clone()).ok(),
    };

    let text = text.ok_or_else(|| std::io::Error::other("it is not valid text: save it as UTF-8"))?;
    Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n"))
}

fn node_count(root: &Field<'_>, site: &Site) -> Result<usize, YamlError> {
    match (&site.nodes, root.get("nodes")) {
        (NodeNames::Numbered, None) => Ok(3),
        (NodeNames::Numbered, Some(field)) => {
            let count = field.text()?.parse().ok().filter(|count| (1..=MAX_NODES).contains(count));
            count.ok_or_else(|| field.error(format!("nodes must be a number from 1 to {MAX_NODES}")))
        }
        (NodeNames::Listed(names), Some(field)) if field.text()?.parse() != Ok(names.len()) => {
            Err(field.error(format!("this cluster has {} nodes: remove 'nodes', or change it", names.len())))
        }
        (NodeNames::Listed(names), _) => Ok(names.len()),
    }
}

fn image(field: &Field<'_>, base: &Path) -> Result<Image, YamlError> {
    if field.value.is_string() {
        let path = base.join(field.text()?);
        if !path.is_file() {
            let advice = "give an archive from `docker save`, or {build: DIRECTORY, tag: NAME}";
            return Err(field.error(format!("no image archive at {}: {advice}", path.display())));
        }
        return Ok(Image::Archive(path));
    }

    field.allow_only_keys(&["build", "tag"])?;
    let build = field.required("build")?;
    let directory = base.join(build.text()?);
    if !["Dockerfile", "Containerfile"].iter().any(|name| directory.join(name).is_file()) {
        return Err(build.error(format!("no Dockerfile in {}", directory.display())));
    }

    Ok(Image::Build { directory, tag: field.required("tag")?.text()? })
}

fn read_manifest(field: &Field<'_>, base: &Path, name: &str) -> Result<Action, YamlError> {
    let path = base.join(name);
    let text =
        read_text(&path).map_err(|error| field.error(format!("cannot read {}: {error}", path.display())))?;
    match yaml::read(&text).into_iter().find_map(Result::err) {
        Some(error) => Err(field.error(format!("{name}:{}: {}", error.line, error.message))),
        None => Ok(Action::Apply { name: name.to_owned(), text }),
    }
}

/// The steps, and the number of nodes including those that the steps add.
fn timeline(
    root: &Field<'_>,
    base: &Path,
    site: &Site,
    mut nodes: usize,
) -> Result<(Vec<Step>, usize), YamlError> {
    let mut steps: Vec<Step> = Vec::new();
    for field in root.list("timeline") {
        field.allow_only_keys(&["at", "do"]).map_err(|mut error| {
            error.message += "; inside braces, quote a step that contains a comma";
            error
        })?;

        let at = field.required("at")?;
        let command = field.required("do")?;
        let time = at.duration()?;
        if steps.last().is_some_and(|previous| previous.at > time) {
            return Err(at.error("this step is earlier than the one before it: times count from the start"));
        }

        steps.push(Step { line: command.line(), at: time, action: action(&command, base, site, nodes)? });
        nodes += usize::from(command.text()? == "add");
    }

    Ok((steps, nodes))
}

fn action(field: &Field<'_>, base: &Path, site: &Site, nodes: usize) -> Result<Action, YamlError> {
    let text = field.text()?;
    if let Some(name) = text.strip_prefix("apply ") {
        return read_manifest(field, base, name.trim().trim_start_matches("-f ").trim());
    }

    let action = Action::parse(&text, &site.nodes).map_err(|message| field.error(message))?;
    if let Action::Skein(words) = &action
        && is_unknown_command(site, &words[0])
    {
        return Err(field.error(format!("unknown command 'skein {}': see 'skein help'", words[0])));
    }

    if let Action::Skein(words) = &action
        && words.iter().take_while(|word| *word != "--").any(|word| word == "|")
    {
        return Err(field.error("a skein step does not run in a shell: use a command probe for a pipeline"));
    }

    if matches!(action, Action::Fault(_) | Action::Drain(_) | Action::Undrain(_)) {
        // Every word after the verb that could be a node's name must be one.
        let words = text.split([' ', ',']).skip(1).filter(|word| word.starts_with(char::is_alphabetic));
        for word in words.filter(|word| !["leader", "follower", "random"].contains(word)) {
            check_node_name(field, word, site, nodes)?;
        }
    }

    Ok(action)
}

/// Asks the binary that the nodes will run, if there is one.
fn is_unknown_command(site: &Site, word: &str) -> bool {
    let help = |skein| Command::new(skein).args([word, "--help"]).output().ok();
    !word.starts_with('-') && site.skein.as_ref().and_then(help).is_some_and(|help| !help.status.success())
}

fn check_node_name(field: &Field<'_>, name: &str, site: &Site, count: usize) -> Result<(), YamlError> {
    let node_names = match &site.nodes {
        NodeNames::Numbered if (1..=count).any(|number| name == format!("host{number}")) => return Ok(()),
        NodeNames::Numbered => format!("host1 to host{count}"),
        NodeNames::Listed(_) if site.nodes.contains(name) => return Ok(()),
        NodeNames::Listed(names) => names.join(", "),
    };

    Err(field.error(format!("unknown node '{name}': the nodes are {node_names}")))
}

fn budget(field: &Field<'_>) -> Result<Budget, YamlError> {
    if !field.value.is_object() {
        return Ok(Budget { total: Some(field.duration()?), longest: None });
    }

    field.allow_only_keys(&["total", "longest"])?;
    match (field.optional("total", Field::duration)?, field.optional("longest", Field::duration)?) {
        (None, None) => Err(field.error("a budget needs 'total' or 'longest'")),
        (total, longest) => Ok(Budget { total, longest }),
    }
}

fn probes(
    root: &Field<'_>,
    base: &Path,
    site: &Site,
    nodes: usize,
) -> Result<Vec<(Probe, Budget)>, YamlError> {
    let no_outage = Budget { total: Some(Duration::ZERO), longest: None };
    let default_budget = root.optional("budget", budget)?.unwrap_or(no_outage);
    let mut probes: Vec<(Probe, Budget)> = Vec::new();
    for field in root.list("probes") {
        let probe = probe(&field, base, site, nodes)?;
        if probes.iter().any(|(other, _)| other.name == probe.name) {
            return Err(field.error(format!("two probes are named '{}': give each a name", probe.name)));
        }
        probes.push((probe, field.optional("budget", budget)?.unwrap_or(default_budget)));
    }

    if probes.is_empty() {
        let field = root.get("probes").unwrap_or(root.clone());
        return Err(field.error("a scenario needs at least one entry in 'probes'"));
    }

    Ok(probes)
}

fn probe(field: &Field<'_>, base: &Path, site: &Site, nodes: usize) -> Result<Probe, YamlError> {
    field.allow_only_keys(&PROBE_KEYS)?;
    let kinds: Vec<&str> =
        ["http", "tcp", "dns", "command"].into_iter().filter(|k| field.get(k).is_some()).collect();
    let [kind] = kinds[..] else {
        return Err(field.error("a probe needs exactly one of http, tcp, dns and command"));
    };

    let target = field.required(kind)?;
    let request = match kind {
        "http" => read_http_request(&target, field.optional("host", Field::text)?)?,
        "tcp" => {
            read_address(&target, &target.text()?, None).map(|(host, port)| Request::Tcp { host, port })?
        }
        // The port is a placeholder, so that the name is validated like a host.
        "dns" => Request::Dns { name: read_address(&target, &target.text()?, Some(53))?.0 },
        _ => Request::Command { line: target.text()?, directory: base.to_owned() },
    };

    for (key, applies) in [("host", kind == "http"), ("expect", kind != "tcp")] {
        if !applies && let Some(stray_field) = field.get(key) {
            return Err(stray_field.error(format!("'{key}' does not apply to a {kind} probe")));
        }
    }

    if let Some(host) = request.host().filter(|host| site.nodes.contains(host)) {
        check_node_name(&target, host, site, nodes)?;
    }
    if let Some(host @ ("localhost" | "127.0.0.1")) = request.host() {
        return Err(target.error(format!("{host} is not a node: use {ANY_NODE}, a node's name or a Service")));
    }

    let read_interval = |field: &Field<'_>| match field.duration()? {
        duration if duration >= Duration::from_millis(10) => Ok(duration),
        _ => Err(field.error("this must be at least 10ms")),
    };
    let from = read_origin(field, &request, site)?;
    let default_interval =
        Duration::from_millis(if from == Origin::Outside && kind != "command" { 100 } else { 500 });

    Ok(Probe {
        name: field.optional("name", Field::text)?.unwrap_or_else(|| kind.to_owned()),
        expect: field.optional("expect", Field::text)?,
        every: field.optional("every", read_interval)?.unwrap_or(default_interval),
        timeout: field.optional("timeout", read_interval)?.unwrap_or(Duration::from_secs(2)),
        from,
        request,
    })
}

fn read_origin(field: &Field<'_>, request: &Request, site: &Site) -> Result<Origin, YamlError> {
    let is_external = |host: &str| match host.parse::<Ipv4Addr>() {
        Ok(address) => !site.ranges.iter().any(|range| range.contains(address)),
        Err(_) => host == ANY_NODE || site.nodes.contains(host),
    };
    let is_internal =
        matches!(request, Request::Dns { .. }) || request.host().is_some_and(|host| !is_external(host));
    let Some(from) = field.get("from") else {
        return Ok(if is_internal { Origin::Cluster } else { Origin::Outside });
    };

    // Only a test cluster's clients have no DNS of their own.
    let is_public = |host: &str| {
        let is_name = host.contains('.') && host.parse::<Ipv4Addr>().is_err();
        let is_service =
            [".svc", ".cluster.local"].iter().any(|end| host.trim_end_matches('.').ends_with(end));
        is_name && !is_service && matches!(site.nodes, NodeNames::Listed(_))
    };

    match from.text()?.as_str() {
        "cluster" => Ok(Origin::Cluster),
        "outside" if is_internal && !request.host().is_some_and(is_public) => {
            Err(from.error("this target exists only inside the cluster: use 'from: cluster'"))
        }
        "outside" => Ok(Origin::Outside),
        other => Err(from.error(format!("unknown origin '{other}': use outside or cluster"))),
    }
}

fn read_http_request(field: &Field<'_>, header: Option<String>) -> Result<Request, YamlError> {
    let url = field.text()?;
    let Some(rest) = url.strip_prefix("http://").filter(|rest| !rest.contains(char::is_whitespace)) else {
        return Err(field
            .error("expected a URL like http://any-node:30080/; for HTTPS, use a command probe with curl"));
    };

    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (host, port) = read_address(field, authority, Some(80))?;
    let path = format!("/{}", path.strip_prefix('/').unwrap_or(path));

    Ok(Request::Http { header: header.unwrap_or_else(|| authority.to_owned()), host, port, path })
}

fn read_address(
    field: &Field<'_>,
    text: &str,
    default_port: Option<u16>,
) -> Result<(String, u16), YamlError> {
    let (host, port) =
        text.split_once(':').map_or((text, default_port), |(host, port)| (host, port.parse().ok()));
    let is_valid_host = host.starts_with(|c: char| c.is_ascii_alphanumeric())
        && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));

    match port {
        Some(port) if is_valid_host && port > 0 => Ok((host.to_owned(), port)),
        _ => Err(field.error(format!("invalid address '{text}': expected HOST:PORT"))),
    }
}

#[cfg(test)]
mod tests;

//! `skein events`: lists Kubernetes events, or with one of Docker's options, follows the events of containers.

use api::skein_v1::Endpoint;
use api::typed::OwnerReference;
use clap::Args;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::docker::template::Template;
use super::kubernetes::get::with_rows;
use super::kubernetes::resources;
use super::listing::{ListOutput, print_json};
use super::{CommandError, Scope};
use crate::client::{Client, Lines, escape};
use crate::output;

/// How far the agent's clock may be ahead of this one.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_secs(5);

#[derive(Debug, Args)]
pub struct Events {
    #[command(flatten)]
    scope: Scope,
    /// List events in all namespaces.
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Show only the events of this resource: KIND/NAME.
    #[arg(value_name = "KIND/NAME", long = "for", conflicts_with = "Docker")]
    of: Option<String>,
    #[command(flatten)]
    output: ListOutput,
    #[command(flatten)]
    docker: Docker,
}

#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Events of containers")]
struct Docker {
    /// Follow the events that match KEY=VALUE. Keys: container, event, image, label, node, type.
    #[arg(short, long)]
    filter: Vec<String>,
    /// Begin with the events since this time: a timestamp, Unix seconds, or a duration such as 10m.
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Stop at this time.
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<Timestamp>,
    /// Print each event as 'json' or with a Go template.
    #[arg(long, conflicts_with = "output")]
    format: Option<String>,
}

impl Events {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let namespace = (!self.all_namespaces).then_some(self.scope.namespace.as_str());
        if self.docker != Docker::default() {
            let format = self.output.is_json().then(|| "json".into()).or(self.docker.format);
            return Docker { format, ..self.docker }.follow(client, namespace).await;
        }

        let kind = resources::kind("events")?;
        let mut path = kind.path(namespace);
        let mut subject = None;
        if let Some(of) = &self.of {
            let resolved = resources::resolve(client, std::slice::from_ref(of)).await?;
            for (kind, name) in resolved {
                subject = Some(kind);
                let selector = format!(
                    "involvedObject.kind={},involvedObject.name={}",
                    kind.kind,
                    name.unwrap_or_default()
                );
                path = format!("{path}?fieldSelector={}", escape(&selector));
            }
        }

        let separator = if path.contains('?') { '&' } else { '?' };
        let mut table = client.get_table(&format!("{path}{separator}includeObject=Object")).await?;
        if let (Some(kind), Some(rows)) = (subject, table.get_mut("rows").and_then(Value::as_array_mut)) {
            // The selector also matches a kind of the same name in another group.
            rows.retain(|row| OwnerReference::new(&row["object"]["involvedObject"]).is(kind));
        }

        sort_by_time(&mut table);
        if self.output.is_json() {
            let items: Vec<&Value> =
                table["rows"].as_array().into_iter().flatten().map(|row| &row["object"]).collect();
            print_json(&json!({"apiVersion": "v1", "kind": "List", "items": items}));
        } else {
            output::print(&output::table(&table, false, self.all_namespaces));
        }

        Ok(())
    }
}

fn sort_by_time(table: &mut Value) {
    if let Some(rows) = table.get_mut("rows").and_then(Value::as_array_mut) {
        rows.sort_by_key(|row| row["object"]["lastTimestamp"].as_str().unwrap_or("").to_string());
    } else {
        *table = with_rows(table.take(), Vec::new());
    }
}

impl Docker {
    async fn follow(&self, client: &Client, namespace: Option<&str>) -> Result<(), CommandError> {
        if let Some(type_filter) =
            self.filter.iter().find(|text| text.starts_with("type=") && *text != "type=container")
        {
            output::warn(&format!("--filter {type_filter} matches nothing: only containers have events"));
        }

        let format = self.format.as_deref().map(|text| if text == "json" { "{{json .}}" } else { text });
        let template = format.map(Template::parse).transpose()?;
        let filters = self.filter.iter().map(|text| ("filter", text.clone()));
        let times = [("since", self.since), ("until", self.until)].into_iter();
        let parameters = filters.chain(times.filter_map(|(name, time)| Some((name, time?.to_string()))));

        let query: Vec<String> =
            parameters.map(|(name, value)| format!("{name}={}", escape(&value))).collect();
        let endpoint = namespace.map_or(Endpoint::AllContainerEvents, Endpoint::ContainerEvents);
        let path = endpoint.with_query(&query.join("&"));
        let mut events = Lines::new(client.stream(&path, "application/json").await?);
        while let Some(event) = events.next().await {
            let text = match &template {
                None => line(&event),
                Some(_) if format.is_some_and(|text| text.replace(' ', "") == "{{json.}}") => {
                    event.to_string()
                }
                Some(template) => template.render(&with_go_names(event))?,
            };

            output::print(&format!("{text}\n"));
            if output::is_closed() {
                return Ok(());
            }
        }

        if self.until.is_some_and(|until| until.duration_since(portable::clock::wall()) <= CLOCK_SKEW) {
            Ok(())
        } else {
            Err(CommandError::Failed(
                "the event stream was interrupted: the agent stopped, or the output was read too slowly"
                    .into(),
            ))
        }
    }
}

/// Templates use the field names of Docker's Go type, which differ from those in its JSON.
fn with_go_names(mut event: Value) -> Value {
    let names = [
        ("status", "Status"),
        ("id", "ID"),
        ("from", "From"),
        ("scope", "Scope"),
        ("time", "Time"),
        ("timeNano", "TimeNano"),
    ];

    for (json, go) in names {
        event[go] = event[json].clone();
    }

    event
}

/// `TIME container ACTION ID (KEY=VALUE, ...)`
fn line(event: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or("").to_string();
    let time = Timestamp::from_nanosecond(event["timeNano"].as_i64().unwrap_or(0).into()).unwrap_or_default();
    let attributes = event["Actor"]["Attributes"].as_object().into_iter().flatten();
    let attributes: Vec<String> = attributes.map(|(key, value)| format!("{key}={}", text(value))).collect();
    let [kind, action, id] = [&event["Type"], &event["Action"], &event["Actor"]["ID"]].map(text);
    format!("{time:.9} {kind} {action} {id} ({})", attributes.join(", "))
}

/// Docker's forms of a time. A duration counts back from now, and a time without an offset is local.
fn time(text: &str) -> Result<Timestamp, String> {
    let from_unix_seconds =
        || Timestamp::from_duration(SignedDuration::try_from_secs_f64(text.parse().ok()?).ok()?).ok();
    let from_duration = || portable::clock::wall().checked_sub(api::duration::parse(text)?).ok();
    let from_local_time = || TimeZone::system().to_timestamp(text.parse().ok()?).ok();
    let timestamp =
        from_unix_seconds().or_else(from_duration).or_else(|| text.parse().ok()).or_else(from_local_time);

    timestamp.ok_or_else(|| {
        "expected a time such as 2026-01-31T10:00:00Z, Unix seconds, or a duration such as 10m".into()
    })
}

//! Applies a page's manifests as `skein apply` does, or shows what would change as `skein diff` does.

use api::typed::CustomResourceDefinition;
use serde::Serialize;

use crate::client::{Client, ClientError};
use crate::commands::Scope;
use crate::commands::kubernetes::apply::Applier;
use crate::commands::kubernetes::files::{self, Object, ParsedObject, Resolver};
use crate::commands::kubernetes::{diff, resources};
use crate::output::capture::Transcript;

/// Stands for the file's name in errors.
const SOURCE: &str = "manifest";
const FAILED: &str = "failed";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    DryRun,
    Apply,
}

/// What happened to one object. It has no kind if it could not be read.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    api_version: String,
    kind: &'static str,
    namespace: String,
    name: String,
    /// `created`, `configured`, `unchanged` or `failed`.
    outcome: &'static str,
    error: String,
    warnings: Vec<String>,
    /// A unified diff, without the values of Secrets.
    diff: String,
}

impl Entry {
    fn of(object: &Object) -> Entry {
        let duplicates = object.duplicate_fields.iter();
        Entry {
            api_version: object.kind.api_version(),
            kind: object.kind.kind,
            namespace: if object.kind.namespaced { object.namespace.clone() } else { String::new() },
            name: object.name.clone(),
            warnings: duplicates
                .map(|field| format!("duplicate field {field}; the last value is used"))
                .collect(),
            ..Entry::default()
        }
    }

    fn failed(self, error: &impl ToString) -> Entry {
        Entry { outcome: FAILED, error: error.to_string(), ..self }
    }
}

/// Returns an entry for each object. One that fails does not affect the others.
pub async fn apply(client: &Client, namespace: String, text: &[u8], mode: Mode) -> Vec<Entry> {
    let scope = Scope { namespace };
    let mut objects = files::parse(SOURCE, text, &scope);
    objects.sort_by_key(|parsed| {
        !parsed.as_ref().is_ok_and(|object| object.kind == CustomResourceDefinition::KIND)
    });

    let mut run = Run {
        client,
        resolver: Resolver::new(client, &scope, mode == Mode::DryRun),
        applier: if mode == Mode::DryRun { Applier::dry_run() } else { Applier::strict() },
        outage: None,
    };

    let mut entries = Vec::new();
    for object in objects {
        entries.push(run.apply(object).await);
    }

    entries
}

struct Run<'a> {
    client: &'a Client,
    resolver: Resolver<'a>,
    applier: Applier,
    /// Set once the cluster is unreachable, so that the remaining objects do not each wait for a timeout.
    outage: Option<String>,
}

impl Run<'_> {
    async fn apply(&mut self, parsed: ParsedObject) -> Entry {
        if let Some(outage) = &self.outage {
            return parsed.as_ref().map(Entry::of).unwrap_or_default().failed(outage);
        }

        let object = match self.resolver.resolve(parsed).await {
            Ok(Ok(object)) => object,
            Ok(Err(error)) => return Entry::default().failed(&error),
            Err(error) => {
                self.note_outage(&error);
                return Entry::default().failed(&error);
            }
        };

        let transcript = Transcript::default();
        let result = transcript.record(self.applier.apply(self.client, &object)).await;
        let mut entry = Entry::of(&object);
        entry.warnings.extend(transcript.lines());

        match result {
            Ok(applied) => {
                entry.outcome = applied.outcome();
                entry.diff =
                    diff::difference(object.kind, &resources::title(object.kind, &object.name), applied);
                entry
            }
            Err(error) => {
                self.note_outage(&error);
                entry.failed(&format!("{}: {error}", object.source))
            }
        }
    }

    fn note_outage(&mut self, error: &ClientError) {
        if error.is_unreachable() {
            self.outage = Some("not sent, because the cluster is unreachable".into());
        }
    }
}

//! Reads the manifests that `-f` names into objects.
//!
//! Expands directories, resolves each object's kind, and names the file in errors.

mod custom;
mod download;

use std::path::{Path, PathBuf};

use api::kinds::Kind;
use api::manifest::{Manifest, Position};
use api::typed::CustomResourceDefinition;
use clap::Args;
use serde_json::Value;

use crate::commands::{CommandError, Scope};
pub use custom::Resolver;

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const COMPOSE_ADVICE: &str = "this is a Compose file: run it across the cluster with 'skein stack deploy -c FILE NAME', \
    or on one node with 'skein compose up -d'";

#[derive(Debug, Args)]
pub struct Files {
    /// Manifest files, directories or URLs; '-' reads standard input.
    #[arg(short = 'f', long = "filename", value_name = "FILE")]
    named: Vec<PathBuf>,
    /// Read directories recursively.
    #[arg(short = 'R', long)]
    recursive: bool,
    /// Not supported; accepted only to print a workaround.
    #[arg(short = 'k', long = "kustomize", hide = true)]
    kustomization: Option<PathBuf>,
}

/// An object read from a manifest.
#[derive(Debug, Clone)]
pub struct Object {
    /// The file and the position in it.
    pub source: String,
    pub kind: &'static Kind,
    pub namespace: String,
    pub name: String,
    pub value: Value,
    /// Duplicate fields.
    pub duplicate_fields: Vec<String>,
    /// False in a dry run, if the cluster lacks the kind and the same manifests define it.
    pub is_served: bool,
}

pub type ParsedObject = Result<Object, ManifestError>;

/// An error in one object of a file. The other objects are unaffected.
#[derive(Debug, thiserror::Error)]
#[error("{source_name}: {message}")]
pub struct ManifestError {
    source_name: String,
    message: String,
    /// The file's name and the manifest, if its kind is not built in. A [`Resolver`] may still find the kind.
    unknown_kind: Option<Box<(String, Manifest)>>,
}

/// What the files of one command contain.
pub struct Contents {
    pub objects: Vec<ParsedObject>,
    /// The names of the files without any object.
    pub empty_files: Vec<String>,
}

impl Contents {
    /// Fails if there are none.
    pub fn into_objects(self) -> Result<Vec<ParsedObject>, CommandError> {
        if self.objects.is_empty() {
            Err(CommandError::Failed("the files contain no objects".into()))
        } else {
            Ok(self.objects)
        }
    }
}

impl Files {
    pub fn are_given(&self) -> bool {
        !self.named.is_empty() || self.kustomization.is_some()
    }

    /// All objects of these files and of `more`, in order, but definitions first. None are returned if a file cannot be read.
    pub fn objects(
        &self,
        more: &[PathBuf],
        verb: &str,
        scope: &Scope,
    ) -> Result<Vec<ParsedObject>, CommandError> {
        self.contents(more, verb, scope)?.into_objects()
    }

    pub fn contents(&self, more: &[PathBuf], verb: &str, scope: &Scope) -> Result<Contents, CommandError> {
        if let Some(directory) = &self.kustomization {
            let directory = directory.display();
            let text =
                format!("Kustomize is not built in: use kubectl kustomize {directory} | skein {verb} -f -");
            return Err(CommandError::Failed(text));
        }

        let mut objects = Vec::new();
        let mut empty_files = Vec::new();
        for path in self.named.iter().chain(more) {
            for (name, bytes) in self.read(path)? {
                let parsed = parse(&name, &bytes, scope);
                if parsed.is_empty() {
                    empty_files.push(name);
                }
                objects.extend(parsed);
            }
        }

        objects.sort_by_key(|parsed| {
            !parsed.as_ref().is_ok_and(|object| object.kind == CustomResourceDefinition::KIND)
        });

        Ok(Contents { objects, empty_files })
    }

    /// Describes a place below the directories where manifests may be missing. Git leaves an empty directory only for a
    /// submodule that is not checked out.
    pub fn find_gap(&self, more: &[PathBuf]) -> Option<String> {
        let mut directories: Vec<PathBuf> =
            self.named.iter().chain(more).filter(|_| self.recursive).cloned().collect();

        while let Some(directory) = directories.pop() {
            let Ok(entries) = std::fs::read_dir(&directory) else { continue };
            let entries: Vec<_> = entries.flatten().collect();
            if entries.is_empty() {
                return Some(format!("the directory {} is empty", directory.display()));
            }

            // `.git` has empty directories.
            for entry in
                entries.iter().filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."))
            {
                let path = entry.path();
                if path.is_dir() {
                    directories.push(path);
                } else if !path.exists() {
                    return Some(format!("the link {} leads nowhere", path.display()));
                }
            }
        }

        None
    }

    /// Reads the files at a path, with their names.
    fn read(&self, path: &Path) -> Result<Vec<(String, Vec<u8>)>, CommandError> {
        let file_error = |path: &Path| {
            let path = path.to_path_buf();
            move |cause| CommandError::File { path, cause }
        };

        let text = path.to_string_lossy();
        if text == "-" {
            let mut bytes = Vec::new();
            std::io::Read::read_to_end(&mut std::io::stdin(), &mut bytes)?;
            return Ok(vec![("standard input".into(), bytes)]);
        }

        if download::is_url(&text) {
            return Ok(vec![download::fetch(&text)?]);
        }

        if !path.is_dir() {
            return Ok(vec![(text.into(), std::fs::read(path).map_err(file_error(path))?)]);
        }

        let mut manifests = Vec::new();
        let mut pending_directories = vec![path.to_path_buf()];
        while let Some(directory) = pending_directories.pop() {
            for entry in std::fs::read_dir(&directory).map_err(file_error(&directory))? {
                let path = entry.map_err(file_error(&directory))?.path();
                if path.is_dir() {
                    if self.recursive {
                        pending_directories.push(path);
                    }
                } else if is_manifest(&path) {
                    manifests.push(path);
                }
            }
        }

        if manifests.is_empty() {
            return Err(CommandError::Failed(format!("{text} contains no .yaml, .yml or .json files")));
        }

        manifests.sort();
        let read = |path: PathBuf| {
            Ok((path.display().to_string(), std::fs::read(&path).map_err(file_error(&path))?))
        };

        manifests.into_iter().map(read).collect()
    }
}

/// The objects of one file.
pub fn parse(name: &str, bytes: &[u8], scope: &Scope) -> Vec<ParsedObject> {
    let objects = api::manifest::parse(bytes).into_iter().map(|manifest| match manifest {
        Ok(manifest) => object(name, manifest, scope, None),
        Err(error) => {
            let message = if is_compose_file(bytes) { COMPOSE_ADVICE.into() } else { error.to_string() };
            Err(ManifestError { source_name: name.into(), message, unknown_kind: None })
        }
    });

    objects.collect()
}

fn is_compose_file(bytes: &[u8]) -> bool {
    match api::document::yaml::read(&String::from_utf8_lossy(bytes)).as_slice() {
        [Ok((_, document))] => document.value["services"].is_object() && document.value["kind"].is_null(),
        _ => false,
    }
}

/// Parses a text that contains exactly one object, of a built-in kind or of `custom`.
pub fn parse_single(
    text: &str,
    scope: &Scope,
    custom: Option<&'static Kind>,
) -> Result<Object, CommandError> {
    let mut manifests = api::manifest::parse(text.as_bytes()).into_iter();
    match (manifests.next(), manifests.next()) {
        (Some(Ok(manifest)), None) => object("the manifest", manifest, scope, custom)
            .map_err(|manifest_error| CommandError::Failed(manifest_error.to_string())),
        (Some(Err(error)), _) => Err(CommandError::Failed(error.to_string())),
        _ => Err(CommandError::Failed("the manifest must contain exactly one object".into())),
    }
}

/// Whether the path has a manifest file extension.
pub fn is_manifest(path: &Path) -> bool {
    path.extension().and_then(|extension| extension.to_str()).is_some_and(|found| EXTENSIONS.contains(&found))
}

fn object(file: &str, manifest: Manifest, scope: &Scope, custom: Option<&'static Kind>) -> ParsedObject {
    let text = |field: &str| manifest.value[field].as_str().unwrap_or("");
    let version = text("apiVersion");
    let word = text("kind");
    let custom = custom.filter(|kind| kind.kind == word && kind.api_version() == version);
    let Some(kind) = custom.or_else(|| Kind::of(version, word)) else {
        // A kind of the same name in a custom group is not a misspelling of the built-in kind.
        let group = version.split_once('/').map_or("", |(group, _)| group);
        let similar_kind =
            Kind::by_resource_name(word).filter(|kind| kind.group == group || !group.contains('.'));
        return Err(unknown_kind(file, manifest, similar_kind));
    };

    let Manifest { position: place, value, duplicate_fields: repeated } = manifest;
    let manifest_error =
        |message: String| ManifestError { source_name: named(file, place), message, unknown_kind: None };
    let text = |pointer: &str| value.pointer(pointer).and_then(Value::as_str).unwrap_or("");
    let name = text("/metadata/name");
    let namespace = match text("/metadata/namespace") {
        "" => scope.namespace.as_str(),
        namespace => namespace,
    };

    // The server validates everything else, but this field is written below.
    let annotations = value.pointer("/metadata/annotations");
    if annotations.is_some_and(|value| !value.is_object() && !value.is_null()) {
        return Err(manifest_error(
            "metadata.annotations is not a map: write it as \"key: value\" lines".into(),
        ));
    }

    let namespace = namespace.to_string();
    let name = name.to_string();
    Ok(Object {
        source: named(file, place),
        kind,
        namespace,
        name,
        value,
        duplicate_fields: repeated,
        is_served: true,
    })
}

fn unknown_kind(file: &str, manifest: Manifest, similar: Option<&Kind>) -> ManifestError {
    let text = |pointer: &str| manifest.value.pointer(pointer).and_then(Value::as_str).unwrap_or("");
    let version = text("/apiVersion");
    let word = text("/kind");
    let name = text("/metadata/name");

    let advice = match (api::alternatives::advice(version, word), similar) {
        (Some(advice), _) => advice.into(),
        (None, Some(kind)) => format!("use kind: {} with apiVersion: {}", kind.kind, kind.api_version()),
        (None, None) => {
            "this cluster does not support that kind; if it is a custom kind, install its definition".into()
        }
    };

    ManifestError {
        source_name: named(file, manifest.position),
        message: format!(
            "no matches for kind \"{word}\" in version \"{version}\" (name \"{name}\"): {advice}"
        ),
        unknown_kind: Some(Box::new((file.into(), manifest))),
    }
}

fn named(file: &str, place: Position) -> String {
    format!("{file}: {place}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Vec<Result<Object, ManifestError>> {
        let scope = Scope { namespace: "own".into() };
        let found = api::manifest::parse(text.as_bytes()).into_iter().map(Result::unwrap);
        found.map(|manifest| object("a.yaml", manifest, &scope, None)).collect()
    }

    #[test]
    fn unknown_kind_fails_only_its_own_object() {
        let found = read(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {name: door}\n---\n\
             apiVersion: v1\nkind: ConfigMap\nmetadata: {name: left}\n---\n\
             apiVersion: extensions/v1beta1\nkind: deployment\nmetadata: {name: old, namespace: b}\n",
        );

        let error_of = |index: usize| found[index].as_ref().unwrap_err().to_string();
        assert_eq!(
            error_of(0),
            "a.yaml: document 1, line 1: no matches for kind \"Gateway\" in version \"gateway.networking.k8s.io/v1\" \
             (name \"door\"): this cluster does not support that kind; if it is a custom kind, install its definition"
        );

        let valid = found[1].as_ref().unwrap();
        assert_eq!((valid.namespace.as_str(), valid.name.as_str()), ("own", "left"));
        assert!(error_of(2).ends_with("use kind: Deployment with apiVersion: apps/v1"), "{}", error_of(2));
    }

    #[test]
    fn non_map_annotations_are_rejected_by_name() {
        let error_of = |annotations: &str| {
            let text =
                format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a, annotations: {annotations}}}");
            read(&text).remove(0).err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert!(error_of("text").contains("metadata.annotations is not a map"));
        assert_eq!(error_of("~"), "");
    }

    #[test]
    fn directories_are_read_in_order_and_recursively_on_request() {
        let directory = tempfile::tempdir().unwrap();
        let path_of = |name: &str| directory.path().join(name);
        std::fs::create_dir(path_of("c")).unwrap();

        for name in ["b.yml", "a.yaml", "c/d.json", "notes.txt", "a.yaml~"] {
            std::fs::write(path_of(name), "x").unwrap();
        }

        let names = |recursive| {
            let files = Files { named: Vec::new(), recursive, kustomization: None };
            let found = files.read(directory.path()).unwrap();
            let root = format!("{}/", directory.path().display());
            found.into_iter().map(|(name, _)| name.replace(&root, "")).collect::<Vec<_>>()
        };
        assert_eq!(names(false), ["a.yaml", "b.yml"]);
        assert_eq!(names(true), ["a.yaml", "b.yml", "c/d.json"]);

        std::fs::create_dir(path_of("e")).unwrap();
        let files = Files { named: vec![path_of("e")], recursive: false, kustomization: None };
        let error_of = |path: &Path| files.read(path).unwrap_err().to_string();
        assert!(error_of(&path_of("e")).ends_with("contains no .yaml, .yml or .json files"));
    }
}

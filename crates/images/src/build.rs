//! Builds an image from a Dockerfile, stage by stage, reusing a cached layer when a step's inputs are
//! unchanged.
//!
//! All calls block. Running containers and accessing the cluster are delegated to a [`BuildHost`].

mod checks;
mod contexts;
mod copy;
mod draft;
mod git;
mod output;
mod plan;
mod run;
mod settings;
mod sources;
mod stages;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use api::skein_v1::{BuildEvent, BuildOptions, BuildPlatform};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use crate::dockerfile::LineError;
pub use contexts::{unpack_context, unpack_upload};
pub(crate) use copy::open_archive;
pub use draft::Draft;
pub use output::Output;
pub use plan::plan;
pub use run::{Mount, Network, Run, Seed, Source};
pub use sources::DigestCache;

use crate::dockerfile::ignore::Ignore;
use crate::dockerfile::words::Scope;
use crate::dockerfile::{self, Instruction};
use crate::layer::view::Node;
use crate::store::StagedTree;
use crate::{Digest, ImageStore, Layer};
use stages::{Base, Stage, StagePlan};

/// The cached result of a build step.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct StepResult {
    /// `None` if the step changed no files.
    pub layer: Option<Layer>,
    pub created: Timestamp,
}

/// The external operations that a build needs.
pub trait BuildHost {
    fn now(&self) -> Timestamp;
    /// Fetches an image's blobs into the store, and returns its manifest.
    fn fetch_image(&self, name: &str, platform: &BuildPlatform) -> io::Result<Digest>;
    /// The cached result for this key, if its blob is available.
    fn cache_get(&self, key: &Digest) -> Option<StepResult>;
    fn cache_put(&self, key: &Digest, result: &StepResult);
    /// Runs a command and returns its file changes. It is an error if the command fails.
    fn run(&self, run: Run) -> io::Result<Option<Layer>>;
    fn download(&self, url: &str, to: &mut File) -> io::Result<()>;
    /// Reports progress. Fails once the client has disconnected.
    fn report(&self, progress: BuildEvent) -> io::Result<()>;
}

/// Why a build step failed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// The instruction is invalid.
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Manifest(#[from] crate::ManifestError),
    #[error(transparent)]
    Unpack(#[from] crate::UnpackError),
}

impl From<String> for StepError {
    fn from(message: String) -> StepError {
        StepError::Invalid(message)
    }
}

/// Builds the image and adds its blobs to the store.
pub fn build(
    options: &BuildOptions,
    store: &ImageStore,
    digests: &DigestCache,
    host: &dyn BuildHost,
) -> Result<Output, LineError> {
    let without_line = |error: io::Error| LineError { line: 0, message: error.to_string() };
    let ignore = Ignore::parse(&options.ignore)
        .map_err(|message| LineError { line: 0, message: format!(".dockerignore: {message}") })?;

    let context = Node::root(&[options.context.as_str().into()], ignore).map_err(without_line)?;
    let empty = store.scratch().map_err(without_line)?;
    let export_error = |error: StepError| LineError { line: 0, message: format!("--output: {error}") };

    let mut drafts = Vec::new();
    let mut exported_roots = Vec::new();
    for platform in plan::target_platforms(options)? {
        let plan = &StagePlan::for_platform(options, platform)?;
        let mut build = Build {
            options,
            plan,
            store,
            digests,
            host,
            context: context.clone(),
            empty_directory: &empty,
            built_stages: BTreeMap::new(),
        };

        let draft = build.build_target()?;
        if options.export.is_some() {
            exported_roots.push((plan.target.clone(), build.root_of(&draft).map_err(export_error)?));
        }
        drafts.push(draft);
    }

    if let Some(path) = &options.export {
        contexts::export(exported_roots, Path::new(path)).map_err(export_error)?;
    }

    output::write(options, store, &drafts).map_err(without_line)
}

/// The build for one platform.
struct Build<'a> {
    options: &'a BuildOptions,
    plan: &'a StagePlan,
    store: &'a ImageStore,
    digests: &'a DigestCache,
    host: &'a dyn BuildHost,
    context: Node,
    /// The empty filesystem of `scratch`.
    empty_directory: &'a StagedTree,
    built_stages: BTreeMap<usize, Draft>,
}

impl Build<'_> {
    fn build_target(&mut self) -> Result<Draft, LineError> {
        let mut draft = Draft::default();
        for index in &self.plan.order {
            draft = self.build_stage(*index)?;
            self.built_stages.insert(*index, draft.clone());
        }

        for (name, value) in &self.options.labels {
            draft.insert_into_map("Labels", name, json!(value));
        }

        // As in BuildKit, the requested platform overrides that of the last FROM.
        let requested_count = self.options.platforms.len();
        if requested_count > 1 || (requested_count == 1 && draft.platform != self.plan.target) {
            draft.set_platform(&self.plan.target);
        }

        Ok(draft)
    }

    /// The draft that a stage starts with.
    fn base_of(&self, index: usize) -> Result<Draft, StepError> {
        let Stage { base, platform, .. } = &self.plan.stages[index];
        let mut draft = self.draft_of(base, platform)?;

        // A build for this node alone tries any image, as a pod does.
        let is_strict = platform.is_foreign() || self.options.platforms.len() > 1;
        if let Base::Image(name) = base
            && is_strict
            && draft
                .architecture
                .parse::<BuildPlatform>()
                .is_ok_and(|found| found.architecture != platform.architecture)
        {
            return Err(format!(
                "image {name} is for {}, but this stage is for {platform}: use a multi-platform image, or FROM --platform",
                draft.architecture
            )
            .into());
        }

        if draft.platform != *platform {
            draft.set_platform(platform);
        }
        draft.skips_cache =
            self.options.no_cache_stages.iter().any(|name| self.plan.stage_index(name) == Some(index));

        Ok(draft)
    }

    fn build_stage(&self, index: usize) -> Result<Draft, LineError> {
        let stage = &self.plan.stages[index];
        let platform =
            if self.options.platforms.len() > 1 { format!("{} ", self.plan.target) } else { String::new() };
        let report_step = |number: usize, step: &Instruction| {
            let words: Vec<&str> = step.text.split_whitespace().collect();
            let prefix = self.plan.step_prefix(index);
            let total = stage.steps.len() + 1;
            let title = format!("[{platform}{prefix}{number}/{total}] {}", words.join(" "));

            self.host.report(BuildEvent::Step(title)).map_err(|error| step.error(error))
        };

        report_step(1, &stage.from)?;
        let mut draft = self.base_of(index).map_err(|error| stage.from.error(error))?;

        // The base image's ONBUILD triggers are reported as part of step 1, the FROM.
        for trigger in draft.begin_stage() {
            let trigger_error = |message: String| stage.from.error(format!("ONBUILD {trigger}: {message}"));
            for step in dockerfile::parse(&trigger).map_err(|error| trigger_error(error.message))? {
                report_step(1, &Instruction { text: format!("ONBUILD {}", step.text), ..step.clone() })?;
                self.apply_step(&mut draft, &step).map_err(|error| trigger_error(error.to_string()))?;
            }
        }

        for (number, step) in (2..).zip(&stage.steps) {
            report_step(number, step)?;
            self.apply_step(&mut draft, step).map_err(|error| step.error(error))?;
        }

        Ok(draft)
    }

    fn apply_step(&self, draft: &mut Draft, step: &Instruction) -> Result<(), StepError> {
        step.check_supported()?;
        let scope = draft.scope(step.escape);

        let result = match step.keyword {
            "RUN" => Some(self.run(draft, step, &scope)?),
            "COPY" | "ADD" => Some(self.copy(draft, step, &scope)?),
            "ARG" => {
                let declared_args =
                    stages::declared_args(step, &scope, &self.options.args, &self.plan.globals)?;
                draft.args.extend(declared_args);
                None
            }
            keyword => {
                draft.apply_instruction(step)?;
                if keyword == "WORKDIR" { Some(self.make_workdir(draft)?) } else { None }
            }
        };

        Ok(draft.push(json!({"created_by": step.text}), result)?)
    }

    fn draft_of(&self, base: &Base, platform: &BuildPlatform) -> Result<Draft, StepError> {
        match base {
            Base::Scratch => Ok(Draft::default()),
            Base::Image(name) => Draft::from_image(self.store, &self.host.fetch_image(name, platform)?),
            Base::Directory(path) => self.draft_of_directory(path),
            Base::Stage(index) => Ok(self
                .built_stages
                .get(index)
                .ok_or("that stage has not been built yet".to_string())?
                .clone()),
        }
    }

    /// The root of an image's filesystem.
    fn root_of(&self, draft: &Draft) -> Result<Node, StepError> {
        let image = draft.write_to_store(self.store)?;
        let (mut layers, _) = self.store.unpacked(&image.manifest)?;
        if layers.is_empty() {
            layers.push(self.empty_directory.0.clone());
        }

        Ok(Node::root(&layers, Ignore::default())?)
    }

    /// The files that `--from` refers to, or the build context without it.
    fn files_from(&self, from: Option<&str>) -> Result<Node, StepError> {
        match from.map(|from| self.plan.resolve(from)) {
            None => Ok(self.context.clone()),
            Some(Base::Directory(path)) => contexts::root(&path),
            Some(base) => self.root_of(&self.draft_of(&base, &self.plan.target)?),
        }
    }

    /// Files from an image or a stage keep their owners, and those from a context become root's.
    fn keeps_owners(&self, from: Option<&str>) -> bool {
        from.is_some_and(|from| !matches!(self.plan.resolve(from), Base::Directory(_)))
    }

    /// Runs a step or takes its result from the cache. The key covers the platform, the layers so far and `inputs`, which
    /// must include everything else that the step depends on.
    fn cached_or_run(
        &self,
        draft: &Draft,
        inputs: Value,
        make: impl FnOnce() -> Result<Option<Layer>, StepError>,
    ) -> Result<StepResult, StepError> {
        // Keys for amd64 predate platforms, and remain valid.
        let key = match draft.platform.to_string().as_str() {
            "linux/amd64" => json!([draft.diff_ids(), inputs]),
            platform => json!([draft.diff_ids(), inputs, platform]),
        };
        let key = Digest::of(key.to_string().as_bytes());

        if !self.options.no_cache
            && !draft.skips_cache
            && let Some(result) = self.host.cache_get(&key)
        {
            self.host.report(BuildEvent::Cached(true))?;
            return Ok(result);
        }

        let result = StepResult { layer: make()?, created: self.host.now() };
        self.host.cache_put(&key, &result);
        Ok(result)
    }
}

/// The last value of a flag.
fn expanded_flag(step: &Instruction, scope: &Scope, name: &str) -> Result<Option<String>, String> {
    step.flag(name).last().map(|value| scope.expand_word(value)).transpose()
}

/// A flag that is true or false. Without a value, it is true.
fn expanded_switch(step: &Instruction, scope: &Scope, name: &str) -> Result<Option<bool>, String> {
    let Some(value) = expanded_flag(step, scope, name)? else { return Ok(None) };
    let switch = parse_switch(&value).ok_or(format!("invalid --{name}={value}: use true or false"))?;

    Ok(Some(switch))
}

fn parse_switch(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "" | "true" | "1" => Some(true),
        "false" | "0" => Some(false),
        _ => None,
    }
}

/// An entry in one of the build's staging directories.
fn node_in(directory: &StagedTree, name: &str) -> io::Result<Node> {
    let root = Node::root(std::slice::from_ref(&directory.0), Ignore::default())?;
    let (_, node) = root.resolve(Path::new(name))?;
    Ok(node.ok_or(io::ErrorKind::NotFound)?)
}

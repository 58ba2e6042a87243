//! `ADD` of a Git repository. The plan lists the repositories, and the client passes each as a named context.

use std::collections::BTreeMap;
use std::path::Path;

use api::skein_v1::{BuildOptions, GIT_COMMIT, GIT_FILES, GitSource};

use super::stages::{self, Base};
use super::{Build, Draft, LineError, StagePlan, StepError, expanded_switch};
use crate::dockerfile::Instruction;
use crate::dockerfile::ignore::Ignore;
use crate::dockerfile::words::Scope;
use crate::files;
use crate::layer::view::Node;

const MAX_REPOSITORIES: usize = 64;
/// A SHA-256 ID in hexadecimal.
const MAX_COMMIT_BYTES: u64 = 64;

pub(super) struct Checkout {
    pub files: Node,
    pub commit: String,
}

/// The repository that a source of an instruction names, if any.
pub(super) fn source(step: &Instruction, scope: &Scope, text: &str) -> Result<Option<GitSource>, String> {
    let url = text.split('#').next().unwrap_or(text);
    let starts_with_any = |prefixes: &[&str]| prefixes.iter().any(|prefix| url.starts_with(prefix));
    let is_repository = starts_with_any(&["git://", "git@", "ssh://"])
        || (starts_with_any(&["http://", "https://"]) && url.ends_with(".git"));
    if step.keyword != "ADD" || !is_repository {
        return Ok(None);
    }

    let keeps_git_directory = expanded_switch(step, scope, "keep-git-dir")? == Some(true);
    Ok(Some(GitSource { url: text.into(), keeps_git_directory }))
}

/// Adds the repositories of the stages that are built, each with its line. The base images' variables are not known yet, so
/// an instruction that cannot be expanded is left to the build.
pub(super) fn add_sources(
    options: &BuildOptions,
    plan: &StagePlan,
    sources: &mut Vec<(GitSource, usize)>,
) -> Result<(), LineError> {
    let mut drafts = BTreeMap::<usize, Draft>::new();
    for index in &plan.order {
        let stage = &plan.stages[*index];
        let mut draft = match &stage.base {
            Base::Stage(parent) => drafts.get(parent).cloned().unwrap_or_default(),
            _ => Draft::default(),
        };

        for step in &stage.steps {
            for source in follow_step(options, plan, &mut draft, step).unwrap_or_default() {
                if sources.iter().all(|(known, _)| *known != source) {
                    sources.push((source, step.line));
                }
                if sources.len() > MAX_REPOSITORIES {
                    return Err(
                        step.error(format!("a build can ADD at most {MAX_REPOSITORIES} repositories"))
                    );
                }
            }
        }

        drafts.insert(*index, draft);
    }

    Ok(())
}

/// Applies a step's variables, and returns its repositories.
fn follow_step(
    options: &BuildOptions,
    plan: &StagePlan,
    draft: &mut Draft,
    step: &Instruction,
) -> Result<Vec<GitSource>, String> {
    let scope = draft.scope(step.escape);
    let mut sources = Vec::new();

    match step.keyword {
        "ARG" => draft.args.extend(stages::declared_args(step, &scope, &options.args, &plan.globals)?),
        "ENV" => draft.apply_instruction(step)?,
        "ADD" => {
            let mut words = scope.expand_list(&step.arguments)?;
            words.pop();
            for word in words {
                sources.extend(source(step, &scope, &word)?);
            }
        }
        _ => {}
    }

    Ok(sources)
}

impl Build<'_> {
    /// `checksum` is a prefix of the expected commit's ID.
    pub(super) fn checkout(
        &self,
        source: &GitSource,
        checksum: Option<String>,
    ) -> Result<Checkout, StepError> {
        let not_fetched = || {
            "the client has not fetched this repository: build with 'skein build', and use neither ONBUILD nor a variable \
             of the base image to name it"
                .to_string()
        };

        let Base::Directory(path) = self.plan.resolve(&source.context_name()) else {
            return Err(not_fetched().into());
        };
        let root = Node::root(&[path.into()], Ignore::default())?;
        let files = root.resolve(Path::new(GIT_FILES))?.1.ok_or_else(not_fetched)?;
        let commit = root.resolve(Path::new(GIT_COMMIT))?.1.ok_or_else(not_fetched)?;
        let commit =
            String::from_utf8_lossy(&files::read_bounded(commit.open()?, MAX_COMMIT_BYTES)?).into_owned();

        match checksum {
            Some(expected) if !commit.starts_with(&expected) => {
                Err(format!("checksum mismatch: the commit is {commit}, expected {expected}").into())
            }
            _ => Ok(Checkout { files, commit }),
        }
    }
}

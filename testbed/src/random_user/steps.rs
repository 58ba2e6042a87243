//! The kinds of steps. Each is one function, which changes the model and appends commands to the script.

mod bystanders;
mod data;
mod deletions;
mod nodes;
mod set;
mod stack;
mod updates;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use super::model::{Model, Setting};
use super::script::{Action, Command, Expected, Script};
use crate::cluster::BUSYBOX;

const APP: &str = include_str!("app.sh");
/// A slow version is ready this long after its build, so that only its first start is slow. That outlasts the half
/// minute in which another service crashes and is rolled back.
const SLOW_START_SECONDS: u32 = 55;

#[derive(Debug)]
pub struct Kind {
    pub name: &'static str,
    /// `None` if the step does not apply. Its changes are then discarded.
    pub perform: fn(&mut User) -> Option<()>,
}

const fn kind(name: &'static str, perform: fn(&mut User) -> Option<()>) -> Kind {
    Kind { name, perform }
}

pub const CHECK: Kind = kind("check", check);
/// The kinds that need nothing, and that the others need.
pub const BEGINNINGS: [&str; 2] = ["add-service", "apply"];

pub static KINDS: &[Kind] = &[
    CHECK,
    kind("build", build),
    kind("preview", preview),
    kind("add-service", stack::add_service),
    kind("deploy", stack::deploy),
    kind("deploy-broken", stack::deploy_broken),
    kind("rename", stack::rename),
    kind("scale", stack::scale),
    kind("remove-service", stack::remove_service),
    kind("recreate-stack", stack::recreate),
    kind("undo-service", stack::undo),
    kind("update", updates::update),
    kind("update-broken", updates::update_broken),
    kind("undo-update", updates::undo_update),
    kind("apply", set::apply),
    kind("apply-broken", set::apply_broken),
    kind("undo-set", set::undo),
    kind("prune-volumes", deletions::prune_volumes),
    kind("prune-images", deletions::prune_images),
    kind("prune-revisions", deletions::prune_revisions),
    kind("prune-rest", deletions::prune_rest),
    kind("rmi", deletions::remove_tag),
    kind("delete-config", deletions::delete_config),
    kind("move-volume", data::move_volume),
    kind("back-up", data::back_up),
    kind("restore", data::restore),
    kind("rotate-keys", nodes::rotate_keys),
    kind("drain", nodes::drain),
    kind("kill", nodes::kill),
    kind("replace-node", nodes::replace),
    kind("witness", nodes::replace_by_witness),
    kind("private-ca", bystanders::create_authority),
    kind("share-device", bystanders::share_device),
    kind("provision", bystanders::provision),
];

impl Kind {
    pub fn named(name: &str) -> Result<&'static Kind, String> {
        let names = || Vec::from_iter(KINDS.iter().map(|kind| kind.name)).join(", ");
        KINDS.iter().find(|kind| kind.name == name).ok_or_else(|| format!("choose from {}", names()))
    }
}

pub struct User {
    pub model: Model,
    pub script: Script,
    /// Seeded for each step.
    pub rng: StdRng,
    setting: Setting,
}

/// The generator cannot be cloned, and need not be.
impl Clone for User {
    fn clone(&self) -> User {
        let rng = StdRng::seed_from_u64(0);
        User { model: self.model.clone(), script: self.script.clone(), rng, setting: self.setting }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Quality {
    Good,
    Slow,
    Broken,
}

impl User {
    pub fn new(setting: Setting) -> User {
        let dockerfile = format!(
            "FROM {BUSYBOX}\nCOPY app.sh /\nARG VERSION READY_AT\n\
             RUN echo $VERSION >/version; echo $READY_AT >/ready-at\nCMD [\"sh\", \"/app.sh\"]"
        );

        let mut script = Script::default();
        script.run("mkdir -p app");
        script.write("app/app.sh", APP);
        script.write("app/Dockerfile", &dockerfile);

        // The nodes cannot pull the base image again after a prune.
        let line = format!("skein create deployment base --image {BUSYBOX} --replicas 0");
        script.run_expecting(line, Expected::SuccessOr("already exists"));

        User { model: Model::new(), script, rng: StdRng::seed_from_u64(0), setting }
    }

    /// Runs all checks, and restores every backup.
    pub fn finish(&mut self) {
        self.script.push(Action::Step(CHECK.name));
        check(self);
        data::restore_all(self);
    }

    fn choose<T>(&mut self, options: impl IntoIterator<Item = T>) -> Option<T> {
        options.into_iter().choose_stable(&mut self.rng)
    }

    fn build(&mut self, tag: &str, quality: Quality) {
        let version = self.model.next_number();
        let prefix = if quality == Quality::Broken { "broken-" } else { "" };
        let ready_at = if quality == Quality::Slow {
            format!("$(($(date +%s) + {SLOW_START_SECONDS}))")
        } else {
            "0".into()
        };
        self.script.run(format!("skein build -q -t {tag} --build-arg VERSION={prefix}{version} --build-arg READY_AT={ready_at} app"));

        if quality == Quality::Broken {
            self.model.tags.remove(tag);
        } else {
            self.model.tags.insert(tag.into(), version);
        }
    }

    fn build_if_missing(&mut self, tag: &str) {
        if !self.model.tags.contains_key(tag) {
            self.build(tag, Quality::Good);
        }
    }

    fn new_tag(&mut self) -> String {
        format!("app:{}", self.model.next_number())
    }

    /// The tags that the stack's file and the set's Deployment name.
    fn tags_in_use(&self) -> Vec<String> {
        let site_tag = self.model.site.iter().map(|site| &site.current.tag);
        self.model.services.values().map(|service| &service.tag).chain(site_tag).cloned().collect()
    }

    /// Runs a deploy or an apply, which has a dry run.
    fn change(&mut self, line: String) {
        let command = Command { line, result: Expected::Success };
        self.script.push(if self.model.previews { Action::Preview(command) } else { Action::Run(command) });
    }

    /// Writes a new mark to every volume that is mounted.
    fn mark(&mut self) {
        let mut expectations = self.model.stack_expectations();
        expectations.retain(|expectation| !expectation.marks.is_empty());
        if expectations.is_empty() {
            return;
        }

        let number = self.model.next_number();
        for volume in self.model.mounted_volumes() {
            self.model.volumes.entry(volume).or_default().push(number);
        }
        self.script.push(Action::Mark(number, expectations));
    }
}

fn check(user: &mut User) -> Option<()> {
    let Model { tags, volumes, .. } = &user.model;
    user.script.push(Action::Kept {
        tags: tags.keys().cloned().collect(),
        volumes: volumes.keys().cloned().collect(),
    });

    let mut expectations = user.model.stack_expectations();
    expectations.extend(user.model.site_expectation());
    user.script.push(Action::Restart(expectations));

    for line in user.model.bystanders.values() {
        user.script.push(Action::Unharmed(line.clone()));
    }

    user.mark();
    Some(())
}

/// Moves a tag, and deploys nothing.
fn build(user: &mut User) -> Option<()> {
    let tag = user.choose(user.tags_in_use())?;
    user.build(&tag, Quality::Good);
    Some(())
}

fn preview(user: &mut User) -> Option<()> {
    (!std::mem::replace(&mut user.model.previews, true)).then_some(())
}

/// The revision is named first, so that a repeated command does not undo the undo.
fn undo(user: &mut User, deployment: &str) {
    let history = format!("skein rollout history deployment/{deployment} >history");
    user.script.run(format!("{history} && grep -o '^[0-9]\\+' history | tail -2 | head -1 >revision"));

    let line = format!("skein rollout undo deployment/{deployment} --to-revision $(cat revision)");
    let result =
        if user.setting.has_faults { Expected::SuccessOr("not found; available") } else { Expected::Success };
    user.script.run_expecting(line, result);
    user.script.run(format!("skein rollout status deployment/{deployment} --timeout 5m"));
}

//! `--prune`: deletes the members of an ApplySet (KEP-3659) that its manifests no longer contain.
//!
//! The parent lists an object's kind and namespace before the object is written, and until it has been deleted. So the
//! next run finds everything that an interrupted one left behind.

mod lock;
mod needed;
mod parent;
mod plan;
pub mod ports;
mod related;

use std::sync::Arc;

use api::kinds::{self, Kind};
use api::names::{self, NameForm};
use api::typed::Namespace;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use super::Applied;
use crate::client::{Client, ClientError, escape};
use crate::commands::kubernetes::discovery::Discovered;
use crate::commands::kubernetes::files::{Files, Object, ParsedObject};
use crate::commands::kubernetes::resources;
use crate::commands::{CommandError, Scope};
use crate::output;
use lock::Lock;
use parent::{Inventory, Parent};
use plan::{Live, Plan, Rules};

const MEMBER_LABEL: &str = "applyset.kubernetes.io/part-of";
/// How often a write is tried while controllers keep changing the object's status.
const WRITE_ATTEMPTS: usize = 10;

#[derive(Debug, Args)]
pub struct Pruning {
    /// Delete the objects of the --applyset that the manifests no longer contain.
    #[arg(long, requires = "applyset")]
    pub prune: bool,
    /// The set that the objects belong to: the name of the Secret that records it, or configmap/NAME.
    #[arg(long, value_name = "[KIND/]NAME", requires = "prune")]
    applyset: Option<String>,
    /// Also prune claims, volumes, custom resource definitions, namespaces and their owners, with all their data.
    #[arg(long, requires = "prune")]
    prune_data: bool,
}

impl Pruning {
    /// The objects to apply, in order.
    pub fn objects(
        &self,
        files: &Files,
        more: &[std::path::PathBuf],
        verb: &str,
        scope: &Scope,
    ) -> Result<Vec<ParsedObject>, CommandError> {
        let mut contents = files.contents(more, verb, scope)?;
        if self.prune {
            // A generator that fails leaves an empty file or pipe, possibly beside others.
            if let Some(file) = contents.empty_files.first() {
                return Err(CommandError::Failed(format!(
                    "{file} contains no objects, so nothing was applied or pruned: check what produced it, or leave it out"
                )));
            }

            // The parent may be in one of the namespaces.
            let is_namespace = |object: &Object| object.kind == Namespace::KIND;
            contents.objects.sort_by_key(|parsed| !parsed.as_ref().is_ok_and(is_namespace));
        }

        contents.into_objects()
    }

    /// Reads and checks the set, if the flags name one.
    pub async fn open<'a>(
        &self,
        client: &'a Client,
        (files, more): (&Files, &[std::path::PathBuf]),
        scope: &Scope,
        is_dry_run: bool,
    ) -> Result<Option<ApplySet<'a>>, CommandError> {
        let Some(reference) = &self.applyset else { return Ok(None) };
        let parent = Parent::open(client, reference, &scope.namespace, is_dry_run).await?;
        let lock = Arc::new(Lock::new(client, &parent.live)?);

        let gap = files.find_gap(more);

        Ok(Some(ApplySet {
            client,
            parent,
            lock,
            gap,
            applied: Vec::new(),
            earlier_users: needed::Users::new(),
            prunes_data: self.prune_data,
            is_dry_run,
        }))
    }
}

/// A set during one command.
pub struct ApplySet<'a> {
    client: &'a Client,
    parent: Parent,
    lock: Arc<Lock>,
    /// Why manifests may be missing. Nothing is pruned then.
    gap: Option<String>,
    applied: Vec<Live>,
    earlier_users: needed::Users,
    prunes_data: bool,
    is_dry_run: bool,
}

impl ApplySet<'_> {
    /// The set takes this lock before its first member is applied, except in a dry run.
    pub fn lock(&self) -> Arc<Lock> {
        self.lock.clone()
    }

    /// Waits for another command that applies this set, which may have changed the inventory.
    async fn acquire_lock(&mut self) -> Result<(), CommandError> {
        if self.is_dry_run || self.lock.is_acquired() {
            return Ok(());
        }

        self.lock.acquire().await?;
        self.parent.reload(self.client).await
    }

    /// Makes an object a member. Call it before the object is applied, and end the command if it fails.
    pub async fn add(&mut self, object: &mut Object) -> Result<(), CommandError> {
        let result = self.label_and_record(object).await;
        result.map_err(|error| {
            CommandError::Failed(format!("{}: {error}\n  nothing was pruned", object.source))
        })
    }

    async fn label_and_record(&mut self, object: &mut Object) -> Result<(), CommandError> {
        check_manifest(object, &self.parent.live)?;
        object.value["metadata"]["labels"][MEMBER_LABEL] = json!(self.parent.id);

        // The parent cannot be written before its namespace, which is never pruned.
        if object.kind == Namespace::KIND && object.name == self.parent.live.object.namespace() {
            return Ok(());
        }

        self.acquire_lock().await?;

        let mut inventory = self.parent.inventory.clone();
        inventory.add(object.kind, &object.namespace);
        if inventory == self.parent.inventory {
            return Ok(());
        }

        // An entry that the user may not list would fail every later run, even after its manifest is removed.
        let discovered = Discovered::fetch(self.client).await?;
        let known_lists = self.lists(&self.parent.inventory, &discovered);
        for list in self.lists(&inventory, &discovered).iter().filter(|list| !known_lists.contains(list)) {
            related::list(self.client, list.kind, &list.path).await?;
        }

        self.parent.record(self.client, inventory).await
    }

    /// Notes that an object was applied, and so must stay.
    pub fn keep(&mut self, kind: &'static Kind, applied: &Applied) {
        let live = Live { kind, object: api::Object(applied.after.clone()) };
        let earlier_set =
            applied.before.as_ref().and_then(|old| old["metadata"]["labels"][MEMBER_LABEL].as_str());
        if earlier_set.is_some_and(|id| id != self.parent.id) {
            output::warn(&format!("{live} moves here from another set: remove it from that set's manifests"));
        }

        self.applied.push(live);
    }

    /// Decides what to prune, and warns about what stays. Call it only if every object was applied.
    pub async fn plan(&self) -> Result<Plan, CommandError> {
        if let Some(gap) = &self.gap {
            output::warn(&format!("nothing is pruned, because {gap}: check out its manifests, or remove it"));
            return Ok(Plan::default());
        }

        let plan = self.read_and_plan().await;
        let plan = plan.map_err(|error| CommandError::Failed(format!("nothing was pruned: {error}")))?;

        for (live, reason) in &plan.kept {
            output::warn(&format!("{live} is not pruned: {reason}"));
        }

        for kind in &plan.unserved_kinds {
            output::warn(&format!(
                "the kind {kind} is not pruned, because the cluster does not serve it: if it was deleted, remove it from the annotation {} of {}",
                parent::KINDS_ANNOTATION,
                self.parent.live
            ));
        }

        Ok(plan)
    }

    async fn read_and_plan(&self) -> Result<Plan, CommandError> {
        let discovered = Discovered::fetch(self.client).await?;
        let mut members = Vec::new();
        for list in self.lists(&self.parent.inventory, &discovered) {
            members.extend(related::list(self.client, list.kind, &list.path).await?);
        }

        let rules =
            Rules { parent: &self.parent.live, applied: &self.applied, prunes_data: self.prunes_data };
        let obsolete = rules.obsolete(members);
        let related = related::fetch(self.client, &discovered, &rules, &obsolete).await?;
        self.parent.confirm(self.client).await?;

        // A dry run has not created the definitions of its own kinds.
        let applied_kinds = self.parent.inventory_of(self.applied.iter()).kinds;
        let other_kinds = self.parent.inventory.kinds.difference(&applied_kinds);
        let unserved_kinds =
            other_kinds.filter(|name| find_kind(&discovered, name).is_none()).cloned().collect();

        let mut plan = Plan { unserved_kinds, ..rules.plan(obsolete, &related) };
        self.keep_needed(&mut plan).await?;
        Ok(plan)
    }

    /// Plans and deletes, without waiting for finalizers. A dry run sends no deletion.
    pub async fn prune(mut self) -> Result<(), CommandError> {
        let plan = self.plan().await?;
        // The inventory must still cover the members that were not applied.
        if self.gap.is_some() {
            return Ok(());
        }

        let mut all_pruned = true;
        for live in &plan.pruned {
            if self.is_dry_run {
                println!("{} pruned (dry run)", self.title(live));
            } else if let Err(error) = self.delete(live).await {
                output::error(&format!("{live}: {error}"));
                all_pruned = false;

                // Its namespace or definition may be next, and would take it along.
                if self.prunes_data || matches!(error, CommandError::Client(error) if error.is_unreachable())
                {
                    break;
                }
            }
        }

        if !all_pruned {
            return Err(CommandError::Failed(
                "some resources could not be pruned; the next run tries again".into(),
            ));
        }

        let kept = plan.kept.iter().map(|(live, _)| live);
        let mut inventory = self.parent.inventory_of(self.applied.iter().chain(kept));
        if !plan.unserved_kinds.is_empty() {
            inventory.kinds.extend(plan.unserved_kinds);
            inventory.namespaces.clone_from(&self.parent.inventory.namespaces);
        }

        self.parent.record(self.client, inventory).await
    }

    /// Deletes an object, unless it has been replaced or has left the set since it was listed.
    async fn delete(&self, live: &Live) -> Result<(), CommandError> {
        self.lock.renew().await?;

        let path = live.path();
        for _ in 0..WRITE_ATTEMPTS {
            let Some(current) = get_if_exists(self.client, &path).await? else { return Ok(()) };
            if current.uid() != live.object.uid() || current.label(MEMBER_LABEL) != Some(&self.parent.id) {
                return Ok(());
            }

            let preconditions = json!({"uid": current.uid(), "resourceVersion": current.resource_version()});
            let options = json!({"propagationPolicy": "Background", "preconditions": preconditions});
            match self
                .client
                .request_json(Method::DELETE, &path, "application/json", options.to_string().into())
                .await
            {
                Err(error) if error.code() == Some(404) => return Ok(()),
                // Other conflicts, such as a network that is in use, leave the object unchanged.
                Err(error) if error.code() == Some(409) => {
                    if get_if_exists(self.client, &path).await? == Some(current) {
                        return Err(error.into());
                    }
                }
                Err(error) => return Err(error.into()),
                Ok(_) => {
                    println!("{} pruned", self.title(live));
                    return Ok(());
                }
            }
        }

        Err(CommandError::Failed("it keeps changing".into()))
    }

    /// As kubectl prints it, but with the namespace if that is not the parent's.
    fn title(&self, live: &Live) -> String {
        if live.object.namespace() == self.parent.live.object.namespace() {
            resources::title(live.kind, live.object.name())
        } else {
            live.to_string()
        }
    }

    /// The requests that find all members.
    fn lists(&self, inventory: &Inventory, discovered: &Discovered) -> Vec<MemberList> {
        let selector = format!("{MEMBER_LABEL}={}", self.parent.id);
        let mut lists = Vec::new();
        for kind in inventory.kinds.iter().filter_map(|name| find_kind(discovered, name)) {
            let list_in = |namespace: &str| MemberList {
                kind,
                path: resources::list_path(kind, &escape(namespace), Some(&selector)),
            };

            if kind.namespaced {
                lists.extend(inventory.namespaces.iter().map(|namespace| list_in(namespace)));
            } else {
                lists.push(list_in(""));
            }
        }

        lists
    }
}

#[derive(PartialEq)]
struct MemberList {
    kind: &'static Kind,
    path: String,
}

fn check_manifest(object: &Object, parent: &Live) -> Result<(), CommandError> {
    let refuse = |reason: String| Err(CommandError::Failed(reason));

    let labels = &object.value["metadata"]["labels"];
    if !matches!(labels, Value::Null | Value::Object(_)) {
        return refuse("metadata.labels is not a map: write it as \"key: value\" lines".into());
    }
    if labels.get(MEMBER_LABEL).is_some() {
        return refuse(format!("remove the label {MEMBER_LABEL}, which --applyset sets"));
    }

    if object.kind.namespaced
        && let Some(problem) = names::problem(NameForm::Label, &object.namespace)
    {
        return refuse(format!("invalid namespace {:?}: {problem}", object.namespace));
    }
    if parent.is_at(object.kind, &object.namespace, &object.name) {
        return refuse(format!(
            "{parent} is where the set is recorded: choose another name for it or for --applyset"
        ));
    }

    Ok(())
}

/// The kind with a name such as `Deployment.apps`, in its preferred version.
fn find_kind(discovered: &Discovered, name: &str) -> Option<&'static Kind> {
    discovered.custom().chain(kinds::builtin()).find(|kind| parent::qualified_name(kind) == name)
}

async fn get_if_exists(client: &Client, path: &str) -> Result<Option<api::Object>, ClientError> {
    match client.get(path).await {
        Err(error) if error.code() == Some(404) => Ok(None),
        response => Ok(Some(api::Object(response?))),
    }
}

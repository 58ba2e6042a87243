//! A stack's workloads and Services at one time, in a form that can be stored again.

use std::collections::{BTreeMap, BTreeSet};

use api::stacks::history::mounted_files;
use api::stacks::{self, IMAGE_DIGESTS};
use api::typed::{DaemonSet, Deployment, Job, PodTemplateSpec, Service, Workload};
use api::{Kind, Object, canonical, keys};
use raft_store::View;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::REVISION;
use crate::revision_images::{pin_key, pinned_digest};

pub const WORKLOAD_KINDS: [&Kind; 3] = [Deployment::KIND, DaemonSet::KIND, Job::KIND];
pub const KINDS: [&Kind; 4] = [Service::KIND, Deployment::KIND, DaemonSet::KIND, Job::KIND];

/// What the API adds to the template of a new Job.
const JOB_LABELS: [&str; 4] =
    ["controller-uid", "job-name", "batch.kubernetes.io/controller-uid", "batch.kubernetes.io/job-name"];

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Revision {
    /// Each as [`portable`] returns it.
    pub objects: Vec<Value>,
    /// The digests of its images, by the keys of their pins.
    pub pins: BTreeMap<String, String>,
    /// The keys of the copies that hold the content of its secrets and configs, if that has changed since.
    pub file_copies: BTreeSet<String>,
}

/// The workloads and Services that a stack has now.
pub fn stored_objects(view: &View, namespace: &str, stack: &str) -> Vec<Object> {
    KINDS.iter().flat_map(|kind| super::objects_of(view, kind, namespace, stack)).collect()
}

impl Revision {
    /// It has the pins and the copies that exist.
    pub fn of(view: &View, objects: &[Object]) -> Revision {
        let mut revision = Revision::default();

        for object in objects {
            revision.objects.push(portable(object).0);

            let namespace = object.namespace();
            let template = template_of(object);
            for image in images(object) {
                let digest = pinned_digest(view, namespace, template, image).map(String::from);
                revision.pins.extend(pin_key(namespace, template, image).zip(digest));
            }

            let copies = mounted_files(template).into_iter();
            let copies = copies.map(|file| keys::object(file.kind, namespace, &file.copy_name));
            revision.file_copies.extend(copies.filter(|key| view.get(key.as_bytes()).is_some()));
        }

        revision
    }

    pub fn objects(&self) -> Vec<Object> {
        self.objects.iter().cloned().map(Object).collect()
    }

    pub fn workloads(&self) -> Vec<Object> {
        self.objects().into_iter().filter(is_workload).collect()
    }

    pub fn digests(&self) -> BTreeSet<String> {
        let mut digests = BTreeSet::new();
        for workload in self.workloads() {
            digests.extend(stacks::image_digests(template_of(&workload)).map(String::from));
        }

        digests
    }

    /// Whether it has exactly these objects.
    pub fn describes(&self, stored: &[Object]) -> bool {
        let objects = self.objects();
        let is_stored = |wanted: &Object| find(stored, wanted).is_some_and(|live| matches(live, wanted));

        objects.len() == stored.len() && objects.iter().all(is_stored)
    }

    /// Gives a workload other digests for some of its images. All of them must have a pin.
    pub fn replace_images(&mut self, workload: &mut Object, new_digests: &BTreeMap<&str, &str>) {
        let namespace = workload.namespace().to_owned();
        let old_template = template_of(workload);

        let mut digests: Vec<(String, String)> = Vec::new();
        for image in images(workload) {
            let kept = pin_key(&namespace, old_template, image).and_then(|key| self.pins.get(&key));
            let digest = new_digests.get(image).copied().or(kept.map(String::as_str));
            digests.extend(digest.map(|digest| (image.into(), digest.into())));
        }

        // In the order and without the repetitions that a deploy would give, so that one changes nothing.
        let mut list: Vec<&str> = Vec::new();
        for (_, digest) in &digests {
            if !list.contains(&digest.as_str()) {
                list.push(digest);
            }
        }
        Workload::edit(workload)
            .spec()
            .template()
            .metadata()
            .annotations()
            .key(IMAGE_DIGESTS)
            .set(&list.join(","));

        for (image, digest) in digests {
            self.pins.extend(pin_key(&namespace, template_of(workload), &image).map(|key| (key, digest)));
        }
    }
}

pub fn kind_of(object: &Object) -> &'static Kind {
    KINDS.into_iter().find(|kind| kind.kind == object.kind()).unwrap_or(Service::KIND)
}

pub fn is_workload(object: &Object) -> bool {
    WORKLOAD_KINDS.contains(&kind_of(object))
}

pub fn is_job(object: &Object) -> bool {
    kind_of(object) == Job::KIND
}

pub fn key_of(object: &Object) -> String {
    keys::object(kind_of(object), object.namespace(), object.name())
}

/// The one among `objects` with the kind and the name of `other`.
pub fn find<'a>(objects: &'a [Object], other: &Object) -> Option<&'a Object> {
    objects.iter().find(|object| object.kind() == other.kind() && object.name() == other.name())
}

pub fn template_of(workload: &Object) -> PodTemplateSpec<'_> {
    Workload::of(workload).spec().template()
}

pub fn images(workload: &Object) -> impl Iterator<Item = &str> {
    template_of(workload).spec().containers().map(|container| container.image())
}

/// An object without its status, and without what the cluster would generate if it were created again.
pub fn portable(object: &Object) -> Object {
    let mut copy = object.clone();
    remove(&mut copy.0, &["status"]);

    let kept_fields = ["name", "namespace", "uid", "labels", "annotations", "managedFields"];
    copy.metadata_mut().retain(|field, _| kept_fields.contains(&field.as_str()));
    copy.edit_meta().annotations().key(REVISION).remove();
    canonical::omit_empty_metadata(&mut copy.0);

    if is_job(object) {
        remove(Workload::edit(&mut copy).spec().json_mut(), &["selector"]);
        remove(Workload::edit(&mut copy).spec().template().metadata().labels().json_mut(), &JOB_LABELS);
    } else if !is_workload(object) {
        remove(Service::edit(&mut copy).spec().json_mut(), &["clusterIP", "clusterIPs"]);
    }

    copy
}

fn remove(value: &mut Value, fields: &[&str]) {
    if let Some(map) = value.as_object_mut() {
        map.retain(|field, _| !fields.contains(&field.as_str()));
    }
}

fn spec_of(object: &Object) -> &Value {
    Workload::of(object).spec().json()
}

pub fn has_spec_of(live: &Object, wanted: &Object) -> bool {
    spec_of(&portable(live)) == spec_of(wanted)
}

pub fn has_template_of(live: &Object, wanted: &Object) -> bool {
    canonical::is_same_template(template_of(&portable(live)).json(), template_of(wanted).json())
}

pub fn matches(live: &Object, wanted: &Object) -> bool {
    let live = portable(live);

    spec_of(&live) == spec_of(wanted)
        && live.labels() == wanted.labels()
        && live.meta().annotations().json() == wanted.meta().annotations().json()
}

/// `live` with the content of `wanted`. A Job keeps its spec, which cannot change.
pub fn replaced(live: &Object, wanted: &Object) -> Object {
    let mut new = live.clone();
    if !is_job(live) {
        Workload::edit(&mut new).spec().set_json(spec_of(wanted).clone());
    }

    let wanted_metadata: Map<String, Value> = wanted.meta().json().as_object().cloned().unwrap_or_default();
    for field in ["labels", "annotations", "managedFields"] {
        match wanted_metadata.get(field) {
            Some(value) => new.metadata_mut().insert(field.into(), value.clone()),
            None => new.metadata_mut().remove(field),
        };
    }

    if let Some(number) = live.annotation(REVISION) {
        new.set_annotation(REVISION, number);
    }
    new
}

/// What creates an object again.
pub fn for_creation(wanted: &Object) -> Value {
    let mut new = wanted.clone();
    new.edit_meta().uid().remove();

    new.0
}

//! Finds the images that objects refer to.
//!
//! It searches objects of every kind, so that revisions and the pod templates of custom resources count too.

use std::collections::BTreeSet;

use agent_cluster::store::read_unversioned;
use api::reference::Reference;
use api::typed::{Image, Pod};
use api::{Object, keys};
use raft_store::{Entry, Revision, View};

/// Ordered by how recent the use is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Use {
    None,
    /// Something referred to the image after the previous pass, and no longer does.
    Ended,
    Current,
}

/// Full names with a tag, and digests.
#[derive(Debug, Default)]
pub struct Names(pub BTreeSet<String>);

impl Names {
    fn in_entries<'a>(entries: impl Iterator<Item = &'a Entry>) -> Names {
        let may_name_image = |entry: &&Entry| {
            entry.key().starts_with(keys::OBJECTS.as_bytes())
                && str::from_utf8(entry.value()).is_ok_and(|text| text.contains("\"image\""))
        };

        let mut names = BTreeSet::new();
        for object in entries.filter(may_name_image).filter_map(read_unversioned) {
            docker_compat::image::add_used(&object, &mut names);

            // A pod keeps running its image after the tag has moved.
            let status = Pod::of(&object).status();
            let containers = status.init_container_statuses().chain(status.container_statuses());
            names.extend(containers.map(|container| container.image_id().to_string()));
        }

        let digest_or_name = |name: &String| name.rsplit('@').next().unwrap_or(name).to_string();
        Names(names.iter().map(digest_or_name).filter(|name| !name.is_empty()).collect())
    }

    fn include(&self, image: &Object) -> bool {
        let name = Reference::parse(Image::of(image).spec().reference());

        name.is_ok_and(|name| self.0.contains(&name.to_string()))
            || manifest_digests(image).iter().any(|digest| self.0.contains(*digest))
    }
}

/// The digests of an image's index, and of its manifests for each architecture.
pub fn manifest_digests(image: &Object) -> BTreeSet<&str> {
    let spec = Image::of(image).spec();
    let digests = spec.platforms().map(|platform| platform.digest()).chain([spec.digest(), spec.index()]);

    digests.filter(|digest| !digest.is_empty()).collect()
}

#[derive(Debug)]
pub struct Usage {
    /// `None` before the first search.
    pub current: Option<Names>,
    /// From the objects that were changed or deleted since the previous view.
    pub earlier: Names,
    pub revision: Revision,
}

impl Usage {
    pub fn starting_at(view: &View) -> Usage {
        Usage { current: None, earlier: Names::default(), revision: view.revision() }
    }

    pub fn advance_to(&mut self, view: &View) {
        // The history shows a container that came and went between two passes.
        let changes = view.changes(self.revision).into_iter().flatten();
        self.earlier = Names::in_entries(changes.filter_map(|change| change.before.as_ref()));

        if self.current.is_none() || view.revision() != self.revision {
            self.current = Some(Names::in_entries(view.prefix(keys::OBJECTS.as_bytes(), None)));
        }
        self.revision = view.revision();
    }

    pub fn of(&self, image: &Object) -> Use {
        if self.current.as_ref().is_none_or(|names| names.include(image)) {
            Use::Current
        } else if self.earlier.include(image) {
            Use::Ended
        } else {
            Use::None
        }
    }
}

#[cfg(test)]
mod tests {
    use agent_cluster::testing::Bed;
    use api::containers;
    use raft_store::Op;
    use serde_json::json;

    use super::*;

    fn digest() -> String {
        images::Digest::of(b"app").to_string()
    }

    fn image() -> Object {
        Object(json!({"spec": {"reference": "docker.io/library/app:1", "digest": digest()}}))
    }

    #[test]
    fn pods_templates_and_revisions_use_an_image_until_they_are_deleted() {
        let pod = |image: &str| json!({"spec": {"containers": [{"image": image}]}});
        let workload = json!({"spec": {"template": pod("app:1")}});

        let mut running_pod = pod("moved:1");
        running_pod["status"] = json!({"containerStatuses": [{"imageID": digest()}]});

        let mut container = Object(pod("moved:1"));
        container.set_annotation(containers::CONTAINER, "true");
        containers::pin(&mut container, &digest());

        for (resource, user) in [
            ("core/pods", pod(&format!("other:2@{}", digest()))),
            ("core/pods", json!({"spec": {"volumes": [{"image": {"reference": "app:1"}}]}})),
            ("core/pods", running_pod),
            ("core/pods", container.0),
            ("apps/replicasets", workload.clone()),
            ("apps/controllerrevisions", json!({"data": workload})),
            ("batch/cronjobs", json!({"spec": {"jobTemplate": workload}})),
            ("example.com/rollouts", workload),
        ] {
            let mut bed = Bed::upgraded();
            let mut usage = Usage::starting_at(&bed.view());
            let mut use_after = |ops: Vec<Op>| {
                bed.write(ops);
                usage.advance_to(&bed.view());
                usage.of(&image())
            };

            let key = format!("o/{resource}/default/a");
            let put = Op::Put { key: (&key).into(), value: user.to_string().into_bytes().into() };
            let delete = Op::Delete { key: (&key).into() };

            let uses = [vec![], vec![put], vec![], vec![delete], vec![]].map(&mut use_after);
            assert_eq!(uses, [Use::None, Use::Current, Use::Current, Use::Ended, Use::None], "{user}");
        }
    }

    #[test]
    fn pod_between_two_passes_is_noticed() {
        let mut bed = Bed::upgraded();
        let mut usage = Usage::starting_at(&bed.view());

        let spec = json!({"containers": [{"image": "app:1"}]});
        let pod = bed.create("Pod", json!({"metadata": {"name": "a"}, "spec": spec}));
        bed.remove(&pod);

        usage.advance_to(&bed.view());
        assert_eq!(usage.of(&image()), Use::Ended);
    }
}

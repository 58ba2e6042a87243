//! Tracks which images are needed, and which were since the previous pass.

use std::collections::BTreeSet;

use agent_cluster::store::list_shared;
use agent_objects::objects::users::Graph;
use api::Object;
use api::reference::Reference;
use api::typed::Image;
use control::revision_images::digests_of;
use raft_store::{Revision, View};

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
    fn include(&self, image: &Object) -> bool {
        let name = Reference::parse(Image::of(image).spec().reference());

        name.is_ok_and(|name| self.0.contains(&name.to_string()))
            || digests_of(image).iter().any(|digest| self.0.contains(*digest))
    }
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
        let records = list_shared(view, Image::KIND, None);
        self.earlier = Names(
            Graph::of_image_users(changes.filter_map(|change| change.before.as_ref()))
                .needed_images(&records),
        );

        if self.current.is_none() || view.revision() != self.revision {
            self.current = Some(Names(Graph::of_images(view).needed_images(&records)));
        }
        self.revision = view.revision();
    }

    pub fn may_need(&self, name: &str) -> bool {
        self.current.as_ref().is_none_or(|names| names.0.contains(name))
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

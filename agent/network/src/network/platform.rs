//! Tracks the pods of platform namespaces, which may open connections into every network.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use agent_cluster::store::object_cache::ObjectCache;
use agent_objects::objects::guards::platform::ALL_NETWORKS;
use api::Object;
use api::containers::sandbox;
use api::typed::{Namespace, Pod};
use control::features;
use netfabric::LocalPod;
use raft_store::View;

#[derive(PartialEq)]
struct PlatformPod {
    uid: String,
    addresses: Vec<Ipv4Addr>,
}

pub struct PlatformPods {
    annotated_namespaces: ObjectCache<String>,
    /// The namespaces that `pods` was built for.
    namespaces: BTreeSet<String>,
    /// `None` without such namespaces, so that other clusters do no work for a pod's change.
    pods: Option<ObjectCache<PlatformPod>>,
}

impl PlatformPods {
    pub fn new() -> PlatformPods {
        let annotated_namespaces = ObjectCache::of(Namespace::KIND, |namespace| {
            namespace.annotation_is_true(ALL_NETWORKS).then(|| namespace.name().to_string())
        });

        PlatformPods { annotated_namespaces, namespaces: BTreeSet::new(), pods: None }
    }

    /// Advances to this view. Returns whether the pods may have changed.
    pub fn follow(&mut self, view: &View) -> bool {
        self.annotated_namespaces.advance_to(view, |_, _, _| {});

        // An older node would drop these pods' packets as spoofed, even those to a published port.
        let mut namespaces = BTreeSet::new();
        if view.version() >= features::PLATFORM_NAMESPACES {
            namespaces.extend(self.annotated_namespaces.values().cloned());
        }

        let mut has_changed = namespaces != self.namespaces;
        if has_changed {
            self.namespaces = namespaces.clone();
            self.pods = (!namespaces.is_empty())
                .then(|| ObjectCache::of(Pod::KIND, move |pod| platform_pod(pod, &namespaces)));
        }

        if let Some(pods) = &mut self.pods {
            pods.advance_to(view, |_, _, _| has_changed = true);
        }

        has_changed
    }

    /// A pod's status may still show an address that one of `local_pods` has taken over. That one gains nothing.
    pub fn addresses(&self, local_pods: &[LocalPod]) -> BTreeSet<Ipv4Addr> {
        let mut addresses = BTreeSet::new();
        for pod in self.pods.iter().flat_map(ObjectCache::values) {
            for address in &pod.addresses {
                if !local_pods.iter().any(|local| local.address == *address && local.uid.0 != pod.uid) {
                    addresses.insert(*address);
                }
            }
        }

        addresses
    }
}

fn platform_pod(pod: &Object, namespaces: &BTreeSet<String>) -> Option<PlatformPod> {
    let fields = Pod::of(pod);
    if !namespaces.contains(pod.namespace()) || fields.spec().host_network() || fields.has_ended() {
        return None;
    }

    Some(PlatformPod { uid: pod.uid().into(), addresses: sandbox::addresses(pod) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_objects::access::testing::{object, view};

    #[test]
    fn an_address_counts_only_for_the_pod_that_has_it() {
        let address = Ipv4Addr::new(10, 42, 0, 7);
        let mut pod = object(Pod::KIND, "tools", "a", serde_json::json!({"status": {"podIP": address}}));
        pod.0["metadata"]["uid"] = "owner".into();

        let namespaces = BTreeSet::from(["tools".to_string()]);
        let mut pods = ObjectCache::of(Pod::KIND, move |pod| platform_pod(pod, &namespaces));
        pods.advance_to(&view(&[pod]), |_, _, _| {});
        let platform = PlatformPods { pods: Some(pods), ..PlatformPods::new() };

        let local_pod = |uid: &str| LocalPod {
            uid: uid.into(),
            address,
            netns: Default::default(),
            host_ports: Vec::new(),
            interface: Default::default(),
        };
        assert_eq!(platform.addresses(&[]), [address].into());
        assert_eq!(platform.addresses(&[local_pod("owner")]), [address].into());
        assert_eq!(platform.addresses(&[local_pod("successor")]), BTreeSet::new());
    }
}

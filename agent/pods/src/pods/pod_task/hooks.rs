//! Runs a container's `postStart` or `preStop` hook, and reports its failure.

use agent_cluster::events::Report;
use agent_cores::pods::fields;
use api::Object;
use api::typed::{Container, Pod};
use serde_json::Value;

use super::PodTask;
use crate::pods::{PodHost, probing};

/// With "false", the pod's HTTP probes and hooks take a redirect for a success instead of following it.
const FOLLOW_REDIRECTS: &str = "skein.dev/follow-probe-redirects";

#[derive(Clone, Copy)]
pub(super) enum HookKind {
    PostStart,
    PreStop,
}

pub(super) struct Hook {
    kind: HookKind,
    target: probing::Target,
}

impl Hook {
    /// Returns whether it succeeded. It has no timeout.
    pub(super) async fn run(&self, host: &PodHost, pod: &Object) -> bool {
        let Err(cause) = probing::run_action(&host.runtime, &self.target).await else { return true };

        let (field, reason) = match self.kind {
            HookKind::PostStart => ("postStart", "FailedPostStartHook"),
            HookKind::PreStop => ("preStop", "FailedPreStopHook"),
        };
        let name = Container::new(&self.target.container).name();
        let message = format!("{field} hook of container {name} failed: {cause}");
        Report::warning(Pod::KIND, pod, reason, &message).send_in_background(&host.cluster);

        false
    }
}

impl PodTask {
    /// The target of a probe, or of a hook's handler.
    pub(super) fn probe_target(
        &self,
        pod: &Object,
        container: Container<'_>,
        probe: Value,
    ) -> probing::Target {
        probing::Target {
            uid: self.uid.clone(),
            probe,
            container: container.into(),
            address: self.reachable_address(pod),
            follows_redirects: pod.annotation(FOLLOW_REDIRECTS) != Some("false")
                && self.host.runtime.has_probe_redirects(&self.uid),
        }
    }

    pub(super) fn hook(&self, pod: &Object, name: &str, kind: HookKind) -> Option<Hook> {
        let container = fields::container(pod, name);
        let handler = match kind {
            HookKind::PostStart => container.lifecycle().post_start(),
            HookKind::PreStop => container.lifecycle().pre_stop(),
        };

        handler.exists().then(|| Hook { kind, target: self.probe_target(pod, container, handler.into()) })
    }
}

//! Chooses the OCI runtime of a pod from its RuntimeClass. A pod never falls back to another runtime.

use agent_cluster::config::BUILT_IN_HANDLER;
use agent_cluster::store::shared_object;
use agent_cores::pods::fields::all_containers;
use api::typed::{Pod, RuntimeClass};
use api::{Object, keys, runtime_class};
use control::features;
use runtime::spec::RuntimeHandler;
use runtime::state::PodState;

use crate::pods::pod_task::{ActionError, PodTask};
use crate::pods::status::{Reason, Waiting};

impl PodTask {
    /// `None` for a pod without a class. A failure also becomes the reason for which its containers wait.
    pub(super) async fn runtime_handler(
        &mut self,
        pod: &Object,
    ) -> Result<Option<RuntimeHandler>, ActionError> {
        let Some(class) = runtime_class::name(Pod::of(pod).spec()) else { return Ok(None) };
        let state = self.host.runtime.pod(&self.uid).await;

        let result = match self.handler_name(class, state) {
            Ok(Some(name)) => self.installed_handler(name).map(Some),
            Ok(None) => Ok(None),
            Err(message) => Err(message),
        };

        self.waiting.retain(|_, waiting| waiting.reason != Reason::CreatePodSandboxError);
        if let Err(message) = &result {
            let waiting = Waiting { reason: Reason::CreatePodSandboxError, message: message.clone() };
            self.waiting
                .extend(all_containers(pod).map(|container| (container.name().into(), waiting.clone())));
        }

        result.map_err(ActionError::Sandbox)
    }

    fn handler_name(&self, class: &str, state: Option<PodState>) -> Result<Option<String>, String> {
        // A pod keeps its handler after a reboot, even if its class is gone.
        if let Some(handler) = state.as_ref().and_then(|state| state.spec.runtime_handler.as_ref()) {
            return Ok(Some(handler.name.clone()));
        }

        // The first release ignored the class. Later ones accept it only once the cluster is upgraded.
        let view = self.cluster.store.view();
        let has_run =
            state.is_some_and(|state| state.containers.iter().any(|container| !container.is_unstarted()));
        if has_run || view.version() < features::RUNTIME_CLASSES {
            return Ok(None);
        }

        match view.get(keys::object(RuntimeClass::KIND, "", class).as_bytes()).and_then(shared_object) {
            Some(class) => Ok(Some(RuntimeClass::of(&class).handler().into())),
            None => Err(runtime_class::Refusal::Missing(class.into()).to_string()),
        }
    }

    fn installed_handler(&self, name: String) -> Result<RuntimeHandler, String> {
        let node = self.cluster.name();

        match self.cluster.config.runtime_handlers.get(&name) {
            _ if name == BUILT_IN_HANDLER => Ok(RuntimeHandler { name, program: None }),
            Some(program) if program.is_file() => Ok(RuntimeHandler { name, program: Some(program.clone()) }),
            Some(program) => Err(format!(
                "the runtime handler {name:?} is {}, which does not exist on node {node}: install it",
                program.display()
            )),
            None => Err(format!(
                "node {node} has no runtime handler {name:?}: start its agent with --runtime-handler {name}=PROGRAM, or \
                 select other nodes with the RuntimeClass's scheduling.nodeSelector"
            )),
        }
    }
}

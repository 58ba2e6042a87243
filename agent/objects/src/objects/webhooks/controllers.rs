//! Sends the objects that controllers create to the webhooks and policies. `control` checks the result against Pod
//! Security, LimitRanges and quotas in the step that stores it.

use api::Object;
use api::errors::ApiError;
use api::typed::{Node, Pod};
use api::webhooks::Operation;
use control::admission::Request;
use raft_store::View;
use serde_json::json;

use super::Admission;
use crate::access::{AUTHENTICATED, User};
use crate::objects::delete::DeleteOptions;
use crate::objects::model::Model;
use crate::objects::{Objects, Part, Target, WriteOptions, priority};

impl Objects {
    /// The object as the webhooks and policies admit it, or the message for its owner's `FailedCreate` event.
    pub async fn admit_for_controller(
        &self,
        request: Request,
        options: WriteOptions,
    ) -> Result<Object, String> {
        let Request { owner, kind, object: original, .. } = request;
        let model = Model::builtin(kind);
        let view = self.store.view();

        let user = controller_user(owner.kind);
        let admission = self.admission(&model, Operation::Create, original.namespace(), options);
        let admission = Admission { user: Some(&user), ..admission };
        let mut new = original.clone();
        let admission_steps = async {
            admission.mutate(&view, None, &mut new).await?;
            if new != original {
                restore_server_fields(&view, &original, &mut new)?;
                // A template that an earlier release accepted keeps its pods.
                if model.validate(None, &original, Part::Main).await.is_ok() {
                    model.validate(None, &new, Part::Main).await?;
                }
            }

            admission.run_validating(&view, new.name(), None, Some(&new)).await
        };

        admission_steps.await.map_err(|error| stable_message(&original, &error))?;
        Ok(new)
    }

    /// Evicts a pod as the node controller. Webhooks, policies and disruption budgets can refuse that.
    pub async fn evict_for_controller(&self, view: &View, pod: &Object) -> Result<(), ApiError> {
        let target = Target::of(Pod::KIND, pod);
        let metadata = json!({"namespace": target.namespace, "name": target.name});
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata});

        let model = Model::builtin(Pod::KIND);
        let user = controller_user(Node::KIND.kind);
        let admission = self.admission(&model, Operation::Create, target.namespace, WriteOptions::default());
        let admission = Admission { user: Some(&user), ..admission }.for_subresource("eviction");
        admission.check_options(view, target.name, eviction).await?;

        let options = DeleteOptions { evicts: true, ..DeleteOptions::with_uid_of(pod) };
        self.delete(target, &options).await.map(drop)
    }
}

/// Replaces a pod's generated name with its prefix. Otherwise each retry would rewrite the owner's condition.
fn stable_message(object: &Object, error: &ApiError) -> String {
    let prefix = object.meta().generate_name();
    let has_generated_name = !prefix.is_empty() && Pod::of(object).spec().hostname() != object.name();

    if has_generated_name { error.to_string().replace(object.name(), prefix) } else { error.to_string() }
}

/// The service account that Kubernetes' controller of this kind has. Policies name these.
fn controller_user(owner: &str) -> User {
    let name = match owner {
        "DaemonSet" => "daemon-set".into(),
        "ReplicationController" => "replication".into(),
        "Pod" => "ephemeral-volume".into(),
        other => other.to_lowercase(),
    };

    User::service_account("kube-system", &format!("{name}-controller")).with_group(AUTHENTICATED)
}

/// Undoes changes to the fields that only the server sets, and fails if the controller would not recognize the object.
fn restore_server_fields(view: &View, original: &Object, new: &mut Object) -> Result<(), ApiError> {
    if (new.name(), new.controller_uid()) != (original.name(), original.controller_uid()) {
        let why = "a mutating webhook changed the name or the controller of the object: exclude these fields from its patch";
        return Err(ApiError::Forbidden(why.into()));
    }

    let metadata = new.metadata_mut();
    for field in [
        "uid",
        "creationTimestamp",
        "generation",
        "resourceVersion",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "managedFields",
    ] {
        metadata.remove(field);
        metadata.extend(original.meta().json().get(field).map(|value| (field.into(), value.clone())));
    }

    Pod::edit(new).status().remove();
    Pod::edit(new).status().set_if_present(Pod::of(original).status());

    let [old_class_name, new_class_name] =
        [original, &*new].map(|pod| Pod::of(pod).spec().priority_class_name().to_string());
    if old_class_name != new_class_name {
        let class = priority::class(view, &new_class_name);
        api::priority::resolve(new, class.as_deref());
    }

    Ok(())
}

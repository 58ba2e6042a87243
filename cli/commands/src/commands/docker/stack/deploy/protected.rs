//! `skein stack deploy --protected`: stores what no running pod uses yet, and leaves the rest to the leader.

use api::skein_v1::UpdateGoal;
use docker_compat::stack::Stack;

use super::plan::loses_a_port;
use super::{Deploy, Prepared};
use crate::commands::CommandError;

fn goal(stack: &Stack) -> UpdateGoal {
    let objects =
        stack.services.iter().flat_map(|service| service.published.iter().chain([&service.workload]));
    UpdateGoal::Deploy { objects: objects.map(|object| object.0.clone()).collect() }
}

impl Deploy {
    /// Prints the plan. Fails if the deploy could not be undone.
    pub(super) async fn check_protection(&self, prepared: &Prepared<'_>) -> Result<(), CommandError> {
        let Prepared { deployed, stack, directories, plan, .. } = prepared;

        let reason = if deployed
            .workloads()
            .await
            .is_err_and(|error| matches!(error, CommandError::NotFound(_)))
        {
            "the stack does not exist yet"
        } else if directories.new_claims().next().is_some() {
            "it copies a bind mount into a volume"
        } else if plan.stored.iter().any(|stored| stored.kind() == "Service" && loses_a_port(stack, stored)) {
            "a published port moves to another service"
        } else {
            let planned = deployed.request(&goal(stack), self.wait_timeout, true).await?;
            return deployed.print_plan(&planned).await;
        };

        Err(CommandError::Failed(format!(
            "this deploy cannot be protected, because {reason}: deploy that change without --protected"
        )))
    }

    /// Files and networks that have left the project stay for an undo, until a later deploy deletes them.
    pub(super) async fn apply_protected(&self, prepared: &mut Prepared<'_>) -> Result<(), CommandError> {
        let deployed = prepared.deployed;

        prepared.create_shared().await?;
        deployed.save_files_for_rollback(&prepared.stack).await?;
        prepared.apply_files().await?;

        deployed.perform(&goal(&prepared.stack), self.wait_timeout, self.detach == Some(true)).await
    }
}

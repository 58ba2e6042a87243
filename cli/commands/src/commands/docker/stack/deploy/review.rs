//! Compares a stack with the cluster through dry runs. A deploy and its `--dry-run` both start from the result.

use api::Object;
use api::stacks::IRREPLACEABLE_WARNING;
use api::typed::Service;
use docker_compat::stack::{SERVICE, STACK, Stack, Versions, find};

use super::plan::{Change, Plan, Removals, loses_a_port};
use crate::client::ClientError;
use crate::commands::docker::stack::{DeployedStack, FILE_KINDS, WORKLOAD_KINDS, kind_of};
use crate::commands::kubernetes::apply::Applied;
use crate::commands::kubernetes::resources;
use crate::commands::{CommandError, if_allowed, needs};

/// Stands for the version that a changed file will get.
const NEW_VERSION: u64 = u64::MAX;

impl DeployedStack<'_> {
    /// `existing` are the objects that the stack was translated with.
    pub(super) async fn review(self, stack: &mut Stack, existing: &[Object]) -> Result<Plan, CommandError> {
        let mut owned = Vec::new();
        for kind in [&[Service::KIND], &WORKLOAD_KINDS[..], &FILE_KINDS].concat() {
            owned.extend(if_allowed(self.list_owned(&[kind]).await)?.unwrap_or_default());
        }
        owned.extend(self.networks().await?);

        let removals = Removals::of(stack, &owned);
        let mut plan = Plan { removals, stored: [&owned, existing].concat(), ..Plan::default() };
        self.keep_needed(&mut plan).await?;

        for object in &stack.shared {
            if find(existing, object.kind(), object.name()).is_some() {
                plan.add(object, Change::Unchanged);
            } else {
                let result = self.try_out(object).await;
                plan.refusals.extend(result.err());
                plan.add(object, Change::Created);
            }
        }

        let mut changed_files = Vec::new();
        for object in &stack.files {
            if self.compare(object, &mut plan).await?.is_some_and(|applied| changes_content(&applied)) {
                changed_files.push(object.clone().with_resource_version(NEW_VERSION));
            }
        }
        stack.record_versions(&Versions { before: &plan.stored, changed: &changed_files });

        let ports_move = owned.iter().any(|stored| loses_a_port(stack, stored));
        for service in &stack.services {
            match &service.published {
                Some(published) if ports_move => self.compare_ports(published, &mut plan).await?,
                Some(published) => _ = self.compare(published, &mut plan).await?,
                None => {}
            }

            self.compare(&service.workload, &mut plan).await?;
        }

        Ok(plan)
    }

    /// Keeps the networks that a remaining service's revision needs, and the files that an object outside the stack needs.
    /// The stack's own revisions get copies of their files.
    async fn keep_needed(self, plan: &mut Plan) -> Result<(), CommandError> {
        let Plan { removals: Removals { first, last, networks, .. }, stored, warnings, .. } = plan;
        let own_objects: Vec<&Object> =
            stored.iter().filter(|object| object.label(STACK) == Some(self.name)).collect();

        for (objects, ignored) in [(last, own_objects), (networks, first.iter().collect())] {
            for object in std::mem::take(objects) {
                let kind = kind_of(&object)?;
                let mut users = needs::users_of(self.client, kind, self.namespace, object.name()).await?;
                users.retain(|user| ignored.iter().all(|other| other.uid() != user.uid));

                if users.is_empty() {
                    objects.push(object);
                } else {
                    warnings.push(format!(
                        "{} is kept for {}: a later deploy deletes it once nothing needs it",
                        resources::title(kind, object.name()),
                        Vec::from_iter(users.iter().map(|user| user.title.as_str())).join(", ")
                    ));
                }
            }
        }

        Ok(())
    }

    /// Adds an object to the plan. Returns the result of its dry run, if there is one.
    async fn compare(self, object: &Object, plan: &mut Plan) -> Result<Option<Applied>, CommandError> {
        let Some(stored) = self.get_own(object, plan).await? else { return Ok(None) };
        if let Some(stored) = &stored
            && self.replaces_job(stored, object).await
        {
            plan.add(object, Change::RunsAgain);
            return Ok(None);
        }

        let (after, warnings) = match self.try_out(object).await {
            Err(CommandError::Client(error @ ClientError::Api { .. })) => {
                plan.refusals.push(error.into());
                plan.add(object, if stored.is_some() { Change::Unknown } else { Change::Created });
                return Ok(None);
            }
            result => result?,
        };

        // The write itself prints the other warnings.
        for warning in warnings.iter().filter(|warning| warning.starts_with(IRREPLACEABLE_WARNING)) {
            plan.warnings.push(format!("service {}: {warning}", object.label(SERVICE).unwrap_or_default()));
        }

        let applied = Applied { before: stored.map(|stored| stored.0), after };
        plan.add(object, Change::of(&applied));
        Ok(Some(applied))
    }

    /// A dry run would fail while another Service still has one of the ports.
    async fn compare_ports(self, service: &Object, plan: &mut Plan) -> Result<(), CommandError> {
        let Some(stored) = self.get_own(service, plan).await? else { return Ok(()) };

        let change = match (stored, self.try_out(service).await) {
            (None, _) => Change::Created,
            (Some(stored), Ok((after, _))) => Change::of(&Applied { before: Some(stored.0), after }),
            (Some(_), Err(_)) => Change::Changed,
        };
        plan.add(service, change);
        Ok(())
    }

    /// The stored object, if any. `None` if the user may not read it or it is not the stack's, which the plan then says.
    async fn get_own(self, object: &Object, plan: &mut Plan) -> Result<Option<Option<Object>>, CommandError> {
        let refusal = match self.get_stored(object).await {
            Ok(Some(stored)) if stored.label(STACK) != Some(self.name) => CommandError::Failed(format!(
                "{} exists and is not part of stack {}: delete it, or choose another name",
                resources::title(kind_of(object)?, object.name()),
                self.name
            )),
            Err(CommandError::Client(error)) if error.code() == Some(403) => error.into(),
            result => return result.map(Some),
        };

        plan.refusals.push(refusal);
        plan.add(object, Change::Unknown);
        Ok(None)
    }

    /// Why the stack may not publish its ports. Services do not depend on images, so this part of [`Self::review`] can
    /// precede the builds. All other errors are left to that.
    pub(super) async fn port_refusal(self, stack: &Stack) -> Option<ClientError> {
        let stack_services = self.list_owned(&[Service::KIND]).await.ok()?;
        if stack_services.iter().any(|stored| loses_a_port(stack, stored)) {
            return None;
        }

        for service in &stack.services {
            if let Some(published) = &service.published
                && let Err(CommandError::Client(error)) = self.try_out(published).await
                && error.code() == Some(403)
            {
                return Some(error);
            }
        }

        None
    }
}

/// Whether a write creates a Secret or ConfigMap, or changes it.
pub(super) fn changes_content(applied: &Applied) -> bool {
    Change::of(applied) != Change::Unchanged
}

//! The planner: a pure function from the desired and observed states to an ordered list of changes. It
//! deletes only objects that `Observed` lists as skein's.

mod forwarding;
mod holds;
mod links;
mod pods;
mod routing_rules;
pub(crate) mod rules;
mod scope;
mod services;
mod tunnels;

use crate::action::{Action, Failure, Plan, Reason, Step, Subject};
use crate::desired::Desired;
use crate::observed::Observed;
use crate::table::layout::stable_addresses;

/// Plans everything, from any state of the kernel.
pub fn plan(desired: &Desired, observed: &Observed) -> Plan {
    Planner::default().plan(desired, observed)
}

/// Plans everything once, and then only the Services that have changed. It must be replaced when a change to the
/// table has failed, or the table has been reread.
#[derive(Default)]
pub struct Planner {
    history: scope::History,
}

impl Planner {
    /// Returns the changes that turn `observed` into `desired`, or an empty plan if they match.
    ///
    /// The order is: delete obsolete interfaces, update the rules (so that no pod is attached to an unprotected
    /// network), delete conntrack entries, set up devices and routes, attach pods, and finally delete what the
    /// rules no longer refer to.
    pub fn plan(&mut self, desired: &Desired, observed: &Observed) -> Plan {
        let mut draft = Draft::new(observed);
        let desired = &*links::without_overlapping_networks(desired, &mut draft);
        let pods = pods::accepted(desired, &mut draft);
        let peers = links::accepted_peers(desired, &mut draft);
        let scope = self.history.advance(desired, &pods, observed);
        let frontends = services::frontends(desired, &pods, observed, &scope, &mut self.history.refused);
        draft.plan.refused.extend(self.history.refused.values().flatten().cloned());

        let desired_links = links::DesiredLinks::build(desired, &peers, &pods, observed, &mut draft);
        desired_links.remove_links(&mut draft);

        let mut table = rules::DesiredTable::new(&scope, observed);
        table.add_node(desired, &peers, &pods);
        table.add_services(desired, &frontends, &mut self.history.frontend_counts);
        table.add_chains(desired, &mut self.history);

        let changes = table.changes();
        let bypassed = services::bypassed_frontends(&frontends, &changes.update, observed);
        let has_new_backends =
            changes.update.put_chains.iter().any(|chain| stable_addresses::is_chain(&chain.name));
        let holds = holds::changes(desired, observed, changes.update.recreate);

        if let Some(action) = holds.before {
            draft.push(Subject::Rules, action);
        }
        draft.push_transaction(changes.update);
        if let Some(action) = holds.after {
            draft.push(Subject::Rules, action);
        }

        services::delete_stale_connections(desired, &frontends, table.flows(), observed, &mut draft);

        if !bypassed.is_empty() {
            draft.push(Subject::Rules, Action::DeleteBypassingFlows { frontends: bypassed });
        }

        if has_new_backends || observed.has_flows_to_former_backends {
            draft.push(Subject::Rules, Action::DeleteFlowsToFormerBackends);
        }

        forwarding::enable(&mut draft);
        desired_links.reconcile(&mut draft);
        routing_rules::reconcile(desired, observed, &mut draft);
        forwarding::reconcile_chains(desired, observed, &mut draft);
        draft.push_transaction(changes.cleanup);

        draft.plan
    }
}

/// The plan so far, and the kernel state that it will produce.
struct Draft {
    plan: Plan,
    after: Observed,
}

impl Draft {
    fn new(observed: &Observed) -> Self {
        // The table is compared separately, to avoid copying thousands of elements for every pod.
        let after = Observed {
            underlays: observed.underlays.clone(),
            without_offload: observed.without_offload.clone(),
            sysctls: observed.sysctls.clone(),
            links: observed.links.clone(),
            taken_names: observed.taken_names.clone(),
            addresses: observed.addresses.clone(),
            routes: observed.routes.clone(),
            neighbours: observed.neighbours.clone(),
            forwarding: observed.forwarding.clone(),
            pods: observed.pods.clone(),
            tunnels: observed.tunnels.clone(),
            ..Observed::default()
        };

        Self { plan: Plan::default(), after }
    }

    fn push(&mut self, subject: Subject, action: Action) {
        self.after.absorb(&action);
        self.plan.steps.push(Step { subject, action });
    }

    fn push_transaction(&mut self, transaction: crate::action::Transaction) {
        if !transaction.is_empty() {
            self.plan.steps.push(Step { subject: Subject::Rules, action: Action::Table(transaction) });
        }
    }

    fn refuse(&mut self, subject: Subject, reason: impl Into<Reason>) {
        self.plan.refused.push(Failure { subject, reason: reason.into() });
    }
}

#[cfg(test)]
mod incremental_tests;
#[cfg(test)]
mod tests;

/// A small desired state for tests.
#[cfg(test)]
pub(crate) mod samples;

//! Drives the controllers and the scheduler. Their events are not stored.

use std::rc::Rc;

use agent_cores::clock_comparison::Verdict;
use api::keys;
use api::typed::{EndpointSlice, Pod};
use control::{Batch, BatchResult, Control, Now};
use raft_store::{Change, Epoch};

use super::store::WriteError;
use super::{Agent, clock_check, failure_detector};
use crate::bug::Bug;
use crate::channels::Mailbox;
use crate::executor::unless;

const MAX_SLEEP_MS: u64 = 10_000;
const REFUSAL_PAUSE_MS: u64 = 1_000;

/// A batch's ID and result, or `None` if the leader was deposed.
type Results = Mailbox<Option<(u64, BatchResult)>>;

pub async fn lead(agent: &Rc<Agent>, epoch: Epoch) {
    loop {
        clock_check::prepare_to_lead(agent).await;
        run(agent, epoch).await;
    }
}

/// Ends when everything has to be loaded again.
async fn run(agent: &Rc<Agent>, epoch: Epoch) -> Option<()> {
    let mut seen = agent.confirmed_view().await;
    let mut control = Control::new(&seen, agent.world.random(0..u64::MAX), "certificate", Default::default());
    let results = Rc::new(Results::default());

    loop {
        for result in results.take_all() {
            let (id, result) = result?;
            control.record_result(id, result);
        }

        let view = agent.store.view();
        for change in view.changes(seen.revision()).ok()?.filter(|change| !is_lost(agent, change)) {
            control.observe(change);
        }

        let now = Now { millis: agent.now_ms(), wall: agent.agreed_time() };
        let is_paused = failure_detector::eviction_pause(&view).is_some_and(|pause| pause.on);
        control.set_clock_trusted(agent.judge_clock().verdict == Verdict::Trusted);
        for batch in control.plan(&view, now, is_paused) {
            agent.spawn(propose(agent.clone(), epoch, batch, results.clone()));
        }
        seen = view;

        let delay_ms = control.next_wake().map_or(MAX_SLEEP_MS, |due_ms| due_ms.saturating_sub(now.millis));
        let every_key = [String::new()];
        let input = unless(results.ready(), agent.store.changed(&seen, &every_key));
        agent.timeout(delay_ms.min(MAX_SLEEP_MS), input).await;
    }
}

fn is_lost(agent: &Agent, change: &Change) -> bool {
    agent.world.has(Bug::LostPodDeletion)
        && change.after.is_none()
        && change.key().starts_with(keys::prefix(Pod::KIND, None).as_bytes())
}

async fn propose(agent: Rc<Agent>, epoch: Epoch, mut batch: Batch, results: Rc<Results>) {
    if agent.world.has(Bug::LostEndpointUpdate) {
        let prefix = keys::prefix(EndpointSlice::KIND, None);
        batch.transaction.ops.retain(|op| !op.key().0.starts_with(prefix.as_bytes()));
        agent.sleep(REFUSAL_PAUSE_MS).await;
    }

    let result = match agent.transact(batch.transaction, Some(epoch)).await {
        Ok(revision) => BatchResult::Applied(revision),
        Err(WriteError::Conflict) => BatchResult::Rejected,
        Err(WriteError::StaleEpoch) => return results.push(None),
        Err(WriteError::Refused) => {
            agent.sleep(REFUSAL_PAUSE_MS).await;
            BatchResult::Rejected
        }
        Err(WriteError::Unknown) => BatchResult::Unknown(agent.confirmed_view().await.revision()),
    };

    results.push(Some((batch.id, result)));
}

//! Corrects a stored pod with the container states that its node could not report. The result is shown, never stored.

use api::Object;
use api::typed::Pod;
use jiff::Timestamp;
use runtime::state::{ContainerState, ContainerStatus};
use serde_json::json;

use super::{container_id, format_time, has_not_run, state_without_record, terminated_state};

/// The pod with the states of its main containers taken from the runtime's `records`.
pub fn corrected(pod: &Object, records: &[ContainerState], now: Timestamp) -> Object {
    let mut corrected_pod = pod.clone();

    for mut status in Pod::edit(&mut corrected_pod).status().container_statuses().items() {
        let record = records.iter().find(|record| record.name.as_str() == status.view().name());
        let Some(record) = record else {
            if let Some(state) = state_without_record(status.view(), now) {
                status.state().set_json(state);
            }
            continue;
        };

        let state = match &record.status {
            ContainerStatus::Running(started) => {
                json!({"running": {"startedAt": format_time(started.started_at)}})
            }
            ContainerStatus::Exited(exit) if !has_not_run(pod, record) => terminated_state(exit),
            _ => json!({"waiting": {"reason": super::Reason::ContainerCreating}}),
        };
        status.state().set_json(state);
        status.restart_count().set(record.attempt.into());
        status.container_id().set(&container_id(pod, record));
    }

    corrected_pod
}

//! A machine's containers and its fencing guard. Both outlive the agent, and end with the power.

use std::collections::BTreeMap;

use agent_cores::pods::plan::{ContainerState, ObservedContainer, ObservedPod};

/// Every simulated pod has one container.
pub const CONTAINER: &str = "c";

/// Times are milliseconds of the machine's monotonic clock.
#[derive(Default)]
pub struct Containers {
    /// By the pod's UID.
    pub sandboxes: BTreeMap<String, Sandbox>,
    /// When the guard freezes each pod.
    pub deadlines: BTreeMap<String, u64>,
    pub guard_delay_ms: u64,
}

pub struct Sandbox {
    pub pod_name: String,
    pub address: String,
    pub fenced_identity: Option<String>,
    pub process: Option<Process>,
    pub is_released: bool,
}

#[derive(Clone, Copy)]
pub struct Process {
    pub attempt: u32,
    pub started_ms: u64,
    pub exit: Option<Exit>,
}

/// It may lie in the future.
#[derive(Clone, Copy)]
pub struct Exit {
    pub time_ms: u64,
    pub code: i32,
}

impl Containers {
    pub fn is_frozen(&self, uid: &str, now_ms: u64) -> bool {
        self.deadlines.get(uid).is_some_and(|deadline| deadline + self.guard_delay_ms <= now_ms)
    }

    pub fn running(&self, now_ms: u64) -> impl Iterator<Item = (&String, &Sandbox)> {
        self.sandboxes.iter().filter(move |(uid, sandbox)| {
            let is_alive = |process: Process| process.exit.is_none_or(|exit| exit.time_ms > now_ms);
            sandbox.process.is_some_and(is_alive) && !self.is_frozen(uid, now_ms)
        })
    }

    /// The facts for the pod's plan, which uses the wall clock.
    pub fn observe(&self, uid: &str, now_ms: u64, wall_ms: i64) -> ObservedPod {
        let Some(sandbox) = self.sandboxes.get(uid) else {
            return ObservedPod { now: wall_ms, ..ObservedPod::default() };
        };

        let to_wall = |time_ms: u64| wall_ms - (now_ms - time_ms) as i64;
        let container = sandbox.process.map(|process| {
            let started = to_wall(process.started_ms);
            let state = match process.exit.filter(|exit| exit.time_ms <= now_ms) {
                Some(exit) => {
                    ContainerState::Exited { code: exit.code, started, finished: to_wall(exit.time_ms) }
                }
                None => ContainerState::Running { since: started },
            };

            ObservedContainer {
                name: CONTAINER.into(),
                attempt: process.attempt,
                restart_streak: 0,
                is_started: matches!(state, ContainerState::Running { .. }),
                state,
                needs_replacement: false,
            }
        });

        ObservedPod {
            sandboxed: !sandbox.is_released,
            attached: !sandbox.is_released,
            exists_in_runtime: true,
            released: sandbox.is_released,
            containers: Vec::from_iter(container),
            now: wall_ms,
            ..ObservedPod::default()
        }
    }

    /// Milliseconds until the pod's process exits.
    pub fn next_exit_in(&self, uid: &str, now_ms: u64) -> Option<u64> {
        let exit = self.sandboxes.get(uid)?.process?.exit?;
        (exit.time_ms > now_ms).then(|| exit.time_ms - now_ms)
    }

    /// An earlier exit stands.
    pub fn stop(&mut self, uid: &str, exit: Exit) {
        if let Some(process) = self.sandboxes.get_mut(uid).and_then(|sandbox| sandbox.process.as_mut())
            && process.exit.is_none_or(|earlier| earlier.time_ms > exit.time_ms)
        {
            process.exit = Some(exit);
        }
    }
}

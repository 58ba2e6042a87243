//! Schedules a pod's probes, and derives from their results which containers are started, are ready or must
//! be restarted.
//!
//! This is a synchronous core: `super::probing` runs the probes, and times are milliseconds of a monotonic
//! clock.

pub mod counts;
pub mod health;

use std::collections::BTreeMap;

use agent_cores::pods::fields::is_sidecar;
use api::Object;
use api::typed::{Container, Pod, Probe};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Startup,
    Readiness,
    Liveness,
}

impl Kind {
    /// The container's probe of this kind.
    pub fn of(self, container: Container<'_>) -> Probe<'_> {
        match self {
            Kind::Startup => container.startup_probe(),
            Kind::Readiness => container.readiness_probe(),
            Kind::Liveness => container.liveness_probe(),
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Startup => "Startup",
            Kind::Readiness => "Readiness",
            Kind::Liveness => "Liveness",
        }
    }
}

const KINDS: [Kind; 3] = [Kind::Startup, Kind::Readiness, Kind::Liveness];
/// After this long without a success, a container is taken to hang, however busy its node is.
const MAX_EXCUSED_MS: u64 = 120_000;

/// One probe of one attempt of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeId {
    pub container: String,
    pub attempt: u32,
    pub kind: Kind,
}

/// A running container. A newly started agent takes over the results in its status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Running {
    pub container: String,
    pub attempt: u32,
    pub was_started: bool,
    pub was_ready: bool,
}

/// How a probe succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Success {
    Plain,
    /// It may not have checked what its author intended.
    Warning(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// All containers that run now, no others.
    Running(Vec<Running>),
    /// A container is being stopped, so only its readiness is still probed.
    Stopping(String),
    /// A container's `postStart` hook did not succeed, so this attempt never becomes ready.
    Abandoned(String),
    /// A probe has ended.
    Ended { which: ProbeId, outcome: Result<Success, String> },
    /// A probe has timed out while the node was busy with starts, which get far more CPU time than a small pod. A restart
    /// would only add to them.
    TimedOutUnderLoad { which: ProbeId, message: String },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    Probe(ProbeId),
    /// The first failure after a success, or one with a new message. It is reported as an event.
    Unhealthy {
        which: ProbeId,
        message: String,
    },
    /// A success with a new warning, or the first timeout that does not count. It is reported as an event.
    Warning {
        which: ProbeId,
        message: String,
    },
    /// Stop the container; the pod's restart policy does the rest.
    Restart {
        which: ProbeId,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Timing {
    delay_ms: u64,
    period_ms: u64,
    success_threshold: u32,
    failure_threshold: u32,
}

#[derive(Debug, Default)]
struct ProbeState {
    /// When the next probe is due; `None` while one is in flight.
    due: Option<u64>,
    success_streak: u32,
    failure_streak: u32,
    /// The first timeout under load since its last success.
    excused_since: Option<u64>,
    /// The message of its last failure or warning.
    last_message: String,
}

#[derive(Debug)]
struct ContainerProbes {
    attempt: u32,
    started: bool,
    ready: bool,
    /// Its liveness probe has failed, and it is not ready for that reason.
    is_unhealthy: bool,
    by_kind: BTreeMap<Kind, ProbeState>,
}

/// All probes of a pod.
#[derive(Debug, Default)]
pub struct Probes {
    timings: BTreeMap<(String, Kind), Timing>,
    containers: BTreeMap<String, ContainerProbes>,
    /// A stack's liveness probe is its health check, so it also decides whether a container gets traffic.
    has_health_checks: bool,
}

impl Probes {
    pub fn of(pod: &Object) -> Probes {
        let mut timings = BTreeMap::new();
        let spec = Pod::of(pod).spec();
        for container in spec.init_containers().filter(|init| is_sidecar(*init)).chain(spec.containers()) {
            for kind in KINDS.into_iter().filter(|kind| kind.of(container).exists()) {
                timings.insert((container.name().to_string(), kind), timing(kind.of(container)));
            }
        }

        Probes {
            timings,
            containers: BTreeMap::new(),
            has_health_checks: pod.label(api::stacks::STACK).is_some(),
        }
    }

    pub fn is_started(&self, container: &str) -> bool {
        self.containers.get(container).is_none_or(|container_probes| container_probes.started)
    }

    pub fn is_ready(&self, container: &str) -> bool {
        self.containers.get(container).is_none_or(|container_probes| {
            container_probes.started && container_probes.ready && !container_probes.is_unhealthy
        })
    }

    /// When the next probe is due.
    pub fn next_due(&self) -> Option<u64> {
        self.containers
            .values()
            .flat_map(|container_probes| {
                container_probes.by_kind.values().filter_map(|probe_state| probe_state.due)
            })
            .min()
    }

    pub fn handle(&mut self, now: u64, input: Input) -> Vec<Effect> {
        let mut effects = match input {
            Input::Running(running) => {
                self.track_running(now, running);
                Vec::new()
            }
            Input::Stopping(container) => {
                if let Some(container_probes) = self.containers.get_mut(&container) {
                    container_probes.by_kind.retain(|kind, _| *kind == Kind::Readiness);
                }
                Vec::new()
            }
            Input::Abandoned(container) => {
                if let Some(container_probes) = self.containers.get_mut(&container) {
                    container_probes.started = false;
                    container_probes.by_kind.clear();
                }
                Vec::new()
            }
            Input::Ended { which, outcome } => self.record_outcome(now, which, outcome),
            Input::TimedOutUnderLoad { which, message } => match self.excuse_timeout(now, &which) {
                Some(effects) => effects,
                None => self.record_outcome(now, which, Err(message)),
            },
        };

        self.begin_due(now, &mut effects);
        effects
    }

    fn track_running(&mut self, now: u64, running: Vec<Running>) {
        self.containers.retain(|name, container_probes| {
            running
                .iter()
                .any(|current| current.container == *name && current.attempt == container_probes.attempt)
        });

        for Running { container, attempt, was_started, was_ready } in running {
            if self.containers.contains_key(&container) {
                continue;
            }

            let has_probe = |kind| self.timings.contains_key(&(container.clone(), kind));
            let mut container_probes = ContainerProbes {
                attempt,
                started: was_started || !has_probe(Kind::Startup),
                ready: was_ready || !has_probe(Kind::Readiness),
                is_unhealthy: self.has_health_checks
                    && has_probe(Kind::Liveness)
                    && was_started
                    && !was_ready,
                by_kind: BTreeMap::new(),
            };

            for kind in KINDS {
                let Some(timing) = self.timings.get(&(container.clone(), kind)) else { continue };
                // The other probes start once the container counts as started.
                let is_inactive = (kind == Kind::Startup) == container_probes.started;

                // A previous agent's result is valid for one period: this one may still be setting up its network.
                let first_delay_ms = if was_ready { timing.period_ms } else { timing.delay_ms };
                let due = (!is_inactive).then_some(now + first_delay_ms);
                container_probes.by_kind.insert(kind, ProbeState { due, ..ProbeState::default() });
            }

            self.containers.insert(container, container_probes);
        }
    }

    /// Schedules the next probe as if this one had not run. `None` if it has to count as a failure.
    fn excuse_timeout(&mut self, now: u64, probe_id: &ProbeId) -> Option<Vec<Effect>> {
        let timing = self.timings.get(&(probe_id.container.clone(), probe_id.kind))?;
        let container_probes = self.containers.get_mut(&probe_id.container)?;
        // A pod that responds too slowly should get no traffic, whatever the reason.
        if container_probes.attempt != probe_id.attempt || probe_id.kind == Kind::Readiness {
            return None;
        }

        let probe_state = container_probes.by_kind.get_mut(&probe_id.kind)?;
        let is_first = probe_state.excused_since.is_none();
        if now >= *probe_state.excused_since.get_or_insert(now) + MAX_EXCUSED_MS {
            return None;
        }

        probe_state.due = Some(now + timing.period_ms);

        let message = "it timed out, which does not count while the node is busy starting pods".into();
        Some(if is_first { vec![Effect::Warning { which: probe_id.clone(), message }] } else { Vec::new() })
    }

    fn record_outcome(
        &mut self,
        now: u64,
        probe_id: ProbeId,
        outcome: Result<Success, String>,
    ) -> Vec<Effect> {
        let key = (probe_id.container.clone(), probe_id.kind);
        let (Some(timing), Some(container_probes)) =
            (self.timings.get(&key).copied(), self.containers.get_mut(&probe_id.container))
        else {
            return Vec::new();
        };
        if container_probes.attempt != probe_id.attempt {
            return Vec::new();
        }

        let Some(probe_state) = container_probes.by_kind.get_mut(&probe_id.kind) else { return Vec::new() };
        probe_state.due = Some(now + timing.period_ms);

        match outcome {
            Ok(success) => {
                let mut effects = Vec::new();
                if let Success::Warning(message) = success
                    && probe_state.last_message != message
                {
                    probe_state.last_message.clone_from(&message);
                    effects.push(Effect::Warning { which: probe_id.clone(), message });
                }

                probe_state.success_streak = probe_state.success_streak.saturating_add(1);
                probe_state.failure_streak = 0;
                probe_state.excused_since = None;
                if probe_state.success_streak >= timing.success_threshold {
                    container_probes.record_success(now, probe_id.kind);
                }
                effects
            }
            Err(message) => {
                probe_state.failure_streak = probe_state.failure_streak.saturating_add(1);
                probe_state.success_streak = 0;

                let failure_streak = probe_state.failure_streak;
                let has_reached_threshold = probe_state.failure_streak >= timing.failure_threshold;

                let mut effects = Vec::new();
                if failure_streak == 1 || probe_state.last_message != message {
                    probe_state.last_message.clone_from(&message);
                    effects.push(Effect::Unhealthy { which: probe_id.clone(), message });
                }

                if has_reached_threshold && probe_id.kind == Kind::Readiness {
                    container_probes.ready = false;
                } else if has_reached_threshold {
                    probe_state.failure_streak = 0;
                    container_probes.is_unhealthy = self.has_health_checks;
                    effects.push(Effect::Restart { which: probe_id });
                }

                effects
            }
        }
    }

    fn begin_due(&mut self, now: u64, effects: &mut Vec<Effect>) {
        for (name, container_probes) in &mut self.containers {
            for (kind, probe_state) in &mut container_probes.by_kind {
                if probe_state.due.is_some_and(|due| due <= now) {
                    probe_state.due = None;
                    let container = name.clone();
                    let attempt = container_probes.attempt;
                    effects.push(Effect::Probe(ProbeId { container, attempt, kind: *kind }));
                }
            }
        }
    }
}

impl ContainerProbes {
    fn record_success(&mut self, now: u64, kind: Kind) {
        match kind {
            Kind::Startup => {
                self.started = true;
                for (kind, probe_state) in &mut self.by_kind {
                    probe_state.due = (*kind != Kind::Startup).then_some(now);
                }
            }
            Kind::Readiness => self.ready = true,
            Kind::Liveness => self.is_unhealthy = false,
        }
    }
}

fn timing(probe: Probe<'_>) -> Timing {
    let number =
        |value: Option<i64>, default| value.and_then(|value| u64::try_from(value).ok()).unwrap_or(default);
    let count = |value, default| u32::try_from(number(value, default).max(1)).unwrap_or(u32::MAX);
    Timing {
        delay_ms: number(Some(probe.initial_delay_seconds()), 0).saturating_mul(1000),
        period_ms: number(probe.period_seconds(), 10).max(1).saturating_mul(1000),
        success_threshold: count(Some(probe.success_threshold()), 1),
        failure_threshold: count(probe.failure_threshold(), 3),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn probes(container: Value) -> Probes {
        let mut container = container;
        container["name"] = json!("a");
        Probes::of(&Object(json!({"spec": {"containers": [container]}})))
    }

    fn probe(extra: Value) -> Value {
        let mut probe = json!({"tcpSocket": {"port": 80}, "periodSeconds": 10, "failureThreshold": 2, "successThreshold": 1});
        for (key, value) in extra.as_object().unwrap() {
            probe[key] = value.clone();
        }
        probe
    }

    fn running_input(attempt: u32, was_ready: bool) -> Input {
        Input::Running(vec![Running { container: "a".into(), attempt, was_started: was_ready, was_ready }])
    }

    fn which(kind: Kind) -> ProbeId {
        ProbeId { container: "a".into(), attempt: 0, kind }
    }

    fn ended(kind: Kind, is_success: bool) -> Input {
        Input::Ended {
            which: which(kind),
            outcome: if is_success { Ok(Success::Plain) } else { Err("no".into()) },
        }
    }

    fn begins(kind: Kind) -> Vec<Effect> {
        vec![Effect::Probe(which(kind))]
    }

    #[test]
    fn failed_health_check_makes_only_a_stacks_container_unready() {
        for is_stack in [false, true] {
            let mut probes =
                Probes { has_health_checks: is_stack, ..probes(json!({"livenessProbe": probe(json!({}))})) };
            probes.handle(0, running_input(0, false));
            probes.handle(1, ended(Kind::Liveness, false));
            assert!(probes.is_ready("a"));

            probes.handle(2, ended(Kind::Liveness, false));
            assert_eq!(probes.is_ready("a"), !is_stack);

            probes.handle(3, running_input(1, false));
            assert!(probes.is_ready("a"), "its next attempt");
        }
    }

    #[test]
    fn container_without_probes_is_ready() {
        let mut probes = probes(json!({}));
        assert_eq!(probes.handle(0, running_input(0, false)), []);
        assert!(probes.is_ready("a") && probes.is_started("a"));
        assert_eq!(probes.next_due(), None);
    }

    #[test]
    fn readiness_follows_the_success_and_failure_thresholds() {
        let mut probes = probes(
            json!({"readinessProbe": probe(json!({"initialDelaySeconds": 5, "successThreshold": 2}))}),
        );
        assert_eq!(probes.handle(1_000, running_input(0, false)), []);
        assert!(!probes.is_ready("a") && probes.is_started("a"));
        assert_eq!(probes.next_due(), Some(6_000));
        assert_eq!(probes.handle(6_000, running_input(0, false)), begins(Kind::Readiness));
        assert_eq!(probes.next_due(), None, "one at a time");

        probes.handle(6_100, ended(Kind::Readiness, true));
        assert!(!probes.is_ready("a"));
        assert_eq!(probes.handle(16_100, running_input(0, false)), begins(Kind::Readiness));

        probes.handle(16_200, ended(Kind::Readiness, true));
        assert!(probes.is_ready("a"));

        let effects = probes.handle(26_200, ended(Kind::Readiness, false));
        assert!(matches!(effects[..], [Effect::Unhealthy { .. }]), "{effects:?}");
        assert!(probes.is_ready("a"), "one failure is below the threshold");
        assert_eq!(
            probes.handle(26_300, ended(Kind::Readiness, false)),
            [],
            "no restart, and only one event"
        );
        assert!(!probes.is_ready("a"));
    }

    #[test]
    fn liveness_restarts_after_enough_failures_in_a_row() {
        let mut probes = probes(json!({"livenessProbe": probe(json!({}))}));
        assert_eq!(probes.handle(0, running_input(0, false)), begins(Kind::Liveness));
        assert!(probes.is_ready("a"));

        probes.handle(1, ended(Kind::Liveness, false));
        probes.handle(2, ended(Kind::Liveness, true));
        probes.handle(3, ended(Kind::Liveness, false));
        assert_eq!(
            probes.handle(4, ended(Kind::Liveness, false)),
            [Effect::Restart { which: which(Kind::Liveness) }]
        );
        assert_eq!(probes.handle(5, ended(Kind::Liveness, false)).len(), 1, "the count starts over");
    }

    #[test]
    fn timeouts_under_load_end_readiness_and_postpone_a_restart() {
        let strict = probe(json!({"failureThreshold": 1}));
        let mut probes = probes(json!({"readinessProbe": strict, "livenessProbe": strict}));
        let timeout = |kind| Input::TimedOutUnderLoad { which: which(kind), message: "late".into() };
        let restart = Effect::Restart { which: which(Kind::Liveness) };
        probes.handle(0, running_input(0, true));

        probes.handle(0, timeout(Kind::Readiness));
        assert!(!probes.is_ready("a"));

        assert!(matches!(probes.handle(0, timeout(Kind::Liveness))[..], [Effect::Warning { .. }]));
        assert_eq!(probes.handle(0, timeout(Kind::Liveness)), []);
        probes.handle(1, ended(Kind::Liveness, true));

        for now in [MAX_EXCUSED_MS, 2 * MAX_EXCUSED_MS - 1] {
            assert!(!probes.handle(now, timeout(Kind::Liveness)).contains(&restart));
            assert_eq!(probes.next_due(), Some(now + 10_000));
        }
        assert!(probes.handle(2 * MAX_EXCUSED_MS, timeout(Kind::Liveness)).contains(&restart));
    }

    #[test]
    fn warning_is_a_success_and_is_reported_once() {
        let mut probes = probes(json!({"readinessProbe": probe(json!({}))}));
        let warned =
            Input::Ended { which: which(Kind::Readiness), outcome: Ok(Success::Warning("why".into())) };
        probes.handle(0, running_input(0, false));

        assert!(matches!(probes.handle(1, warned.clone())[..], [Effect::Warning { .. }]));
        assert!(probes.is_ready("a"));
        assert_eq!(probes.handle(2, warned), []);
    }

    #[test]
    fn only_the_readiness_of_a_stopping_container_is_probed() {
        let mut probes =
            probes(json!({"readinessProbe": probe(json!({})), "livenessProbe": probe(json!({}))}));
        probes.handle(0, running_input(0, true));

        assert_eq!(probes.handle(10_000, Input::Stopping("a".into())), begins(Kind::Readiness));
        assert!(probes.is_ready("a"));

        for now in [10_001, 10_002] {
            assert_eq!(probes.handle(now, ended(Kind::Liveness, false)), []);
            probes.handle(now, ended(Kind::Readiness, false));
        }
        assert!(!probes.is_ready("a"));
    }

    #[test]
    fn abandoned_attempt_never_becomes_ready() {
        let mut probes = probes(json!({"startupProbe": probe(json!({}))}));
        probes.handle(0, running_input(0, false));
        probes.handle(0, Input::Abandoned("a".into()));

        probes.handle(1, ended(Kind::Startup, true));
        assert!(!probes.is_ready("a"));
    }

    #[test]
    fn other_probes_wait_for_the_startup_probe() {
        let container_spec = json!({"startupProbe": probe(json!({})), "readinessProbe": probe(json!({})), "livenessProbe": probe(json!({}))});
        let mut probes = probes(container_spec);
        assert_eq!(probes.handle(0, running_input(0, false)), begins(Kind::Startup));
        assert!(!probes.is_started("a"));

        probes.handle(1, ended(Kind::Startup, false));
        let effects = probes.handle(2, ended(Kind::Startup, true));
        assert_eq!(effects, [begins(Kind::Readiness), begins(Kind::Liveness)].concat());
        assert!(probes.is_started("a") && !probes.is_ready("a"));

        probes.handle(3, ended(Kind::Readiness, true));
        assert!(probes.is_ready("a"));
        assert_eq!(
            probes.handle(100_000, running_input(0, false)),
            begins(Kind::Readiness),
            "the start is not probed again"
        );
    }

    #[test]
    fn failing_startup_probe_restarts_the_container() {
        let mut probes = probes(json!({"startupProbe": probe(json!({}))}));
        probes.handle(0, running_input(0, false));
        probes.handle(1, ended(Kind::Startup, false));
        let effects = probes.handle(2, ended(Kind::Startup, false));
        assert_eq!(effects, [Effect::Restart { which: which(Kind::Startup) }]);
    }

    #[test]
    fn results_of_an_earlier_attempt_are_ignored() {
        let mut probes = probes(json!({"readinessProbe": probe(json!({}))}));
        probes.handle(0, running_input(0, false));
        let new = ProbeId { attempt: 1, ..which(Kind::Readiness) };
        assert_eq!(probes.handle(1, running_input(1, false)), [Effect::Probe(new)]);

        probes.handle(2, ended(Kind::Readiness, true));
        assert!(!probes.is_ready("a"));
        assert_eq!(probes.handle(3, Input::Running(vec![])), []);
    }

    #[test]
    fn readiness_survives_an_agent_restart() {
        let container_spec = json!({"startupProbe": probe(json!({})), "readinessProbe": probe(json!({}))});
        let mut probes = probes(container_spec);
        assert_eq!(probes.handle(0, running_input(0, true)), []);
        assert!(probes.is_ready("a") && probes.is_started("a"));
        assert_eq!(probes.handle(10_000, running_input(0, true)), begins(Kind::Readiness), "after a period");
    }
}

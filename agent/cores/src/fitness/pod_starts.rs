//! Whether this node can start pods, as a synchronous core on each node.
//!
//! A start that fails or hangs proves nothing, because the pod's image or spec may be at fault. It only causes a test with a pod
//! of the node's own, and only tests decide. While no start fails, no test runs.

/// The delay of the first test, which then covers all starts that fail together.
const FIRST_TEST_MS: u64 = 2_000;
/// The delay of a test that must confirm the previous result.
const CONFIRM_MS: u64 = 5_000;
/// The interval between tests while the node cannot start pods.
const RETRY_MS: u64 = 10_000;
/// The pause after a false alarm, which a pod with a bad image raises again and again.
const QUIET_MS: u64 = 60_000;
/// How long a test may run while no other pod starts either. The timeout factor multiplies it.
const HANG_MS: u64 = 120_000;
/// The least time between changes of the message, each of which is a write to the store.
const REWORD_MS: u64 = 60_000;
/// Results in a row that change the verdict.
const FAILURES_TO_MARK: u32 = 3;
const PASSES_TO_CLEAR: u32 = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// The start of a pod has failed, or takes long.
    Suspicion,
    /// A pod has started a container for the first time, so the node is slow at worst.
    Progress,
    TestEnded(Result<(), String>),
    /// Time has passed, or the settings may have changed.
    Tick,
}

#[derive(Debug, Clone, Copy)]
pub struct Settings {
    pub is_enabled: bool,
    pub timeout_factor: u32,
}

/// An action for the driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Run the test pod, and pass [`Input::TestEnded`]. No other test begins until then.
    RunTest,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Idle { quiet_until: u64 },
    Scheduled { at: u64 },
    Testing { hangs_at: u64 },
}

/// Times are milliseconds of the driver's monotonic clock.
#[derive(Debug)]
pub struct StartCheck {
    phase: Phase,
    failure: Option<String>,
    worded_at: u64,
    /// The latest results in a row that contradict the verdict.
    contradictions: u32,
}

impl StartCheck {
    /// A failure that the previous agent has reported stays until tests have passed.
    pub fn new(now: u64, reported_failure: Option<String>) -> StartCheck {
        let phase = match reported_failure {
            Some(_) => Phase::Scheduled { at: now },
            None => Phase::Idle { quiet_until: now },
        };

        StartCheck { phase, failure: reported_failure, worded_at: now, contradictions: 0 }
    }

    /// The verdict: why the node cannot start pods.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// When the next [`Input::Tick`] is due.
    pub fn next_wake(&self) -> Option<u64> {
        match self.phase {
            Phase::Idle { .. } => None,
            Phase::Scheduled { at } | Phase::Testing { hangs_at: at } => Some(at),
        }
    }

    pub fn handle(&mut self, now: u64, input: Input, settings: Settings) -> Option<Effect> {
        let hang_ms = HANG_MS * u64::from(settings.timeout_factor.max(1));

        match (input, self.phase) {
            (Input::Suspicion, Phase::Idle { quiet_until }) => {
                self.phase = Phase::Scheduled { at: quiet_until.max(now + FIRST_TEST_MS) };
            }
            (Input::Progress, _) => self.record_progress(now + hang_ms),
            (Input::TestEnded(Ok(())), _) => self.record_pass(now),
            (Input::TestEnded(Err(error)), _) => self.record_failure(now, &error),
            (Input::Suspicion | Input::Tick, _) => {}
        }

        let mut effect = None;
        match self.phase {
            Phase::Scheduled { .. } if !settings.is_enabled => self.phase = Phase::Idle { quiet_until: now },
            Phase::Scheduled { at } if at <= now => {
                self.phase = Phase::Testing { hangs_at: now + hang_ms };
                effect = Some(Effect::RunTest);
            }
            Phase::Testing { hangs_at } if hangs_at <= now => {
                self.phase = Phase::Testing { hangs_at: now + hang_ms };
                self.mark(now, format!("a test pod has not started within {} s", hang_ms / 1_000));
            }
            _ => {}
        }

        if !settings.is_enabled {
            self.failure = None;
            self.contradictions = 0;
        }
        effect
    }

    /// On an overloaded node, a test can also fail by one of the runtime's timeouts.
    fn record_progress(&mut self, next_timeout: u64) {
        if let Phase::Testing { hangs_at } = &mut self.phase {
            *hangs_at = next_timeout;
        }

        if self.failure.is_none() {
            self.contradictions = 0;
        }
    }

    fn record_pass(&mut self, now: u64) {
        if self.failure.is_none() {
            self.contradictions = 0;
            self.phase = Phase::Idle { quiet_until: now + QUIET_MS };
            return;
        }

        self.contradictions += 1;
        self.phase = Phase::Scheduled { at: now + CONFIRM_MS };

        if self.contradictions >= PASSES_TO_CLEAR {
            self.failure = None;
            self.contradictions = 0;
            self.phase = Phase::Idle { quiet_until: now };
        }
    }

    fn record_failure(&mut self, now: u64, error: &str) {
        if self.failure.is_none() && self.contradictions + 1 < FAILURES_TO_MARK {
            self.contradictions += 1;
            self.phase = Phase::Scheduled { at: now + CONFIRM_MS };
            return;
        }

        self.mark(now, format!("a test pod failed: {error}"));
        self.phase = Phase::Scheduled { at: now + RETRY_MS };
    }

    fn mark(&mut self, now: u64, message: String) {
        self.contradictions = 0;

        if self.failure.is_none() || now - self.worded_at >= REWORD_MS {
            self.failure = Some(message);
            self.worded_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Node {
        check: StartCheck,
        settings: Settings,
        now: u64,
        tests: u32,
    }

    impl Node {
        fn new(reported_failure: Option<&str>) -> Node {
            let check = StartCheck::new(0, reported_failure.map(String::from));
            Node { check, settings: Settings { is_enabled: true, timeout_factor: 1 }, now: 0, tests: 0 }
        }

        /// Passes `input` once a second. Each test ends at once with the result, or hangs without one.
        fn run(&mut self, seconds: u64, input: &Input, result: Option<Result<(), &str>>) {
            for _ in 0..seconds {
                self.now += 1_000;
                if self.check.handle(self.now, input.clone(), self.settings).is_none() {
                    continue;
                }

                self.tests += 1;
                if let Some(result) = result {
                    let ended = Input::TestEnded(result.map_err(String::from));
                    assert_eq!(self.check.handle(self.now, ended, self.settings), None);
                }
            }
        }
    }

    const PASS: Option<Result<(), &str>> = Some(Ok(()));
    const FAIL: Option<Result<(), &str>> = Some(Err("read-only"));

    #[test]
    fn no_test_runs_while_pods_start() {
        let mut node = Node::new(None);
        node.run(600, &Input::Progress, FAIL);
        assert_eq!((node.tests, node.check.next_wake()), (0, None));
    }

    #[test]
    fn bad_pod_causes_a_test_a_minute_and_no_verdict() {
        let mut node = Node::new(None);
        node.run(600, &Input::Suspicion, PASS);
        assert_eq!((node.tests, node.check.failure()), (10, None));
    }

    #[test]
    fn three_failures_in_a_row_mark_the_node_and_two_passes_clear_it() {
        let mut node = Node::new(None);
        node.run(8, &Input::Suspicion, FAIL);
        node.run(5, &Input::Tick, PASS);
        node.run(65, &Input::Suspicion, FAIL);
        assert_eq!((node.tests, node.check.failure()), (5, None));

        node.run(5, &Input::Tick, FAIL);
        assert_eq!(node.check.failure(), Some("a test pod failed: read-only"));

        node.run(10, &Input::Tick, PASS);
        node.run(5, &Input::Tick, FAIL);
        node.run(10, &Input::Tick, PASS);
        assert!(node.check.failure().is_some());

        node.run(5, &Input::Tick, PASS);
        assert_eq!((node.check.failure(), node.check.next_wake()), (None, None));
    }

    #[test]
    fn failing_tests_do_not_mark_a_node_on_which_pods_start() {
        let mut node = Node::new(None);
        node.run(1, &Input::Suspicion, FAIL);
        node.run(600, &Input::Progress, FAIL);
        assert_eq!(node.check.failure(), None);

        node.run(15, &Input::Tick, FAIL);
        assert!(node.check.failure().is_some());
    }

    #[test]
    fn hanging_test_marks_the_node_only_if_no_pod_starts() {
        let mut node = Node::new(None);
        node.settings.timeout_factor = 2;
        node.run(3, &Input::Suspicion, None);
        node.run(3_600, &Input::Progress, None);
        node.run(239, &Input::Suspicion, None);
        assert_eq!(node.check.failure(), None);

        node.run(1, &Input::Tick, None);
        assert_eq!(node.check.failure(), Some("a test pod has not started within 240 s"));

        node.run(3_600, &Input::Suspicion, None);
        assert_eq!(node.tests, 1, "hanging tests must not pile up");
    }

    #[test]
    fn restarted_agent_keeps_the_verdict_until_its_tests_pass() {
        let mut node = Node::new(Some("earlier"));
        node.run(55, &Input::Tick, FAIL);
        assert_eq!(node.check.failure(), Some("earlier"));

        node.run(10, &Input::Tick, FAIL);
        assert_eq!(node.check.failure(), Some("a test pod failed: read-only"));

        node.run(15, &Input::Tick, PASS);
        assert_eq!(node.check.failure(), None);
    }

    #[test]
    fn exempt_node_is_cleared_and_not_tested() {
        let mut node = Node::new(Some("earlier"));
        node.settings.is_enabled = false;
        node.run(600, &Input::Suspicion, FAIL);
        assert_eq!((node.tests, node.check.failure()), (0, None));
    }
}

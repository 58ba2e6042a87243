//! Schedules the health check of one run of a Docker-style container, and derives its status by Docker's rules.
//!
//! This is a synchronous core: times are milliseconds of a monotonic clock. The status restarts nothing.

use api::containers::lifecycle::{Health, HealthCheck, HealthResult};

pub const STARTING: &str = "starting";
pub const HEALTHY: &str = "healthy";
pub const UNHEALTHY: &str = "unhealthy";

const DEFAULT_INTERVAL_MS: u64 = 30_000;
const DEFAULT_TIMEOUT_MS: u64 = 30_000;
const DEFAULT_START_INTERVAL_MS: u64 = 5_000;
const DEFAULT_RETRIES: u32 = 3;
/// Limits the load that one container's checks can put on its node and on the store.
const MIN_INTERVAL_MS: u64 = 100;
const MAX_LOG_LENGTH: usize = 5;

#[derive(Debug)]
pub struct Monitor {
    check: HealthCheck,
    start_period_end: u64,
    /// When the next check is due; `None` while one is in flight.
    due: Option<u64>,
    /// When the last check began.
    last_start_ms: u64,
    current: Health,
    /// `current` at the last change of status, so that a check that changes nothing causes no write.
    reported: Health,
}

fn millis_or_default(nanos: u64, default: u64) -> u64 {
    if nanos == 0 { default } else { nanos / 1_000_000 }
}

impl Monitor {
    /// `reported_health` is what has been reported for this run, before a pause or by a previous agent.
    pub fn new(check: HealthCheck, reported_health: Option<Health>, ran_for_ms: u64, now: u64) -> Monitor {
        let current =
            reported_health.unwrap_or_else(|| Health { status: STARTING.into(), ..Health::default() });
        let start_period_end = now + millis_or_default(check.start_period, 0).saturating_sub(ran_for_ms);
        let mut monitor = Monitor {
            check,
            start_period_end,
            due: None,
            last_start_ms: now,
            reported: current.clone(),
            current,
        };
        monitor.schedule(now);
        monitor
    }

    pub fn health(&self) -> &Health {
        &self.reported
    }

    pub fn due(&self) -> Option<u64> {
        self.due
    }

    /// Returns the timeout of a check that is to run now.
    pub fn begin(&mut self, now: u64) -> Option<u64> {
        self.due.take_if(|due| *due <= now)?;
        self.last_start_ms = now;
        Some(millis_or_default(self.check.timeout, DEFAULT_TIMEOUT_MS))
    }

    pub fn record_result(&mut self, now: u64, result: HealthResult) {
        let retries = if self.check.retries == 0 { DEFAULT_RETRIES } else { self.check.retries };
        if result.exit_code == 0 {
            self.current.status = HEALTHY.into();
            self.current.failing_streak = 0;
        } else if !self.is_in_start_period(self.last_start_ms) {
            self.current.failing_streak = self.current.failing_streak.saturating_add(1);
            if self.current.failing_streak >= retries {
                self.current.status = UNHEALTHY.into();
            }
        }

        self.current.log.push(result);
        self.current.log.drain(..self.current.log.len().saturating_sub(MAX_LOG_LENGTH));

        if self.current.status != self.reported.status {
            self.reported = self.current.clone();
        }

        self.schedule(now);
    }

    /// The first success ends the start period early.
    fn is_in_start_period(&self, time: u64) -> bool {
        self.current.status == STARTING && time < self.start_period_end
    }

    fn schedule(&mut self, now: u64) {
        let interval = if self.is_in_start_period(now) {
            millis_or_default(self.check.start_interval, DEFAULT_START_INTERVAL_MS)
        } else {
            millis_or_default(self.check.interval, DEFAULT_INTERVAL_MS)
        };
        self.due = Some(now + interval.max(MIN_INTERVAL_MS));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    /// Runs a check with each exit code. Returns when it ran, in seconds, and the status after it.
    fn run_checks(monitor: &mut Monitor, codes: &[i32]) -> String {
        let steps = codes.iter().map(|&exit_code| {
            let now = monitor.due().unwrap();
            assert_eq!(monitor.begin(now - 1), None);
            assert_eq!((monitor.begin(now), monitor.begin(now)), (Some(30_000), None), "one at a time");
            monitor.record_result(now, HealthResult { exit_code, ..HealthResult::default() });
            format!("{} {}", now / 1000, monitor.health().status)
        });

        steps.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn health_follows_three_failures_or_one_success() {
        let mut monitor = Monitor::new(HealthCheck::default(), None, 0, 0);
        assert_eq!(
            run_checks(&mut monitor, &[1, 0, 1, 1]),
            "30 starting, 60 healthy, 90 healthy, 120 healthy"
        );
        assert_eq!(monitor.health().log.len(), 2, "the report changes only with the status");
        assert_eq!(run_checks(&mut monitor, &[1, 0]), "150 unhealthy, 180 healthy");
        assert_eq!((monitor.health().log.len(), monitor.health().failing_streak), (5, 0));
    }

    #[test]
    fn start_period_ignores_failures_until_a_success() {
        let check = HealthCheck { start_period: 12 * SECOND, retries: 1, ..HealthCheck::default() };
        let monitor = |ran_for_ms| Monitor::new(check.clone(), None, ran_for_ms, 0);
        assert_eq!(run_checks(&mut monitor(0), &[1, 1, 1]), "5 starting, 10 starting, 15 unhealthy");
        assert_eq!(run_checks(&mut monitor(0), &[0, 1]), "5 healthy, 35 unhealthy");
        assert_eq!(run_checks(&mut monitor(9_000), &[1]), "5 unhealthy", "a new agent does not extend it");
    }

    #[test]
    fn health_survives_an_agent_restart() {
        let reported_health = Health { status: HEALTHY.into(), ..Health::default() };
        let mut monitor = Monitor::new(HealthCheck::default(), Some(reported_health.clone()), 0, 0);
        run_checks(&mut monitor, &[0, 1, 0]);
        assert_eq!(monitor.health(), &reported_health);
    }
}

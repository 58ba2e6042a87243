//! Asks the pods what they run, and what their volumes hold.

use std::collections::BTreeSet;
use std::time::Duration;

use api::Object;
use api::typed::{ConditionStatus, Pod};

use super::{POLL_INTERVAL, Player};
use crate::clock;
use crate::random_user::checks::{Check, Finding, REPORT_LINE, Report};
use crate::random_user::model::Expectation;
use crate::random_user::script::mark_line;

/// How long a workload may take to return.
const RETURN_TIMEOUT: Duration = Duration::from_secs(90);
/// The exit code of `skein why` for a fault.
const EXIT_FAULT: i32 = 3;

fn is_ready(pod: &Object) -> bool {
    Pod::of(pod)
        .status()
        .conditions()
        .any(|entry| entry.type_() == "Ready" && entry.status() == ConditionStatus::True)
}

fn volume_of(pod: &Object) -> Option<&str> {
    let mut claims =
        Pod::of(pod).spec().volumes().map(|volume| volume.persistent_volume_claim().claim_name());
    claims.find(|name| !name.is_empty())
}

/// Why a workload does not run yet.
type Delay = String;

impl Player<'_> {
    fn pods(&self) -> Result<Vec<Object>, Finding> {
        Ok(self.list("pods")?.into_iter().map(Object).collect())
    }

    fn exec(&self, pod: &Object, line: &str) -> Result<String, Delay> {
        let exit = self.shell(&format!("skein exec {} -- sh -c '{line}'", pod.name()));
        if exit.code == Some(0) { Ok(exit.stdout) } else { Err(exit.output) }
    }

    /// A workload's pods, once exactly those of its replicas are ready.
    fn ready_pods(&self, expected: &Expectation) -> Result<Result<Vec<Object>, Delay>, Finding> {
        let (key, value) = &expected.label;
        let mut pods = self.pods()?;
        pods.retain(|pod| pod.label(key) == Some(value) && !pod.is_deleting() && !Pod::of(pod).has_ended());

        let ready_count = pods.iter().filter(|pod| is_ready(pod)).count();
        let volumes: BTreeSet<&str> = pods.iter().filter_map(volume_of).collect();

        Ok(if ready_count != expected.replicas || pods.len() != expected.replicas {
            Err(format!(
                "{ready_count} of its {} pods are ready, instead of {}",
                pods.len(),
                expected.replicas
            ))
        } else if !volumes.iter().eq(expected.marks.keys()) {
            Err(format!("its pods mount {volumes:?}"))
        } else {
            Ok(pods)
        })
    }

    /// A wrong answer is a finding at once.
    fn observe(&self, expected: &Expectation, check: Check) -> Result<Result<(), Delay>, Finding> {
        let pods = match self.ready_pods(expected)? {
            Ok(pods) => pods,
            Err(delay) => return Ok(Err(delay)),
        };

        for pod in &pods {
            match self.exec(pod, REPORT_LINE) {
                Ok(text) => Report::parse(&text).judge(expected, volume_of(pod), check)?,
                Err(delay) => return Ok(Err(delay)),
            }
        }
        Ok(Ok(()))
    }

    fn wait_for(
        &self,
        expected: &Expectation,
        check: Check,
        attempt: impl Fn() -> Result<Result<(), Delay>, Finding>,
    ) -> Result<(), Finding> {
        let mut last_delay = Delay::new();
        let outcome = clock::poll(self.cluster.scaled(RETURN_TIMEOUT), POLL_INTERVAL, || match attempt() {
            Ok(Err(delay)) => {
                last_delay = delay;
                None
            }
            result => Some(result.map(drop)),
        });

        outcome.unwrap_or_else(|| {
            let why = self.shell(&format!("skein why deployment/{}", expected.deployment)).output;
            check.fails(format!("{} has not returned: {last_delay}\n{why}", expected.deployment))
        })
    }

    pub(super) fn wait_for_all(&self, expectations: &[Expectation], check: Check) -> Result<(), Finding> {
        expectations
            .iter()
            .try_for_each(|expected| self.wait_for(expected, check, || self.observe(expected, check)))
    }

    pub(super) fn wait_until_unharmed(&self, line: &str) -> Result<(), Finding> {
        let succeeds = || (self.shell(line).code == Some(0)).then_some(());

        match clock::poll(self.cluster.scaled(RETURN_TIMEOUT), POLL_INTERVAL, succeeds) {
            Some(()) => Ok(()),
            None => Check::Kept.fails(format!("'{line}' keeps failing:\n{}", self.shell(line).output)),
        }
    }

    /// A fault may take a pod away just after the command, but never brings a wrong one.
    pub(super) fn check_reached(&self, expectations: &[Expectation]) -> Result<(), Finding> {
        if self.faults.is_some() {
            return self.wait_for_all(expectations, Check::ExitCode);
        }

        for expected in expectations {
            if let Err(delay) = self.observe(expected, Check::ExitCode)? {
                return Check::ExitCode
                    .fails(format!("the command has succeeded, but {}: {delay}", expected.deployment));
            }
        }
        Ok(())
    }

    pub(super) fn mark(&self, number: u32, expectations: &[Expectation]) -> Result<(), Finding> {
        let write =
            |pods: Vec<Object>| pods.iter().try_for_each(|pod| self.exec(pod, &mark_line(number)).map(drop));

        for expected in expectations {
            self.wait_for(expected, Check::Returns, || Ok(self.ready_pods(expected)?.and_then(write)))?;
        }
        Ok(())
    }

    /// Only a workload that the user has broken is excused, and only if `why` says so beforehand.
    pub(super) fn restart(&self, expectations: &[Expectation]) -> Result<(), Finding> {
        let (doomed, others): (Vec<_>, Vec<_>) =
            expectations.iter().cloned().partition(|expected| expected.is_doomed);

        for Expectation { deployment, .. } in &doomed {
            let line = format!("skein why deployment/{deployment}");
            let is_reported = || (self.shell(&line).code == Some(EXIT_FAULT)).then_some(());

            if clock::poll(self.cluster.scaled(Duration::from_secs(20)), POLL_INTERVAL, is_reported).is_none()
            {
                return Check::Returns.fails(format!(
                    "{deployment} cannot start again, but why says:\n{}",
                    self.shell(&line).output
                ));
            }
        }

        self.stdout("skein delete pods --all")?;
        self.wait_for_all(&others, Check::Returns)
    }
}

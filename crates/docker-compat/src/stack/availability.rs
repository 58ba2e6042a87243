//! The two settings that a stack keeps from deploy to deploy: high availability, and how long its clients wait.
//!
//! They are annotations of its workloads, not of their templates, so a change replaces no pods.

use std::time::Duration;

use api::stacks::{STABLE_ADDRESS, has_stable_addresses};
use api::typed::Workload;
use api::{Object, hold};

use super::{Service, Stack};
use crate::size;

/// The size of the stack's new replicated volumes.
const HIGHLY_AVAILABLE: &str = "skein.dev/highly-available";
/// The value of `--hold`.
const STACK_HOLD: &str = "skein.dev/stack-hold";
const OFF: &str = "off";
/// It covers the lease of a replicated volume, and the recovery of a database.
const DEFAULT_HOLD: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Switch<T> {
    On(T),
    Off,
}

impl<T> Switch<T> {
    fn parse(text: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<Switch<T>, String> {
        match text {
            OFF => Ok(Switch::Off),
            _ => parse(text).map(Switch::On).map_err(|why| format!("{why}, or '{OFF}'")),
        }
    }

    fn value(self) -> Option<T> {
        match self {
            Switch::On(value) => Some(value),
            Switch::Off => None,
        }
    }
}

pub fn parse_size(text: &str) -> Result<Switch<u64>, String> {
    Switch::parse(text, size::volume_bytes)
}

/// A number without a unit is seconds, as in the other flags.
pub fn parse_hold(text: &str) -> Result<Switch<Duration>, String> {
    let with_unit = if text.parse::<u64>().is_ok() { format!("{text}s") } else { text.into() };
    Switch::parse(&with_unit, |text| hold::parse(text).map_err(String::from))
}

/// `None` stands for a setting that was never given.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Availability {
    pub size: Option<Switch<u64>>,
    pub hold: Option<Switch<Duration>>,
}

impl Availability {
    /// Fills what is not given with the settings of the stack's stored workloads.
    pub fn or_remembered(self, workloads: &[Object]) -> Availability {
        let values =
            |name: &'static str| workloads.iter().filter_map(move |workload| workload.annotation(name));

        let remembered_size = values(HIGHLY_AVAILABLE).find_map(|text| parse_size(text).ok());
        let remembered_hold = values(STACK_HOLD).find_map(|text| parse_hold(text).ok());
        // The flag for high availability stands for a hold, so it overrides an earlier 'off'.
        let remembered_hold = remembered_hold.filter(|hold| self.size.is_none() || *hold != Switch::Off);

        Availability { size: self.size.or(remembered_size), hold: self.hold.or(remembered_hold) }
    }

    /// The size of new volumes, if the stack is highly available.
    pub fn volume_bytes(self) -> Option<u64> {
        self.size?.value()
    }

    fn hold_limit(self) -> Option<Duration> {
        match self.hold {
            Some(hold) => hold.value(),
            None => self.volume_bytes().map(|_| DEFAULT_HOLD),
        }
    }

    /// Records the settings, and asks for the holds.
    pub(super) fn apply(self, stack: &mut Stack) -> Result<(), String> {
        for service in &mut stack.services {
            let workload = &mut service.workload;
            if let Some(bytes) = self.volume_bytes() {
                workload.set_annotation(HIGHLY_AVAILABLE, &size::quantity(bytes));
            }
            if let Some(limit) = self.hold {
                workload.set_annotation(STACK_HOLD, &limit.value().map_or(OFF.into(), hold::format));
            }

            let template = Workload::of(workload).spec().template();
            if template.metadata().labels().iter().any(|(key, _)| key == hold::ANNOTATION) {
                stack.warnings.push(format!(
                    "service {}: {} has no effect in 'labels': move it to 'deploy.labels'",
                    service.name,
                    hold::ANNOTATION
                ));
            }

            let own_limit = workload.label(hold::ANNOTATION).map(parse_hold).transpose();
            let own_limit = own_limit
                .map_err(|why| format!("service {}: the label {} {why}", service.name, hold::ANNOTATION))?;

            if let Some(limit) = own_limit.map_or(self.hold_limit(), Switch::value) {
                service.hold_clients(limit);
            }
        }

        Ok(())
    }
}

impl Service {
    fn hold_clients(&mut self, limit: Duration) {
        // A job is not replaced when it ends.
        if self.workload.kind() == "Job" {
            return;
        }

        self.hold = Some(limit);
        let value = hold::format(limit);

        if self.workload.annotation_is_true(STABLE_ADDRESS) {
            self.workload.set_annotation(hold::ANNOTATION, &value);
        }
        if let Some(published) = &mut self.published {
            published.set_annotation(hold::ANNOTATION, &value);
        }
    }

    /// Whether it has a pod to wait for, and an address at which clients can do so.
    pub(super) fn has_held_path(&self) -> bool {
        let has_pods =
            self.workload.kind() == "DaemonSet" || Workload::of(&self.workload).spec().replicas() > 0;
        has_pods && (self.published.is_some() || has_stable_addresses(&self.workload))
    }

    /// The ways to reach it on which no client waits, although it asks for that.
    pub(super) fn unheld_paths(&self) -> Vec<&'static str> {
        let pod = Object(self.workload.0["spec"]["template"].clone());
        let mut published_ports = self.published.iter().flat_map(|service| service.list("/spec/ports"));

        let paths = [
            ("by its name", !has_stable_addresses(&self.workload)),
            ("on a port of its node", crate::ports::host_ports(&pod).next().is_some()),
            ("over UDP", published_ports.any(|port| port["protocol"] == "UDP")),
        ];
        paths.into_iter().filter(|(_, is_unheld)| *is_unheld).map(|(path, _)| path).collect()
    }
}

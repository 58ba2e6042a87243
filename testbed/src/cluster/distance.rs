//! Simulates distant hosts: round trips of 60 to 100 ms, and 1 % loss in each direction.

use std::os::fd::AsFd;
use std::time::Duration;

use super::delay::DelayLine;
use super::error::ClusterError;
use crate::{Testbed, namespace};

const DELAY: Duration = Duration::from_millis(30);
const JITTER: Duration = Duration::from_millis(20);
const LOSS_RULES: &str = "table bridge faults {
  chain forward { type filter hook forward priority 0; numgen random mod 100 == 0 drop; }
}
";

/// Must be kept alive for as long as the testbed is used.
pub struct Distance(Vec<DelayLine>);

impl Distance {
    pub fn between_hosts(testbed: &Testbed) -> Result<Distance, ClusterError> {
        let lines = testbed.hosts().iter().map(|host| {
            let line = DelayLine::create(testbed.switch().namespace(), &host.port())?;
            line.set_delay(DELAY);
            line.set_jitter(JITTER);
            Ok(line)
        });

        let distance = Distance(lines.collect::<Result<_, ClusterError>>()?);
        distance.reapply(testbed)?;
        Ok(distance)
    }

    /// Replaces the shortest delay in each direction.
    pub fn set_delay(&self, delay: Duration) {
        for line in &self.0 {
            line.set_delay(delay);
        }
    }

    /// Must follow a boot: a delay is bound to the host's port, which is new.
    pub fn reapply(&self, testbed: &Testbed) -> Result<(), ClusterError> {
        let flush = |family| format!("add table {family} faults\ndelete table {family} faults\n");
        let rules: String = self.0.iter().map(DelayLine::rules).collect();
        let script = [flush("bridge"), flush("netdev"), LOSS_RULES.into(), rules].concat();
        namespace::run_tool(testbed.switch().namespace().as_fd(), "nft", &["-f", "-"], &script)?;
        Ok(())
    }
}

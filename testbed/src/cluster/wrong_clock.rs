//! Offsets the wall time of the skein processes on a node, through the link that `cli/src/sys.rs` reads.
//!
//! A process follows the link only if it existed at its start, so every node has one, also with a correct clock.

use std::process::Command;

use scenario::fault::{OFFSET_LINK, Offset};

use super::driver::TIMEOUT;
use super::error::{ClusterError, io_error};
use super::nodes::Nodes;
use crate::host::Host;

/// `ln` replaces the link atomically, and needs no free block. A virtual machine starts its agent by itself, so
/// the link must survive a power cut.
const SET_LINK_SCRIPT: &str = r#"ln -sfn -- "$1" "$0" && sync "${0%/*}""#;

/// An active `clock` fault.
#[derive(Debug, Clone, Copy)]
pub struct WrongClock {
    /// As it was requested.
    pub offset: Offset,
    seconds: i64,
}

impl Nodes {
    pub fn offset_clock(&self, host: &Host, offset: Offset) -> Result<(), ClusterError> {
        self.require_clock_support()?;

        let seconds = offset.seconds(agent_cluster::clock::wall().as_second());
        self.with_record(host, |node| node.clock = (seconds != 0).then_some(WrongClock { offset, seconds }));
        self.apply_clock_fault(host)
    }

    /// Makes an awake node's clock match the recorded fault.
    pub fn apply_clock_fault(&self, host: &Host) -> Result<(), ClusterError> {
        if self.is_bare {
            return Ok(());
        }

        let seconds = self.with_record(host, |node| node.clock.map_or(0, |clock| clock.seconds));
        let argv = ["sh", "-c", SET_LINK_SCRIPT, &OFFSET_LINK.to_string_lossy(), &seconds.to_string()];
        self.driver.run_ok(host, &argv, &[], self.scaled(TIMEOUT)).map(drop)
    }

    /// An older skein would ignore the fault. One that reads the link contains its path.
    fn require_clock_support(&self) -> Result<(), ClusterError> {
        if self.is_bare {
            return Err(ClusterError::InvalidFault(
                "on a --bare machine, set the clock with 'date -s'".to_owned(),
            ));
        }

        let skein = self.testbed.skein().ok_or(ClusterError::NoSkein)?;
        let mut grep = Command::new("grep");
        grep.args(["-qF", &OFFSET_LINK.to_string_lossy()]).arg(skein).env("LC_ALL", "C");

        if !grep.status().map_err(io_error("run grep"))?.success() {
            let message = format!(
                "{} is too old for 'clock': use the skein of this testbed's release",
                skein.display()
            );
            return Err(ClusterError::InvalidFault(message));
        }
        Ok(())
    }
}

//! Runs the functions of `operations.sh` on a node.

use std::time::Duration;

use super::SoakError;
use crate::Host;

const SCRIPT: &str = include_str!("operations.sh");
const TIMEOUT: Duration = Duration::from_secs(180);

/// Creates what lasts for the whole run.
pub const PREPARE: &str = "prepare";

/// Those that run side by side, in every round.
pub fn routine() -> impl Iterator<Item = &'static str> {
    with_prefix("repeat_")
}

/// Those that run alone.
pub fn maintenance() -> impl Iterator<Item = &'static str> {
    with_prefix("maintain_")
}

fn with_prefix(prefix: &str) -> impl Iterator<Item = &'static str> {
    let functions = SCRIPT.lines().filter_map(|line| line.strip_suffix("() {"));
    functions.filter(move |function| function.starts_with(prefix))
}

/// `name` is for the objects that it creates.
pub fn run(host: &Host, operation: &'static str, name: &str) -> Result<(), SoakError> {
    let argv = ["bash", "-c", SCRIPT, "operations", operation, name, &host.address().to_string()];
    let output = host.command(argv).timeout(TIMEOUT).run()?;

    if !output.success() {
        return Err(SoakError::Operation { operation, node: host.name().into(), output: output.stderr });
    }
    Ok(())
}

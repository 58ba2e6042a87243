//! Limits the data that a container's spec expands to.
//!
//! A small spec can name one ConfigMap thousands of times, or double a variable in each of forty others. The agent holds the
//! result in its own memory, which no pod's limit covers.

use super::spec::SpecError;

/// Linux executes no program with more than 6 MiB of arguments and variables.
const MAX_TEXT_MIB: usize = 16;
const MAX_FILES_MIB: usize = 256;

/// Counts bytes up to a limit.
pub struct Allowance {
    subject: &'static str,
    limit_mib: usize,
    used_bytes: usize,
}

impl Allowance {
    pub fn for_variables() -> Allowance {
        Allowance { subject: "environment variables", limit_mib: MAX_TEXT_MIB, used_bytes: 0 }
    }

    pub fn for_arguments() -> Allowance {
        Allowance { subject: "command and arguments", limit_mib: MAX_TEXT_MIB, used_bytes: 0 }
    }

    pub fn for_files() -> Allowance {
        Allowance { subject: "generated volumes", limit_mib: MAX_FILES_MIB, used_bytes: 0 }
    }

    pub fn take(&mut self, bytes: usize) -> Result<(), SpecError> {
        self.used_bytes = self.used_bytes.saturating_add(bytes);
        if self.used_bytes > self.limit_mib << 20 {
            return Err(SpecError::TooLarge { subject: self.subject, limit_mib: self.limit_mib });
        }

        Ok(())
    }
}

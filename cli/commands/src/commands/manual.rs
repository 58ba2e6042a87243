//! `skein man`: generates man pages from the command definitions.

use std::path::PathBuf;

use clap::Args;

use super::{CommandError, help};

#[derive(Debug, Args)]
pub struct Man {
    /// Output directory, such as /usr/local/share/man/man1.
    directory: PathBuf,
}

impl Man {
    pub fn run(self) -> Result<(), CommandError> {
        let file_error = |cause| CommandError::File { path: self.directory.clone(), cause };
        std::fs::create_dir_all(&self.directory).map_err(file_error)?;
        clap_mangen::generate_to(help::command(), &self.directory).map_err(file_error)?;
        println!("Man pages written to {}. Try 'man skein' or 'man skein-get'.", self.directory.display());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_its_page() {
        let directory = tempfile::tempdir().unwrap();
        Man { directory: directory.path().join("man1") }.run().unwrap();

        for command in help::command().get_subcommands() {
            let name = command.get_name();
            assert!(directory.path().join(format!("man1/skein-{name}.1")).is_file(), "{name}");
        }
    }
}

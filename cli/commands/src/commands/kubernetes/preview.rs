//! `--dry-run` and `-o` of the commands that change existing objects.

use api::kinds::Kind;
use clap::Args;
use serde_json::Value;

use super::resources;
use crate::commands::Output;
use crate::output::{self, Format};

#[derive(Debug, Args)]
pub struct Preview {
    /// Show what would be done without changing anything; 'client' also contacts the cluster.
    #[arg(long, value_parser = ["none", "client", "server"], default_value = "none", num_args = 0..=1, default_missing_value = "server", require_equals = true)]
    dry_run: String,
    #[command(flatten)]
    output: Output,
}

impl Preview {
    pub fn is_dry_run(&self) -> bool {
        self.dry_run != "none"
    }

    /// Prints the resulting object, or by default its name and what has happened to it.
    pub fn print(&self, kind: &Kind, mut object: Value, outcome: &str) {
        let title = resources::title(kind, object["metadata"]["name"].as_str().unwrap_or(""));
        api::managed::replace(&mut object, None);

        match self.output.format {
            Some(Format::Json) => output::raw(&output::json(&object)),
            // Several objects may follow each other.
            Some(Format::Yaml) => output::raw(&format!("---\n{}", output::yaml(&object))),
            Some(Format::Name) => println!("{title}"),
            Some(Format::Wide) | None if self.is_dry_run() => println!("{title} {outcome} (dry run)"),
            Some(Format::Wide) | None => println!("{title} {outcome}"),
        }
    }
}

//! Reads and changes the `filter` table with iptables' own programs, so that Docker can always read the result.
//! They run only if the table already exists. All calls block.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::docker::{self, ChainUpdate, FilterTable, Iptables};

/// How long iptables-legacy waits for another program's lock.
const LOCK_TIMEOUT_S: &str = "5";

/// The `filter` tables that have Docker's chains or ours. `nft_items` is nft's listing of the ruleset.
pub fn filter_tables(nft_items: &[Value]) -> BTreeMap<Iptables, FilterTable> {
    let has_nft_chain = nft_items.iter().map(|item| &item["chain"]).any(|chain| {
        let is_in_filter = chain["family"] == "ip" && chain["table"] == "filter";
        is_in_filter && (chain["name"] == "DOCKER" || chain["name"] == docker::CHAIN)
    });

    // Running iptables-legacy without this check would load its kernel modules.
    let legacy_names = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names").unwrap_or_default();
    let has_legacy_table = legacy_names.lines().any(|name| name == "filter");

    let mut tables = BTreeMap::new();
    for (variant, exists) in [(Iptables::Nft, has_nft_chain), (Iptables::Legacy, has_legacy_table)] {
        if !exists {
            continue;
        }

        match read_filter_table(variant) {
            Ok(table) if table.is_relevant() => {
                tables.insert(variant, table);
            }
            Ok(_) => {}
            // A DROP policy is then reported like that of any other firewall.
            Err(error) => {
                tracing::debug!(%error, program = variant.program(), "cannot read the filter table")
            }
        }
    }

    tables
}

fn read_filter_table(variant: Iptables) -> io::Result<FilterTable> {
    let output = run(&format!("{}-save", variant.program()), &["-t", "filter"], "")?;
    Ok(FilterTable::parse(&output))
}

/// The rules of all tables.
pub fn save(variant: Iptables) -> io::Result<String> {
    run(&format!("{}-save", variant.program()), &[], "")
}

pub fn update(variant: Iptables, update: &ChainUpdate) -> io::Result<()> {
    let program = format!("{}-restore", variant.program());
    run(&program, &["--noflush", "--wait", LOCK_TIMEOUT_S], &update.script())?;
    Ok(())
}

fn run(program: &str, arguments: &[&str], input: &str) -> io::Result<String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    crate::sys::kill_with_thread(&mut command);

    let mut child = command.spawn()?;
    if let Some(mut pipe) = child.stdin.take() {
        // A child that exits early reports why on its standard error.
        let _ = pipe.write_all(input.as_bytes());
    }

    let output = child.wait_with_output()?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr).trim().replace('\n', " ");
        return Err(io::Error::other(format!("{program} failed: {message}")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

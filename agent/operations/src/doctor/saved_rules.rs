//! Finds copies of skein's tables in the nftables rules that the host loads at boot.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::Finding;

/// The files that the nftables services of common distributions load, relative to /etc.
const BOOT_FILES: [&str; 4] =
    ["nftables.conf", "sysconfig/nftables.conf", "nftables.nft", "nftables/rules/main.nft"];
const MAX_FILES: usize = 256;
const MAX_FILE_BYTES: u64 = 16 << 20;
/// Part of a rule of skein 0.2.0 and 0.3.0 that nft lists, but cannot parse.
const UNLOADABLE_RULE: &str = "th dport . meta mark &";

/// `etc` is the machine's /etc. Blocks.
pub(super) fn examine(etc: &Path) -> Vec<Finding> {
    let mut pending = Vec::from(BOOT_FILES.map(|name| etc.join(name)));
    let mut visited = BTreeSet::new();
    let mut findings = Vec::new();

    while let Some(path) = pending.pop()
        && visited.len() < MAX_FILES
    {
        let Ok(path) = path.canonicalize() else { continue };
        if !path.is_file() || !visited.insert(path.clone()) {
            continue;
        }
        let Ok(rules) = read(&path) else { continue };

        let includes =
            rules.lines().filter_map(|line| line.trim_start().strip_prefix("include")?.split('"').nth(1));
        pending.extend(includes.flat_map(|pattern| expand(&etc.join(pattern))).take(MAX_FILES));
        findings.extend(finding(&path, &rules));
    }

    findings
}

fn read(path: &Path) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The files that match a path, whose last part may contain one `*`.
fn expand(pattern: &Path) -> Vec<PathBuf> {
    let wildcard = pattern.file_name().and_then(|name| name.to_str()?.split_once('*'));
    let Some(((prefix, suffix), directory)) = wildcard.zip(pattern.parent()) else {
        return vec![pattern.into()];
    };

    let matches = |name: &str| !name.starts_with('.') && name.starts_with(prefix) && name.ends_with(suffix);
    let entries = directory.read_dir().into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_str().is_some_and(matches))
        .map(|entry| entry.path())
        .collect()
}

fn finding(path: &Path, rules: &str) -> Option<Finding> {
    if !rules.lines().any(opens_our_table) {
        return None;
    }

    let effect = if rules.contains(UNLOADABLE_RULE) {
        "in a form that nft cannot load, so the host's own rules are not loaded at boot either"
    } else {
        "whose outdated rules apply after each boot or reload until the agent replaces them"
    };
    let path = path.display();
    let command = format!(r"sed -Ei '/^table (inet|ip|arp) skein(_drill)? \{{/,/^\}}/d' '{path}'");

    Some(Finding::note(
        "firewall",
        format!("{path} has a copy of skein's table, {effect}; remove it with: {command}"),
    ))
}

/// Recognizes the first line of a table in nft's listing.
fn opens_our_table(line: &str) -> bool {
    let header = line.strip_prefix("table ").and_then(|rest| rest.split_once(" {"));
    let name = header.and_then(|(name, _)| name.split_once(' '));
    name.is_some_and(|(family, name)| netfabric::is_our_table(family, name)) && !line.contains('}')
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN_RULES: &str = "# table inet skein {\ntable inet skein_admin {\n\tchain input {\n\t}\n}\n";

    #[test]
    fn the_command_removes_only_our_tables_from_an_included_file() {
        let etc = tempfile::tempdir().unwrap();
        let saved = etc.path().join("saved.nft");
        let rules =
            format!("table inet skein {{\n\tchain a {{\n\t}}\n}}\n{OWN_RULES}table arp skein_drill {{\n}}\n");
        std::fs::write(&saved, &rules).unwrap();
        std::fs::write(etc.path().join("saved.nft.old"), &rules).unwrap();
        std::fs::write(etc.path().join("nftables.conf"), "include \"*.nft\"\ninclude \"nftables.conf\"\n")
            .unwrap();

        let findings = examine(etc.path());
        assert_eq!(findings.len(), 1);

        let command = findings[0].text.split_once(" with: ").unwrap().1;
        assert!(std::process::Command::new("sh").args(["-c", command]).status().unwrap().success());
        assert_eq!(std::fs::read_to_string(saved).unwrap(), OWN_RULES);
        assert!(examine(etc.path()).is_empty());
    }

    #[test]
    fn a_listing_of_an_older_release_is_called_unloadable() {
        let rules = "table inet skein {\n\t\tdnat ip to meta l4proto . th dport . meta mark & 0x00000000 map @port_slots\n";
        assert!(finding(Path::new("/etc/nftables.conf"), rules).unwrap().text.contains("cannot load"));
    }
}

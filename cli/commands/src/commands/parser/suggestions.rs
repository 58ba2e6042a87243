//! Chooses the command to suggest for an unknown one.
//!
//! A suggestion is a guess that people paste, so it is a whole command, and never one that deletes or interrupts.

use clap::Command;

use super::nearest;

/// Commands with these names are never suggested.
const DESTRUCTIVE: [&str; 27] = [
    "confirm-dead",
    "delete",
    "disable",
    "disconnect",
    "drain",
    "isolate",
    "kill",
    "off",
    "pause",
    "promote",
    "prune",
    "reboot",
    "recover",
    "recovery-key",
    "repair",
    "replace",
    "reset",
    "restart",
    "restore",
    "revoke",
    "rm",
    "rmi",
    "rotate",
    "stop",
    "stop-agent",
    "undo",
    "upgrade",
];
/// The length from which the start of a name counts as an abbreviation.
const MIN_PREFIX_CHARS: usize = 3;

/// `words` are the arguments up to the first flag, and `typed` is the unknown one among them.
pub fn find(root: &Command, words: &[String], typed: &str) -> Option<String> {
    let mut parent = root;
    let mut path = String::from("skein");
    for word in words.iter().filter(|word| *word != "help") {
        let Some(child) = parent.find_subcommand(word) else { break };
        path += &format!(" {}", child.get_name());
        parent = child;
    }

    if let Some(sibling) = similar_child(parent, typed) {
        return Some(format!("{path} {}", sibling.get_name()));
    }

    let top_level = root.find_subcommand(typed).filter(|command| is_harmless(command))?;
    Some(format!("skein {}", top_level.get_name()))
}

fn similar_child<'a>(parent: &'a Command, typed: &str) -> Option<&'a Command> {
    let children = || parent.get_subcommands().filter(|child| is_harmless(child));
    let names = || children().flat_map(|child| child.get_all_aliases().chain([child.get_name()]));
    let completion =
        || names().filter(|name| typed.len() >= MIN_PREFIX_CHARS && name.starts_with(typed)).min();

    parent.find_subcommand(nearest(typed, names()).or_else(completion)?)
}

fn is_harmless(command: &Command) -> bool {
    !command.is_hide_set() && !DESTRUCTIVE.contains(&command.get_name())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::help;

    fn descendants(command: &Command) -> Vec<&Command> {
        command.get_subcommands().flat_map(|child| descendants(child).into_iter().chain([child])).collect()
    }

    #[test]
    fn every_command_that_removes_something_counts_as_destructive() {
        let root = help::command();
        let commands = descendants(&root);

        for command in &commands {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let removes = ["Remove ", "Delete ", "Revoke "].iter().any(|verb| about.starts_with(verb));
            // 'system' only groups other commands.
            assert!(!removes || !is_harmless(command) || command.has_subcommands(), "{}", command.get_name());
        }

        for name in DESTRUCTIVE {
            assert!(commands.iter().any(|command| command.get_name() == name), "{name} is no command");
        }
    }
}

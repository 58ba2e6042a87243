//! Chooses what a command talks to: the local agent's socket, or the cluster of a kubeconfig (docs/security/users.md).

use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{ArgMatches, Args};

use super::CommandError;
use crate::client::{Client, kubeconfig};
use crate::platform;

/// The commands that act on the machine they run on, or that the API accepts only from root on a node.
const NODE_ONLY_COMMANDS: [&str; 14] = [
    "agent",
    "init",
    "join",
    "upgrade",
    "backup restore",
    "snapshot restore",
    "cluster restore",
    "cluster unlock",
    "cluster recovery-key",
    "cluster rotate",
    "node reset",
    "node locate",
    "node set-address",
    "registry trust",
];
const NO_KUBECONFIG: &str = "no kubeconfig found: save the output of 'skein kubeconfig' on a node as ~/.kube/config, or specify one with --kubeconfig or KUBECONFIG";
const SOCKET_CONFLICT: &str = "--socket cannot be used with --kubeconfig or --context: omit one";
/// If one of these exists, this machine is a node or is about to become one, even while its agent is stopped.
const NODE_FILES: [&str; 4] = [
    "/run/skein",
    "/var/lib/skein",
    "/lib/systemd/system/skein.service",
    "/etc/systemd/system/skein.service",
];

#[derive(Debug, Args)]
pub struct Target {
    /// Path of the agent's socket.
    #[arg(long, global = true, env = "SKEIN_SOCKET", default_value = "/run/skein/agent.sock")]
    socket: PathBuf,
    /// Connect with this kubeconfig [default: KUBECONFIG or ~/.kube/config, except for root on a node].
    #[arg(id = "kubeconfig_file", long = "kubeconfig", global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Connect with this context of the kubeconfig [default: its current context].
    #[arg(id = "kubeconfig_context", long = "context", global = true, value_name = "NAME")]
    context: Option<String>,
    #[arg(skip)]
    socket_source: Option<ValueSource>,
    /// The command's words after `skein`.
    #[arg(skip)]
    command: String,
}

#[derive(Debug, PartialEq)]
enum Choice {
    Socket,
    Kubeconfig,
}

impl Target {
    /// Adds what only the parser knows.
    pub fn complete(&mut self, matches: &ArgMatches) {
        let path = std::iter::successors(matches.subcommand(), |(_, matches)| matches.subcommand());
        self.command = path.map(|(name, _)| name).collect::<Vec<_>>().join(" ");
        self.socket_source = matches.value_source("socket");
    }

    /// An unusable kubeconfig fails only the requests, because some commands make none.
    pub fn client(&self) -> Result<Client, CommandError> {
        let is_root = nix::unistd::geteuid().is_root();
        let is_root_on_node = is_root && NODE_FILES.iter().any(|path| Path::new(path).exists());
        let paths = match &self.kubeconfig {
            Some(path) => vec![path.clone()],
            None => kubeconfig::default_paths().into_iter().filter(|path| path.exists()).collect(),
        };

        let choice = if platform::current().can_be_node() {
            self.choose(is_root, is_root_on_node, !paths.is_empty())
        } else {
            self.choose_as_client()
        };

        Ok(match choice.map_err(CommandError::Failed)? {
            Choice::Socket => Client::local(self.socket.clone()),
            Choice::Kubeconfig if paths.is_empty() => Client::remote(Err(NO_KUBECONFIG.into())),
            Choice::Kubeconfig => Client::remote(kubeconfig::load(&paths, self.context.as_deref())),
        })
    }

    /// A build that cannot be a node uses a socket only on request.
    fn choose_as_client(&self) -> Result<Choice, String> {
        if NODE_ONLY_COMMANDS.contains(&self.command.as_str()) || self.command == "compose" {
            return Err(platform::needs_node(&format!("'skein {}'", self.command)));
        }

        let is_requested = self.kubeconfig.is_some() || self.context.is_some();
        match self.socket_source {
            Some(ValueSource::CommandLine) if is_requested => Err(SOCKET_CONFLICT.into()),
            Some(ValueSource::CommandLine | ValueSource::EnvVariable) if !is_requested => Ok(Choice::Socket),
            _ => Ok(Choice::Kubeconfig),
        }
    }

    fn choose(&self, is_root: bool, is_root_on_node: bool, has_kubeconfig: bool) -> Result<Choice, String> {
        let is_requested = self.kubeconfig.is_some() || self.context.is_some();
        let is_node_only = NODE_ONLY_COMMANDS.contains(&self.command.as_str());
        let is_default = self.socket_source.is_none_or(|source| source == ValueSource::DefaultValue)
            && has_kubeconfig
            && !is_root_on_node
            // Both are also for machines that are not nodes yet.
            && !(is_root && (is_node_only || self.command == "doctor"));

        if !is_requested && !is_default {
            Ok(Choice::Socket)
        } else if self.socket_source == Some(ValueSource::CommandLine) {
            Err(SOCKET_CONFLICT.into())
        } else if is_node_only {
            Err(format!(
                "'skein {}' does not work through a kubeconfig: run it as root on the node itself",
                self.command
            ))
        } else if !has_kubeconfig {
            Err("--context needs a kubeconfig: specify one with --kubeconfig or KUBECONFIG".into())
        } else {
            Ok(Choice::Kubeconfig)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{help, parser};
    use super::*;

    #[test]
    fn a_kubeconfig_is_used_if_it_is_requested_or_there_is_no_socket_to_use() {
        let user = (false, false);
        let root = (true, false);
        let root_on_node = (true, true);
        for (line, (is_root, is_root_on_node), has_kubeconfig, expected) in [
            ("ps", user, true, "Kubeconfig"),
            ("ps", root, true, "Kubeconfig"),
            ("ps", user, false, "Socket"),
            ("ps", root_on_node, true, "Socket"),
            ("ps --socket s", user, true, "Socket"),
            ("--context c -n a ps", root_on_node, true, "Kubeconfig"),
            ("volume ls --kubeconfig k", root_on_node, true, "Kubeconfig"),
            ("init", root, true, "Socket"),
            ("doctor", root, true, "Socket"),
            ("doctor", user, true, "Kubeconfig"),
            ("doctor", user, false, "Socket"),
            ("buildx build .", user, true, "Kubeconfig"),
            ("build .", root_on_node, true, "Socket"),
            ("node reset --yes --kubeconfig k", root_on_node, true, "'skein node reset' does not work"),
            ("ps --socket s --context c", user, true, "--socket cannot be used"),
            ("ps --context c", user, false, "needs a kubeconfig"),
        ] {
            let target = parser::parse(line.split(' ').map(Into::into).collect()).unwrap().target;
            let choice = format!("{:?}", target.choose(is_root, is_root_on_node, has_kubeconfig));
            assert!(choice.contains(expected), "{line}: {choice}");
        }
    }

    #[test]
    fn a_client_only_build_names_the_commands_that_need_a_node() {
        for (line, expected) in [
            ("doctor", "Kubeconfig"),
            ("ps --socket s", "Socket"),
            ("ps --socket s --context c", "--socket cannot be used"),
            ("init", "'skein init' needs a Linux node"),
            ("compose up", "'skein compose' needs a Linux node"),
        ] {
            let target = parser::parse(line.split(' ').map(Into::into).collect()).unwrap().target;
            let choice = format!("{:?}", target.choose_as_client());
            assert!(choice.contains(expected), "{line}: {choice}");
        }
    }

    #[test]
    fn every_node_only_command_exists() {
        let root = help::command();
        for path in NODE_ONLY_COMMANDS {
            assert!(
                path.split(' ').try_fold(&root, |parent, name| parent.find_subcommand(name)).is_some(),
                "{path}"
            );
        }
    }
}

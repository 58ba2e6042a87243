//! The faults and their targets. A fault has the same words on the command line and in a scenario file.

mod offset;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use clap::{Arg, CommandFactory, FromArgMatches, Parser, Subcommand};
use serde::{Deserialize, Serialize};

pub use offset::{OFFSET_LINK, Offset};

const TARGET_HELP: &str = "A node's name, or leader, follower or random";

#[derive(Debug, Clone, PartialEq, Subcommand, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Fault {
    /// Cut a node's power. What it had not synced to its disk is lost.
    Kill {
        #[arg(help = TARGET_HELP)]
        target: Target,
    },
    /// Start a killed node or a stopped agent.
    Start {
        /// A node's name, or random [default: all that are stopped].
        target: Option<Target>,
    },
    /// Cut a node's power and start it again at once.
    Reboot {
        #[arg(help = TARGET_HELP)]
        target: Target,
    },
    /// Freeze a node, including its containers and its network.
    Pause {
        #[arg(help = TARGET_HELP)]
        target: Target,
    },
    /// Let a paused node continue.
    Resume {
        /// A node's name, or random [default: all that are paused].
        target: Option<Target>,
    },
    /// Stop a node's agent. Its containers keep running.
    StopAgent {
        #[arg(help = TARGET_HELP)]
        target: Target,
    },
    /// Drop the packets between groups of nodes. Clients still reach every node.
    Partition {
        /// Groups of targets, such as host1 host2,host3. A single group is cut off from all other nodes.
        #[arg(required = true)]
        groups: Vec<Group>,
        /// Cut only the link between two nodes.
        #[arg(long)]
        pair: bool,
        /// Drop only what the first group sends.
        #[arg(long)]
        one_way: bool,
        /// Drop only this port, such as 7443 or 4789/udp.
        #[arg(long)]
        port: Option<Port>,
    },
    /// Drop a share of the packets to and from a node.
    Loss {
        #[arg(help = TARGET_HELP)]
        target: Target,
        /// For example 30%.
        share: Percent,
    },
    /// Delay the packets to a node, which adds this time to every round trip.
    Delay {
        #[arg(help = TARGET_HELP)]
        target: Target,
        /// For example 200ms.
        time: Span,
    },
    /// Remove the IP address that a node uses for the cluster, until `heal`.
    RemoveAddress {
        #[arg(help = TARGET_HELP)]
        target: Target,
    },
    /// Delay every sync of a node's disk.
    SlowDisk {
        #[arg(help = TARGET_HELP)]
        target: Target,
        /// For example 100ms.
        time: Span,
    },
    /// Limit the CPU time of a node.
    SlowCpu {
        #[arg(help = TARGET_HELP)]
        target: Target,
        /// Of one core, for example 10%. 0% ends the fault.
        #[arg(value_parser = parse_cpu_share)]
        share: Percent,
    },
    /// Use up the free space of a node's disk, and the reserve of its store.
    FillDisk {
        #[arg(help = TARGET_HELP)]
        target: Target,
    },
    /// Start a pod that leaks memory, on a virtual machine.
    FillMemory {
        #[arg(help = TARGET_HELP)]
        target: Target,
        /// MiB per second, from 1 to 1024.
        #[arg(value_parser = clap::value_parser!(u16).range(1..=1024))]
        rate: u16,
    },
    /// Offset the wall time of skein on a node. The clock of this machine is not changed.
    Clock {
        #[arg(help = TARGET_HELP)]
        target: Target,
        /// Ahead or behind, such as +400d or -90s; or 1970, as after a boot without a hardware clock.
        #[arg(allow_hyphen_values = true)]
        offset: Offset,
    },
    /// End all network, disk, CPU, memory and clock faults.
    Heal {
        /// Also start and resume all nodes.
        #[arg(long)]
        all: bool,
    },
    /// Boot a new node and join it to the cluster.
    Add,
    /// Drain a node, remove it from the cluster and delete its disk.
    Remove {
        #[arg(help = TARGET_HELP)]
        target: Target,
    },
}

#[derive(Parser)]
#[command(name = "", no_binary_name = true, disable_help_subcommand = true, disable_help_flag = true)]
struct Line {
    #[command(subcommand)]
    fault: Fault,
}

impl Fault {
    /// Rejects the combinations of arguments that the parser lets through.
    pub fn validate(&self) -> Result<(), String> {
        let Fault::Partition { groups, pair, one_way, .. } = self else { return Ok(()) };
        let targets: Vec<&Target> = groups.iter().flat_map(|group| &group.0).collect();
        if *pair && (groups.len(), targets.len()) != (2, 2) {
            return Err("--pair takes two nodes, as in 'partition --pair host1 host2'".to_owned());
        }
        if *one_way && groups.len() > 2 {
            return Err("--one-way takes one or two groups".to_owned());
        }

        let is_single = |target: &Target| matches!(target, Target::Name(_) | Target::Leader);
        match targets.iter().enumerate().find(|(i, t)| is_single(t) && targets[..*i].contains(t)) {
            Some((_, duplicate)) => Err(format!("{duplicate} is listed twice")),
            None => Ok(()),
        }
    }

    /// Reads a fault whose targets are among `nodes`.
    pub fn parse(text: &str, nodes: &NodeNames) -> Result<Fault, String> {
        let with_names = |argument: Arg| {
            let nodes = nodes.clone();
            match argument.get_id().as_str() {
                "target" => argument.value_parser(move |text: &str| Target::parse(text, &nodes)),
                "groups" => argument.value_parser(move |text: &str| Group::parse(text, &nodes)),
                _ => argument,
            }
        };

        let command = Line::command().mut_subcommands(|fault| fault.mut_args(with_names));
        let matches = command.try_get_matches_from(text.split_whitespace());
        let parsed = matches.and_then(|matches| Line::from_arg_matches(&matches));
        let Line { fault } = parsed.map_err(|error| describe_error(&error, text))?;

        fault.validate().map(|()| fault)
    }
}

/// Shortens clap's message about `text` to one line.
fn describe_error(error: &clap::Error, text: &str) -> String {
    use clap::error::ErrorKind::{DisplayHelpOnMissingArgumentOrSubcommand, InvalidSubcommand};

    if matches!(error.kind(), InvalidSubcommand | DisplayHelpOnMissingArgumentOrSubcommand) {
        let line = Line::command();
        let names: Vec<&str> = line.get_subcommands().map(clap::Command::get_name).collect();
        return format!("unknown fault '{text}': use one of {}", names.join(", "));
    }

    let message = error.to_string();
    let first_paragraph = message.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
    first_paragraph.split_whitespace().collect::<Vec<_>>().join(" ")
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Fault, String> {
        Fault::parse(text, &NodeNames::Numbered)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Kill { target } => write!(f, "kill {target}"),
            Fault::Start { target: Some(target) } => write!(f, "start {target}"),
            Fault::Start { target: None } => write!(f, "start"),
            Fault::Reboot { target } => write!(f, "reboot {target}"),
            Fault::Pause { target } => write!(f, "pause {target}"),
            Fault::Resume { target: Some(target) } => write!(f, "resume {target}"),
            Fault::Resume { target: None } => write!(f, "resume"),
            Fault::StopAgent { target } => write!(f, "stop-agent {target}"),
            Fault::Partition { groups, pair, one_way, port } => {
                let flag = |is_set: &bool, flag| if *is_set { flag } else { "" };
                write!(f, "partition{}{}", flag(pair, " --pair"), flag(one_way, " --one-way"))?;

                if let Some(port) = port {
                    write!(f, " --port {port}")?;
                }
                for group in groups {
                    write!(f, " {group}")?;
                }
                Ok(())
            }
            Fault::Loss { target, share } => write!(f, "loss {target} {share}"),
            Fault::Delay { target, time } => write!(f, "delay {target} {time}"),
            Fault::RemoveAddress { target } => write!(f, "remove-address {target}"),
            Fault::SlowCpu { target, share } => write!(f, "slow-cpu {target} {share}"),
            Fault::SlowDisk { target, time } => write!(f, "slow-disk {target} {time}"),
            Fault::FillDisk { target } => write!(f, "fill-disk {target}"),
            Fault::FillMemory { target, rate } => write!(f, "fill-memory {target} {rate}"),
            Fault::Clock { target, offset } => write!(f, "clock {target} {offset}"),
            Fault::Heal { all } => write!(f, "heal{}", if *all { " --all" } else { "" }),
            Fault::Add => write!(f, "add"),
            Fault::Remove { target } => write!(f, "remove {target}"),
        }
    }
}

impl TryFrom<String> for Fault {
    type Error = String;

    fn try_from(text: String) -> Result<Fault, String> {
        text.parse()
    }
}

impl From<Fault> for String {
    fn from(fault: Fault) -> String {
        fault.to_string()
    }
}

/// The words that name a node.
#[derive(Debug, Clone)]
pub enum NodeNames {
    /// `host1`, `host2` and so on, in a test cluster.
    Numbered,
    /// The nodes of an installed cluster.
    Listed(Vec<String>),
}

impl NodeNames {
    pub fn contains(&self, name: &str) -> bool {
        match self {
            NodeNames::Numbered => name.strip_prefix("host").is_some_and(|n| n.parse::<usize>().is_ok()),
            NodeNames::Listed(names) => names.iter().any(|known| known == name),
        }
    }
}

/// The node that a fault acts on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    Name(String),
    Leader,
    /// A running node other than the leader; a voter if there is one.
    Follower,
    /// Any node that the fault applies to.
    Random,
}

impl Target {
    fn parse(text: &str, nodes: &NodeNames) -> Result<Target, String> {
        let example = match nodes {
            NodeNames::Numbered => "such as host1".to_owned(),
            NodeNames::Listed(names) => format!("({})", names.join(", ")),
        };
        match text {
            "leader" => Ok(Target::Leader),
            "follower" => Ok(Target::Follower),
            "random" => Ok(Target::Random),
            _ if nodes.contains(text) => Ok(Target::Name(text.to_owned())),
            _ => Err(format!("expected a node's name {example}, or leader, follower or random")),
        }
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Target, String> {
        Target::parse(text, &NodeNames::Numbered)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Target::Name(name) => name,
            Target::Leader => "leader",
            Target::Follower => "follower",
            Target::Random => "random",
        })
    }
}

/// One side of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group(pub Vec<Target>);

impl Group {
    fn parse(text: &str, nodes: &NodeNames) -> Result<Group, String> {
        text.split(',').map(|word| Target::parse(word, nodes)).collect::<Result<_, _>>().map(Group)
    }
}

impl FromStr for Group {
    type Err = String;

    fn from_str(text: &str) -> Result<Group, String> {
        Group::parse(text, &NodeNames::Numbered)
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(Target::to_string).collect::<Vec<_>>().join(","))
    }
}

/// A port of TCP, UDP or both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Port {
    pub number: u16,
    pub protocol: Option<&'static str>,
}

impl FromStr for Port {
    type Err = String;

    fn from_str(text: &str) -> Result<Port, String> {
        let split = |name| Some((text.strip_suffix(name)?.strip_suffix('/')?, Some(name)));
        let (number, protocol) = split("tcp").or_else(|| split("udp")).unwrap_or((text, None));
        let number = number.parse().ok().filter(|number| *number > 0);
        Ok(Port { number: number.ok_or("expected a port such as 7443, 6443/tcp or 4789/udp")?, protocol })
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.number)?;
        if let Some(protocol) = self.protocol {
            write!(f, "/{protocol}")?;
        }
        Ok(())
    }
}

/// A share from 0% to 100%.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Percent(pub f64);

impl FromStr for Percent {
    type Err = String;

    fn from_str(text: &str) -> Result<Percent, String> {
        let number = text.strip_suffix('%').and_then(|number| number.parse().ok());
        let percentage = number.filter(|number| (0.0..=100.0).contains(number));
        percentage.map(Percent).ok_or_else(|| "expected a percentage from 0% to 100%, such as 30%".to_owned())
    }
}

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", self.0)
    }
}

/// The kernel's smallest quota is 1% of its period.
fn parse_cpu_share(text: &str) -> Result<Percent, String> {
    let share = text.parse().ok().filter(|share: &Percent| share.0 == 0.0 || share.0 >= 1.0);
    share.ok_or_else(|| "expected a share of one core from 1% to 100%, or 0% to end the fault".to_owned())
}

/// A delay of up to a minute, in whole milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span(pub Duration);

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Span, String> {
        let in_unit = |suffix, factor| Some(text.strip_suffix(suffix)?.parse::<f64>().ok()? * factor);
        let milliseconds = in_unit("ms", 1.0).or_else(|| in_unit("s", 1000.0));
        let valid_ms = milliseconds.filter(|ms| *ms == 0.0 || (1.0..=60_000.0).contains(ms));
        let valid_ms =
            valid_ms.ok_or("expected a time from 1ms to 60s, such as 200ms, or 0ms to end the fault")?;
        Ok(Span(Duration::from_millis(valid_ms.round() as u64)))
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms", self.0.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::Fault;

    #[test]
    fn faults_print_as_they_are_written() {
        let lines = "kill leader;start;start host2;reboot random;pause follower;resume;stop-agent host3;remove-address host2;\
            partition host1 host2,host3;partition --pair --one-way --port 4789/udp host1 host2;\
            loss host2 0.5%;delay host2 200ms;slow-disk host1 100ms;fill-disk host2;heal --all;add;remove host3;\
            clock host1 +400d;clock leader -90s;clock host2 -2h;clock host2 1970;clock host2 0s;slow-cpu host1 10%;\
            fill-memory leader 5";
        for line in lines.split(';') {
            assert_eq!(line.parse::<Fault>().unwrap().to_string(), line);
        }
    }

    #[test]
    fn invalid_faults_are_explained_in_one_line() {
        for (line, expected) in [
            ("", "use one of kill, start"),
            ("explode host1", "use one of kill, start"),
            ("kill", "<TARGET>"),
            ("kill leeder", "or leader, follower or random"),
            ("loss host1 30", "such as 30%"),
            ("loss host1 101%", "such as 30%"),
            ("slow-cpu host1 0.5%", "from 1% to 100%"),
            ("delay host1 200", "such as 200ms"),
            ("clock host1", "<OFFSET>"),
            ("clock host1 90", "such as +400d"),
            ("clock host1 -20001d", "20000 days"),
            ("clock host1 9223372036854775807d", "20000 days"),
            ("partition --port 1/icmp host1", "4789/udp"),
            ("partition --pair host1", "two nodes"),
            ("partition host1 host1,host2", "host1 is listed twice"),
        ] {
            let error = line.parse::<Fault>().unwrap_err();
            assert!(error.contains(expected) && !error.contains('\n'), "{line}: {error}");
        }
    }
}

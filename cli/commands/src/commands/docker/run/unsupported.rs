//! The flags of `docker run` that skein does not implement. They are hidden, and passed on so that the agent refuses
//! each or warns about it, as it does for any other client.

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use serde_json::{Value, json};

/// Makes a field's value from the flag's. Its details do not matter, since it has no effect.
type Shape = fn(&str) -> Value;

const TEXT: Shape = |text| json!(text);
const NUMBER: Shape = |text| json!(text.parse().unwrap_or(1_u16));
const TEXTS: Shape = |text| json!([text]);
const OBJECTS: Shape = |_| json!([{}]);
const MAP: Shape = |text| json!({text: "1"});

/// Each flag with its field of `HostConfig`.
const HOST_CONFIG_FLAGS: [(&str, &str, Shape); 19] = [
    ("annotation", "Annotations", MAP),
    ("blkio-weight", "BlkioWeight", NUMBER),
    ("blkio-weight-device", "BlkioWeightDevice", OBJECTS),
    ("cgroup-parent", "CgroupParent", TEXT),
    ("cgroupns", "CgroupnsMode", TEXT),
    ("cpu-rt-period", "CpuRealtimePeriod", NUMBER),
    ("cpu-rt-runtime", "CpuRealtimeRuntime", NUMBER),
    ("cpuset-mems", "CpusetMems", TEXT),
    ("device-cgroup-rule", "DeviceCgroupRules", TEXTS),
    ("device-read-bps", "BlkioDeviceReadBps", OBJECTS),
    ("device-read-iops", "BlkioDeviceReadIOps", OBJECTS),
    ("device-write-bps", "BlkioDeviceWriteBps", OBJECTS),
    ("device-write-iops", "BlkioDeviceWriteIOps", OBJECTS),
    ("isolation", "Isolation", TEXT),
    ("runtime", "Runtime", TEXT),
    ("storage-opt", "StorageOpt", MAP),
    ("userns", "UsernsMode", TEXT),
    ("uts", "UTSMode", TEXT),
    ("volume-driver", "VolumeDriver", TEXT),
];

/// Flags that the client reports itself, and whether they take a value.
const IGNORED_FLAGS: [(&str, bool); 6] = [
    ("detach-keys", true),
    ("domainname", true),
    ("kernel-memory", true),
    ("link-local-ip", true),
    ("memory-swappiness", true),
    ("oom-kill-disable", false),
];

#[derive(Debug, Clone, Default)]
pub struct Unsupported {
    pub host_config: Vec<(&'static str, Value)>,
    pub ip6: Option<String>,
    pub warnings: Vec<String>,
}

impl FromArgMatches for Unsupported {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Unsupported, clap::Error> {
        let value = |flag| matches.get_one::<String>(flag);
        let fields =
            HOST_CONFIG_FLAGS.iter().filter_map(|(flag, field, shape)| Some((*field, shape(value(flag)?))));
        let ignored_flags = IGNORED_FLAGS.iter().filter(|(flag, has_value)| {
            if *has_value { value(flag).is_some() } else { matches.get_flag(flag) }
        });
        let warnings =
            ignored_flags.map(|(flag, _)| format!("--{flag} is not supported and has no effect")).collect();

        Ok(Unsupported { host_config: fields.collect(), ip6: value("ip6").cloned(), warnings })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Unsupported::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}

impl Args for Unsupported {
    fn augment_args(command: Command) -> Command {
        let flags = HOST_CONFIG_FLAGS
            .iter()
            .map(|(flag, ..)| (*flag, true))
            .chain(IGNORED_FLAGS)
            .chain([("ip6", true)]);
        command.args(flags.map(|(flag, has_value)| {
            let arg = Arg::new(flag).long(flag).hide(true).help("Not supported");
            if has_value { arg.allow_negative_numbers(true) } else { arg.action(ArgAction::SetTrue) }
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Unsupported::augment_args(command)
    }
}

//! The flags that `skein run` and `skein create` share. They are Docker's.

use clap::Args;

use crate::commands::durations;

const LIMITS: &str = "Limits";
const NETWORK: &str = "Network";
const HEALTH: &str = "Health check";
const SECURITY: &str = "Security";
const STORAGE: &str = "Storage";

#[derive(Debug, Clone, Default, Args)]
#[command(args_override_self = true, disable_help_flag = true, arg = clap::Arg::new("help").long("help").help("Print help").action(clap::ArgAction::Help))]
pub struct Flags {
    /// Container name [default: generated from the image name].
    #[arg(long)]
    pub name: Option<String>,
    /// Pass standard input to the container.
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a pseudo-terminal.
    #[arg(short, long)]
    pub tty: bool,
    /// Attach only to these streams.
    #[arg(short, ignore_case = true, value_parser = ["stdin", "stdout", "stderr"], long, value_name = "STREAM")]
    pub attach: Vec<String>,
    /// Remove the container when it exits.
    #[arg(long)]
    pub rm: bool,
    /// Set an environment variable: NAME=VALUE, or NAME to take the value from your environment.
    #[arg(short, long, value_name = "VARIABLE")]
    pub env: Vec<String>,
    /// Read environment variables from a file of NAME=VALUE lines.
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<String>,
    /// Set a label on the container: KEY=VALUE.
    #[arg(short, long)]
    pub label: Vec<String>,
    /// Read labels from a file of KEY=VALUE lines.
    #[arg(long, value_name = "FILE")]
    pub label_file: Vec<String>,
    /// Working directory inside the container.
    #[arg(short, long, value_name = "PATH")]
    pub workdir: Option<String>,
    /// Override the image's entrypoint.
    #[arg(long, value_name = "COMMAND")]
    pub entrypoint: Option<String>,
    /// Run an init process as PID 1 that reaps zombie processes.
    #[arg(long)]
    pub init: bool,
    /// Restart policy: no, on-failure, on-failure:RETRIES, always or unless-stopped.
    #[arg(default_value = "no", long, value_name = "POLICY")]
    pub restart: String,
    /// Recreate the container on another node if its node fails.
    #[arg(long)]
    pub reschedule: bool,
    /// Node to run on, or 'any' to let the scheduler choose [default: this node; with a kubeconfig, any].
    #[arg(long)]
    pub node: Option<String>,
    /// Platform of the node and image: linux/amd64 or linux/arm64.
    #[arg(long)]
    pub platform: Option<String>,
    /// When to pull the image: always, missing or never.
    #[arg(default_value = "missing", long, value_name = "WHEN")]
    pub pull: String,
    /// Do not report that the image is being pulled.
    #[arg(short, long)]
    pub quiet: bool,
    /// Write the container's ID to a new file.
    #[arg(long, value_name = "FILE")]
    pub cidfile: Option<String>,
    /// Signal that stops the container [default: the image's, or SIGTERM].
    #[arg(long, value_name = "SIGNAL")]
    pub stop_signal: Option<String>,
    /// How long to wait after the stop signal before killing the container, such as 30s or 2m.
    #[arg(default_value_t = 10, allow_negative_numbers = true, long, value_name = "DURATION", value_parser = durations::signed_seconds)]
    pub stop_timeout: i64,
    /// Logging driver: 'none' keeps no logs, and any other keeps them on the node.
    #[arg(long, value_name = "DRIVER")]
    pub log_driver: Option<String>,
    /// Logging option: max-size=SIZE or max-file=NUMBER.
    #[arg(long, value_name = "OPTION")]
    pub log_opt: Vec<String>,
    /// Namespace of the container's pod.
    #[arg(short = 'n', default_value = "default", long)]
    pub namespace: String,
    #[arg(help = "Mount a host path or named volume: SOURCE:PATH[:ro]; PATH alone creates an anonymous volume", short, long, value_name = "VOLUME", help_heading = STORAGE)]
    pub volume: Vec<String>,
    #[arg(help = "Attach a mount: type=bind|volume|tmpfs,source=…,target=…[,readonly][,volume-subpath=…][,tmpfs-size=…]", long, help_heading = STORAGE)]
    pub mount: Vec<String>,
    #[arg(help = "Mount a tmpfs: PATH[:size=64m,mode=1770,uid=1000,noexec]", long, value_name = "PATH", help_heading = STORAGE)]
    pub tmpfs: Vec<String>,
    #[arg(help = "Mount the volumes of another container: NAME[:ro]", long, value_name = "CONTAINER", help_heading = STORAGE)]
    pub volumes_from: Vec<String>,
    /// Mount the container's root file system read-only.
    #[arg(long, help_heading = STORAGE)]
    pub read_only: bool,
    /// Size of /dev/shm [default: 64m].
    #[arg(long, value_name = "SIZE", help_heading = STORAGE)]
    pub shm_size: Option<String>,
    #[arg(help = "Publish a container port on the node: [ADDRESS:]PORT:CONTAINER_PORT[/udp]", short, long, value_name = "PORTS", help_heading = NETWORK)]
    pub publish: Vec<String>,
    /// Publish every port that the image exposes on a free port of the node.
    #[arg(short = 'P', long, help_heading = NETWORK)]
    pub publish_all: bool,
    /// Declare a port or a range without publishing it.
    #[arg(long, value_name = "PORTS", help_heading = NETWORK)]
    pub expose: Vec<String>,
    /// Network to connect to (repeatable; see 'skein network ls'), or host, none or container:NAME.
    #[arg(visible_alias = "net", long, help_heading = NETWORK)]
    pub network: Vec<String>,
    /// Additional DNS name in the container's first network; several containers can share one.
    #[arg(alias = "net-alias", long, value_name = "NAME", help_heading = NETWORK)]
    pub network_alias: Vec<String>,
    /// Fixed IPv4 address in the container's first network.
    #[arg(long, value_name = "ADDRESS", help_heading = NETWORK)]
    pub ip: Option<String>,
    /// MAC address in the container's first network.
    #[arg(long, value_name = "ADDRESS", help_heading = NETWORK)]
    pub mac_address: Option<String>,
    /// Resolve another container by a second name: NAME:ALIAS.
    #[arg(long, value_name = "CONTAINER", help_heading = NETWORK)]
    pub link: Vec<String>,
    /// Hostname of the container.
    #[arg(short, long, help_heading = NETWORK)]
    pub hostname: Option<String>,
    /// Add an entry to /etc/hosts: NAME:ADDRESS or NAME:host-gateway.
    #[arg(long, value_name = "HOST", help_heading = NETWORK)]
    pub add_host: Vec<String>,
    /// DNS server for names outside the cluster.
    #[arg(long, value_name = "ADDRESS", help_heading = NETWORK)]
    pub dns: Vec<String>,
    /// DNS search domain.
    #[arg(long, value_name = "DOMAIN", help_heading = NETWORK)]
    pub dns_search: Vec<String>,
    /// Resolver option, such as ndots:2.
    #[arg(alias = "dns-opt", long, value_name = "OPTION", help_heading = NETWORK)]
    pub dns_option: Vec<String>,
    /// Shell command that checks the container's health [default: the image's HEALTHCHECK].
    #[arg(long, value_name = "COMMAND", help_heading = HEALTH)]
    pub health_cmd: Option<String>,
    /// Time between checks [default: 30s].
    #[arg(long, value_name = "DURATION", help_heading = HEALTH)]
    pub health_interval: Option<String>,
    /// Time that one check may take [default: 30s].
    #[arg(long, value_name = "DURATION", help_heading = HEALTH)]
    pub health_timeout: Option<String>,
    /// Consecutive failures that make the container unhealthy [default: 3].
    #[arg(long, value_name = "NUMBER", help_heading = HEALTH, allow_negative_numbers = true)]
    pub health_retries: Option<i64>,
    /// Time after the start during which failures do not count.
    #[arg(long, value_name = "DURATION", help_heading = HEALTH)]
    pub health_start_period: Option<String>,
    /// Time between checks during the start period [default: 5s].
    #[arg(long, value_name = "DURATION", help_heading = HEALTH)]
    pub health_start_interval: Option<String>,
    /// Disable the image's HEALTHCHECK.
    #[arg(conflicts_with_all = ["health_cmd", "health_interval", "health_timeout", "health_retries"], long, help_heading = HEALTH)]
    pub no_healthcheck: bool,
    /// CPU limit, such as 1.5.
    #[arg(long, value_name = "NUMBER", help_heading = LIMITS)]
    pub cpus: Option<String>,
    /// Relative CPU weight [default: 2, as for a pod without a CPU request].
    #[arg(short = 'c', long, value_name = "WEIGHT", help_heading = LIMITS, allow_negative_numbers = true)]
    pub cpu_shares: Option<i64>,
    /// CPU time that the container may use in each --cpu-period.
    #[arg(long, value_name = "MICROSECONDS", help_heading = LIMITS, allow_negative_numbers = true)]
    pub cpu_quota: Option<i64>,
    /// Period of --cpu-quota [default: 100000].
    #[arg(long, value_name = "MICROSECONDS", help_heading = LIMITS, allow_negative_numbers = true)]
    pub cpu_period: Option<i64>,
    /// CPUs that the container may use, such as 0-2,5.
    #[arg(long, value_name = "LIST", help_heading = LIMITS)]
    pub cpuset_cpus: Option<String>,
    /// Memory limit, such as 512m or 2g.
    #[arg(short, long, value_name = "SIZE", help_heading = LIMITS)]
    pub memory: Option<String>,
    /// Limit on memory and swap together; -1 for unlimited swap.
    #[arg(allow_negative_numbers = true, long, value_name = "SIZE", help_heading = LIMITS)]
    pub memory_swap: Option<String>,
    /// Soft memory limit.
    #[arg(long, value_name = "SIZE", help_heading = LIMITS)]
    pub memory_reservation: Option<String>,
    /// How readily the kernel kills the container when memory runs out, from -1000 to 1000.
    #[arg(long, value_name = "NUMBER", help_heading = LIMITS, allow_negative_numbers = true)]
    pub oom_score_adj: Option<i64>,
    /// Maximum number of processes and threads; -1 for no limit [default: the node's limit for pods].
    #[arg(long, value_name = "NUMBER", help_heading = LIMITS, allow_negative_numbers = true)]
    pub pids_limit: Option<i64>,
    #[arg(help = "Resource limit: NAME=SOFT[:HARD], such as nofile=4096", long, value_name = "LIMIT", help_heading = LIMITS)]
    pub ulimit: Vec<String>,
    #[arg(help = "User to run as: USER[:GROUP], by name or ID", short, long, help_heading = SECURITY)]
    pub user: Option<String>,
    /// Supplementary group, by name or ID.
    #[arg(long, value_name = "GROUP", help_heading = SECURITY)]
    pub group_add: Vec<String>,
    /// Add Linux capabilities.
    #[arg(value_delimiter = ',', long, value_name = "CAPABILITY", help_heading = SECURITY)]
    pub cap_add: Vec<String>,
    /// Drop Linux capabilities.
    #[arg(value_delimiter = ',', long, value_name = "CAPABILITY", help_heading = SECURITY)]
    pub cap_drop: Vec<String>,
    /// Grant all capabilities and the node's devices, and make /sys and cgroups writable.
    #[arg(long, help_heading = SECURITY)]
    pub privileged: bool,
    #[arg(help = "Add a device of the node, or a directory of devices: PATH[:CONTAINER_PATH][:rwm]; or a CDI device (experimental): VENDOR/CLASS=NAME", long, help_heading = SECURITY)]
    pub device: Vec<String>,
    /// GPUs for this container, through CDI (experimental): all, a number, or device=NAME.
    #[arg(long, value_name = "GPUS", help_heading = SECURITY)]
    pub gpus: Vec<String>,
    /// Security option: no-new-privileges, seccomp=unconfined, socketcall=allow, label=disable, apparmor=unconfined or apparmor=PROFILE.
    #[arg(long, value_name = "OPTION", help_heading = SECURITY)]
    pub security_opt: Vec<String>,
    /// Set a namespaced kernel parameter: NAME=VALUE.
    #[arg(long, value_name = "SETTING", help_heading = SECURITY)]
    pub sysctl: Vec<String>,
    /// PID namespace to share: host or container:NAME.
    #[arg(long, help_heading = SECURITY)]
    pub pid: Option<String>,
    /// IPC namespace to share: host or container:NAME.
    #[arg(long, help_heading = SECURITY)]
    pub ipc: Option<String>,
    #[command(flatten)]
    pub unsupported: super::unsupported::Unsupported,
    /// The image, optionally followed by a command and arguments that override the image's.
    #[arg(required = true, trailing_var_arg = true, num_args = 1.., value_names = ["IMAGE", "COMMAND"])]
    pub words: Vec<String>,
}

impl Flags {
    pub fn image(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    pub fn command(&self) -> &[String] {
        match self.words.as_slice() {
            [_, dashes, rest @ ..] if dashes == "--" => rest,
            [_, rest @ ..] | rest => rest,
        }
    }

    /// Whether an attached client uses this stream. Without `--attach`, it uses all.
    pub fn attaches(&self, stream: &str) -> bool {
        self.attach.is_empty() || self.attach.iter().any(|name| name.eq_ignore_ascii_case(stream))
    }
}

//! Generates create requests that combine every setting which has an effect.

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use serde_json::{Map, Value, json};

/// The values to try for each field of the request.
pub fn config_values() -> Map<String, Value> {
    fields(json!({
        "Image": ["app:1"],
        "Hostname": ["web", "Web_1.example"],
        "User": ["0", "12", "12:34", "www", "www:12"],
        "ExposedPorts": [{"80/tcp": {}}, {"80": {}, "53/udp": {}}],
        "Tty": [true],
        "OpenStdin": [true],
        "StdinOnce": [true],
        "Env": [["A=1", "B=$(A) $$ x=y", "A=", "PATH=/own"], ["A=1", "A"]],
        "Cmd": [["sleep", "$(A)", "$$"], "ls"],
        "Entrypoint": [["/init", "$1"], [""], []],
        "WorkingDir": ["/own"],
        "Volumes": [{"/anonymous": {}}, {"/data": {}, "/shared": {}, "/t": {}}],
        "NetworkDisabled": [true],
        "Labels": [{"app": "shop", "rule": "Host(`a`)", "a[0]": "", "app.kubernetes.io/name": "My shop"}],
        "StopSignal": ["SIGINT", "3"],
        "StopTimeout": [0, 3, -1],
        "Healthcheck": [
            {"Test": ["NONE"]},
            {"Interval": 2_000_000},
            {"Test": ["CMD-SHELL", "true"], "Timeout": 3_000_000, "StartPeriod": 4_000_000, "StartInterval": 5_000_000, "Retries": 2},
        ],
        "NetworkingConfig": [
            {"EndpointsConfig": {"front": {"Aliases": ["web", "api"], "Links": ["other:peer"]}}},
            {"EndpointsConfig": {"front": {"IPAMConfig": {"IPv4Address": "10.50.0.9"}}, "back": {"MacAddress": "02:42:00:00:00:09"}}},
        ],
    }))
}

/// The values to try for each field of its `HostConfig`.
pub fn host_values() -> Map<String, Value> {
    let mut values = mount_values();
    values.extend(resource_values());
    values.extend(fields(json!({
        "Annotations": [{"skein.dev/reschedule": "true"}],
        "AutoRemove": [true],
        "RestartPolicy": [{"Name": "no"}, {"Name": "always"}, {"Name": "unless-stopped"}, {"Name": "on-failure", "MaximumRetryCount": 3}],
        "NetworkMode": ["default", "bridge", "front", "back", "host", "none", "container:other"],
        "PortBindings": [
            {"80/tcp": [{"HostPort": "8080"}, {"HostIp": "127.0.0.1", "HostPort": "8081"}], "53/udp": [{}]},
            {"80/tcp": [{"HostPort": "8000-8010"}, {}], "81/tcp": [{"HostIp": "127.0.0.1"}], "82/tcp": [{"HostIp": "::", "HostPort": "82"}]},
        ],
        "PublishAllPorts": [true],
        "Links": [["other:db"], ["other", "/other:/web/cache"]],
        "Dns": [["10.9.9.9", "fd00::1"]],
        "DnsOptions": [["ndots:2", "rotate"]],
        "DnsSearch": [["example.test"]],
        "ExtraHosts": [["db:10.9.9.9", "node:host-gateway", "six=[fd00::1]"]],
        "IpcMode": ["private", "shareable", "host", "container:other"],
        "PidMode": ["host", "container:other"],
        "Init": [true],
        "Sysctls": [{"net.core.somaxconn": "100", "kernel.shmmax": "1"}],
        "Privileged": [true],
        "ReadonlyRootfs": [true],
        "CapAdd": [["CAP_NET_ADMIN", "sys_time"]],
        "CapDrop": [["ALL"]],
        "GroupAdd": [["audio", "56"]],
        "SecurityOpt": [
            ["no-new-privileges:true", "seccomp=unconfined", "apparmor=unconfined"],
            ["seccomp=builtin", "apparmor=docker-default"],
            ["apparmor=web", "label=disable", "socketcall=allow"],
        ],
    })));

    values
}

fn mount_values() -> Map<String, Value> {
    fields(json!({
        "Binds": [
            ["/srv:/files:ro", "My_Data:/data", "/unnamed"],
            ["/srv:/files:rshared", "/mnt:/mnt:ro,rprivate", "cache:/cache:nocopy,ro", "/shared"],
            ["own:/shared", "/mnt:/mnt:rslave"],
        ],
        "Mounts": [
            [
                {"Type": "bind", "Source": "/a:b", "Target": "/long/a", "BindOptions": {"Propagation": "rslave"}},
                {"Type": "bind", "Source": "/new", "Target": "/long/b", "ReadOnly": true, "BindOptions": {"CreateMountpoint": true}},
                {"Type": "tmpfs", "Target": "/long/c:d", "TmpfsOptions": {"SizeBytes": 1 << 20, "Mode": 0o700}},
            ],
            [
                {"Type": "volume", "Source": "My_Data", "Target": "/long/a", "VolumeOptions": {"Subpath": "a/b", "NoCopy": true}},
                {"Type": "volume", "Target": "/long/b", "ReadOnly": true},
                {"Type": "volume", "Target": "/long/c", "VolumeOptions": {"Labels": {"app": "shop", "empty": ""}}},
                {"Type": "volume", "Source": "cache", "Target": "/long/d"},
                {"Type": "tmpfs", "Target": "/long/e"},
            ],
        ],
        "Tmpfs": [{"/t": ""}, {"/t": "ro,size=1m,mode=1770,uid=5,gid=6,noexec", "/u": "noatime"}],
        "VolumesFrom": [["other"], ["other:ro"], ["other:ro", "other"]],
        "Devices": [[{"PathOnHost": "/dev/a"}, {"PathOnHost": "/dev/b", "PathInContainer": "/dev/c", "CgroupPermissions": "r"}]],
    }))
}

fn resource_values() -> Map<String, Value> {
    fields(json!({
        "Memory": [64 << 20, 100_000_001],
        "DeviceRequests": [
            [{"Count": -1, "Capabilities": [["gpu"]]}, {"Driver": "a.test/tpu", "Count": 2}],
            [{"Driver": "nvidia", "Count": 2}, {"Driver": "cdi", "DeviceIDs": ["a.test/tpu=0", "a.test/tpu=1:2"]}],
        ],
        "MemorySwap": [-1, 1 << 30],
        "MemoryReservation": [1 << 20],
        "NanoCpus": [1_500_000_000, 1],
        "CpuPeriod": [30_000],
        "CpuQuota": [10_000, -1],
        "CpuShares": [2048],
        "CpusetCpus": ["0-2,5"],
        "OomScoreAdj": [-500],
        "PidsLimit": [50, -1],
        "ShmSize": [1 << 20],
        "Ulimits": [[{"Name": "nofile", "Soft": 1, "Hard": 2}, {"Name": "core", "Soft": -1, "Hard": -1}]],
        "LogConfig": [{"Type": "local", "Config": {"max-size": "1m"}}, {"Config": {"max-size": "1k", "max-file": "3"}}],
    }))
}

/// The `Config` of an image.
pub fn image(random: &mut SmallRng) -> Value {
    let values = fields(json!({
        "Entrypoint": [["/entry", "$0"]],
        "Cmd": [["serve", "$(PATH)"]],
        "Env": [["PATH=/bin", "PRICE=$$5"]],
        "User": ["app", "1000"],
        "WorkingDir": ["/app"],
        "Labels": [{"app": "base", "maintainer": "A <a@example.test>"}],
        "Volumes": [{"/data": {}, "/lib/db/": {}}],
        "ExposedPorts": [{"80/tcp": {}, "443/tcp": {}, "9/sctp": {}}],
        "StopSignal": ["SIGQUIT"],
        "Healthcheck": [{"Test": ["CMD", "check"], "Retries": 7}],
    }));

    choose(&values, 0.5, random)
}

pub fn request(random: &mut SmallRng) -> Value {
    // Few settings rarely conflict, and many show how they interact.
    let share = random.random_range(0.05..0.5);

    let mut request = choose(&config_values(), share, random);
    request["Image"] = json!("app:1");
    request["HostConfig"] = choose(&host_values(), share, random);
    request
}

fn choose(values: &Map<String, Value>, share: f64, random: &mut SmallRng) -> Value {
    let mut chosen = Map::new();
    for (name, candidates) in values {
        if random.random_bool(share) {
            chosen.insert(name.clone(), candidates.as_array().unwrap().choose(random).unwrap().clone());
        }
    }

    chosen.into()
}

fn fields(object: Value) -> Map<String, Value> {
    serde_json::from_value(object).unwrap()
}

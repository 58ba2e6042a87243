//! Debian's rsyslog ships a pod's lines from the kubelet's paths, in a pod that mounts only /var/log.

use std::collections::BTreeSet;

use nix::sys::signal::Signal;
use serde_json::json;

use super::copy_program;
use crate::support::shell::{sh, srv_file, try_sh};
use crate::support::world::{World, pod};

/// Adds rsyslog and the libraries that it needs to the small image.
const BUILD_IMAGE: &str = r#"set -e; cd /srv/rsyslog; libraries=$(echo usr/lib/*-linux-gnu*)
for file in $(LD_LIBRARY_PATH=$PWD/$libraries ldd usr/sbin/rsyslogd | grep -o ' /[^ ]*\|/lib[^ ]*ld-[^ ]*' | grep -v /srv/); do
    cp --parents -L $file .
done
printf 'FROM small:1\nCOPY . /\n' >/srv/Dockerfile; skein build -t rsyslog:1 -f /srv/Dockerfile ."#;

const CONFIGURATION: &str = r#"global(maxMessageSize="16k")
module(load="imfile")
input(type="imfile" file=`echo $PATTERN` tag=`echo $TAG`)
template(name="short" type="string" string="%syslogtag% %msg:F,32:4%\n")
action(type="omfwd" target="10.77.0.11" port="5140" protocol="tcp" template="short")
"#;

/// Each step writes 700 numbered lines of 8 kB, so the second one rotates the log. The fourth ends the container.
const TALKER: &str = r#"padding=$(printf %8000s x); echo $(cat /srv/run)-ready
for step in 1 2 3; do
    until test -e /srv/step$step; do sleep 0.1; done
    for line in $(busybox seq 700); do echo "$step-$line $padding"; done
done
until test -e /srv/step4; do sleep 0.1; done; busybox rm /srv/step*"#;

/// The pod mounts only `directory`. Its name is the tag of the lines that it ships.
fn start_collector(world: &World, name: &str, directory: &str, pattern: &str) {
    let mut collector = pod(name, "exec /usr/sbin/rsyslogd -n -i NONE", "Always");
    collector["spec"]["volumes"] = json!([{"name": "log", "hostPath": {"path": directory}}]);

    let container = &mut collector["spec"]["containers"][0];
    container["image"] = json!("rsyslog:1");
    container["env"] = json!([{"name": "PATTERN", "value": pattern}, {"name": "TAG", "value": name}]);
    container["volumeMounts"] = json!([{"name": "log", "mountPath": directory, "readOnly": true}]);

    world.apply(0, &collector);
    world.until("the collector runs", || world.pod_phase(0, name) == "Running");
}

#[test]
fn rsyslog_ships_lines_through_rotation_and_restart() {
    let world = &World::cluster(1, "rsyslog");
    copy_program(world, "programs/rsyslog", 0);
    std::fs::write(world.host(0).srv_path().join("rsyslog/etc/rsyslog.conf"), CONFIGURATION).unwrap();
    sh(world, 0, BUILD_IMAGE);

    let receiver = "exec busybox nc -ll -p 5140 -e sh -c 'cat >>/srv/received'";
    let mut receiver = pod("receiver", receiver, "Always");
    receiver["spec"]["hostNetwork"] = json!(true);
    let mut talker = pod("talker", TALKER, "Always");
    for pod in [&mut receiver, &mut talker] {
        pod["spec"]["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);
    }

    sh(world, 0, "echo first >/srv/run");
    world.apply(0, &receiver);
    world.until("the receiver listens", || try_sh(world, 0, "ss -ltn").1.contains(":5140"));
    start_collector(world, "containers", "/var/log", "/var/log/containers/talker_*.log");
    start_collector(world, "pods", "/var/log/pods", "/var/log/pods/default_talker_*/*/*.log");
    world.apply(0, &talker);

    let until_shipped = |lines: &[String]| {
        world.until(&format!("the lines from {} on are shipped", lines[0]), || {
            let received = srv_file(world, 0, "received");
            let received: BTreeSet<&str> = received.lines().collect();
            let is_shipped =
                |tag| lines.iter().all(|line| received.contains(format!("{tag} {line}").as_str()));
            is_shipped("containers") && is_shipped("pods")
        });
    };
    until_shipped(&["first-ready".into()]);

    // Rotation needs no agent.
    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    for step in 1..=3 {
        sh(world, 0, &format!("touch /srv/step{step}"));
        until_shipped(&Vec::from_iter((1..=700).map(|line| format!("{step}-{line}"))));
    }
    assert_eq!(sh(world, 0, "ls /var/log/pods/default_talker_*/c/"), "0.log\n0.log.1\n");

    world.host(0).start_agent().unwrap();
    sh(world, 0, "echo second >/srv/run; touch /srv/step4");
    until_shipped(&["second-ready".into()]);
}

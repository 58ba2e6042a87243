//! Bare machines with sshd, and the laptop, which is the last host.
//!
//! The hosts have no systemd. Their `systemctl` only releases an agent that is waiting to start, and stops it.
//! With `SKEIN_CLIENT_BIN`, the laptop runs that client-only build.

use testbed::host::Process;

use crate::support::shell::{expect_exit, sh, srv_file};
use crate::support::world::World;

pub const SESSION: &str = "cd /srv; export KUBECONFIG=/srv/kube/config HOOK=http://127.0.0.1:1/hunter2";

const LAPTOP_SETUP: &str = r#"set -e; cd /srv
ssh-keygen -q -t ed25519 -N '' -f key
printf 'IdentityFile /srv/key\nUserKnownHostsFile /srv/known_hosts\n' >ssh_config
echo hunter2 >password
mkdir package
printf '#!/bin/sh\nexec /opt/skein "$@"\n' >package/skein
chmod +x package/skein
echo '[Service]' >package/skein.service
tar -czf skein.tar.gz package"#;

const MACHINE_SETUP: &str = r#"set -e; cd /usr/local/bin
touch /opt/skein; mount --bind skein /opt/skein; umount skein; rm skein
install /srv/systemctl systemctl
mkdir -p /run/systemd/system /etc/systemd/system /run/sshd
useradd --create-home --shell /bin/bash deployer
echo 'printf "a login script without a line break"' >/home/deployer/.bashrc
printf 'Defaults logfile=/srv/sudo.log\ndeployer ALL=NOPASSWD: ALL\n' >/etc/sudoers.d/deployer
usermod -p '*' deployer; usermod -p '*' root
ssh-keygen -q -t ed25519 -N '' -f /srv/host_key"#;

const SSHD: &str = "exec /usr/sbin/sshd -D -e -f /dev/null -h /srv/host_key \
    -o AuthorizedKeysFile=/srv/authorized_keys -o StrictModes=no";

/// It waits while `/srv/hold` exists.
const SYSTEMCTL: &str = r#"#!/bin/sh
while [ -e /srv/hold ]; do touch /srv/held; sleep 0.1; done

case $1 in
    *start) touch /run/started ;;
    disable)
        agent=$(cat /run/agent.pid)
        kill "$agent"
        while grep -qs skein "/proc/$agent/cmdline"; do sleep 0.1; done
        ;;
esac
"#;

fn laptop(world: &World) -> usize {
    world.testbed.hosts().len() - 1
}

/// Returns the SSH servers.
pub fn prepare(world: &World) -> Vec<Process> {
    let laptop = laptop(world);
    sh(world, laptop, LAPTOP_SETUP);

    if let Some(client) = std::env::var_os("SKEIN_CLIENT_BIN") {
        std::fs::copy(client, world.host(laptop).srv_path().join("client")).unwrap();
        sh(world, laptop, "mount --bind /srv/client /usr/local/bin/skein");
        expect_exit(world, laptop, "skein version", 0, "client only");
    }

    let mut servers = Vec::new();
    for index in 0..laptop {
        write(world, index, "systemctl", SYSTEMCTL);
        sh(world, index, MACHINE_SETUP);
        write(world, index, "authorized_keys", &srv_file(world, laptop, "key.pub"));

        let flags = format!("SKEIN_FLAGS=--cgroup-parent {}", world.host(index).cgroup_parent());
        sh(world, index, &format!("echo {flags} >/etc/default/skein"));
        await_systemctl(world, index);

        let server = world.host(index).spawn(["sh", "-c", SSHD]).unwrap();
        world.until("sshd listens", || server.stderr().contains("listening"));
        servers.push(server);
    }

    servers
}

/// The lines of `known_hosts`.
pub fn host_keys(world: &World) -> Vec<String> {
    let line = |index| format!("{} {}", world.host(index).name(), srv_file(world, index, "host_key.pub"));
    (0..laptop(world)).map(line).collect()
}

pub fn write(world: &World, index: usize, name: &str, text: &str) {
    std::fs::write(world.host(index).srv_path().join(name), text).unwrap();
}

pub fn await_systemctl(world: &World, index: usize) {
    let host = world.host(index);
    let agent = format!("skein agent --cgroup-parent {}", host.cgroup_parent());
    let line =
        format!("until [ -e /run/started ]; do sleep 0.1; done; echo $$ >/run/agent.pid; exec {agent}");

    host.start_program_as_agent(vec!["/bin/sh".into(), "-c".into(), line], false).unwrap();
}

/// Runs a line on the laptop. No output may have a secret.
#[track_caller]
pub fn expect(world: &World, line: &str, code: i32, text: &str) -> String {
    let output = expect_exit(world, laptop(world), &format!("{SESSION}; {line}"), code, text);
    assert_no_secret(&output);
    output
}

#[track_caller]
pub fn assert_no_secret(text: &str) {
    assert!(["hunter2", "skein1.", "skein-recovery1"].iter().all(|secret| !text.contains(secret)), "{text}");
}

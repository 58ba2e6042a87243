//! Containers keep their image, volumes and published ports.

use std::fs::File;
use std::net::UdpSocket;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use nix::sys::signal::Signal;
use serde_json::json;
use testbed::{KillMode, OUTSIDE_ADDRESS};

use crate::support::cases::{cases, run_in_order};
use crate::support::waits::until_program_is_loaded;
use crate::support::world::{World, pod};

/// A shell on the first host.
struct Shell<'a>(&'a World);

impl Shell<'_> {
    /// Both outputs of a line, if it succeeds.
    fn attempt(&self, line: &str) -> Result<String, String> {
        let output = self.0.host(0).run(["sh", "-ec", &format!("exec 2>&1; {line}")]).unwrap();
        let text = output.stdout.trim_end().to_string();
        if output.success() { Ok(text) } else { Err(text) }
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        self.attempt(line).expect(line)
    }

    #[track_caller]
    fn fails(&self, line: &str, words: &str) {
        let text = self.attempt(line).expect_err(line);
        assert!(text.contains(words), "{line}: {text}");
    }

    fn until(&self, line: &str, expected: &str) {
        self.0.until(&format!("{line} prints {expected}"), || self.attempt(line).as_deref() == Ok(expected));
    }

    /// Builds `app:1` with this text in /version, and returns its digest.
    fn build(&self, version: u32) -> String {
        let directory = self.0.host(0).srv_path().join("app");
        std::fs::create_dir_all(&directory).unwrap();
        let steps = format!("FROM small:1\nRUN echo {version} > /version\nVOLUME /www /data\n");
        std::fs::write(directory.join("Dockerfile"), steps).unwrap();
        self.run("skein build -t app:1 /srv/app");
        self.run("skein image inspect -f '{{.Id}}' app:1")
    }

    fn volume_count(&self) -> usize {
        self.run("skein volume ls -q").lines().count()
    }
}

#[test]
fn containers_keep_their_image_and_volumes() {
    let world = &World::cluster(3, "pinned");
    let sh = Shell(world);
    let first_digest = sh.build(1);
    assert_eq!(sh.run("skein run --name once app:1 cat /version"), "1");

    for (name, flags) in [("stays", ""), ("moves", "--reschedule")] {
        let command = "sh -c 'cat /version >> /data/runs; trap exit TERM; sleep 1000 & wait'";
        sh.run(&format!("skein run -d --node host3 --name {name} --restart always {flags} app:1 {command}"));
    }

    // A container as cluster version 4 stored it: no pin, and its data among its own files.
    let mut old_container = pod("old", "cat /version >> /data/runs; cat /data/runs", "Never");
    old_container["metadata"]["annotations"] = json!({"skein.dev/container": "true"});
    old_container["spec"]["nodeName"] = json!("host3");
    old_container["spec"]["containers"][0]["image"] = json!("app:1");
    world.apply(0, &old_container);

    let mut plain_pod = pod("plain", "trap exit TERM; sleep 1000 & wait", "Always");
    plain_pod["spec"]["nodeName"] = json!("host1");
    plain_pod["spec"]["containers"][0]["image"] = json!("app:1");
    world.apply(0, &plain_pod);
    sh.run("skein wait old");
    sh.until("skein exec plain cat /version", "1");

    // After a rebuild, containers keep their image, and a plain pod follows the tag.
    sh.fails("skein rmi app:1", "in use by container");
    sh.build(2);
    assert_eq!(sh.run("skein start -a once"), "1");
    assert_eq!(sh.run("skein run --rm app:1 cat /version"), "2");

    sh.run("skein restart stays");
    sh.until("skein exec stays cat /data/runs", "1\n1");
    sh.run("skein kill -s TERM stays; skein kill -s TERM plain");
    sh.until("skein exec stays cat /data/runs", "1\n1\n1");
    sh.until("skein exec plain cat /version", "2");
    sh.until("skein images -q --no-trunc -f dangling=true", &first_digest);
    sh.fails(&format!("skein rmi -f {first_digest}"), "in use by container");
    assert!(!sh.run("skein image prune -af").contains(&first_digest));

    let old_volume_count = sh.volume_count();
    // Its anonymous volumes would otherwise make it wait five minutes for its node.
    sh.run("skein annotate pod moves skein.dev/failover-delay=false");
    world.host(2).kill(KillMode::Silent).unwrap();
    sh.until("skein inspect -f '{{.State.Status}}' stays moves | xargs", "unknown running");
    sh.until("skein exec moves cat /data/runs", "1");
    assert_eq!(sh.volume_count(), old_volume_count + 2, "it has new volumes, and the old ones are kept");

    world.host(2).boot().unwrap();
    world.host(2).start_agent().unwrap();
    sh.until("skein exec stays cat /data/runs", "1\n1\n1\n1");
    world.until("its node is ready", || sh.attempt("skein start old").is_ok());
    sh.until("skein logs old", "1\n1\n1");

    sh.run("skein rm -f once stays moves old");
    assert!(sh.run("skein image prune -f").contains(&format!("Deleted: {first_digest}")));

    // A container without a pin, whose image lost its name before an agent could hold it.
    let second_digest = sh.run("skein image inspect -f '{{.Id}}' app:1");
    let note = r#"{"metadata":{"annotations":{"skein.dev/container":"true"}}}"#;
    sh.run(&format!("skein rmi app:1; skein patch pod plain --type merge -p '{note}'"));

    let agent = world.host(0).agent_pid().unwrap();
    world.host(0).kill_agent(Signal::SIGKILL).unwrap();
    world.host(0).wait_for_new_agent(agent, Duration::from_secs(10)).unwrap();
    sh.until("skein images -q --no-trunc -f dangling=true", &second_digest);
    assert_eq!(sh.run("skein restart plain; skein exec plain cat /version"), "plain\n2");
}

#[test]
fn volumes_mounts_and_port_ranges_follow_docker() {
    let world = &World::cluster(1, "mounts");

    run_in_order(cases![
        anonymous_volumes_outlive_their_container(&Shell(world)),
        mount_options_take_effect(&Shell(world)),
        port_ranges_are_printed_as_ranges(&Shell(world)),
    ]);
}

fn anonymous_volumes_outlive_their_container(sh: &Shell<'_>) {
    let image = sh.build(1);
    let write = "sh -c 'cat /www/index.html; echo kept > /data/x; touch /extra/y /outside'";
    assert_eq!(sh.run(&format!("skein run --name v -v /extra app:1 {write}")), "hello");
    assert_eq!(sh.run("skein diff v"), "A /outside");

    let mounts = sh.run("skein inspect -f '{{range .Mounts}}{{.Type}}:{{.Destination}} {{end}}' v");
    assert_eq!(mounts, "volume:/extra volume:/data volume:/www");

    let data = sh.run("skein inspect -f '{{(index .Mounts 1).Name}}' v");
    assert!(sh.run("skein volume ls").contains(&data) && data.len() == 64, "{data}");

    sh.fails(&format!("skein volume rm {data}"), "in use by container v");
    sh.run("skein commit v v:2");
    assert_eq!(sh.run("skein run --rm v:2 ls /data"), "");

    sh.run("skein run --rm --read-only app:1 touch /data/x");
    sh.fails("skein run --name v app:1 true", "is in use");
    sh.fails("skein run app:1 missing-command", "missing-command");
    sh.run("skein run --name w app:1 true; skein rm -v w");
    assert_eq!(sh.volume_count(), 3, "only those of v are left");

    sh.run("skein run -d --rm app:1 true");
    sh.until("skein volume ls -q | wc -l", "3");

    assert_eq!(sh.run("skein rmi -f app:1"), "Untagged: app:1");
    assert_eq!(sh.run("skein images -q --no-trunc -f dangling=true"), image);

    sh.run("skein rm v");
    assert_eq!(sh.run(&format!("skein run --rm -v {data}:/d small:1 cat /d/x")), "kept");
    assert_eq!(sh.volume_count(), 3, "--rm spares a volume that is mounted by name");

    let directory = sh.run(&format!("skein volume inspect -f '{{{{.Mountpoint}}}}' {data}"));
    sh.run(&format!("test -d {directory}; skein volume prune -f"));
    assert_eq!(sh.volume_count(), 0);

    sh.until(&format!("test ! -e {directory}"), "");
}

fn mount_options_take_effect(sh: &Shell<'_>) {
    let run = |options: &str, command: &str| format!("skein run --rm --mount {options} small:1 {command}");
    sh.run(&run("src=s,dst=/x,volume-label=team=a", "busybox mkdir -p /x/a/inner /x/b"));
    assert_eq!(sh.run("skein volume ls -q -f label=team=a"), "s");
    assert_eq!(sh.run(&run("src=s,dst=/x,volume-subpath=a", "ls /x")), "inner");
    sh.fails(&run("src=s,dst=/x,readonly=True", "touch /x/w"), "Read-only file system");
    sh.fails(&run("src=s,dst=/x,readonyl", "true"), "unknown option \"readonyl\"");
    sh.fails(&run("src=n,dst=/x,volume-opt=type=none", "true"), "use a bind mount");
    assert_eq!(sh.run(&run("dst=/www,volume-nocopy", "ls /www")), "");

    let tmpfs = "sh -c 'busybox stat -c %a:%u /y; busybox grep \" /y \" /proc/mounts'";
    let output = sh.run(&run("type=tmpfs,dst=/y,tmpfs-size=1m,tmpfs-mode=1770", tmpfs));
    assert!(output.starts_with("1770:0") && output.contains("size=1024k"), "{output}");
    let output = sh.run(&format!("skein run --rm --tmpfs /y:noexec,mode=700,uid=1000 small:1 {tmpfs}"));
    assert!(output.starts_with("700:1000") && output.contains("noexec"), "{output}");

    sh.run("mkdir /srv/shared; mount -t tmpfs --make-shared none /srv/shared; mkdir /srv/shared/later");
    let bind = "type=bind,src=/srv/shared,dst=/x,bind-propagation=rslave";
    sh.run(&format!("skein run -d --name slave --mount {bind} small:1 sleep 1000"));
    sh.run("mount -t tmpfs none /srv/shared/later; touch /srv/shared/later/file");
    assert_eq!(sh.run("skein exec slave ls /x/later"), "file");
}

#[test]
fn privileged_mounts_survive_an_agent_restart() {
    let world = &World::cluster(1, "privileged");
    let sh = Shell(world);
    sh.run("mkdir /srv/data; mount -t tmpfs none /srv/data; mkdir /srv/data/own /srv/data/disk");
    sh.fails("skein run --privileged -v /srv/data:/x:rshared small:1 true", "mount --make-rshared /srv/data");
    sh.run("mount --make-rshared /; mount -t tmpfs none /srv/data/disk; touch /srv/data/disk/file");
    assert!(sh.run("skein run --rm -v /srv/data:/x:rshared small:1 true").contains("needs --privileged"));

    let dev = || sh.run("ls -Ai /dev; grep ' /dev' /proc/self/mountinfo");
    let before = dev();
    sh.run("skein run -d --name p --privileged -v /srv/data:/x:rshared -v /dev:/dev small:1 sleep 1000");

    let mut mounter = pod("mounter", "busybox mount -o rbind /x /v; exec sleep 1000", "Always");
    mounter["spec"]["volumes"] =
        json!([{"name": "v", "emptyDir": null}, {"name": "x", "hostPath": {"path": "/srv/data"}}]);

    let mount =
        |name| json!({"name": name, "mountPath": format!("/{name}"), "mountPropagation": "Bidirectional"});
    mounter["spec"]["containers"][0]["volumeMounts"] = json!([mount("v"), mount("x")]);
    sh.fails(&format!("echo '{mounter}' | skein apply -f -"), "Bidirectional needs a privileged container");
    mounter["spec"]["containers"][0]["securityContext"] = json!({"privileged": true});
    let apply = format!("echo '{mounter}' | skein apply -f -");
    assert_eq!([sh.run(&apply), sh.run(&apply)], ["pod/mounter created", "pod/mounter unchanged"]);

    sh.until("ls /var/lib/skein/pods/*/volumes/v/disk", "file");

    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    world.host(0).start_agent_with(&[], true).unwrap();
    sh.until("skein exec mounter -- sh -c ': < /dev/net/tun'", "");
    sh.run("skein exec p sh -c 'busybox mount -t tmpfs none /x/own; touch /x/own/file; : < /dev/fuse'");
    assert_eq!(sh.run("skein run --rm -t -u 1000 small:1 sh -c 'echo reopened > /dev/stdout'"), "reopened");

    let address = world.get(0, "pod", "p")["status"]["podIP"].as_str().unwrap().to_owned();
    sh.run(&format!("skein run --rm small:1 busybox ping -c 1 {address}"));
    sh.fails(&format!("skein run --rm --cap-drop NET_RAW small:1 busybox ping -c 1 {address}"), "denied");
    sh.run("skein rm -f p; skein delete pod mounter");
    sh.until("ls /var/lib/skein/pods", "");
    sh.run("ls /srv/data/own/file /srv/data/disk/file");
    assert_eq!(dev(), before);

    super::engine_objects::socket_group_reaches_only_the_socket(world);
}

fn port_ranges_are_printed_as_ranges(sh: &Shell<'_>) {
    sh.run("skein run -d --name range -p 10000-13000:10000-13000/udp small:1 sleep 1000");
    assert!(sh.run("skein ps").contains(" 0.0.0.0:10000-13000->10000-13000/udp "));
    assert!(sh.run("skein describe pod range").contains(" 10000-13000/UDP\n"));
    assert_eq!(sh.run("skein port range 10001"), "0.0.0.0:10001");
}

/// Waits until container `u` receives datagrams. Nothing listens there, so its kernel counts them as NoPorts.
fn until_received(sh: &Shell<'_>, what: &str) {
    let count = || {
        let counters = sh.run("skein exec u cat /proc/net/snmp | grep '^Udp: [0-9]'");
        counters.split(' ').nth(2).unwrap().parse::<u64>().unwrap()
    };
    let before = count();
    sh.0.until(what, || count() > before + 3);
}

/// Runs `test` while one socket keeps sending to an address. Its flow is tracked before `test` begins.
fn while_sending(socket: &UdpSocket, to: &str, test: impl FnOnce()) {
    let send = || drop(socket.send_to(b"x", to));
    send();

    testbed::clock::threads(|scope| {
        let (_sending, stop) = channel::<()>();
        scope.spawn(move || {
            while stop.recv_timeout(Duration::from_millis(20)) == Err(RecvTimeoutError::Timeout) {
                send();
            }
        });
        test();
    });
}

#[test]
fn udp_flows_reach_a_newly_published_port() {
    let world = &World::cluster(1, "udp-flows");
    let sh = Shell(world);
    let node = world.host(0).address();
    let outside = || world.testbed.outside().within(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    let inside = || world.host(0).within(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    let run = |ports: &str| {
        sh.run(&format!("skein rm -f u; skein run -d --name u -l app=u {ports} small:1 sleep 1000"))
    };

    for ports in ["-p 5515:514/udp".to_string(), format!("-p {node}:5515:514/udp")] {
        sh.run("skein rm -f u");

        while_sending(&outside(), &format!("{node}:5515"), || {
            run(&ports);
            until_received(&sh, "the sender began first");
            sh.run("skein stop -t 0 u");
            sh.until("nft list map inet skein port_draw | grep -c 5515 || true", "0");
            sh.run("skein start u");
            until_received(&sh, "after stop and start");
            run(&ports);
            until_received(&sh, "after rm and run");
        });
    }

    // The previous container sent first, from the published port, as a VPN peer does.
    run("-p 514:514/udp");

    let init = world.host(0).init_pid().unwrap();
    let pid = until_program_is_loaded(world, 0, "sleep 1000");
    let network = File::open(format!("/proc/{init}/root/proc/{pid}/ns/net")).unwrap();
    let bind = || setns(&network, CloneFlags::CLONE_NEWNET).map(|()| UdpSocket::bind("0.0.0.0:514"));
    let in_container = world.host(0).within(bind).unwrap().unwrap().unwrap();
    let peer = outside();
    in_container.send_to(b"x", (OUTSIDE_ADDRESS, peer.local_addr().unwrap().port())).unwrap();
    peer.set_read_timeout(Some(Duration::from_secs(10))).unwrap();

    let (_, sender) = peer.recv_from(&mut [0]).unwrap();
    assert_eq!(sender, (node, 514).into());

    drop((in_container, network));
    while_sending(&peer, &sender.to_string(), || {
        run("-p 514:514/udp");
        until_received(&sh, "the flow of the previous container");
    });

    sh.run("skein address-pool add 10.77.0.200-10.77.0.200");
    let port = json!({"port": 514, "protocol": "UDP", "nodePort": 30514});
    let spec =
        json!({"type": "LoadBalancer", "clusterIP": "10.43.7.7", "selector": {"app": "u"}, "ports": [port]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "u"}, "spec": spec});
    for (socket, to) in [
        (outside(), format!("{node}:30514")),
        (inside(), "10.43.7.7:514".into()),
        (inside(), "10.77.0.200:514".into()),
    ] {
        while_sending(&socket, &to, || {
            world.apply(0, &service);
            until_received(&sh, &to);
            sh.run("skein delete service u");
            sh.until("nft list map inet skein port_draw | grep -c 30514 || true", "0");
        });
    }
}

//! The Docker-style container commands.

use nix::sys::signal::Signal;
use serde_json::json;
use testbed::KillMode;

use crate::support::shell::sh;
use crate::support::world::{World, web_deployment};

/// The exit code and both outputs of a shell line on the first host.
fn exit_and_output(world: &World, line: &str) -> (i32, String) {
    let output = world.host(0).run(["sh", "-c", &format!("{{ {line}; }} 2>&1; echo \"=$?\"")]).unwrap();
    let text = output.stdout;
    let (output, code) = text.trim_end().rsplit_once('=').unwrap();
    (code.parse().unwrap(), output.trim_end().to_string())
}

pub fn run_stop_start_and_remove(world: &World) {
    assert_eq!(exit_and_output(world, "skein run --rm small:1 echo hello"), (0, "hello".into()));
    assert_eq!(exit_and_output(world, "echo typed | skein run --rm -i small:1 cat"), (0, "typed".into()));
    assert_eq!(
        exit_and_output(world, "skein run --rm -e A=b -w /tmp small:1 sh -c 'echo $A $PWD; exit 7'"),
        (7, "b /tmp".into())
    );

    let (code, output) = exit_and_output(world, "skein run --rm small:1 nothing-of-that-name");
    assert!(code == 127 && output.contains("nothing-of-that-name"), "{code}: {output}");

    let (code, output) = exit_and_output(world, "skein run --rm --pull never none:1");
    assert!(code == 125 && output.contains("skein pull none:1"), "{code}: {output}");
    assert!(!sh(world, 0, "skein ps -a").contains("small-"), "--rm removes it");

    // A stopped container keeps its files.
    let id = sh(world, 0, "skein run -d --name kept small:1 sh -c 'echo x >> /count; sleep 1000'");
    assert_eq!(id.trim().len(), 64);

    let line = sh(world, 0, "skein ps --filter name=kept");
    assert!(line.contains("Up ") && line.contains(&id[..12]), "{line}");
    assert_eq!(sh(world, 1, "skein exec kept wc -c /count 2>/dev/null || skein exec kept cat /count"), "x\n");
    assert!(exit_and_output(world, "skein run --name kept small:1 true").1.contains("is in use"));

    sh(world, 0, "skein stop -t 1 kept");
    assert!(!sh(world, 0, "skein ps").contains("kept"));
    assert!(sh(world, 0, "skein ps -a --filter name=kept").contains("Exited (137)"));

    sh(world, 1, &format!("skein start {}", &id[..12]));
    assert_eq!(sh(world, 0, "skein exec kept cat /count"), "x\nx\n", "it keeps its files");

    let root = sh(world, 0, "skein exec kept cat /proc/mounts | grep '^overlay / '");
    assert!(!root.contains("volatile"), "fsync must work in files that are kept: {root}");

    sh(world, 0, "skein restart -t 0 kept");
    assert_eq!(sh(world, 0, "skein exec kept cat /count"), "x\nx\nx\n");
    assert!(exit_and_output(world, "skein rm kept").1.contains("is running"));
    assert_eq!(sh(world, 0, "skein rm -f kept"), "kept\n");

    // Published ports, and the commands that inspect a container.
    sh(world, 0, "skein run -d --name web -p 8085:80 -p 127.0.0.1:8086:80 small:1 httpd -f -h /www");
    world.until("its ports answer at localhost", || {
        world.host(0).run(["curl", "-sf", "localhost:8085", "127.0.0.1:8086"]).unwrap().stdout
            == "hello\nhello\n"
    });

    let elsewhere = format!("{}:8086", world.host(0).address());
    assert!(!world.host(1).run(["curl", "-sf", "-m", "1", &elsewhere]).unwrap().success());
    assert!(sh(world, 0, "skein port web 80").contains("0.0.0.0:8085"));

    assert_eq!(
        sh(world, 0, "skein inspect -f '{{.State.Status}} {{.Config.Image}}' web"),
        "running small:1\n"
    );
    assert!(sh(world, 1, "skein top web").contains("httpd -f -h /www"));
    assert!(sh(world, 0, "skein stats --no-stream web").contains("web "));

    sh(world, 0, "skein rm -f web");

    // A named volume outlives its container.
    sh(world, 0, "skein run -d --name store -v things:/data small:1 sh -c 'echo kept > /data/a'");
    assert_eq!(sh(world, 0, "skein wait store"), "0\n");

    sh(world, 0, "skein rm store");
    assert_eq!(sh(world, 0, "skein run --rm -v things:/data small:1 cat /data/a"), "kept\n");
    assert!(sh(world, 0, "skein volume ls").contains("things"));

    sh(world, 0, "skein volume rm things");
}

/// Runs shell lines whose `skein` commands use a separate namespace.
pub struct User<'a> {
    world: &'a World,
    namespace: &'a str,
}

impl<'a> User<'a> {
    pub fn new(world: &'a World, namespace: &'a str) -> User<'a> {
        world.run(0, &["skein", "create", "namespace", namespace]);
        User { world, namespace }
    }

    pub fn exit_and_output(&self, line: &str) -> (i32, String) {
        exit_and_output(self.world, &line.replace("skein ", &format!("skein -n {} ", self.namespace)))
    }

    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        let (code, output) = self.exit_and_output(line);
        assert_eq!(code, 0, "{line}: {output}");
        output
    }

    #[track_caller]
    pub fn fails(&self, line: &str, expected: i32, words: &str) {
        let (code, output) = self.exit_and_output(line);
        assert!(code == expected && output.contains(words), "{line}: {code}: {output}");
    }
}

pub fn arguments_and_output_pass_unchanged(world: &World) {
    let user = User::new(world, "unchanged");
    let short = "skein run --node host2 --name My_job small:1 sh -c 'echo -n out; echo err >&2'";
    assert_eq!(user.run(&format!("{short} 2>/dev/null; echo .")), "out.");
    assert_eq!(user.run("skein start -a My_job >/dev/null"), "err");
    assert_eq!(user.run("skein ps -a --format '{{.Names}}'"), "My_job");

    let line = r#"skein container run --rm -t --hostname a.b -e 'A=$$' small:1 sh -c 'echo $$ $A $0 $(hostname)' '$(A)'"#;
    assert_eq!(user.run(line), "1 $$ $(A) a.b");
    assert_eq!(user.run("echo one > /srv/one; skein run --rm -v /srv/one:/one small:1 cat /one"), "one");

    user.run("skein run -dit --node host2 --name Shell small:1");
    assert_eq!(user.run("skein exec -e A=b -w /tmp -u 5 Shell sh -c 'echo $A $PWD $(id -u)'"), "b /tmp 5");
    assert_eq!(user.run("skein inspect -f '{{.Name}} {{.Config.Cmd}}' Shell"), "/Shell [sh]");

    user.run("skein prune -f");
    assert_eq!(user.run("skein rm -f Shell My_job"), "Shell");
}

pub fn run_reports_why_it_cannot_start(world: &World) {
    let user = User::new(world, "refused");
    user.fails("skein run --node typo small:1", 125, "skein node ls");
    user.fails("skein run -d --restart always small:1 nope", 127, "nope");
    user.fails("skein run -d -p 5000:80 small:1", 125, "in use by skein's built-in registry");
    assert_eq!(user.run("skein ps -aq"), "");

    user.run("skein run -d --name first -p 80 small:1 httpd -f -h /www");
    let port = user
        .run(r#"skein inspect -f '{{(index (index .NetworkSettings.Ports "80/tcp") 0).HostPort}}' first"#);
    let second = format!("skein run -d --name second -p {port}:80 small:1 sleep 1000");
    user.fails(&second, 125, "belongs to first");
    user.run(&format!("skein kill first && {second}"));

    user.fails("skein start first", 1, "belongs to second");
    user.run("skein rm -f second && skein start first");
    world.until("the first container has its port again", || {
        user.exit_and_output(&format!("curl -s localhost:{port}")).1 == "hello"
    });
    user.run("skein rm -f first");
}

pub fn restarts_and_stops_terminate(world: &World) {
    let user = User::new(world, "ending");
    user.run("skein run -d --name tries --restart on-failure:2 small:1 false");
    assert_eq!(user.run("skein wait tries; skein inspect -f '{{.RestartCount}}' tries"), "1\n2");

    user.run("skein run -d --rm --name deaf --stop-timeout 1000 small:1 sleep 1000");
    user.run("skein restart -t 0 deaf");
    user.run("skein stop deaf & until skein get pod deaf -o json | grep -q /stopped; do :; done; skein kill deaf; wait");
    assert_eq!(user.run("skein rm tries; skein ps -aq"), "tries");
}

pub fn volumes_are_populated_and_prune_spares_claims(world: &World) {
    let user = User::new(world, "filled");
    let line =
        "skein run --rm -v My_site:/www -v /bin small:1 sh -c 'ls -ld /www; echo more >> /www/index.html'";
    assert!(user.run(line).starts_with("drwxr-xr-x"));
    assert_eq!(user.run("skein run --rm -v My_site:/www small:1 cat /www/index.html"), "hello\nmore");

    user.fails("skein run --rm --node host2 -v My_site:/www small:1", 125, "--node host1");
    let metadata = json!({"name": "claimed", "namespace": "filled"});
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    world.apply(
        0,
        &json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}),
    );

    let mut idle_deployment = web_deployment("resting", 0);
    idle_deployment["metadata"]["namespace"] = json!("filled");
    idle_deployment["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "v", "persistentVolumeClaim": {"claimName": "wanted"}}]);
    world.apply(0, &idle_deployment);
    user.run("skein volume create wanted && skein volume create && skein volume prune -f");
    assert_eq!(user.run("skein volume ls -q"), "claimed\nMy_site\nwanted");
    assert_eq!(
        user.run("skein volume prune -af"),
        "Deleted Volumes:\nMy_site\nVolume wanted was kept for deployment filled/resting"
    );

    user.fails("skein volume rm wanted", 1, "resting");
}

#[test]
fn containers_survive_agent_restart_and_node_loss() {
    let world = &World::cluster(3, "containers");
    let user = User::new(world, "lasting");

    for (name, flags) in [
        ("moves", "--restart always --reschedule"),
        ("waits", "--restart always"),
        ("rests", "--restart unless-stopped"),
        ("ends", ""),
    ] {
        user.run(&format!(
            "skein run -d --node host3 --name {name} {flags} small:1 sh -c 'echo x >> /count; sleep 1000'"
        ));
    }

    user.run("skein restart -t 0 moves && skein kill rests");
    let attached_run = "skein run --rm --node host3 --name seen small:1 sh -c 'echo begun; until test -e /end; do sleep 0.1; done; exit 5'";
    user.run(&format!("({attached_run}; echo code $?) > /srv/seen 2>&1 & touch /srv/seen"));
    world.until("its output is seen", || user.run("cat /srv/seen") == "begun");

    for host in [world.host(2), world.host(0)] {
        host.stop_agent(Signal::SIGTERM).unwrap();
        host.start_agent().unwrap();
        world.until("the agent is back", || user.exit_and_output("skein exec seen true").0 == 0);
    }

    user.exit_and_output("skein exec seen touch /end");
    world.until("run has ended", || user.run("cat /srv/seen").contains("code"));
    user.run("cat /srv/seen; grep -q 'code 5' /srv/seen");

    let states =
        || user.exit_and_output("skein inspect -f '{{.State.Status}}' moves waits rests ends | xargs").1;
    world.host(2).kill(KillMode::Silent).unwrap();
    world.until("one has moved", || states() == "running unknown exited unknown");
    user.fails("skein start rests", 1, "host3, which is not ready");
    world.host(2).boot().unwrap();
    world.host(2).start_agent().unwrap();
    world.until("the node is back", || states() == "running running exited exited");
    world.until("it starts containers", || user.exit_and_output("skein start rests ends").0 == 0);

    let counts = "for name in moves waits rests ends; do skein exec $name cat /count | wc -l; done | xargs";
    world.until("those that stayed have their files", || user.exit_and_output(counts).1 == "1 2 2 2");
}

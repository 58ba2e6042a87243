//! The life cycle of Docker-style containers: created, healthy, paused and restarted, and their events.

use nix::sys::signal::Signal;
use testbed::KillMode;

use crate::docker::containers::User;
use crate::docker::engine_containers;
use crate::support::world::World;

/// Counts in /count, about twenty times a second.
const COUNTER_COMMAND: &str = "sh -c 'trap \"exit 3\" TERM; while :; do echo x >> /count; sleep 0.05; done'";
const HEALTH_FLAGS: &str = "--health-cmd 'cat /ok' --health-interval 200ms --health-retries 2";
/// Checks that fail before the test has created `/ok` do not count.
const START_PERIOD: &str = "--health-start-period 1h --health-start-interval 100ms";

fn state_field(user: &User, name: &str, path: &str) -> String {
    user.exit_and_output(&format!("skein inspect -f '{{{{.State.{path}}}}}' {name}")).1
}

/// Whether a container on the first host runs and is not frozen, judged by its counter.
fn is_counting(user: &User, name: &str) -> bool {
    let size = format!("wc -c < /proc/{}/root/count", state_field(user, name, "Pid"));
    let sizes = user.run(&format!("{size}; sleep 0.5; {size}"));
    sizes.lines().next() != sizes.lines().last()
}

/// The actions of a container so far, with their exit codes.
fn actions(user: &User, name: &str) -> String {
    let format = r#"{{.Action}} {{with index .Actor.Attributes "exitCode"}}{{.}}{{end}}"#;
    user.run(&format!("skein events --until 0s --filter container={name} --format '{format}' | xargs"))
}

pub fn created_container_holds_no_port_until_started(world: &World) {
    let user = User::new(world, "created");
    user.run("skein run -d --name old -p 8093:80 small:1 httpd -f -h /www");
    user.run("skein create --name new -p 8093:80 -v site:/www small:1 sh -c 'echo new >> /www/index.html; httpd -f -h /www'");
    assert_eq!(user.run("skein ps -a --filter name=new --format '{{.Status}}'"), "Created");
    assert_eq!(user.run("skein stop new; skein logs -f new; skein wait new"), "new\n0");

    user.run("skein get pod new | grep -w Created");
    user.fails("skein kill new", 1, "is not running");
    user.fails("skein pause new", 1, "container new is not running");
    user.fails("skein exec new true", 1, "not running");
    assert_eq!(
        user.run("skein run --rm -v site:/data small:1 cat /data/index.html"),
        "hello",
        "filled, and unchanged"
    );

    user.fails("skein start new", 1, "belongs to old");
    assert_eq!(state_field(&user, "new", "Status"), "created");

    user.run("skein rm -f old && skein start new");
    world.until("the new one has the port", || {
        user.exit_and_output("curl -s localhost:8093").1 == "hello\nnew"
    });
    assert_eq!(user.run("skein inspect -f '{{.RestartCount}}' new; skein rm -f new"), "0\nnew");

    user.run("skein create --rm -i --node host2 --name once small:1 sh -c 'cat; exit 4' && skein stop once");
    assert_eq!(user.exit_and_output("echo typed | skein start -ai once"), (4, "typed".into()));

    user.run("skein create --name never small:1 && skein rm never && skein create small:1 && skein prune -f");
    user.fails("skein create --rm --name broken small:1 nope && skein start -a broken", 1, "nope");
    assert_eq!(user.run("skein ps -aq"), "");
    assert_eq!(actions(&user, "once"), "create start die 4 destroy");
}

pub fn health_check_writes_only_status_changes(world: &World) {
    let user = User::new(world, "health");
    user.run(&format!(
        "skein run -d --node host2 --name h --restart always {HEALTH_FLAGS} {START_PERIOD} small:1 sleep 1000"
    ));
    user.run("skein run -d --name slow --health-cmd 'sleep 9' --health-timeout 200ms --health-interval 100ms small:1 sleep 1000");

    let health = |name| state_field(&user, name, "Health.Status");
    world.until("three checks have timed out", || health("slow") == "unhealthy");
    assert!(user.run("skein inspect slow").contains("timed out after 200ms"));
    assert!(user.run("skein ps --filter name=h").contains("(health: starting)"));

    user.run("skein exec h sh -c 'echo fine > /ok'");
    world.until("it is healthy", || health("h") == "healthy");
    let version = "skein get pod h -o jsonpath={.metadata.resourceVersion}";
    assert_eq!(user.run(version), user.run(&format!("sleep 1; {version}")));

    user.run("skein exec h sh -c 'rm /ok'");
    world.until("it is unhealthy", || health("h") == "unhealthy");
    assert_eq!(state_field(&user, "h", "Health.FailingStreak"), "2");
    assert!(user.run("skein inspect h").contains("can't open '/ok'"));

    user.run("skein restart -t 0 h");
    assert_eq!(health("h"), "starting");

    let expected =
        "create start health_status: healthy health_status: unhealthy kill die 137 stop start restart";
    assert_eq!(actions(&user, "h"), expected);

    user.run("mkdir /srv/checked && printf 'FROM small:1\\nHEALTHCHECK --interval=100ms CMD [\"true\"]\\n' > /srv/checked/Dockerfile");
    user.run("skein build -t checked:1 /srv/checked && skein run -d --name image checked:1 sleep 1000");
    world.until("the image's check has run", || health("image") == "healthy");
    user.run("skein rm -f h slow image && skein rmi checked:1");
}

pub fn paused_container_is_frozen(world: &World) {
    let user = User::new(world, "paused");
    user.run(&format!(
        "skein run -d --name p -l tier=web {HEALTH_FLAGS} {START_PERIOD} small:1 {COUNTER_COMMAND} && skein exec p touch /ok"
    ));
    world.until("it is healthy", || state_field(&user, "p", "Health.Status") == "healthy");
    user.fails("skein unpause p", 1, "container p is not paused");
    assert_eq!(user.run("skein pause p"), "p");
    assert!(user.run("skein ps").contains("(Paused)"));
    assert!(user.run("skein why container/p | head -n 1").ends_with("(Paused)"));
    user.fails("skein why container missing", 1, "'skein ps -a' lists containers");

    for (line, words) in [
        ("exec p true", "is paused"),
        ("start p", "is paused"),
        ("pause p", "already paused"),
        ("rm p", "paused"),
    ] {
        user.fails(&format!("skein {line}"), 1, words);
    }

    user.run("skein commit p paused:1 && skein cp p:/ok /srv/paused-ok");
    assert!(!is_counting(&user, "p"));

    user.run("skein unpause p");
    world.until("it counts again", || is_counting(&user, "p"));

    world.until("its checks have resumed", || state_field(&user, "p", "Health.Status") == "healthy");
    assert_eq!(
        user.run("skein exec p sh -c 'rm /ok'; skein pause p; skein stop -t 100 p; skein wait p"),
        "p\np\n3",
        "it handles SIGTERM"
    );

    let expected = "create start health_status: healthy pause unpause health_status: healthy";
    let actual = actions(&user, "p");
    assert!(actual.starts_with(expected) && actual.ends_with("pause kill die 3 stop"), "{actual}");

    user.run("skein start p && skein pause p && skein restart -t 0 p && skein exec p true && skein pause p");

    user.run(
        "skein events -f label=tier=web -f event=rename -f event=destroy --since 1m > /srv/paused-events & :",
    );
    user.run("skein rename p q && skein rm -f q && skein rmi paused:1");
    world.until("the events arrive", || {
        user.run("cut -d ' ' -f 2,3 /srv/paused-events | xargs") == "container rename container destroy"
    });
    assert!(user.run("cat /srv/paused-events").contains("(image=small:1, name=q, oldName=/p, tier=web)"));

    user.fails("skein events --filter colour=red", 1, "invalid filter");
    assert_eq!(
        user.run("skein events --since 0 --until 0s -f event=start -f container=h"),
        "",
        "another namespace"
    );
}

#[test]
fn states_survive_agent_kill_and_reboot() {
    let world = &World::cluster(3, "lifecycle");
    let user = User::new(world, "surviving");
    let host = world.host(0);

    // Containers in every state.
    for (name, flags) in [
        ("always", "--restart always"),
        ("unless", "--restart unless-stopped"),
        ("earlier", "--restart always"),
    ] {
        user.run(&format!("skein run -d --name {name} {flags} small:1 sleep 1000 && skein kill {name}"));
    }

    user.run("skein annotate pod earlier skein.dev/restart-");
    user.run("skein create --name created --restart always small:1 sh -c 'cat /copied; exit 0'");
    user.run("echo copied > /srv/copied && skein cp /srv/copied created:/copied");
    user.run(&format!("skein run -d --name paused --restart always small:1 {COUNTER_COMMAND}"));
    user.run(&format!("skein run -d --name checked {HEALTH_FLAGS} small:1 sh -c 'touch /ok; sleep 1000'"));

    world.run(
        1,
        &[
            "skein",
            "exec",
            "-n",
            "surviving",
            "-d",
            "checked",
            "sh",
            "-c",
            "while :; do echo x | tee -a /count; sleep 0.05; done",
        ],
    );

    user.fails("skein exec -d checked nope", 127, "nope");
    user.run("skein pause paused && skein get pod paused | grep -w Paused");

    let web = "-p 8093:80 small:1 httpd -f -h /www";
    user.run(&format!(
        "for n in 1 2 3; do skein run -d --name gone$n {web} && skein kill gone$n || exit; done"
    ));
    user.run(&format!("skein run -d --name web {web}"));
    user.fails(&format!("skein create --name refused {web} && skein start refused"), 1, "belongs to web");
    world.until("it is healthy", || state_field(&user, "checked", "Health.Status") == "healthy");

    engine_containers::update_before_reboot(world);

    // An agent's restart changes none of these states.
    let size = format!("wc -c < /proc/{}/root/count", state_field(&user, "paused", "Pid"));
    let paused_size = user.run(&size);
    host.stop_agent(Signal::SIGKILL).unwrap();
    host.start_agent().unwrap();
    world.until("the agent is back", || user.exit_and_output("skein exec checked true").0 == 0);
    world.until("the detached command outlives the agent", || is_counting(&user, "checked"));
    assert_eq!(user.run(&size), paused_size, "not thawed even briefly");

    world.until("the running container has the port", || {
        user.exit_and_output("curl -sm 1 localhost:8093").1 == "hello"
    });
    user.run("skein kill web && skein start gone1 && skein kill gone1");
    let states = || {
        user.exit_and_output(
            "skein inspect -f '{{.State.Status}}' always unless earlier created paused checked | xargs",
        )
        .1
    };
    assert_eq!(states(), "exited exited exited created paused running");

    user.run("skein exec checked sh -c 'rm /ok'");
    world.until("the new agent checks it", || state_field(&user, "checked", "Health.Status") == "unhealthy");

    let line = "skein events -n surviving --until 0s -f container=checked -f event=health_status --format {{.Status}}";
    world.until("another node has seen only these changes", || {
        world.run(1, &line.split(' ').collect::<Vec<_>>())
            == "health_status: healthy\nhealth_status: unhealthy\n"
    });

    // A reboot applies the restart policies.
    host.kill(KillMode::Silent).unwrap();
    host.boot().unwrap();
    host.start_agent().unwrap();
    world.until("the node is back", || states() == "running exited exited created running exited");
    world.until("the paused one counts again", || is_counting(&user, "paused"));

    let listing = user.run("skein get pod checked");
    assert!(listing.contains("Interrupted"), "{listing}");
    engine_containers::update_after_reboot(world);

    user.run("skein kill always");
    host.stop_agent(Signal::SIGKILL).unwrap();
    host.start_agent().unwrap();
    world.until("it starts the created one", || {
        user.exit_and_output("skein start -a created") == (0, "copied".into())
    });
    assert_eq!(state_field(&user, "always", "Status"), "exited", "an agent's restart is not a boot");
    engine_containers::assert_updates_hold(world);
}

//! Docker's CLI, Compose, Python's SDK, act, testcontainers and Traefik use the Engine API, unmodified.

use std::time::Duration;

use nix::sys::signal::Signal;
use testbed::KillMode;

use super::{copy_program, curl};
use crate::support::images::start_registry;
use crate::support::world::World;

const SET_UP: &str =
    "set -eu; export PATH=/srv:$PATH DOCKER_HOST=unix:///run/skein/docker.sock DOCKER_BUILDKIT=0 HOME=/srv
mkdir -p /srv/shop; cd /srv/shop; exec 2>&1";

fn cluster_with_docker(name: &str, programs: &[&str]) -> World {
    let world = World::cluster(2, name);
    for program in ["compose/bin/docker"].iter().chain(programs) {
        copy_program(&world, program, 0);
    }
    world
}

/// Whether a script succeeds on the first node, and both of its outputs.
fn attempt(world: &World, script: &str) -> (bool, String) {
    let command = world.host(0).command(["bash", "-c", &format!("{SET_UP}\n{script}")]);
    let output = command.timeout(Duration::from_secs(180)).run().unwrap();
    (output.success(), output.stdout)
}

fn run(world: &World, script: &str) -> String {
    let (is_ok, text) = attempt(world, script);
    assert!(is_ok, "{script}:\n{text}");
    text
}

/// Builds `libc:1`: the small image with Docker's CLI and the C library, which Traefik needs too.
fn build_base(world: &World) {
    write(world, "base/Dockerfile", "FROM small:1\nCOPY . /\n");
    run(
        world,
        "cp /srv/docker base; cp -L --parents $(ldd /srv/docker | grep -o '/[^ ]*') base; docker build -qt libc:1 base",
    );
}

fn write(world: &World, name: &str, text: &str) {
    let path = world.host(0).srv_path().join("shop").join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, text).unwrap();
}

#[test]
fn docker_cli_runs_everyday_commands() {
    check_lines(&cluster_with_docker("docker-cli", &[]), "", include_str!("docker_cli.txt"));
}

/// Runs lines of the form `SCRIPT => PART OF ITS OUTPUT`, each after `preamble`.
fn check_lines(world: &World, preamble: &str, lines: &str) {
    let mut failures = Vec::new();
    for line in lines.lines().filter(|line| !line.is_empty()) {
        let (script, expected) = line.rsplit_once(" => ").unwrap();
        let (_, text) = attempt(world, &format!("{preamble}\n{script}"));
        let plain = text.split_whitespace().collect::<Vec<_>>().join(" ");
        if !plain.contains(expected) {
            failures.push(format!("{line}\n{text}"));
        }
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn docker_cli_logs_in_pushes_and_pulls() {
    let world = &cluster_with_docker("docker-registry", &[]);
    let (_server, registry) = start_registry(world, 5003, true);
    let image = format!("{registry}/team/app:1");
    let login =
        |password: &str| format!("echo {password} | docker login -u user --password-stdin {registry}");
    let assert_refused = |script: &str, words: &str| {
        let (is_ok, text) = attempt(world, script);
        assert!(!is_ok && text.contains(words), "{script}: {text}");
    };

    write(world, "Dockerfile", "FROM small:1\nRUN echo pushed > /file\n");
    run(world, &format!("docker build -qt {image} ."));
    assert_refused(&format!("docker push {image}"), "login");
    assert_refused(&login("wrong"), "rejected the username and password");
    assert!(run(world, &login("secret")).contains("Login Succeeded"));
    assert!(run(world, &format!("docker push {image}")).contains("digest: sha256:"));

    let text =
        run(world, &format!("docker rmi {image}; docker pull {image}; docker run --rm {image} cat /file"));
    assert!(text.contains("Downloaded newer image") && text.ends_with("pushed\n"), "{text}");

    assert_refused(&format!("docker pull {image}9"), "has no team/app:19");
    assert_refused(&format!("docker pull {image}9"), "No such image");
    run(world, &format!("docker rmi {image}; docker logout {registry}"));
    assert_refused(&format!("docker run {image}"), "login");

    // A registry that only this node reaches. The testbed blocks every registry that has no hosts.toml.
    write(world, "registry.yml", "version: 0.1\nstorage: {inmemory: {}}\nhttp: {addr: '127.0.0.1:5004'}\n");

    let _local = world.host(0).spawn(["docker-registry", "serve", "/srv/shop/registry.yml"]).unwrap();
    world.until("the local registry answers", || attempt(world, "curl -sf 127.0.0.1:5004/v2/").0);

    let directory = "/etc/skein/certs.d/localhost:5004";
    let local_image = "localhost:5004/team/own:1";
    run(
        world,
        &format!(r#"mkdir {directory}; echo 'server = "http://localhost:5004"' > {directory}/hosts.toml"#),
    );
    run(
        world,
        &format!("docker tag small:1 {local_image}; docker push {local_image}; docker rmi {local_image}"),
    );
    let text = run(world, &format!("docker pull {local_image}; docker run --rm {local_image} echo ran"));
    assert!(text.ends_with("ran\n"), "{text}");
}

#[test]
fn compose_project_survives_change_and_reboot() {
    let world = &cluster_with_docker("compose", &["compose/bin/docker-compose"]);
    write(world, "compose.yaml", include_str!("compose.yaml"));
    write(world, "web/Dockerfile", "FROM small:1\nRUN echo built > /www/index.html\n");
    write(world, "password", "secret\n");

    let ids = || run(world, "for s in db web; do skein compose ps -q $s; done");
    run(world, "skein compose up -d --wait");
    assert_eq!(curl(world, &["10.77.0.11:8080"]), "built\n");

    let original_ids = ids();
    run(world, "skein compose up -d --wait");
    assert_eq!(ids(), original_ids, "nothing has changed");

    run(world, "FLAVOUR=new skein compose up -d --wait db");
    let changed: Vec<bool> = ids().lines().zip(original_ids.lines()).map(|(new, old)| new != old).collect();
    assert_eq!(changed, [true, false]);

    let read_files = "skein compose exec -T db cat /data/starts /run/secrets/password /etc/motd";
    assert_eq!(run(world, read_files), "old\nnew\nsecret\nwelcome");
    assert!(run(world, "timeout 5 skein compose logs -f db || true").contains("started new"));

    let one_off_output = run(
        world,
        "skein compose run --rm --no-deps -T web sh -c 'echo GET / HTTP/1.0 | nc db 5432 && echo reached'",
    );
    assert!(one_off_output.contains("reached"), "{one_off_output}");

    let error = world.fails(1, &["skein", "run", "--name", "shop-db-1", "small:1"]);
    assert!(error.contains("on node host1") && error.contains("project name"), "{error}");

    world.host(0).kill(KillMode::Silent).unwrap();
    world.host(0).boot().unwrap();
    world.host(0).start_agent().unwrap();
    world.until("the project is back", || attempt(world, read_files).1.starts_with("old\nnew\nnew\n"));
    world.until("its port answers", || curl(world, &["10.77.0.11:8080"]) == "built\n");
    run(world, "skein compose down -v --rmi local");

    let leftovers =
        run(world, "skein get pods,pvc,networks -o name; docker images --format '{{.Repository}}'");
    assert!(!leftovers.contains("shop"), "{leftovers}");
}

#[test]
fn builds_need_no_variable_or_name_the_remedy() {
    let world =
        &cluster_with_docker("docker-buildx", &["compose/bin/docker-compose", "programs/bin/docker-buildx"]);
    write(world, "compose.yaml", include_str!("compose_builds.yaml"));
    write(world, "compose.override.yaml", "services: {text: {environment: {WORD: overridden}}}\n");
    write(world, "Dockerfile", "FROM small:1\nCMD echo from the file\n");
    run(world, "mkdir -p /srv/.docker/cli-plugins /tmp/inline; mv /srv/docker-* /srv/.docker/cli-plugins");

    let with_defaults = |script: &str| format!("unset DOCKER_BUILDKIT; export TMPDIR=/tmp/inline; {script}");
    for script in ["docker build -t a .", "docker buildx build ."] {
        let (is_ok, text) = attempt(world, &with_defaults(script));
        assert!(!is_ok && text.contains("set DOCKER_BUILDKIT=0"), "{script}: {text}");
    }

    for (script, expected) in [
        ("skein compose build && docker run --rm shop-file", "from the file"),
        ("skein compose up --build", "from the file"),
        ("skein compose run --rm -T text", "inline overridden"),
        ("WORD=piped skein compose -f - run --build --rm -T -e WORD text < compose.yaml", "inline piped"),
        ("skein compose --env-file <(echo KIND=other) run --build --rm -T text", "other overridden"),
        ("docker buildx create --name own", "own"),
    ] {
        let text = run(world, &with_defaults(script));
        assert!(text.contains(expected), "{script}: {text}");
    }

    world.until("the temporary files are gone", || run(world, "ls -A /tmp/inline").is_empty());
}

#[test]
fn builds_work_through_the_plugin_and_others_reach_buildx() {
    const USERS: &str = "mkdir -p /srv/config/cli-plugins /srv/member/cli-plugins /run/sshd
        mv /srv/docker-buildx /srv/config/cli-plugins
        for user in config member; do ln -s /srv/docker-compose /srv/$user/cli-plugins; done
        chown -R 4710 /srv/member; usermod -p '*' root
        ssh-keygen -q -t ed25519 -N '' -f /srv/key
        printf 'IdentityFile /srv/key\nUserKnownHostsFile /srv/known\nStrictHostKeyChecking accept-new\n' >/etc/ssh/ssh_config";
    const SSHD: &str = "exec /usr/sbin/sshd -D -e -f /dev/null -h /srv/key -o AuthorizedKeysFile=/srv/key.pub \
        -o StrictModes=no -o SetEnv=PATH=/srv:/usr/bin";
    const PREAMBLE: &str = r#"unset DOCKER_BUILDKIT; export DOCKER_CONFIG=/srv/config
        member() { DOCKER_CONFIG=/srv/member setpriv --reuid 4710 --regid 4710 --groups 4711 "$@"; }"#;

    let world =
        &cluster_with_docker("docker-plugin", &["compose/bin/docker-compose", "programs/bin/docker-buildx"]);
    write(world, "compose.yaml", include_str!("compose_buildkit.yaml"));
    write(world, "other.py", include_str!("../../../programs/other_daemon.py"));
    write(world, "token", "secret\n");
    write(
        world,
        "Dockerfile",
        "FROM small:1\nRUN --mount=type=secret,id=token echo read $(cat /run/secrets/*) > /a\nCMD cat /a\n",
    );
    run(world, USERS);

    let node = world.host(0);
    node.stop_agent(Signal::SIGKILL).unwrap();
    node.start_agent_with(&["--docker-socket-group", "4711"], true).unwrap();

    let _other_daemon = node.spawn(["python3", "/srv/shop/other.py", "/srv/other.sock"]).unwrap();
    let sshd = node.spawn(["sh", "-c", SSHD]).unwrap();
    world.until("the servers listen", || {
        sshd.stderr().contains("listening") && attempt(world, "test -S /srv/other.sock; skein images").0
    });

    check_lines(world, PREAMBLE, include_str!("docker_plugin.txt"));
}

#[test]
fn act_runs_a_job_with_a_service() {
    let world = &cluster_with_docker("docker-act", &["act/bin/act"]);
    write(world, ".github/workflows/test.yaml", include_str!("workflow.yaml"));
    write(world, "Dockerfile", "FROM small:1\nRUN busybox --install -s /bin\nCMD httpd -f -h /www\n");
    run(world, "docker build -qt web:1 .");

    let text = run(world, "ACT_DISABLE_VERSION_CHECK=1 act --pull=false --no-cache-server -P small=web:1");
    assert!(text.contains("the service says hello") && text.contains("Job succeeded"), "{text}");
    assert_eq!(run(world, "docker ps -aq; docker network ls -qf name=act-"), "");
}

#[test]
fn python_sdk_and_testcontainers_work() {
    let world = &cluster_with_docker("docker-python", &["programs/docker-python"]);
    write(world, "clients.py", include_str!("../../../programs/docker_clients.py"));
    write(world, "reaper/reap", include_str!("reaper.sh"));
    write(world, "reaper/Dockerfile", "FROM libc:1\nCOPY . /\nEXPOSE 8080\nCMD [\"sh\", \"/reap\"]\n");
    build_base(world);
    run(world, "docker build -qt reaper:1 reaper");

    // The nodes share this machine's /.dockerenv, if it has one, which would make testcontainers look for a gateway.
    let text = run(
        world,
        "TESTCONTAINERS_CONNECTION_MODE=docker_host PYTHONPATH=/srv/docker-python RYUK_CONTAINER_IMAGE=reaper:1 python3 -B clients.py",
    );
    assert!(text.ends_with("abandoned\n"), "{text}");

    world
        .until("the reaper has removed the container, and itself", || run(world, "docker ps -aq").is_empty());
}

#[test]
fn traefik_follows_containers_across_agent_restart() {
    let world = &cluster_with_docker("docker-traefik", &["programs/bin/traefik"]);
    build_base(world);

    let mounts = "-v /var/run/docker.sock:/var/run/docker.sock:ro -v /srv/traefik:/traefik";
    run(
        world,
        &format!(
            "docker run -d --name proxy -p 8000:80 {mounts} libc:1 /traefik --providers.docker --global.checknewversion=false"
        ),
    );

    let routes = |name: &str| {
        let rule = format!("-l 'traefik.http.routers.{name}.rule=Host(`{name}`)'");
        run(
            world,
            &format!("docker run -d --name {name} --expose 8080 {rule} small:1 httpd -f -p 8080 -h /www"),
        );
        world.until(&format!("{name} is routed"), || {
            curl(world, &["-H", &format!("host: {name}"), "10.77.0.11:8000"]) == "hello\n"
        });
    };

    routes("before");
    let proxy_pid = || run(world, "docker inspect -f '{{.State.Pid}}' proxy");
    let pid = proxy_pid();

    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    world.host(0).start_agent_with(&["--docker-socket"], false).unwrap();
    world.until("Docker's own path leads to the agent", || {
        attempt(world, "unset DOCKER_HOST; docker ps").1.contains("proxy")
    });
    routes("after");
    assert_eq!(proxy_pid(), pid);
}

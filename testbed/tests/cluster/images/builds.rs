//! Building images from Dockerfiles, compared with buildah, and committing containers.

use std::collections::BTreeSet;
use std::path::Path;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::shell::sh;
use crate::support::world::{World, pod};

/// Base images come before the images that use them.
const DOCKERFILES: [&str; 15] = [
    "base",
    "site",
    "node",
    "static",
    "python",
    "database",
    "arguments",
    "archives",
    "download",
    "cleanup",
    "rights",
    "mounts",
    "onbuild",
    "child",
    "shell",
];
const BUILDAH: &str = "buildah --storage-driver vfs --root /srv/buildah --runroot /srv/buildah-run";
/// buildah's default limits can exceed this machine's hard limits, which root in a container may not raise.
const BUILDAH_LIMITS: &str = "--ulimit nofile=1024:1024 --ulimit nproc=4096:4096";
/// buildah leaves its mount points in images.
const MOUNT_POINTS: [&str; 3] = ["etc/hostname", "etc/hosts", "etc/resolv.conf"];

/// The files of an image as buildah unpacks it, and the settings of its configuration.
fn image_contents(world: &World, image: &str, config: &Value) -> BTreeSet<String> {
    let list = r"find . -mindepth 1 -printf '%P %y %m %U:%G %l\n'; find . -type f -links +1 -printf '%P linked\n'; find . -type f -size +0 -exec cksum {} +";
    // 'buildah from' would follow ONBUILD.
    let podman = BUILDAH.replacen("buildah", "podman", 1);
    let files = sh(
        world,
        0,
        &format!(
            "id=$({BUILDAH} pull -q --policy missing {image}) && root=$({podman} --events-backend none image mount $id) && cd $root && {{ {list}; }}"
        ),
    );

    let files = files
        .lines()
        .filter(|line| !MOUNT_POINTS.iter().any(|path| line.starts_with(path)))
        .map(String::from);

    let mut settings = Vec::new();
    for name in [
        "Entrypoint",
        "Cmd",
        "Env",
        "User",
        "WorkingDir",
        "ExposedPorts",
        "Volumes",
        "Labels",
        "StopSignal",
        "Healthcheck",
        "Shell",
        "OnBuild",
    ] {
        match &config[name] {
            Value::Array(lines) if name == "Env" => settings.extend(lines.iter().map(Value::to_string)),
            value if [json!(null), json!(""), json!([]), json!({})].contains(value) => {}
            // This is the default, which only some versions of buildah write.
            value if name == "WorkingDir" && value == "/" => {}
            value => settings.push(format!("{name}: {value}")),
        }
    }

    files.chain(settings).collect()
}

#[test]
fn dockerfiles_build_the_same_images_as_buildah() {
    let world = &World::cluster(1, "buildah");
    let read = |name: &str| {
        std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/dockerfiles").join(name))
            .unwrap()
    };
    sh(world, 0, &read("context.sh"));

    let _server =
        world.host(0).spawn(["busybox", "httpd", "-f", "-p", "8099", "-h", "/srv/context"]).unwrap();
    sh(world, 0, &format!("{BUILDAH} pull -q oci-archive:/srv/small.tar"));

    let mut differences = Vec::new();
    for name in DOCKERFILES {
        std::fs::write(world.host(0).srv_path().join("Dockerfile"), read(&format!("{name}.Dockerfile")))
            .unwrap();

        let image = format!("localhost/{name}");
        let flags = format!(
            "-t {image} -f /srv/Dockerfile --build-arg VERSION=2.1 --secret id=token,src=/srv/token /srv/context"
        );
        sh(
            world,
            0,
            &format!(
                "TMPDIR=/srv {BUILDAH} bud {BUILDAH_LIMITS} --pull-never --isolation chroot --format docker --identity-label=false {flags}"
            ),
        );

        // Saved by ID, the archive has no name that would replace buildah's image.
        sh(world, 0, &format!("id=$(skein build -q {flags}) && skein save -o /srv/{name}.tar $id"));

        let inspect = |line: String| serde_json::from_str::<Value>(&sh(world, 0, &line)).unwrap();
        let buildah_contents = image_contents(
            world,
            &image,
            &inspect(format!("{BUILDAH} inspect --type image {image}"))["Docker"]["config"],
        );

        let skein_contents = image_contents(
            world,
            &format!("oci-archive:/srv/{name}.tar"),
            &inspect(format!("skein image inspect {image}"))[0]["Config"],
        );
        assert!(skein_contents.len() > 5, "{name}: {skein_contents:?}");

        differences.extend(
            skein_contents.difference(&buildah_contents).map(|fact| format!("{name}, only ours: {fact}")),
        );
        differences.extend(
            buildah_contents
                .difference(&skein_contents)
                .map(|fact| format!("{name}, only buildah's: {fact}")),
        );
    }

    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Builds in a directory of this name. Returns both outputs and the exit code.
fn build(world: &World, host: usize, name: &str, flags: &str, dockerfile: &str) -> String {
    let line = format!(
        "mkdir -p /srv/{name} && cd /srv/{name} && cat > Dockerfile && skein build -t {name} {flags} . 2>&1; echo \"code $?\""
    );
    world.host(host).command(["sh", "-c", &line]).stdin(dockerfile).run_ok().unwrap()
}

pub fn build_and_cache_are_shared_between_nodes(world: &World) {
    let dockerfile = "FROM small:1\nARG WHO=world\nCOPY <<A /a\n'$WHO'\nA\nRUN cat <<B >> /a\n$WHO\nB\nRUN <<C\n#!/bin/sh\nnc kubernetes 443 -e true && echo script >> /a\nC\nCOPY note /\n";
    // Returns the number of cached steps and the image's ID, which is `sha256:` and 64 digits.
    let build_with_note = |host, note: &str, flags| {
        sh(world, host, &format!("mkdir -p /srv/homemade && echo {note} > /srv/homemade/note"));
        let output = build(world, host, "homemade", flags, dockerfile);
        (
            output.matches("CACHED").count(),
            output.split_once("Built homemade ").expect(&output).1[..71].to_string(),
        )
    };

    let (cache_hits, id) = build_with_note(0, "one", "");
    assert_eq!((cache_hits, build_with_note(1, "one", "")), (0, (4, id)));
    assert_eq!(build_with_note(1, "two", "").0, 3);
    assert_eq!(build_with_note(1, "two", "--no-cache").0, 0);
    assert_eq!(build_with_note(0, "two", "--build-arg WHO=all -t registry.skein:5000/homemade --push").0, 0);

    let mut pod = pod("homemade", "cat /a /note", "Never");
    pod["spec"]["containers"][0]["image"] = json!("homemade");
    pod["spec"]["nodeName"] = json!("host3");
    world.apply(0, &pod);

    world.until("it has run", || world.pod_phase(0, "homemade") == "Succeeded");
    assert_eq!(sh(world, 0, "skein logs homemade"), "'all'\nall\nscript\ntwo\n");
    assert_eq!(
        sh(world, 2, "skein run --rm $(printf 'FROM homemade\\nCMD cat /note' | skein build -q -)"),
        "two\n"
    );

    sh(world, 0, "skein delete pod homemade");
}

pub fn failed_build_names_its_line_and_is_confined(world: &World) {
    sh(
        world,
        0,
        "mkdir -p /srv/failing && cd /srv/failing && ln -s /srv out && touch hidden && echo hidden > .dockerignore",
    );

    for (step, words) in [
        ("RUN echo $((6 * 7)); exit 3", "42\nerror: Dockerfile:2: the command exited with code 3"),
        ("RUN busybox mount -t tmpfs x /tmp", "ermission denied"),
        ("RUN --network=none nc 10.43.0.1 443", "unreachable"),
        ("RUN --mount=type=secret,id=key,required true", "--secret id=key"),
        ("RUN --mount=target=/x cat /x/hidden", "No such file"),
        ("COPY ../small.tar /", "was not found in the build context"),
        ("COPY out/small.tar /", "was not found in the build context"),
        ("COPY hidden /", ".dockerignore"),
        ("COPY --chown=nobody Dockerfile /", "no nobody in /etc/passwd"),
        ("CPOY a b", "unknown instruction CPOY"),
    ] {
        let output = build(world, 0, "failing", "-q", &format!("FROM small:1\n{step}\n"));
        assert!(output.contains(words) && output.contains(&format!("2 | {step}\ncode 1")), "{output}");
    }

    let endless_build = world
        .host(0)
        .command(["skein", "build", "-"])
        .stdin("FROM small:1\nRUN sleep 98765")
        .spawn()
        .unwrap();

    let is_step_running = || sh(world, 0, "busybox ps").contains("sleep 98765");
    world.until("the step runs", is_step_running);
    endless_build.signal(Signal::SIGKILL).unwrap();
    world.until("it ends with its client", || !is_step_running());
}

pub fn commit_holds_only_the_containers_changes(world: &World) {
    sh(
        world,
        1,
        "skein run -d --name worked --stop-timeout 0 -e KEPT=yes --tmpfs /deep/volume small:1 sleep 1000",
    );

    sh(
        world,
        1,
        "skein exec worked sh -c 'echo new > /tmp/a; busybox rm /www/index.html; touch /deep/volume/x; : >> /etc/passwd'",
    );

    let changes = "C /tmp\nA /tmp/a\nC /www\nD /www/index.html\n";
    assert_eq!(sh(world, 0, "skein diff worked"), changes);

    sh(
        world,
        0,
        "skein commit -m 'by hand' -c 'CMD echo $KEPT /www/* $(cat a)' -c 'WORKDIR /tmp' worked worked:1",
    );

    assert_eq!(sh(world, 2, "skein run --rm worked:1"), "yes /www/* new\n");
    assert!(sh(world, 0, "skein history worked:1").contains("by hand"));

    let image = world.api(0).get("/skein/v1/images/inspect?name=worked:1").unwrap();
    let blob = image["manifest"]["layers"][1]["digest"].as_str().unwrap().replace(':', "/");
    assert_eq!(
        sh(world, 1, &format!("tar -tzf /var/lib/skein/blobs/{blob}")),
        "tmp/\ntmp/a\nwww/\nwww/.wh.index.html\n"
    );
    assert!(
        world.fails(0, &["skein", "commit", "-c", "RUN x", "worked"]).contains("RUN is not allowed here")
    );

    sh(world, 0, "skein exec worked true && skein stop worked");
    assert_eq!(sh(world, 0, "skein diff worked"), changes, "also once it is stopped");

    // The container increments two files, which a commit reads at different times.
    let count = "cat /bin/busybox > /m; i=100000; while :; do i=$((i+1)); echo $i 1<> /a; echo $i 1<> /z; busybox usleep 1000; done";
    sh(world, 1, &format!("skein rm worked && skein run -d --name worked small:1 sh -c '{count}'"));
    world.until("it counts", || sh(world, 0, "skein diff worked").contains("A /z"));
    sh(world, 0, "skein commit worked worked:1 && skein rm -f worked");
    let difference = sh(world, 1, "skein run --rm worked:1 sh -c 'echo $(($(cat /a) - $(cat /z)))'");
    assert!(
        ["0\n", "1\n"].contains(&difference.as_str()),
        "the container was paused during the commit: {difference}"
    );
}

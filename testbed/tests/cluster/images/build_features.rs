//! Builds for other platforms, and the features that BuildKit has added to Dockerfiles.

use serde_json::{Value, json};

use crate::support::shell::sh;
use crate::support::world::World;

/// Creates the key `key`, and the context `tools` with `ssh-add`, its libraries and the public key.
pub const CREATE_SSH_FILES: &str = "ssh-keygen -q -t ed25519 -N '' -C of-the-user -f key && mkdir tools && cp key.pub tools && \
    cp -L --parents /usr/bin/ssh-add $(ldd /usr/bin/ssh-add | grep -o '/[^ ]*') tools";
/// Prints the key's comment if the agent signs, and refuses to delete its keys.
pub const SSH_DOCKERFILE: &str = "FROM small:1\nCOPY --from=tools / /\nENV PATH=/usr/bin:/bin\nUSER 7\n\
    RUN --mount=type=ssh,uid=7 ssh-add -T /key.pub && ! ssh-add -D && ssh-add -l";

/// A directory on the first node, whose subdirectory `context` is built.
struct Project<'a> {
    world: &'a World,
    name: &'static str,
}

impl Project<'_> {
    fn run(&self, line: &str) -> String {
        sh(self.world, 0, &format!("set -e; mkdir -p /srv/{0}/context; cd /srv/{0}; {line}", self.name))
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(line)).unwrap()
    }

    #[track_caller]
    fn build(&self, flags: &str, dockerfile: &str, code: u8, expected: &str) -> String {
        let output = self.run(&format!(
            "cat >context/Dockerfile <<'END'\n{dockerfile}\nEND\nset +e; skein build {flags} context 2>&1; echo code $?"
        ));
        assert!(
            output.contains(expected) && output.ends_with(&format!("code {code}\n")),
            "{flags}: {output}"
        );
        output
    }
}

pub fn multi_platform_image_is_run_saved_and_built_upon(world: &World) {
    let project = Project { world, name: "platforms" };
    let dockerfile = "FROM --platform=$BUILDPLATFORM small:1 AS work\nARG TARGETPLATFORM\nRUN echo $TARGETPLATFORM >/target\n\
        FROM scratch\nCOPY --from=work / /";
    let platforms = "--platform linux/arm/v6,linux/arm64 --platform linux/amd64";
    let annotations = "--annotation index:a=1 --annotation 'manifest[linux/arm64]:b=2'";

    let flags = format!("-t many:1 {platforms} {annotations} --metadata-file metadata.json -o out");
    project.build(&flags, dockerfile, 0, "[linux/arm/v6 work 3/3]");
    assert_eq!(
        project.run("cat out/linux_arm_v6/target out/linux_arm64/target"),
        "linux/arm/v6\nlinux/arm64\n"
    );

    // One of these nodes is no holder.
    let metadata = project.json("cat metadata.json");
    let digest = metadata["containerimage.digest"].as_str().unwrap();
    for node in [1, 2] {
        let target = sh(world, node, &format!("skein run --rm many@{digest} cat /target"));
        assert_eq!(target, format!("linux/{}\n", api::ARCHITECTURE));
        sh(
            world,
            node,
            "cd /srv && skein save -o many.tar many:1 && skopeo copy --all oci-archive:many.tar dir:many",
        );
    }

    project.run("skein save -o many.tar many:1; skopeo copy --all oci-archive:many.tar dir:copy");
    assert!(project.run("sha256sum copy/manifest.json").starts_with(&digest[7..]));

    let index = project.json("cat copy/manifest.json");
    let manifest = |number: usize| {
        project.json(&format!(
            "cat copy/{}.manifest.json",
            &index["manifests"][number]["digest"].as_str().unwrap()[7..]
        ))
    };
    assert_eq!(index["annotations"], json!({"a": "1"}));
    assert_eq!(
        index["manifests"][2]["platform"],
        json!({"os": "linux", "architecture": "arm", "variant": "v6"})
    );
    assert_eq!(
        [&manifest(0)["annotations"], &manifest(1)["annotations"]],
        [&Value::Null, &json!({"b": "2"})]
    );

    project.build("--platform linux/arm/v7 -t many:arm -o arm", "FROM many:1", 0, "Built");
    assert_eq!(
        project.run("cat arm/target; skein image inspect -f '{{.Architecture}}' many:arm"),
        "linux/arm/v6\narm\n"
    );

    for (dockerfile, expected) in [
        ("FROM many:1", "has no version for linux/s390x"),
        ("FROM small:1", "but this stage is for linux/s390x"),
        ("FROM many:1\nRUN true", "Dockerfile:2: cannot RUN a command for linux/s390x"),
    ] {
        project.build("--platform linux/s390x", dockerfile, 1, expected);
    }

    // As for a stack.
    for (dockerfile, expected) in [
        ("FROM small:1\nRUN true", "building only for"),
        ("FROM small:1", "building only for"),
        ("FROM many:1", "without SSH"),
    ] {
        project.build(
            "-t many:own --best-effort --platform linux/arm --ssh default=missing",
            &format!("{dockerfile}\nLABEL a=b"),
            0,
            expected,
        );
        assert_eq!(
            project.run("skein image inspect -f '{{.Architecture}}' many:own").trim(),
            api::ARCHITECTURE
        );
    }

    let output = project.build(&format!("{platforms} -o same"), "FROM scratch\nCOPY Dockerfile /", 0, "");
    assert!(!output.contains("CACHED"), "platforms share no steps: {output}");

    project.run("skein rmi -f many:1 many:arm many:own; skein load -i many.tar; skein rmi -f many:1");
}

pub fn steps_get_seeded_caches_ssh_agents_and_the_host_network(world: &World) {
    let project = Project { world, name: "mounts" };
    let seeded = "FROM small:1 AS wheels\nARG V\nRUN mkdir /w && echo $V >/w/list\nFROM small:1 AS last\n\
        RUN --mount=type=cache,from=wheels,source=/w,target=/c echo used >>/c/list; echo $(cat /c/list).";

    project.build("-t steps --build-arg V=one", seeded, 0, "one used.");
    let output =
        project.build("-t steps --build-arg V=one --no-cache-filter last,typo", seeded, 0, "one used used.");
    assert!(output.contains("CACHED") && output.contains(r#"no stage "typo""#), "{output}");

    project.build("-t steps --build-arg V=two", seeded, 0, "two used.");
    assert_eq!(project.run("ls /var/lib/skein/build-cache/*.seeded | wc -l"), "1\n");

    project.run(CREATE_SSH_FILES);
    project.build("-t steps --build-context tools=tools --ssh default=key", SSH_DOCKERFILE, 0, "of-the-user");
    project.run("skein run --rm steps sh -c '[ ! -e /run/buildkit ]'");
    project.build("-t steps", "FROM small:1\nRUN --mount=type=ssh echo [$SSH_AUTH_SOCK]", 0, "[]");
    project.build("", "FROM small:1\nRUN --mount=type=ssh,required true", 1, "--ssh default");

    let on_host = "FROM small:1\nRUN --network=host busybox readlink /proc/self/ns/net";
    project.build("-t steps --allow network.host", on_host, 0, &project.run("readlink /proc/self/ns/net"));
    project.build("", on_host, 1, "--allow network.host");

    project.build("-o copied", "FROM scratch\nCOPY --parents=False Dockerfile /file", 0, "");
    project.build("-o copied", "FROM scratch\nCOPY --parents=maybe Dockerfile /file", 1, "use true or false");
    project.run("test -f copied/file");

    let checksum = project.run("echo data >context/data; sha256sum <context/data");
    let add = |source: &str| format!("FROM scratch\nADD --checksum=sha256:{} {source} /", &checksum[..64]);
    project.build("-o verified", &add("data"), 0, "");
    project.build("-o verified", &add("Dockerfile"), 1, "checksum mismatch");
    project.build("-o verified", &add("."), 1, "name a file");
    project.build("-o verified", &(add("<<A") + "\nother\nA"), 1, "checksum mismatch");

    project.build("--check", "FROM small:1\nRUN exit 1", 0, "no problems");
    project.build("--check", "FROM small:1\nCMD a", 1, "Dockerfile:2: JSONArgsRecommended");
    project.run("skein rmi -f steps");
}

pub fn git_repository_is_added_with_only_the_builds_credentials(world: &World) {
    let project = Project { world, name: "repositories" };
    let commit = project.run(
        r#"echo /:x-access-token:sesame >httpd.conf; echo sesame >token
        echo machine 127.0.0.1 login x-access-token password sesame >.netrc
        git() { command git -c user.name=test -c user.email=test@example.com "$@"; }
        mkdir -p work/docs; cd work; echo one >docs/file; echo docs >.dockerignore; ln -s /srv outside
        git init -q; git add .; git commit -qm one; git tag v1; echo two >docs/file; git commit -qam two
        git clone -q --bare . ../a.git; git -C ../a.git update-server-info; git rev-parse v1"#,
    );

    let server =
        "exec busybox httpd -f -p 127.0.0.1:8097 -h /srv/repositories -c /srv/repositories/httpd.conf";
    let _server = world.host(0).spawn(["sh", "-c", server]).unwrap();
    let url = "http://127.0.0.1:8097/a.git";
    world.until("the server listens", || project.run(&format!("curl -s {url} || true")).contains("401"));

    let flags = "--secret id=GIT_AUTH_TOKEN,src=token -o out";
    let dockerfile = format!(
        "FROM scratch\nARG V=v1\nADD {url} /head\nADD --checksum={} {url}#$V:docs /docs\nADD --keep-git-dir {url}#v1 /kept",
        &commit[..10]
    );
    project.build(flags, &dockerfile, 0, "");
    assert_eq!(
        project.run("cd out; [ ! -e head/.git ]; cat head/docs/file docs/file; git -C kept describe --tags"),
        "two\none\nv1\n"
    );
    assert_eq!(project.build(flags, &dockerfile, 0, "").matches("CACHED").count(), 3);

    let output = project.run("! HOME=$PWD skein build context 2>&1");
    assert!(output.contains("Dockerfile:3") && output.contains("GIT_AUTH_TOKEN"), "{output}");

    for (source, expected) in [
        (format!("--checksum={} {url}", commit.trim()), "checksum mismatch"),
        (format!("{url}#:outside"), "has no directory outside"),
        ("file:///srv/repositories/a.git".into(), "unsupported URL"),
        ("ssh://127.0.0.1:8097/a.git".into(), "--ssh default"),
    ] {
        project.build(flags, &format!("FROM scratch\nADD {source} /"), 1, expected);
    }
}

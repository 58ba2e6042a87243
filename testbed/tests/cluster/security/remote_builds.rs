//! Builds, repositories and stacks from the testbed's outside network, with only a kubeconfig.
//!
//! With `SKEIN_CLIENT_BIN`, the users run that program, which `.ci/run long client` builds as a client only.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::images::build_features::{CREATE_SSH_FILES, SSH_DOCKERFILE};
use crate::support::cases::{cases, run_in_order};
use crate::support::images::image_with;
use crate::support::shell::{expect_exit, expect_success, try_sh};
use crate::support::world::{World, pod};

const REGISTRY: &str = "registry.skein:5000";
const NODES: usize = 3;
/// The node in the users' kubeconfigs. They try it first, but another one takes over if it is slow.
const BUILDER: usize = 1;
const ENDLESS_BUILD: &str = "FROM small:1\nRUN echo started-$((6*7)); sleep 4242";

/// A home directory, whose `bin/skein` uses its kubeconfig.
struct Laptop<'a> {
    world: &'a World,
    home: PathBuf,
}

/// A running build, which is killed on drop.
struct Build {
    process: Child,
    log: PathBuf,
}

impl Drop for Build {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Build {
    fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    #[track_caller]
    fn expect_failure(mut self, world: &World, expected: &str) {
        world.until("the build ends", || self.process.try_wait().unwrap().is_some());
        assert!(
            !self.process.wait().unwrap().success() && self.output().contains(expected),
            "{}",
            self.output()
        );
    }
}

impl<'a> Laptop<'a> {
    fn new(world: &'a World, name: &str, kubeconfig_flags: &str) -> Laptop<'a> {
        let laptop = Laptop { world, home: world.testbed.directory().join(name) };
        let config = world.run(BUILDER, &["sh", "-c", &format!("skein kubeconfig {kubeconfig_flags}")]);
        laptop.write("config", &config);

        let client = std::env::var_os("SKEIN_CLIENT_BIN").map(PathBuf::from);
        let program = client.or_else(testbed::find_skein).unwrap();
        laptop.write_script("skein", &format!(r#"exec '{}' --kubeconfig ~/config "$@""#, program.display()));
        // A stand-in for Compose, as in `docker::stacks`.
        laptop.write_script("docker", "cat ~/project.json");

        laptop
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.home.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn write_script(&self, name: &str, line: &str) {
        self.write(&format!("bin/{name}"), &format!("#!/bin/sh\n{line}\n"));
        fs::set_permissions(self.home.join("bin").join(name), Permissions::from_mode(0o755)).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-ec", &format!("exec 2>&1; {line}")]).current_dir(&self.home).stdin(Stdio::null());
        command.env_clear().env("HOME", &self.home).env("XDG_RUNTIME_DIR", &self.home);
        command.env("PATH", format!("{}/bin:/usr/bin:/bin", self.home.display()));
        self.world.testbed.outside().enter(&mut command).unwrap();
        command
    }

    #[track_caller]
    fn expect(&self, line: &str, succeeds: bool, expected: &str) -> String {
        let output = self.command(line).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success() == succeeds && text.contains(expected), "{line}: {text}");
        text
    }

    #[track_caller]
    fn prints(&self, line: &str, expected: &str) -> String {
        self.expect(line, true, expected)
    }

    #[track_caller]
    fn fails(&self, line: &str, expected: &str) {
        self.expect(line, false, expected);
    }

    /// The command that builds a Dockerfile in the context `app`.
    fn build(&self, flags: &str, dockerfile: &str) -> String {
        self.write("app/Dockerfile", dockerfile);
        format!("exec skein build {flags} app")
    }

    fn start_endless_build(&self, tag: &str) -> Build {
        let log = self.home.join("log");
        let mut command = self.command(&self.build(&format!("-t {tag}"), ENDLESS_BUILD));
        let build = Build { process: command.stdout(File::create(&log).unwrap()).spawn().unwrap(), log };

        self.world.until("the step runs", || build.output().contains("started-42"));
        build
    }
}

fn as_root(world: &World, line: &str) -> String {
    expect_success(world, 0, &format!("set -e; {line}"))
}

/// The node that has a build's context or runs the endless step.
fn building_node(world: &World) -> Option<usize> {
    let traces = "exec 2>/dev/null; ls /var/lib/skein/uploads; grep -l '^sleep.4242' -a /proc/[0-9]*/cmdline";
    (0..NODES).find(|node| !try_sh(world, *node, traces).1.is_empty())
}

fn until_nodes_are_clean(world: &World) {
    world.until("the step and its context are gone", || building_node(world).is_none());
}

#[test]
fn users_build_and_deploy_from_outside() {
    let world = &World::cluster(NODES, "laptop");
    for user in ["ann", "bob"] {
        as_root(
            world,
            &format!(
                "echo secret | skein user add {user} --password-stdin
                skein create namespace {user}
                skein label namespace {user} pod-security.kubernetes.io/enforce=baseline
                skein network create {user}
                skein annotate namespace {user} skein.dev/network={user}
                skein create rolebinding admin -n {user} --clusterrole admin --user {user}"
            ),
        );
    }

    let admin = &Laptop::new(world, "admin", "");
    let ann = &Laptop::new(world, "ann", "--user ann --default-namespace ann");
    let bob = &Laptop::new(world, "bob", "--user bob --default-namespace bob");

    run_in_order(cases![
        administrator_builds_a_local_context(admin),
        build_warns_about_credentials_in_its_context(world),
        building_needs_its_own_role(ann, bob),
        users_see_and_share_their_own_repositories(ann, bob),
        tenant_reads_only_images_that_it_may_pull(ann, bob),
        foreign_base_is_downloaded_with_the_users_login(admin, ann),
        ssh_agent_is_forwarded(ann),
        tenant_gets_nothing_of_the_node(ann),
        baseline_refuses_socketcall(ann),
        tenants_share_no_cache(admin, ann, bob),
        steps_are_in_the_namespaces_network(ann, bob),
        stacks_are_built_and_deployed(admin, ann),
        stack_ps_explains_refused_pods(ann),
        forbidden_port_is_refused_before_the_build(ann),
        files_are_copied_both_ways(ann),
        cancelled_build_leaves_nothing(ann, bob),
        build_fails_with_its_node_and_works_on_another(ann),
    ]);
}

fn administrator_builds_a_local_context(admin: &Laptop<'_>) {
    admin.write("app/.dockerignore", "*.env\nhuge");
    admin.write("app/private.env", "private");
    admin.write("extra/note", "named");
    admin.write("token", "hunter2");
    admin.prints("head -c 3000000 /dev/urandom >app/blob; truncate -s 3G app/huge; ln -s blob app/link", "");

    let dockerfile = "FROM small:1\nCOPY . /app\nCOPY --from=extra note /note\n\
        RUN --mount=type=secret,id=token echo $(ls /app) $(cat /note) $(busybox wc -c </run/secrets/token)";
    let flags = "-t plain:1 --build-context extra=extra --secret id=token,src=token --network host -o out";
    let output = admin.prints(&admin.build(flags, dockerfile), "Dockerfile blob link named 7");
    assert!(output.contains("sending the context: 7 files, 3"), "{output}");

    admin.prints("cmp app/blob out/app/blob; readlink out/app/link; skein images", "plain");
    expect_exit(admin.world, 0, "skein run --rm plain:1 cat /note", 0, "named");

    admin.fails("rm app/.dockerignore; skein build app", "exclude some in .dockerignore");
    admin.fails("rm -r app/huge app/blob; skein build --platform linux/s390x app", "cannot RUN");
    admin.fails(&admin.build("", "FROM small:1\nRUN exit 3"), "Dockerfile:2: the command exited with code 3");
}

fn build_warns_about_credentials_in_its_context(world: &World) {
    let laptop = Laptop::new(world, "careless", "");
    let warning = "the build context contains";
    let build = laptop.build("", "FROM small:1");
    assert!(!laptop.prints(&build, "Built").contains(warning));

    // The kubeconfig in use is a link to a file in the context.
    laptop.prints("mv config app/me.yaml; ln -s app/me.yaml config", "");
    let output = laptop.prints(&build, "Built");
    assert!(output.contains("contains your kubeconfig") && output.contains("app/me.yaml"), "{output}");

    laptop.write("app/.dockerignore", "*.yaml");
    assert!(!laptop.prints(&build, "Built").contains(warning));

    // Its key moves to a file in a named context.
    laptop.prints(
        "mkdir keys; sed -n 's/.*client-key-data: //p' config | base64 -d >keys/me.key
        sed -i 's|client-key-data: .*|client-key: keys/me.key|' config",
        "",
    );
    let output = laptop.prints(&laptop.build("--build-context keys=keys", "FROM small:1"), "Built");
    assert!(output.contains("contains a key or token") && output.contains("keys/me.key"), "{output}");

    // Root on a node builds without a kubeconfig, but may have one for kubectl.
    let build_on_node = |ignored: &str| {
        let line = format!(
            "mkdir -p /srv/careless; cd /srv/careless; echo FROM small:1 >Dockerfile; skein kubeconfig >me.yaml
            echo {ignored} >.dockerignore; KUBECONFIG=me.yaml skein build . 2>&1"
        );
        world.run(BUILDER, &["sh", "-ec", &line])
    };

    let output = build_on_node("other.yaml");
    assert!(output.contains("contains your kubeconfig") && output.contains("careless/me.yaml"), "{output}");
    assert!(!build_on_node("me.yaml").contains(warning));
}

fn building_needs_its_own_role(ann: &Laptop<'_>, bob: &Laptop<'_>) {
    let world = ann.world;
    let dockerfile = "FROM small:1\nRUN echo of-ann >/private";
    let build = ann.build(&format!("-t {REGISTRY}/ann/app:1 --push"), dockerfile);
    ann.fails(&build, r#"cannot create resource "builds""#);
    ann.fails(&build, "the role skein:builder");
    ann.fails("skein create rolebinding builder --clusterrole skein:builder --user ann", "forbidden");

    for user in ["ann", "bob"] {
        as_root(
            world,
            &format!("skein create rolebinding builder -n {user} --clusterrole skein:builder --user {user}"),
        );
    }
    ann.prints(&build, "Built");
    ann.prints(&format!("skein run --rm {REGISTRY}/ann/app:1 cat /private"), "of-ann");

    bob.fails(&bob.build(&format!("-n ann -t {REGISTRY}/bob/app"), dockerfile), r#"in the namespace "ann""#);
    bob.fails(&bob.build("", dockerfile), "needs a name");
    for tag in ["small:1", "docker.io/bob/app", &format!("{REGISTRY}/ann/app:1"), &format!("{REGISTRY}/app")]
    {
        bob.fails(&bob.build(&format!("-t {REGISTRY}/bob/app -t {tag}"), dockerfile), "may not push");
    }

    let is_logged = |line: &str| {
        let entry: Value = serde_json::from_str(line).unwrap_or_default();
        entry["user"]["username"] == "ann"
            && entry["requestURI"] == "/skein/v1/builds/ann"
            && entry["annotations"]["skein.dev/build-tags"] == format!("{REGISTRY}/ann/app:1")
    };
    world.until("the build is audited", || {
        (0..NODES).any(|node| try_sh(world, node, "cat /var/lib/skein/audit/*").1.lines().any(is_logged))
    });
}

fn users_see_and_share_their_own_repositories(ann: &Laptop<'_>, bob: &Laptop<'_>) {
    let listing = "skein images; skein image ls; skein image ls -o json; skein repository ls";
    assert!(!ann.prints(listing, "ann/app").contains("small"));
    assert!(!bob.prints(listing, "REPOSITORY").contains("ann/app"));
    bob.fails("skein repository share ann/app --read bob", "owns only the repositories under bob/");

    ann.prints("skein repository share ann/app --write bob", "written by bob");
    ann.prints("skein repository ls", "bob");
    ann.prints("skein repository ls -o json", r#""name": "ann/app""#);
    ann.fails(&format!("skein rmi {REGISTRY}/ann/app:1"), "only an administrator");
    bob.prints(
        &bob.build(&format!("-t {REGISTRY}/ann/app:2"), &format!("FROM {REGISTRY}/ann/app:1")),
        "Built",
    );
    bob.prints("skein images", "ann/app");
    assert!(!bob.prints("skein repository ls", "NAME").contains("ann/app"));

    ann.prints("skein repository share ann/app --without bob", "written by nobody else");
}

fn tenant_reads_only_images_that_it_may_pull(ann: &Laptop<'_>, bob: &Laptop<'_>) {
    let world = ann.world;
    let image = format!("{REGISTRY}/ann/app:1");
    let digest = ann.prints(&format!("skein images -q --no-trunc {image}"), "sha256:");
    let tag = format!("-t {REGISTRY}/bob/app");

    bob.prints(
        &bob.build(
            &format!("{tag}:trigger"),
            &format!("FROM small:1\nONBUILD COPY --from={image} /private /"),
        ),
        "Built",
    );
    for dockerfile in [
        format!("FROM {image}"),
        format!("FROM small@{}", digest.trim()),
        format!("FROM {REGISTRY}/bob/app@{}", digest.trim()),
        format!("FROM small:1\nRUN --mount=from={image},target=/m true"),
        format!("FROM small:1\nCOPY --from={image} /private /"),
        format!("FROM {REGISTRY}/bob/app:trigger"),
    ] {
        bob.fails(&bob.build(&tag, &dockerfile), "may not pull it");
    }
    bob.fails(
        &bob.build(&format!("{tag} --build-context base=docker-image://{image}"), "FROM base"),
        "may not pull it",
    );

    // The built-in registry also plays an external one, which needs a login.
    let hosts = r#"server = "https://127.0.0.1:5000"\nskip_verify = true\n"#;
    for host in 0..NODES {
        let directory = "/etc/skein/certs.d/corp.test";
        expect_success(
            world,
            host,
            &format!("mkdir -p {directory}; printf '{hosts}' >{directory}/hosts.toml"),
        );
    }
    fs::write(world.host(0).srv_path().join("base.tar"), image_with("www/corp", b"corp", "base:1")).unwrap();
    as_root(world, &format!("skein load --name {REGISTRY}/ann/base:1 /srv/base.tar"));

    let dockerfile = "FROM corp.test/ann/base:1";
    let login = json!({"auths": {"corp.test": {"username": "ann", "password": "secret"}}});
    ann.write(".docker/config.json", &login.to_string());
    ann.prints(&ann.build(&format!("-t {REGISTRY}/ann/corp"), dockerfile), "Built");
    bob.fails(&bob.build(&tag, dockerfile), "another namespace's credentials");
}

/// Needs the registry `corp.test` of the previous case.
fn foreign_base_is_downloaded_with_the_users_login(admin: &Laptop<'_>, ann: &Laptop<'_>) {
    let image = "corp.test/ann/many:1";
    let dockerfile = "FROM scratch\nARG TARGETARCH\nCOPY <<END /target\nfor-$TARGETARCH\nEND";
    admin.prints("cp -r ../ann/.docker .", "");
    admin.prints(
        &admin.build(&format!("--platform local,linux/s390x -t {image} --push"), dockerfile),
        "Built",
    );
    admin.prints(&format!("rm -r .docker; skein rmi {image}"), "");

    let dockerfile = format!("FROM {image}");
    let flags = format!("--platform local,linux/s390x -t {REGISTRY}/ann/derived");
    ann.prints(&ann.build(&flags, &dockerfile), "Built");
    ann.fails(
        &ann.build("--platform linux/riscv64 -o foreign", &dockerfile),
        "has no version for linux/riscv64",
    );

    // The built-in registry serves each platform of a built index.
    ann.prints(&ann.build("--platform linux/s390x -o foreign", "FROM corp.test/ann/derived"), "");
    ann.prints("cat foreign/target", "for-s390x");
}

fn ssh_agent_is_forwarded(ann: &Laptop<'_>) {
    ann.prints(CREATE_SSH_FILES, "");

    let flags = format!("-t {REGISTRY}/ann/ssh --build-context tools=tools --ssh default");
    let build = ann.build(&flags, SSH_DOCKERFILE);
    ann.fails(&build, "SSH_AUTH_SOCK names no SSH agent");
    ann.prints(&format!("ssh-agent -a $PWD/agent sh -c 'ssh-add -q key; {build}'"), "of-the-user");
    ann.prints("skein build --check --build-context tools=tools app", "no problems");
}

fn tenant_gets_nothing_of_the_node(ann: &Laptop<'_>) {
    let world = ann.world;
    let tag = format!("-t {REGISTRY}/ann/try");
    for node in 0..NODES {
        expect_success(world, node, "mkdir /srv/node; echo of-the-node >/srv/node/file");
    }

    ann.prints("ln -s /srv/node app/link", "");
    let url = format!("http://{}:8080/file", world.host(BUILDER).address());
    for (flags, step, expected) in [
        ("--network host", "RUN true", "only an administrator"),
        ("--allow network.host", "RUN --network=host true", "only an administrator"),
        ("", "RUN --network=host true", "must be allowed"),
        ("--network bob", "RUN true", "cannot use network"),
        ("", &format!("ADD {url} /"), "only an administrator"),
        ("", "COPY link/file /", "not found"),
        ("", "RUN --mount=source=link,target=/m cat /m/file", "not found"),
        ("", "RUN --mount=source=lin*,target=/m cat /m/file", "not found"),
    ] {
        ann.fails(&ann.build(&format!("{tag} {flags}"), &format!("FROM small:1\n{step}")), expected);
    }
    ann.prints("rm app/link", "");

    // Requests that the command line does not send.
    let paths = "cannot name a path";
    for (options, entry, expected) in [
        (json!({"context": "/srv/node"}), "mkdir 0", paths),
        (json!({"contexts": {"node": "/srv/node"}}), "mkdir 0", paths),
        (json!({"export": "/srv/node/file"}), "mkdir 0", paths),
        (json!({"dockerfile": "FROM scratch\nCOPY file /"}), "ln -s /srv/node 0", "has no directory 0"),
    ] {
        let request = json!({"build": {"wish": options, "tags": []}, "exportsFiles": true});
        let line = format!(
            "cd $(mktemp -d); {entry}; (cat; tar -c 0) | curl -s --unix-socket /run/skein/agent.sock \
             -H 'Impersonate-User: ann' -H Expect: --data-binary @- http://localhost/skein/v1/builds/ann"
        );
        let response =
            world.host(BUILDER).command(["sh", "-c", &line]).stdin(format!("{request}\n")).run_ok().unwrap();
        assert!(response.contains(expected), "{options}: {response}");
    }
}

fn baseline_refuses_socketcall(ann: &Laptop<'_>) {
    for option in ["--security-opt socketcall=allow", "--build-arg SKEIN_ALLOW_SOCKETCALL=true"] {
        ann.fails(
            &ann.build(&format!("-t {REGISTRY}/ann/old {option}"), "FROM small:1"),
            "violates PodSecurity",
        );
    }
}

fn tenants_share_no_cache(admin: &Laptop<'_>, ann: &Laptop<'_>, bob: &Laptop<'_>) {
    let dockerfile =
        "FROM small:1\nRUN --mount=type=cache,target=/c echo >>/c/runs; echo runs=$(busybox wc -l </c/runs)";
    for (laptop, name) in [(admin, "admin"), (ann, "ann"), (bob, "bob")] {
        laptop.prints(&laptop.build(&format!("-t {REGISTRY}/{name}/cache"), dockerfile), "runs=1");
    }

    ann.prints(&ann.build(&format!("-t {REGISTRY}/ann/cache"), dockerfile), "CACHED");
    ann.prints(&ann.build(&format!("-t {REGISTRY}/ann/cache --no-cache"), dockerfile), "runs=2");
}

fn steps_are_in_the_namespaces_network(ann: &Laptop<'_>, bob: &Laptop<'_>) {
    ann.write("pod.json", &pod("web", "httpd -f -p 8080 -h /www", "Always").to_string());
    ann.prints("skein apply -f pod.json; skein wait --for=condition=Ready pod/web", "");
    let address = ann.prints("skein get pod web -o jsonpath='{.status.podIP}'", ".");

    let fetch = |seconds: u32| {
        format!("FROM small:1\nRUN busybox timeout {seconds} wget -qO- {}:8080 || exit 9", address.trim())
    };
    ann.prints(&ann.build(&format!("-t {REGISTRY}/ann/net"), &fetch(30)), "hello");
    bob.fails(&bob.build(&format!("-t {REGISTRY}/bob/net"), &fetch(1)), "exited with code 9");

    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "closed"},
        "spec": {"podSelector": {}, "policyTypes": ["Egress"]},
    });
    bob.write("policy.json", &policy.to_string());
    bob.prints("skein apply -f policy.json", "created");
    bob.fails(&bob.build(&format!("-t {REGISTRY}/bob/net"), "FROM small:1"), "add --network none");
    bob.prints(&bob.build(&format!("-t {REGISTRY}/bob/net --network none"), "FROM small:1"), "Built");
    bob.prints("skein delete -f policy.json", "deleted");
}

fn stacks_are_built_and_deployed(admin: &Laptop<'_>, ann: &Laptop<'_>) {
    let project = |laptop: &Laptop<'_>| {
        let path = |name: &str| laptop.home.join(name);
        let service = json!({"networks": {"default": null}, "stop_grace_period": "1s"});
        let mut project = json!({
            "name": "shop", "services": {"web": service, "client": service},
            "networks": {"default": {"name": "shop_default", "ipam": {}}},
            "secrets": {"token": {"name": "shop_token", "file": path("token")}},
        });

        let web = &mut project["services"]["web"];
        web["build"] = json!({
            "context": path("app"), "dockerfile": "Dockerfile", "platforms": ["linux/s390x"], "ssh": ["default"],
            "entitlements": ["security.insecure"],
        });
        web["volumes"] =
            json!([{"type": "bind", "source": path("page"), "target": "/www/page", "read_only": true}]);
        let client = &mut project["services"]["client"];
        client["image"] = json!("small:1");
        client["command"] = json!(["sleep", "999"]);
        client["secrets"] = json!([{"source": "token"}]);
        project
    };

    let deploy = "skein stack deploy --ship-files --wait --wait-timeout 120 shop";
    for (laptop, image) in [(admin, " shop-web".to_string()), (ann, format!("{REGISTRY}/ann/shop-web"))] {
        laptop.write("app/Dockerfile", "FROM small:1\nCMD httpd -f -p 8080 -h /www");
        laptop.write("page", "shipped");
        laptop.write("token", "hunter2");
        laptop.write("project.json", &project(laptop).to_string());

        laptop.fails("skein stack deploy shop", "--ship-files");
        let output = laptop.prints(deploy, "Building web");
        for warning in ["building only for", "building without SSH", "only network.host"] {
            assert!(output.contains(warning), "{output}");
        }

        laptop.prints("skein stack services shop", &image);
        assert!(!laptop.prints(&format!("{deploy} --no-build"), "unchanged").contains("configured"));

        let fetch = "until wget -qO- web:8080/page; do sleep 0.1; done; cat /run/secrets/token";
        laptop.prints(
            &format!("skein exec deployment/shop-client -- busybox timeout 60 sh -c '{fetch}'"),
            "shippedhunter2",
        );
        laptop.prints("skein stack rm shop", "deleted");
    }

    let mut isolated = project(ann);
    isolated["networks"]["default"]["internal"] = json!(true);
    ann.write("project.json", &isolated.to_string());
    ann.fails(deploy, "you may not create the network default");
}

/// A project whose service `web` publishes port 8081.
fn project_with_port(mode: &str) -> serde_json::Value {
    let port = json!({"mode": mode, "target": 80, "published": "8081", "protocol": "tcp"});
    json!({
        "name": "ports",
        "services": {"web": {"image": "small:1", "command": ["true"], "networks": {"default": null}, "ports": [port]}},
        "networks": {"default": {"name": "ports_default", "ipam": {}}},
    })
}

fn stack_ps_explains_refused_pods(ann: &Laptop<'_>) {
    ann.write("project.json", &project_with_port("host").to_string());
    ann.prints("skein stack deploy ports", "created");

    ann.world.until("the refusal is shown", || {
        ann.prints("skein stack ps ports", "SERVICE").contains("service web: Its pods cannot be created")
    });
    ann.fails("skein rollout status deployment/ports-web --timeout 1s", "ports-web -n ann'");
    ann.prints("skein stack rm ports", "deleted");
}

fn forbidden_port_is_refused_before_the_build(ann: &Laptop<'_>) {
    let mut project = project_with_port("ingress");
    project["services"]["web"]["build"] =
        json!({"context": ann.home.join("app"), "dockerfile": "Dockerfile"});
    ann.write("project.json", &project.to_string());

    let refusal = "only an administrator may choose a port";
    ann.prints("skein stack deploy --dry-run ports", refusal);

    let output = ann.expect("skein stack deploy ports", false, refusal);
    assert!(!output.contains("Building"), "{output}");
}

/// A client-only build has its own code for archives.
fn files_are_copied_both_ways(ann: &Laptop<'_>) {
    ann.write("tree/inner/file", "copied");
    ann.prints("ln -s inner/file tree/link; skein run -d --name box small:1 sleep 999", "");
    ann.prints(
        "skein cp tree box:/tree; skein cp box:/tree back; readlink back/link; cat back/link",
        "inner/file\ncopied",
    );
    ann.prints("skein rm -f box", "box");
}

fn cancelled_build_leaves_nothing(ann: &Laptop<'_>, bob: &Laptop<'_>) {
    let world = ann.world;
    drop(ann.start_endless_build(&format!("{REGISTRY}/ann/endless")));
    until_nodes_are_clean(world);

    let build = bob.start_endless_build(&format!("{REGISTRY}/bob/endless"));
    as_root(world, "skein delete rolebinding builder -n bob");
    build.expect_failure(world, "the permission to build was revoked");
    until_nodes_are_clean(world);
}

fn build_fails_with_its_node_and_works_on_another(ann: &Laptop<'_>) {
    let world = ann.world;
    let tag = format!("{REGISTRY}/ann/endless");

    let build = ann.start_endless_build(&tag);
    let node = building_node(world).unwrap();
    world.host(node).kill_agent(Signal::SIGKILL).unwrap();
    build.expect_failure(world, "run the build again");
    until_nodes_are_clean(world);
    world.until("the agent is back", || world.api(node).get("/api/v1/namespaces/ann").is_ok());

    let build = ann.start_endless_build(&tag);
    world.host(building_node(world).unwrap()).kill(KillMode::Silent).unwrap();
    build.expect_failure(world, "run the build again");

    assert!(!ann.prints("skein images", "ann/app").contains("endless"));
    ann.prints(&ann.build(&format!("-t {tag}"), "FROM small:1\nRUN echo elsewhere-$((6*7))"), "elsewhere-42");
}

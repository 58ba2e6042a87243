//! Users and their credentials, and the CLI on a machine that is not a node.

mod signing_requests;

use std::net::SocketAddr;
use std::time::Duration;

use agent_cluster::store::protocol;
use base64::Engine;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;
use testbed::bench::store::stream::Client;
use testbed::bench::store::{ClientSettings, skein};
use testbed::host::{Command, Process};

use crate::support::cases::{cases, run_in_order};
use crate::support::world::{World, web_deployment};

const NODES: usize = 3;
/// The host without an agent.
const LAPTOP: usize = 3;
const AS_NOBODY: [&str; 6] = ["setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups"];
/// The limit for what must happen within seconds, on a loaded machine.
const PROMPT_TIMEOUT: Duration = Duration::from_secs(20);
const REJECTION_MESSAGE: &str = "invalid, expired or revoked";

/// An unprivileged account on the laptop, with a kubeconfig in its home directory.
struct Account<'a> {
    world: &'a World,
    home: String,
    config: Value,
}

impl<'a> Account<'a> {
    /// With the output of `skein kubeconfig FLAGS` on a node.
    fn issue(world: &'a World, node: usize, flags: &str) -> Account<'a> {
        Account::with_config(world, parse(&run_as_root(world, node, &format!("skein kubeconfig {flags}"))))
    }

    fn with_config(world: &'a World, config: Value) -> Account<'a> {
        let home = format!("/tmp/home-{}", agent_cluster::clock::uuid());
        let account = Account { world, home, config };
        let save = account.command("mkdir -p ~/.kube && cat >~/.kube/config");
        save.stdin(account.config.to_string()).run_ok().unwrap();
        account
    }

    /// The same credential, for only one node.
    fn pinned_to(&self, node: usize) -> Account<'a> {
        let mut config = self.config.clone();
        let cluster = config["clusters"][0]["cluster"].as_object_mut().unwrap();
        cluster.remove("extensions");
        cluster.insert("server".into(), json!(format!("https://{}:6443", self.world.host(node).address())));
        Account::with_config(self.world, config)
    }

    fn command(&self, line: &str) -> Command<'a> {
        let words = AS_NOBODY.into_iter().chain(["sh", "-ec", line]);
        self.world.host(LAPTOP).command(words).env("HOME", &self.home)
    }

    #[track_caller]
    fn prints(&self, line: &str, expected: &str) {
        let output = self.command(line).run().unwrap();
        assert!(
            output.success() && output.stdout.contains(expected),
            "{line}: {}{}",
            output.stdout,
            output.stderr
        );
    }

    #[track_caller]
    fn fails(&self, line: &str, expected: &str) {
        let output = self.command(line).run().unwrap();
        assert!(
            !output.success() && output.stderr.contains(expected),
            "{line}: {}{}",
            output.stdout,
            output.stderr
        );
    }

    /// Starts a command and waits for its first output.
    fn start(&self, line: &str) -> Process {
        let process = self.command(line).spawn().unwrap();
        self.world.until(line, || !process.stdout().is_empty() || !process.stderr().is_empty());
        assert_eq!(process.stderr(), "", "{line}");
        process
    }

    /// The CA certificate, the client certificate and its key.
    fn pems(&self) -> [String; 3] {
        let cluster = &self.config["clusters"][0]["cluster"];
        let user = &self.config["users"][0]["user"];
        [&cluster["certificate-authority-data"], &user["client-certificate-data"], &user["client-key-data"]]
            .map(|data| {
                let bytes = base64::engine::general_purpose::STANDARD.decode(data.as_str().unwrap());
                String::from_utf8(bytes.unwrap()).unwrap()
            })
    }

    /// The status with which the registry responds to this certificate.
    fn registry_status(&self, method: &str, path: &str) -> String {
        let url = format!("https://{}:5000{path}", self.world.host(1).address());
        let curl = "curl -s --noproxy '*' -o /dev/null -w '%{http_code}' --cacert ~/pem --cert ~/own";
        let [ca, certificate, key] = self.pems();
        self.command("cat >~/pem").stdin(ca).run_ok().unwrap();
        self.command(&format!("cat >~/own; {curl} -X {method} {url}"))
            .stdin(certificate + &key)
            .run_ok()
            .unwrap()
    }

    fn id(&self) -> String {
        let der = agent_cluster::identity::pki::certificate_der(&self.pems()[1]).unwrap();
        agent_cluster::identity::pki::fingerprint(&der)[..16].into()
    }
}

fn parse(yaml: &str) -> Value {
    api::document::yaml::read(yaml).remove(0).unwrap().1.value
}

fn run_as_root(world: &World, node: usize, line: &str) -> String {
    world.run(node, &["sh", "-ec", line])
}

/// Gives a user one rule in the whole cluster.
fn grant(world: &World, user: &str, verb: &str, group: &str, resource: &str, names: &[&str]) {
    let metadata = json!({"name": format!("{user}-{}", resource.replace('/', "-"))});
    let version = "rbac.authorization.k8s.io/v1";
    let rule =
        json!({"verbs": [verb], "apiGroups": [group], "resources": [resource], "resourceNames": names});
    world.apply(
        0,
        &json!({"apiVersion": version, "kind": "ClusterRole", "metadata": metadata, "rules": [rule]}),
    );
    world.apply(0, &json!({
        "apiVersion": version, "kind": "ClusterRoleBinding", "metadata": metadata,
        "roleRef": {"kind": "ClusterRole", "name": metadata["name"]}, "subjects": [{"kind": "User", "name": user}],
    }));
}

#[test]
fn remote_users_and_credentials() {
    let world = &World::without_agents(NODES + 1, "users");
    for node in 0..NODES {
        world.host(node).start_agent().unwrap();
        world.wait_for_unjoined_agent(node);
    }

    run_as_root(world, 0, "skein init");
    for node in 1..NODES {
        world.join(0, node);
    }

    world.until("three nodes vote", || world.status(0).is_some_and(|status| status["voters"][2].is_string()));
    world.load_image(0);
    run_as_root(world, 0, "skein create namespace shop; skein user add ann --no-password");

    let ann = Account::issue(world, 1, "--user ann --default-namespace shop");
    ann.fails("skein get pods", "skein auth can-i --list");
    run_as_root(world, 0, "skein create rolebinding ann -n shop --clusterrole admin --user ann");

    run_in_order(cases![
        namespace_admin_uses_everyday_commands(&ann),
        unsupported_commands_name_the_remedy(&ann),
        registry_admin_has_no_api_rights(world),
        issuing_needs_the_right_to_impersonate(&ann),
        revocation_and_expiry_end_open_streams(world),
        signing_requests::approved_request_becomes_a_revocable_credential(&ann),
        signing_requests::reserved_identities_fail_and_other_signers_wait(&ann),
        signing_requests::every_certificate_is_listed_after_the_leader_is_killed(world),
        cli_fails_over(&ann),
        restore_keeps_users_but_no_credentials(world),
    ]);
}

fn namespace_admin_uses_everyday_commands(ann: &Account<'_>) {
    ann.command("skein apply -f -").stdin(web_deployment("web", 1).to_string()).run_ok().unwrap();

    for (line, expected) in [
        ("skein rollout status deployment/web", "successfully rolled out"),
        ("skein auth whoami", "ann"),
        ("skein auth can-i --list", "rolebindings"),
        ("skein get all", "deployment.apps/web"),
        ("kubectl get deployments", "web"),
        ("skein describe web", "shop"),
        ("skein describe pods", "Events"),
        ("skein exec deployment/web -- echo inside", "inside"),
        ("skein top pods", "Mi"),
        ("skein volume create data", "data"),
        ("skein run --rm -v data:/data small:1 sh -c 'echo kept >/data/file; echo ran'", "ran"),
        ("skein run -d --name box -p 8080 -v data:/data small:1 httpd -f -p 8080 -h /www", ""),
        ("skein ps", "->8080/tcp"),
        ("skein inspect box", "running"),
        ("skein cp box:/data/file ~/file; skein cp ~/file box:/copy; skein exec box cat /copy", "kept"),
        ("skein logs deployment/web", "ready"),
        ("skein stop -t 0 box; skein start box; skein rm -f box", "box\nbox\nbox"),
        ("skein volume ls; skein volume rm data", "data"),
        ("SKEIN_COMPLETE=fish skein -- skein get deployments w", "web"),
    ] {
        ann.prints(line, expected);
    }

    let _forward = ann.start("skein port-forward deployment/web 8000:8080");
    ann.prints("curl -s --noproxy '*' 127.0.0.1:8000", "hello");
}

fn unsupported_commands_name_the_remedy(ann: &Account<'_>) {
    let world = ann.world;
    for line in [
        "get nodes",
        "get images",
        "build -t web - </dev/null",
        "cluster status",
        "top nodes",
        "get pods -n default",
        "credential ls",
    ] {
        ann.fails(&format!("skein {line}"), "skein auth can-i --list");
    }

    for line in ["upgrade file", "init", "node reset --yes", "kubeconfig"] {
        ann.fails(&format!("skein {line}"), "root on ");
    }

    // Without root, an archive's owners cannot be kept.
    let context = "cd; echo 'FROM small:1' >Dockerfile; tar --owner=0 -cz Dockerfile";
    run_as_root(world, 0, "skein create rolebinding builder -n shop --clusterrole skein:builder --user ann");
    ann.prints(&format!("{context} | skein build -q -t registry.skein:5000/ann/app -"), "sha256:");

    ann.fails("skein run -v /etc:/etc small:1", "not from this machine");
    ann.fails("skein run -P small:1", "specify the ports with -p");
    ann.fails("skein --context other ps", "has no context \"other\"");
    ann.fails("skein --kubeconfig ~/missing ps", "cannot read the kubeconfig");

    let mut config = ann.config.clone();
    let ca = agent_cluster::identity::pki::Authority::create("other").unwrap().certificate.clone();
    config["clusters"][0]["cluster"]["certificate-authority-data"] =
        json!(base64::engine::general_purpose::STANDARD.encode(ca));

    let foreign_account = Account::with_config(world, config);
    foreign_account.fails("skein delete deployment web", "not a skein cluster");
    foreign_account.prints("skein version", "skein");
    foreign_account
        .prints(&format!("KUBECONFIG=~/missing:{}/.kube/config skein get deployments", ann.home), "web");

    // Root on a node uses a kubeconfig only if a flag asks for it.
    std::fs::write(world.host(0).srv_path().join("ann"), ann.config.to_string()).unwrap();
    let whoami =
        |flags: &str| run_as_root(world, 0, &format!("KUBECONFIG=/srv/ann skein auth whoami {flags}"));
    assert!(whoami("").contains("root") && whoami("--context ann@skein").contains("ann"));

    for (flags, expected) in [
        ("--user nobody", "skein user add nobody"),
        ("--user ann --ttl 0", "between 1 second"),
        ("--user ann --group system:nodes", "cannot be in the group"),
    ] {
        let error = world.fails(0, &["sh", "-c", &format!("skein kubeconfig {flags}")]);
        assert!(error.contains(expected), "{error}");
    }
}

fn registry_admin_has_no_api_rights(world: &World) {
    run_as_root(world, 0, "echo secret | skein user add bob --admin --password-stdin");
    let bob = Account::issue(world, 0, "--user bob");
    assert_eq!(bob.registry_status("POST", "/v2/anyones/blobs/uploads/"), "202");

    bob.fails("skein get secrets -A", "forbidden");
    let url = format!("https://{}:6443/api/v1/secrets", world.host(0).address());
    bob.prints(&format!("curl -s --noproxy '*' --cacert ~/pem -u bob:secret {url}"), "Unauthorized");

    let old_user = world.get(0, "user", "bob");
    run_as_root(world, 0, "skein user rm bob");
    world.apply(
        0,
        &json!({"apiVersion": old_user["apiVersion"], "kind": "User", "spec": old_user["spec"],
        "metadata": {"name": "bob", "uid": old_user["metadata"]["uid"]}}),
    );

    bob.fails("skein auth whoami", REJECTION_MESSAGE);
    assert_eq!(bob.registry_status("GET", "/v2/"), "401");
    assert!(!run_as_root(world, 0, "skein credential ls").contains("bob"));
}

fn issuing_needs_the_right_to_impersonate(ann: &Account<'_>) {
    let world = ann.world;
    ann.fails("skein kubeconfig --user bob", "cannot create resource \"users/credentials\"");
    grant(world, "ann", "create", "skein.dev", "users/credentials", &[]);

    ann.fails("skein kubeconfig --user bob", "cannot impersonate resource \"users\"");
    grant(world, "ann", "impersonate", "", "users", &["bob"]);
    grant(world, "ann", "impersonate", "", "groups", &["a", "b"]);
    ann.fails(
        "skein kubeconfig --user bob --group a --group system:masters",
        "cannot impersonate resource \"groups\"",
    );

    let bob = Account::with_config(
        world,
        parse(&ann.command("skein kubeconfig --user bob --group a --group b").run_ok().unwrap()),
    );
    bob.prints("skein auth whoami", "a, b, system:authenticated");
    let credentials: Value =
        serde_json::from_str(&run_as_root(world, 2, "skein credential ls --user bob -o json")).unwrap();
    assert_eq!(
        (&credentials["items"][0]["id"], &credentials["items"][0]["issuedBy"]),
        (&json!(bob.id()), &json!("ann"))
    );

    run_as_root(world, 2, "skein credential revoke --user bob");
    bob.fails("skein auth whoami", REJECTION_MESSAGE);
}

fn revocation_and_expiry_end_open_streams(world: &World) {
    let http = r#"nc -ll -p 8 -e sh -c "printf 'HTTP/1.0 200 OK\r\n\r\nopen'; sleep 1000""#;
    let servers = format!("nc -ll -p 7 -e cat & {http} & echo ready; wait");
    world.run(0, &["skein", "run", "-d", "-n", "shop", "--name", "echo", "small:1", "sh", "-c", &servers]);

    // Open one stream of each kind, over all nodes.
    let admin = Account::issue(world, 0, "--default-namespace shop");
    let nodes: Vec<Account<'_>> = (0..NODES).map(|node| admin.pinned_to(node)).collect();
    let _forward = nodes[0].start("skein port-forward echo 7000:7");

    let streams = [
        nodes[0].start("bash -c 'exec 3<>/dev/tcp/127.0.0.1/7000; echo open >&3; cat <&3'"),
        nodes[1].start("kubectl exec echo -- sh -c 'echo open; sleep 1000'"),
        nodes[2].start("kubectl logs -f echo"),
        nodes[0].start("skein logs -f echo"),
        nodes[1].start("skein get pods --watch"),
        nodes[2].start("skein exec echo -- sh -c 'echo open; sleep 1000'"),
        nodes[1].start("kubectl get --raw /api/v1/namespaces/shop/pods/echo:8/proxy/"),
    ];

    let [ca, certificate, key] = admin.pems();
    let tls = skein::client_tls(&ca, &certificate, &key, protocol::ALPN).unwrap();
    let access = ClientSettings { tls, server_name: Some("skein"), port: 6443 };
    let address = world.host(2).address();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let connect = || runtime.block_on(Client::connect(&access, SocketAddr::new(address.into(), access.port)));
    let store = world.testbed.outside().within(connect).unwrap().unwrap();
    runtime.block_on(store.put(b"stream/a", b"")).unwrap();

    // The response arrives although the request revokes its own credential.
    nodes[0].prints(&format!("skein credential revoke {}", admin.id()), "revoked");

    for stream in streams {
        let output = stream.wait(PROMPT_TIMEOUT).unwrap();
        assert!(!output.timed_out, "{} is still open", output.command);
    }

    world.until("the store stream is closed", || runtime.block_on(store.put(b"stream/a", b"")).is_err());
    for node in &nodes {
        node.fails("skein get pods", REJECTION_MESSAGE);
    }

    assert_eq!(admin.registry_status("GET", "/v2/"), "401");

    // Expiry ends a stream too.
    let short_lived_account = Account::issue(world, 2, "--ttl 6s");
    let watch_output = short_lived_account.start("skein get nodes --watch").wait(PROMPT_TIMEOUT).unwrap();
    assert!(
        !watch_output.timed_out
            && watch_output.stderr.contains(&format!("{} expired at", short_lived_account.id())),
        "{}",
        watch_output.stderr
    );

    let listing = run_as_root(world, 0, "skein credential ls");
    assert!(listing.contains("ann") && !listing.contains("skein-admin"), "{listing}");
}

fn cli_fails_over(ann: &Account<'_>) {
    let world = ann.world;
    let names = [0, 1, 2].map(|node| world.host(node).name());
    let write = |name: &str| ann.prints(&format!("skein create configmap {name}"), "created");
    // The kubeconfig's server is the second node.
    world.testbed.partition(&[&[names[1]], &[names[0], names[2]]]).unwrap();
    world.until("the others have a leader", || {
        world.status(0).is_some_and(|status| status["leader"].is_string() && status["leader"] != names[1])
    });
    write("without-quorum");
    world.testbed.heal().unwrap();

    let pinned_account = ann.pinned_to(1);
    world.until("the node is back", || {
        pinned_account.command("skein get configmaps").run().unwrap().success()
    });
    let watch = ann.start("skein get configmaps --watch");
    world.host(1).kill(KillMode::Silent).unwrap();
    write("black-holed");
    world.until("the watch continues on another node", || watch.stdout().contains("black-holed"));
    pinned_account.fails("skein get pods", "cannot reach any node");

    world.host(1).boot().unwrap();
    write("refused");
    world.host(1).start_agent().unwrap();
    world.until("the node is back", || {
        pinned_account.command("skein get configmaps").run().unwrap().success()
    });
    run_as_root(world, 0, &format!("skein node rm --force {}", names[1]));
    world.until("the node knows of its removal", || {
        pinned_account.command("skein get pods").run().unwrap().stderr.contains("has been removed")
    });
    write("removed");
}

fn restore_keeps_users_but_no_credentials(world: &World) {
    run_as_root(world, 0, "skein cluster backup /srv/backup");
    for node in [0, 2] {
        world.host(node).stop_agent(Signal::SIGKILL).unwrap();
    }

    std::fs::copy(world.host(0).srv_path().join("backup"), world.host(LAPTOP).srv_path().join("backup"))
        .unwrap();
    world.host(LAPTOP).start_agent().unwrap();
    world.wait_for_unjoined_agent(LAPTOP);
    run_as_root(world, LAPTOP, "skein cluster restore /srv/backup");
    assert_eq!(run_as_root(world, LAPTOP, "skein credential ls").lines().count(), 1);

    Account::issue(world, LAPTOP, "--user ann").prints("skein get deployments -n shop", "web");
}

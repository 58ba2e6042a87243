//! Registry logins and credential helpers in a node's files.

use serde_json::json;

use crate::support::images::{image_with, start_registry};
use crate::support::shell::until_prints;
use crate::support::world::{World, pod};

const DIRECTORY: &str = "/etc/skein/logins.d";
/// The only node that has logins.
const NODE: usize = 2;
const EXPIRED_TOKEN: &str = "expired-3f9a";

/// Records each request, and returns the token in `/srv/token`.
const HELPER: &str = r#"#!/bin/sh
echo "$1 $(cat)" >>/srv/helper-calls
printf '{"Username": "user", "Secret": "%s"}' "$(cat /srv/token)"
cat /srv/token >&2
"#;

struct Fixture<'a> {
    world: &'a World,
    registry: String,
}

impl Fixture<'_> {
    fn write(&self, path: &str, text: &str) {
        let script = format!("install -D -m 700 /dev/stdin {path}.new && mv {path}.new {path}");
        self.world.host(NODE).command(["sh", "-c", &script]).stdin(text.to_string()).run_ok().unwrap();
    }

    fn write_login(&self, repository: &str, settings: &str) {
        let text = format!("registry = '{}/{repository}'\n{settings}", self.registry);
        self.write(&format!("{DIRECTORY}/{repository}.toml"), &text);
    }

    /// Runs a pod until its status has these words.
    fn expect(&self, namespace: &str, name: &str, image: &str, words: &str) {
        let pods = format!("/api/v1/namespaces/{namespace}/pods");
        let path = format!("{pods}/{name}");
        let api = self.world.api(NODE);

        let mut pod = pod(name, "true", "Never");
        pod["spec"]["containers"][0]["image"] = json!(format!("{}/{image}", self.registry));
        pod["spec"]["containers"][0]["imagePullPolicy"] = json!("IfNotPresent");
        pod["spec"]["nodeName"] = json!(self.world.host(NODE).name());
        api.post(&pods, &pod).unwrap();

        self.world.until(&format!("{name}: {words}"), || {
            api.get(&path).unwrap()["status"].to_string().contains(words)
        });
    }

    fn helper_calls(&self) -> String {
        std::fs::read_to_string(self.world.host(NODE).srv_path().join("helper-calls")).unwrap_or_default()
    }
}

pub fn node_logins_serve_only_their_namespaces(world: &World) {
    let (_server, registry) = start_registry(world, 5003, true);
    std::fs::write(world.host(1).srv_path().join("login.tar"), image_with("www/login", b"login", "login:1"))
        .unwrap();

    for image in ["stored:1", "helped:1", "helped:2"] {
        let copy = "skopeo --insecure-policy copy --dest-tls-verify=false --dest-creds user:secret --preserve-digests";
        world
            .run(1, &["sh", "-c", &format!("{copy} oci-archive:/srv/login.tar docker://{registry}/{image}")]);
    }

    for name in ["shop", "blog", "guest"] {
        let metadata = json!({"name": name, "labels": {"pod-security.kubernetes.io/enforce": "baseline"}});
        world.api(NODE).post("/api/v1/namespaces", &json!({"metadata": metadata})).unwrap();
    }

    let fixture = Fixture { world, registry };
    stored_login_works_beside_an_invalid_file(&fixture);
    expired_token_is_renewed(&fixture);

    until_prints(world, "skein why -A", "broken.toml is ignored: line 2");

    for host in 0..3 {
        assert!(!world.agent_log(host).contains(EXPIRED_TOKEN));
    }
    for path in ["/api/v1/events", "/api/v1/nodes", "/api/v1/pods", "/apis/skein.dev/v1/images"] {
        assert!(!world.api(NODE).get(path).unwrap().to_string().contains(EXPIRED_TOKEN), "{path}");
    }

    world.run(NODE, &["rm", "-r", DIRECTORY]);
    world.run(NODE, &["skein", "delete", "namespace", "shop", "blog", "guest", "--no-wait"]);
}

fn stored_login_works_beside_an_invalid_file(fixture: &Fixture<'_>) {
    fixture.write_login("stored", "namespaces = ['shop', 'blog']\nusername = 'user'\npassword = 'secret'");
    fixture.write_login("broken", &format!("password = {EXPIRED_TOKEN}"));

    fixture.expect("guest", "before", "stored:1", "requires authentication");
    fixture.expect("shop", "pulls", "stored:1", "Succeeded");
    fixture.expect("blog", "proves", "stored:1", "Succeeded");
    fixture.expect("guest", "after", "stored:1", "another namespace's credentials");
    fixture.expect("blog", "other-path", "helped:1", "ignores an invalid registry login");

    let report = fixture.world.run(0, &["sh", "-c", "! skein doctor 2>&1"]);
    assert!(report.contains("broken.toml is ignored: line 2") && !report.contains(EXPIRED_TOKEN), "{report}");
}

fn expired_token_is_renewed(fixture: &Fixture<'_>) {
    let world = fixture.world;
    fixture.write("/srv/token", EXPIRED_TOKEN);
    fixture.write("/usr/local/bin/docker-credential-test", HELPER);
    fixture.write_login("helped", "namespaces = ['shop']\nhelper = 'test'");

    fixture.expect("guest", "unnamed", "helped:1", "requires authentication");
    assert_eq!(fixture.helper_calls(), "");

    fixture.expect("shop", "renews", "helped:1", "used its login /etc/skein/logins.d/helped.toml");
    fixture.write("/srv/token", "secret");
    world.until("the token is renewed", || {
        world.api(NODE).get("/api/v1/namespaces/shop/pods/renews").unwrap()["status"]["phase"] == "Succeeded"
    });

    let calls = fixture.helper_calls();
    assert!(calls.starts_with(&format!("get {}\n", fixture.registry)), "{calls}");

    fixture.expect("shop", "cached", "helped:2", "Succeeded");
    assert_eq!(fixture.helper_calls(), calls);
}

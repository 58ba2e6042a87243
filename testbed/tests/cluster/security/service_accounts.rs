//! Service account tokens: in pods, by request and in Secrets, and while nodes fail.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::disks::CONFIG_MAPS_PATH;
use crate::support::shell::kubectl;
use crate::support::world::{World, pod, web_deployment};

const TOKEN_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Runs a kubectl command that must succeed.
fn run(world: &World, line: &str, stdin: &Value) -> String {
    let (code, output) = kubectl(world, &line.split(' ').collect::<Vec<_>>(), &stdin.to_string());
    assert_eq!(code, 0, "{line}: {output}");
    output.trim().into()
}

fn url(world: &World, index: usize, path: &str) -> String {
    format!("https://{}:6443{path}", world.host(index).address())
}

/// The status code and the body of a GET with these headers.
fn get(world: &World, index: usize, path: &str, headers: &[&str]) -> (u16, String) {
    let url = url(world, index, path);
    let mut words = vec!["curl", "-sk", "--http1.1", "-m", "10", "-w", "\n%{http_code}", &url];
    words.extend(headers.iter().flat_map(|header| ["-H", header]));
    let output = world.host(index).run(words).unwrap().stdout;
    let (body, code) = output.rsplit_once('\n').unwrap();
    (code.parse().unwrap(), body.into())
}

fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}")
}

/// 200 if the node accepts the token.
pub fn status_with(world: &World, index: usize, token: &str) -> u16 {
    get(world, index, "/api", &[&bearer(token)]).0
}

/// A token of the default account, as soon as the node can obtain one.
pub fn request_token(world: &World, index: usize) -> String {
    let mut response = Value::Null;
    world.until("a token is issued", || {
        let path = "/api/v1/namespaces/default/serviceaccounts/default/token";
        response = world.api(index).post(path, &json!({})).unwrap_or_default();
        !response.is_null()
    });

    response["status"]["token"].as_str().unwrap().into()
}

fn claims(token: &str) -> Value {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap()).unwrap()
}

/// The status of a TokenReview in which `audiences` are acceptable.
fn review(world: &World, token: &str, audiences: &[&str]) -> Value {
    let body = json!({"spec": {"token": token, "audiences": audiences}});
    world.api(1).post("/apis/authentication.k8s.io/v1/tokenreviews", &body).unwrap()["status"].take()
}

pub fn kubectl_in_a_pod_needs_only_its_token(world: &World) {
    let run = |line: &str| run(world, line, &Value::Null);
    run("create serviceaccount inside");
    run("create rolebinding inside --clusterrole=view --serviceaccount=default:inside");

    // As in most images, /var/run is a link.
    let dockerfile = "FROM small:1\nRUN busybox mkdir -p /var /run && busybox ln -s /run /var/run\n";
    let context = world.host(0).srv_path().join("linked");
    std::fs::create_dir(&context).unwrap();
    std::fs::write(context.join("Dockerfile"), dockerfile).unwrap();
    world.run(0, &["skein", "build", "-t", "linked:1", "/srv/linked"]);

    let program = world.run(0, &["sh", "-c", "readlink -f $(command -v kubectl)"]);
    let line = format!(
        "set -e; cd {TOKEN_DIRECTORY}; echo $ACCOUNT $(ls) $(cat namespace) $(busybox stat -f -c %T .)
        /kubectl get serviceaccount inside -o name
        /kubectl --server=https://kubernetes.default.svc --certificate-authority=ca.crt --token=$(cat token) \
            auth whoami -o jsonpath={{.status.userInfo.username}}"
    );

    let pods = [("inside", false), ("inside-host", true)];
    for (name, host_network) in pods {
        let mut pod = pod(name, &line, "Never");
        let spec = &mut pod["spec"];
        spec["serviceAccount"] = json!("inside");
        spec["hostNetwork"] = json!(host_network);
        spec["dnsPolicy"] = json!("ClusterFirstWithHostNet");
        spec["volumes"] = json!([{"name": "k", "hostPath": {"path": program.trim(), "type": "File"}}]);

        let container = &mut spec["containers"][0];
        container["image"] = json!("linked:1");
        container["volumeMounts"] = json!([{"name": "k", "mountPath": "/kubectl", "readOnly": true}]);
        container["securityContext"] = json!({"runAsUser": 1000, "readOnlyRootFilesystem": true});

        let account = json!({"fieldRef": {"fieldPath": "spec.serviceAccountName"}});
        container["env"] = json!([{"name": "ACCOUNT", "valueFrom": account}]);
        world.apply(0, &pod);
    }

    for (name, _) in pods {
        world.until("the pod has ended", || {
            ["Succeeded", "Failed"].contains(&world.pod_phase(0, name).as_str())
        });
        let expected = "inside ca.crt namespace token default tmpfs\nserviceaccount/inside\nsystem:serviceaccount:default:inside";
        assert_eq!(run(&format!("logs {name}")), expected, "{name}");
        run(&format!("delete pod {name}"));
    }
}

pub fn token_is_bound_to_its_audience_and_pod(world: &World) {
    let mut bound_pod = pod("bound", "exec sleep 1000", "Never");
    let source = json!({"serviceAccountToken": {"audience": "vault", "expirationSeconds": 600, "path": "t"}});

    // A pod can be replaced only by a manifest that names its node.
    bound_pod["spec"]["nodeName"] = json!(world.host(1).name());
    bound_pod["spec"]["volumes"] = json!([{"name": "v", "projected": {"sources": [source]}}]);
    bound_pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    assert_eq!(run(world, "apply -f -", &bound_pod), "pod/bound created");

    let run = |line: &str| run(world, line, &bound_pod);
    // kubectl sends protobuf.
    let line = "create token default --duration=20m --bound-object-kind=Pod --bound-object-name=bound";
    let requested_token = run(line);
    let foreign_token = run("create token default --audience=a --audience=b");

    let token_claims = claims(&requested_token);
    assert_eq!(token_claims["exp"].as_i64().unwrap() - token_claims["iat"].as_i64().unwrap(), 1200);
    assert_eq!([0, 1, 2].map(|index| status_with(world, index, &requested_token)), [200; 3]);
    assert_eq!(get(world, 1, CONFIG_MAPS_PATH, &[&bearer(&requested_token)]).0, 403);
    assert_eq!(review(world, &foreign_token, &["b", "c"])["audiences"], json!(["b"]));

    world.until("the pod runs", || world.pod_phase(0, "bound") == "Running");
    let projected_token = run("exec bound -- cat /v/t");
    let user = &review(world, &projected_token, &["vault"])["user"];
    assert_eq!(user["extra"]["authentication.kubernetes.io/pod-name"], json!(["bound"]));

    for token in [&projected_token, &foreign_token, &requested_token[1..]] {
        assert_eq!(status_with(world, 1, token), 401);
        assert!(review(world, token, &[])["error"].is_string());
    }

    // A token in a WebSocket subprotocol authenticates too.
    let protocols = format!(
        "Sec-WebSocket-Protocol: base64url.bearer.authorization.k8s.io.{}, v5.channel.k8s.io",
        URL_SAFE_NO_PAD.encode(&requested_token)
    );
    let (code, body) =
        get(world, 2, "/api/v1/namespaces/default/pods/bound/exec?command=true", &[&protocols]);
    assert!(code == 403 && body.contains("system:serviceaccount:default:default"), "{body}");

    // The published key verifies the token.
    let document =
        |path| serde_json::from_str::<Value>(&get(world, 2, path, &[&bearer(&requested_token)]).1).unwrap();
    assert_eq!(document("/.well-known/openid-configuration")["issuer"], token_claims["iss"]);

    let key = &document("/openid/v1/jwks")["keys"][0];
    let decode = |text: &str| URL_SAFE_NO_PAD.decode(text).unwrap();
    // The prefix 4 marks an uncompressed point (SEC 1).
    let point = [vec![4], decode(key["x"].as_str().unwrap()), decode(key["y"].as_str().unwrap())].concat();
    let (message, signature) = requested_token.rsplit_once('.').unwrap();
    let key = ring::signature::UnparsedPublicKey::new(&ring::signature::ECDSA_P256_SHA256_FIXED, point);
    key.verify(message.as_bytes(), &decode(signature)).unwrap();

    // Applying the manifest again keeps what admission has added.
    let admitted_spec = world.get(0, "pod", "bound")["spec"].take();
    run("apply -f -");
    run("replace -f -");
    world.apply(0, &bound_pod);
    assert_eq!(world.get(0, "pod", "bound")["spec"], admitted_spec);

    run("delete pod bound");
    assert_eq!(status_with(world, 0, &requested_token), 401);
}

pub fn pod_gets_its_token_once_the_account_exists(world: &World) {
    let mut deployment = web_deployment("early", 1);
    deployment["spec"]["template"]["spec"]["serviceAccountName"] = json!("late");
    world.apply(0, &deployment);

    let mut bare_pod = pod("early", "true", "Never");
    bare_pod["spec"]["serviceAccountName"] = json!("late");
    assert!(run(world, "create --dry-run=server -f -", &bare_pod).contains("\"late\" does not exist"));

    world.until("the pod runs", || world.running_pod_nodes(0, "early").len() == 1);
    let run = |line: &str| run(world, line, &Value::Null);
    let name = &world.pod_names(0, "early")[0];
    assert_eq!(run(&format!("exec {name} -- ls {TOKEN_DIRECTORY}")), "ca.crt\nnamespace");

    world
        .until("an event says why", || run(&format!("events --for=pod/{name}")).contains("TokenUnavailable"));

    for _ in 0..2 {
        run("create serviceaccount late");
        let mut token = String::new();
        world.until("the container has a valid token", || {
            token = kubectl(world, &["exec", name, "--", "cat", &format!("{TOKEN_DIRECTORY}/token")], "").1;
            token.starts_with("ey") && status_with(world, 0, &token) == 200
        });
        run("delete serviceaccount late");
        assert_eq!(status_with(world, 0, &token), 401);
    }

    run("delete deployment early");
}

pub fn token_secret_is_filled_and_ends_with_its_account(world: &World) {
    let metadata = json!({"name": "robot", "annotations": {"kubernetes.io/service-account.name": "robot"}});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token", "metadata": metadata});
    let run = |line: &str| run(world, line, &secret);
    let is_denied = |line: &str| {
        let (code, output) = kubectl(world, &line.split(' ').collect::<Vec<_>>(), &secret.to_string());
        code == 1 && output.contains("serviceaccounts/token")
    };

    run("create role secret-writer --verb=get,create,patch --resource=secrets");
    run("create rolebinding secret-writer --role=secret-writer --user=writer");
    assert!(is_denied("--as=writer create -f -") && is_denied("--as=writer create token default"));

    run("create -f -");
    run("create serviceaccount robot");

    let await_token = || {
        world.until("the Secret is filled", || world.get(0, "secret", "robot")["data"]["token"].is_string());
        let stored_secret = world.get(0, "secret", "robot");
        assert!(
            stored_secret["data"]["ca.crt"].is_string() && stored_secret["data"]["namespace"].is_string()
        );
        assert!(stored_secret["tokenDigest"].is_null());
        String::from_utf8(STANDARD.decode(stored_secret["data"]["token"].as_str().unwrap()).unwrap()).unwrap()
    };

    let first_token = await_token();
    assert_eq!(review(world, &first_token, &[])["user"]["username"], "system:serviceaccount:default:robot");
    assert!(is_denied(
        "--as=writer annotate --overwrite secret robot kubernetes.io/service-account.name=default"
    ));

    run("--as=writer label secret robot a=b");
    assert_eq!(status_with(world, 0, &first_token), 200);

    run(r#"patch secret robot -p {"data":{"token":null}}"#);
    let second_token = await_token();
    assert_eq!([status_with(world, 0, &first_token), status_with(world, 0, &second_token)], [401, 200]);

    run("delete serviceaccount robot");
    assert_eq!(status_with(world, 0, &second_token), 401);

    world.until("the Secret is deleted", || world.get(0, "secret", "robot").is_null());
}

#[test]
fn tokens_survive_failover_reboot_and_quorum_loss() {
    const OBSERVER: usize = 3;

    let world = World::unjoined(4, "tokens");
    world.run(0, &["skein", "init"]);
    for index in 1..3 {
        world.join(0, index);
    }

    world.run(OBSERVER, &["sh", "-c", observer_join_command(&world).trim()]);
    world.wait_for_voters(3);

    world.load_image(OBSERVER);
    world.write_kubeconfig();
    run(&world, "create rolebinding v --clusterrole=view --serviceaccount=default:default", &Value::Null);

    // Each start of the container records its token, and the file `exit` ends it.
    let line = format!(
        "echo $(cat {TOKEN_DIRECTORY}/token) >>/srv/starts; until busybox rm /srv/exit 2>/dev/null; do sleep 0.2; done"
    );
    let mut recorder = pod("recorder", &line, "Always");
    recorder["spec"]["nodeName"] = json!(world.host(OBSERVER).name());
    recorder["spec"]["tolerations"] = json!([{"operator": "Exists"}]);
    recorder["spec"]["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
    recorder["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);
    world.apply(0, &recorder);

    let observer = world.host(OBSERVER);
    let token_of_start = |number: usize| {
        let starts = || std::fs::read_to_string(observer.srv_path().join("starts")).unwrap_or_default();
        world.until("the container has started", || starts().matches('\n').count() > number);
        starts().lines().nth(number).unwrap().to_string()
    };

    let first_token = token_of_start(0);

    // Tokens and a watch survive the leader's death.
    let old_leader = world.leader(0).unwrap();
    let [watch_host, other_voter] = [1, 2].map(|step| (old_leader + step) % 3);
    let watch = [
        "curl",
        "-skN",
        "-H",
        &bearer(&first_token),
        &url(&world, watch_host, &format!("{CONFIG_MAPS_PATH}?watch=1")),
    ];
    let watch = world.host(watch_host).spawn(watch).unwrap();
    world.until("the watch has begun", || watch.stdout().contains("kube-root-ca.crt"));
    let watch_started_at = testbed::clock::now();

    world.host(old_leader).kill(KillMode::Silent).unwrap();
    let survivors = [watch_host, other_voter, OBSERVER];
    assert_eq!(survivors.map(|index| status_with(&world, index, &first_token)), [200; 3]);
    assert_eq!(status_with(&world, other_voter, &request_token(&world, OBSERVER)), 200);

    // The next agent keeps the token, and replaces it in the running container once it is old.
    let tokens_file = "/run/skein/pods/*/tokens.json";
    let mounted_token = || {
        let line = "cat /var/lib/skein/pods/*/containers/c/*/files/kube-api-access-*/token";
        world.run(OBSERVER, &["sh", "-c", line])
    };
    let restart_agent = || {
        let before = observer.agent_pid().unwrap();
        observer.kill_agent(Signal::SIGKILL).unwrap();
        observer.wait_for_new_agent(before, Duration::from_secs(10)).unwrap();
    };
    restart_agent();
    std::fs::write(observer.srv_path().join("exit"), "").unwrap();
    assert_eq!(token_of_start(1), first_token);
    world.run(
        OBSERVER,
        &["sh", "-c", &format!(r#"sed -i 's/"issued_s":[0-9]*/"issued_s":0/' {tokens_file}"#)],
    );
    restart_agent();
    world.until("the token is refreshed", || mounted_token() != first_token);
    assert_eq!(status_with(&world, other_voter, &mounted_token()), 200);

    observer.kill(KillMode::Silent).unwrap();
    observer.boot().unwrap();
    observer.start_agent().unwrap();
    let after_reboot = token_of_start(2);

    // A connection without a certificate ends after 30 seconds, unless it has authenticated.
    world.until("the watch is old enough", || {
        testbed::clock::now() - watch_started_at > Duration::from_secs(32)
    });
    world.api(other_voter).post(CONFIG_MAPS_PATH, &json!({"metadata": {"name": "still-watched"}})).unwrap();
    world.until("the watch shows the change", || watch.stdout().contains("still-watched"));

    // Without a quorum, a restarted container keeps its token.
    for index in [watch_host, other_voter] {
        world.host(index).kill(KillMode::Silent).unwrap();
    }
    std::fs::write(observer.srv_path().join("exit"), "").unwrap();
    assert_eq!(token_of_start(3), after_reboot);
    assert_eq!(status_with(&world, OBSERVER, &after_reboot), 200);
}

fn observer_join_command(world: &World) -> String {
    let text = world.run(0, &["skein", "token", "create", "--no-voter"]);
    text.lines().find(|line| line.trim().starts_with("skein join")).unwrap().into()
}

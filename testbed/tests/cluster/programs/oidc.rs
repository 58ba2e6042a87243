//! People sign in with npm's `oidc-provider`, which runs in the testbed's external network, through its key rotation, its
//! outage and a killed leader.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::{KillMode, clock, images};

use crate::support::api_client::ApiClient;
use crate::support::faults::isolate;
use crate::support::shell::{expect_exit, kubectl, run_with_input, sh, srv_file};
use crate::support::world::World;

const ADDRESS: &str = "10.77.0.100";
const ISSUER: &str = "https://10.77.0.100:8443";
/// Another issuer with the same keys.
const OTHER_ISSUER: &str = "https://10.77.0.100:8444";
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/oidc");
/// The minimum time between two fetches that unknown keys cause.
const COOLDOWN_S: u64 = 10;
/// Lets a shell line on the first host use the kubeconfig of `skein kubeconfig --oidc`.
const AS_USER: &str =
    "export PATH=/srv:$PATH KUBECONFIG=/srv/oidc.kubeconfig; skein='skein --context oidc@skein';";

/// The running provider. Its files are in the first host's /srv.
struct Provider(Child);

impl Provider {
    /// Publishes these generations of keys, and signs with the first.
    fn start(world: &World, generations: &[&str]) -> Provider {
        let directory = world.host(0).srv_path();
        let script = directory.join("provider.mjs");

        let mut command = Command::new("node");
        command.arg(script).arg(directory).arg(ADDRESS).args(generations).stdin(Stdio::piped());
        world.testbed.outside().enter(&mut command).unwrap();
        let provider = Provider(command.spawn().expect("run 'scripts/setup.sh programs' first"));

        let address = format!("{ADDRESS}:8443").parse().unwrap();
        world.until("the provider listens", || {
            world.testbed.outside().connect(address, Duration::from_secs(1)).is_ok()
        });
        provider
    }
}

impl Drop for Provider {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn install(world: &World) {
    let directory = world.host(0).srv_path();
    std::fs::copy(format!("{SOURCES}/provider.mjs"), directory.join("provider.mjs")).unwrap();
    let modules = images::cache().join("programs/oidc/node_modules");
    std::os::unix::fs::symlink(modules, directory.join("node_modules")).unwrap();

    let new_key = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    let script = format!(
        "cd /srv
        for name in ca stranger; do {new_key} -subj /CN=$name -out $name.crt -keyout $name.key; done
        {new_key} -subj /CN=provider -addext subjectAltName=IP:{ADDRESS} -addext basicConstraints=CA:FALSE \
            -CA ca.crt -CAkey ca.key -out provider.crt -keyout provider.key"
    );
    world.run(0, &["sh", "-ec", &script]);

    for host in world.testbed.hosts() {
        std::fs::copy(format!("{SOURCES}/login.sh"), host.srv_path().join("kubectl-oidc_login")).unwrap();
    }
}

fn configuration(world: &World) -> Value {
    let issuer = json!({
        "url": ISSUER, "certificateAuthority": srv_file(world, 0, "ca.crt"),
        "audiences": ["skein", "pss", "ecdsa", "eddsa", "hmac", "brief"], "audienceMatchPolicy": "MatchAny",
    });
    let mappings = json!({
        "username": {"claim": "email", "prefix": "oidc:"}, "groups": {"claim": "groups", "prefix": "oidc:"},
    });

    json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
        "jwt": [{"issuer": issuer, "claimMappings": mappings}],
    })
}

/// Signs in from a host, and returns the ID token.
fn sign_in_at(world: &World, host: usize, issuer: &str, client: &str, account: &str) -> String {
    let authority = STANDARD.encode(srv_file(world, 0, "ca.crt"));
    let line = format!(
        "LOGIN={account} /srv/kubectl-oidc_login --oidc-issuer-url={issuer} --oidc-client-id={client} \
         --oidc-extra-scope=email --oidc-extra-scope=groups --certificate-authority-data={authority}"
    );

    let credential: Value = serde_json::from_str(&sh(world, host, &line)).unwrap();
    credential["status"]["token"].as_str().unwrap().into()
}

fn sign_in(world: &World, client: &str, account: &str) -> String {
    sign_in_at(world, 0, ISSUER, client, account)
}

/// The status of a request that any user may make, and that needs no quorum. Creating the client does need one.
fn status_with(world: &World, host: usize, token: &str) -> u16 {
    ApiClient::new(world, host, Some(token)).status("GET", "/version")
}

/// The token with a header that names a key which the provider never had.
fn with_unknown_key(token: &str, number: usize) -> String {
    let header = json!({"alg": "RS256", "kid": format!("unknown-{number}")}).to_string();
    let rest = token.split_once('.').unwrap().1;
    format!("{}.{rest}", URL_SAFE_NO_PAD.encode(header))
}

fn key_fetches(world: &World) -> u64 {
    srv_file(world, 0, "requests.log").lines().filter(|path| *path == "/jwks").count() as u64
}

fn provider_state(world: &World, host: usize) -> String {
    world.host(host).run(["skein", "cluster", "authentication", "status"]).unwrap().stdout
}

#[test]
fn people_sign_in_through_key_rotation_and_an_outage() {
    let world = &World::cluster(3, "oidc");
    install(world);

    let provider = Provider::start(world, &["1"]);
    only_a_verified_provider_is_configured(world);
    kubeconfigs_run_their_plugins(world);
    wrong_tokens_are_rejected(world);
    claims_make_no_administrator(world);
    status_lists_the_problems_of_tokens(world);
    let first_token = sign_in(world, "skein", "ann");
    drop(provider);

    // Every node accepts a new key at once, and the old one for as long as it is published.
    let provider = Provider::start(world, &["2", "1"]);
    let second_token = sign_in(world, "skein", "ann");
    for host in [1, 2, 0] {
        assert_eq!([&second_token, &first_token].map(|token| status_with(world, host, token)), [200, 200]);
    }

    unknown_keys_cause_few_fetches(world, &second_token);
    drop(provider);

    let survivors = stored_keys_outlast_the_provider_and_the_leader(world, &second_token);

    // The provider returns without the first key. The leader notices that unprompted.
    let _provider = Provider::start(world, &["3", "2"]);
    world.until("the keys are refreshed", || provider_state(world, survivors[0]).contains("current"));
    let third_token = sign_in_at(world, survivors[0], ISSUER, "skein", "ann");
    for host in survivors {
        let tokens = [&first_token, &second_token, &third_token];
        assert_eq!(tokens.map(|token| status_with(world, host, token)), [401, 200, 200]);
    }

    // Without a quorum, a node cannot tell whether a key is new.
    let tokens = [&third_token, &with_unknown_key(&third_token, 0)];
    let clients = tokens.map(|token| ApiClient::new(world, survivors[0], Some(token)));
    isolate(world, survivors[0]);
    assert_eq!(clients.map(|mut client| client.status("GET", "/version")), [200, 503]);
    world.testbed.heal().unwrap();

    world.until("there is a quorum", || provider_state(world, survivors[0]).contains("current"));
    world.run(survivors[0], &["skein", "cluster", "authentication", "off"]);
    for host in survivors {
        world.until("the token is rejected", || status_with(world, host, &third_token) == 401);
    }
}

fn only_a_verified_provider_is_configured(world: &World) {
    let set = |configuration: &Value| {
        run_with_input(world, &["skein", "cluster", "authentication", "set", "-"], &configuration.to_string())
    };
    let metadata = format!("{OTHER_ISSUER}/.well-known/openid-configuration");

    for (field, value, expected) in [
        ("certificateAuthority", srv_file(world, 0, "stranger.crt"), "UnknownIssuer"),
        ("discoveryURL", metadata, "the provider calls itself"),
        ("url", format!("{ISSUER}/missing"), "404"),
        ("egressSelectorType", "cluster".into(), "unknown field `egressSelectorType`"),
    ] {
        let mut configuration = configuration(world);
        configuration["jwt"][0]["issuer"][field] = value.into();

        let (code, output) = set(&configuration);
        assert!(code == 1 && output.contains(expected), "{field}: {output}");
    }
    assert!(provider_state(world, 0).contains("No provider"));

    let (code, output) = set(&configuration(world));
    assert!(code == 0 && output.contains("current"), "{output}");

    let line = "skein cluster authentication status -o yaml | skein cluster authentication set - >/dev/null
        skein cluster authentication status -o json";
    let stored: Value = serde_json::from_str(&world.run(0, &["sh", "-ec", line])).unwrap();
    assert_eq!(stored, configuration(world));
}

fn kubeconfigs_run_their_plugins(world: &World) {
    let setup = "skein kubeconfig --oidc >/srv/oidc.kubeconfig
        skein create rolebinding developers --clusterrole=edit --group=oidc:developers";
    world.run(0, &["sh", "-ec", setup]);
    let expect = |line: &str, code, text| expect_exit(world, 0, &format!("{AS_USER} {line}"), code, text);

    expect("LOGIN=ann $skein auth whoami", 0, "oidc:ann@example.org");
    expect("LOGIN=ann $skein create configmap by-ann", 0, "created");
    expect("LOGIN=ann kubectl --cache-dir /tmp/kube get configmap by-ann", 0, "by-ann");
    expect("LOGIN=bob $skein get configmaps", 1, "oidc:bob@example.org");
    expect("LOGIN=unverified $skein get configmaps", 1, "sign in again");
    expect("LOGIN=ann $skein cluster authentication off", 1, "forbidden");
    expect("LOGIN=ann PATH=/usr/local/bin $skein get configmaps", 1, "Install kubelogin");
    assert!(sh(world, 0, "cat /var/lib/skein/audit/*.log").contains("oidc:ann@example.org"));

    expect("cat $KUBECONFIG", 0, "--oidc-extra-scope=offline_access");
    expect_exit(world, 0, "skein kubeconfig --oidc --oidc-scope email | grep -c extra-scope", 0, "1");

    // The console acts with the kubeconfig's credential.
    let console =
        world.host(0).spawn(["sh", "-c", &format!("{AS_USER} LOGIN=ann exec $skein console")]).unwrap();
    world.until("the console has signed in", || console.stdout().contains("Console: "));

    // A plugin may also provide a certificate.
    let setup = "skein user add carl --no-password >/dev/null; skein kubeconfig --user carl >/srv/carl
        kubectl config view --kubeconfig /srv/carl --raw -o json";
    let mut kubeconfig: Value = serde_json::from_str(&world.run(0, &["sh", "-ec", setup])).unwrap();

    let user = &mut kubeconfig["users"][0]["user"];
    let version = "client.authentication.k8s.io/v1beta1";
    let filter = format!(
        "{{apiVersion: {version:?}, kind: \"ExecCredential\", status: \
         {{clientCertificateData: ({} | @base64d), clientKeyData: ({} | @base64d)}}}}",
        user["client-certificate-data"], user["client-key-data"]
    );
    *user = json!({"exec": {"apiVersion": version, "command": "jq", "args": ["-n", filter]}});

    std::fs::write(world.host(0).srv_path().join("carl"), kubeconfig.to_string()).unwrap();
    expect_exit(world, 0, "skein --kubeconfig /srv/carl auth whoami", 0, "carl");
}

fn wrong_tokens_are_rejected(world: &World) {
    for client in ["skein", "pss", "ecdsa", "eddsa"] {
        assert_eq!(status_with(world, 0, &sign_in(world, client, "ann")), 200, "{client}");
    }

    world.write_kubeconfig();
    let review = |token: &str| {
        let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
        let output = kubectl(world, &["create", "-f", "-", "-o", "json"], &review.to_string()).1;
        serde_json::from_str::<Value>(&output).unwrap_or_else(|_| panic!("{output}"))["status"].take()
    };

    let brief_token = sign_in(world, "brief", "ann");
    world.until("the token expires", || status_with(world, 0, &brief_token) == 401);

    for (token, reason) in [
        (brief_token, "expired"),
        (sign_in(world, "other", "ann"), "another audience"),
        (sign_in(world, "hmac", "ann"), "unsupported algorithm"),
        (sign_in_at(world, 0, OTHER_ISSUER, "skein", "ann"), "token"),
    ] {
        assert_eq!([0, 1, 2].map(|host| status_with(world, host, &token)), [401; 3], "{reason}");

        let status = review(&token);
        assert!(status["error"].as_str().unwrap().contains(reason), "{status}");
    }

    let token = sign_in(world, "skein", "ann");
    assert_eq!(review(&token)["user"]["groups"], json!(["oidc:developers", "system:authenticated"]));

    // The kubelet's port authenticates it, and the registry accepts no tokens.
    let curl = format!(
        "curl -sk --noproxy '*' -w ' %{{http_code}}' -H 'authorization: Bearer {token}' https://10.77.0.11"
    );
    expect_exit(world, 0, &format!("{curl}:10250/metrics"), 0, "oidc:ann@example.org");
    expect_exit(world, 0, &format!("{curl}:5000/v2/"), 0, "authentication required");
}

fn claims_make_no_administrator(world: &World) {
    let mut client = ApiClient::new(world, 1, Some(&sign_in(world, "skein", "pretender")));
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
    let (_, review) = client.send("POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", &review);

    let expected =
        json!({"username": "oidc:skein-admin", "groups": ["oidc:system:masters", "system:authenticated"]});
    assert_eq!(review["status"]["userInfo"], expected);
    assert_eq!(client.status("GET", "/api/v1/secrets"), 403);
    assert_eq!(client.send("PUT", "/skein/v1/authentication", &configuration(world)).0, 403);
}

fn status_lists_the_problems_of_tokens(world: &World) {
    for (account, code, problem) in [
        ("seller", 200, "a group was skipped"),
        ("joiner", 403, "_claim_names instead of groups"),
        ("nameless", 401, r#"claim "email" is missing"#),
        ("unverified", 401, "let the provider verify addresses"),
    ] {
        let mut client = ApiClient::new(world, 2, Some(&sign_in(world, "skein", account)));
        assert_eq!(client.status("GET", "/api/v1/namespaces/default/configmaps"), code, "{account}");

        let status = provider_state(world, 1);
        assert!(status.contains(problem), "{status}");
        assert!(!status.contains("example.org") && !status.contains("Sales"), "{status}");
    }
}

fn unknown_keys_cause_few_fetches(world: &World, token: &str) {
    let fetches_before = key_fetches(world);
    let started = clock::now();

    // Long enough for the cooldown to end once.
    let send_unknown_keys = |host: usize| {
        let mut client = ApiClient::new(world, host, None);
        let mut sent = 0;
        while sent < 50 || key_fetches(world) < fetches_before + 2 {
            assert!(started.elapsed() < Duration::from_secs(120), "the cooldown does not end");

            // A connection that never authenticates is closed after a while.
            if sent % 20 == 0 {
                client = ApiClient::new(world, host, None);
            }
            client.headers = format!("authorization: Bearer {}\r\n", with_unknown_key(token, sent));
            assert_eq!(client.status("GET", "/version"), 401);
            sent += 1;
        }
    };
    clock::threads(|scope| {
        for host in 0..3 {
            scope.spawn(move || send_unknown_keys(host));
        }
    });

    // One more may be the leader's own.
    let fetches = key_fetches(world) - fetches_before;
    let elapsed = started.elapsed();
    assert!(
        elapsed.as_secs() >= COOLDOWN_S / 2 && fetches <= elapsed.as_secs() / COOLDOWN_S + 2,
        "{fetches} in {elapsed:?}"
    );
}

/// Returns the two remaining hosts.
fn stored_keys_outlast_the_provider_and_the_leader(world: &World, token: &str) -> [usize; 2] {
    let leader = world.leader(0).unwrap();
    let survivors = [(leader + 1) % 3, (leader + 2) % 3];
    let clients = survivors.map(|host| ApiClient::new(world, host, Some(token)));
    world.host(leader).kill(KillMode::Silent).unwrap();
    assert_eq!(clients.map(|mut client| client.status("GET", "/version")), [200; 2]);

    world
        .until("the new leader reports the outage", || provider_state(world, survivors[0]).contains("stale"));

    let output =
        expect_exit(world, survivors[0], "skein cluster authentication status", 0, "another audience");
    assert!(output.contains(&format!("not upgraded: {}", world.host(leader).name())), "{output}");

    let restarted = world.host(survivors[1]);
    let previous_agent = restarted.agent_pid().unwrap();
    restarted.kill_agent(Signal::SIGKILL).unwrap();
    restarted.wait_for_new_agent(previous_agent, Duration::from_secs(30)).unwrap();
    world.until("the agent is back", || provider_state(world, survivors[1]).contains("stale"));

    assert_eq!(status_with(world, survivors[1], token), 200);
    assert_eq!(status_with(world, survivors[1], &with_unknown_key(token, 0)), 401);

    // The configuration can be changed meanwhile.
    let line = "skein cluster authentication status -o yaml | skein cluster authentication set -";
    expect_exit(world, survivors[0], line, 0, "the stored ones stay in use");
    assert_eq!(status_with(world, survivors[0], token), 200);

    survivors
}

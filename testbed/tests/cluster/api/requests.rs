//! Invalid API requests from kubectl, skein and curl get clear errors and lose no data.

use serde_json::{Value, json};

use crate::support::shell::{kubectl, run_with_input};
use crate::support::world::{World, pod};

fn curl(world: &World, words: &[&str], stdin: &str) -> String {
    let start =
        ["curl", "-sS", "--unix-socket", "/run/skein/agent.sock", "-H", "content-type: application/json"];
    let line: Vec<&str> = start.iter().chain(words).copied().collect();
    run_with_input(world, &line, stdin).1
}

fn config_map(name: &str, value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": value}})
}

const MAPS: &str = "http://skein/api/v1/namespaces/default/configmaps";

pub fn unknown_fields_follow_field_validation(world: &World) {
    let mut invalid_pod = pod("odd", "sleep 1000", "Always");
    invalid_pod["spec"]["bogus"] = json!(1);

    let text = invalid_pod.to_string();
    let (code, output) = kubectl(world, &["apply", "-f", "-"], &text);
    assert!(code == 1 && output.contains("strict decoding error: unknown field \"spec.bogus\""), "{output}");
    assert_eq!(world.get(0, "pod", "odd"), Value::Null, "the pod was not created");

    let strict_response = curl(world, &["-d", "@-", &format!("{PODS}?fieldValidation=Strict")], &text);
    assert!(
        strict_response.contains("strict decoding error: unknown field \\\"spec.bogus\\\""),
        "{strict_response}"
    );

    let (code, output) = kubectl(world, &["apply", "--validate=warn", "-f", "-"], &text);
    assert!(code == 0 && output.contains("Warning: unknown field \"spec.bogus\""), "{output}");

    let (code, output) = run_with_input(world, &["skein", "apply", "-f", "-"], &text);
    assert!(code == 1 && output.contains("strict decoding error: unknown field \"spec.bogus\""), "{output}");

    let (code, output) = run_with_input(world, &["skein", "apply", "--validate=warn", "-f", "-"], &text);
    assert!(code == 0 && output.contains("Warning: unknown field \"spec.bogus\""), "{output}");
    assert!(world.get(0, "pod", "odd")["spec"]["bogus"].is_null(), "unknown fields are not stored");

    duplicate_fields_follow_field_validation(world);

    invalid_pod["metadata"]["name"] = json!("wrong");
    invalid_pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": "http"}]);

    for words in [&["--validate=warn"][..], &[]] {
        let line: Vec<&str> = ["apply", "-f", "-"].iter().chain(words).copied().collect();
        let (code, output) = kubectl(world, &line, &invalid_pod.to_string());
        assert!(code == 1 && output.contains("spec.containers[0].ports[0].containerPort"), "{output}");
    }

    assert_eq!(world.get(0, "pod", "wrong"), Value::Null);
}

fn duplicate_fields_follow_field_validation(world: &World) {
    let body = r#"{"metadata": {"name": "twice"}, "data": {"k": "first", "k": "last"}}"#;
    let post = |query: &str| curl(world, &["-i", "-d", "@-", &format!("{MAPS}?{query}")], body);
    let strict_response = post("fieldValidation=Strict");
    assert!(
        strict_response.contains("400 Bad")
            && strict_response.contains(r#"error: duplicate field \"data.k\""#),
        "{strict_response}"
    );

    let warn_response = post("dryRun=All");
    assert!(
        warn_response.contains("201 Created") && warn_response.contains(r#"duplicate field \"data.k\""#),
        "{warn_response}"
    );

    let ignore_response = post("fieldValidation=Ignore");
    assert!(
        ignore_response.contains("201 Created") && !ignore_response.contains("duplicate field"),
        "{ignore_response}"
    );
    assert_eq!(world.get(0, "configmap", "twice")["data"]["k"], "last");
}

const PODS: &str = "http://skein/api/v1/namespaces/default/pods";

pub fn conflicts_and_invalid_documents_change_nothing(world: &World) {
    let first = config_map("c", "first");
    let (code, output) = kubectl(world, &["create", "-f", "-"], &first.to_string());
    assert_eq!((code, output.trim()), (0, "configmap/c created"));

    let (code, output) = kubectl(world, &["create", "-f", "-"], &config_map("c", "second").to_string());
    assert_eq!(code, 1);
    assert!(
        output.contains("Error from server (AlreadyExists)")
            && output.contains("configmaps \"c\" already exists"),
        "{output}"
    );

    // `name` takes precedence over `generateName`.
    let mut named = config_map("c", "third");
    named["metadata"]["generateName"] = json!("c-");
    let (code, output) = kubectl(world, &["create", "-f", "-"], &named.to_string());
    assert!(code == 1 && output.contains("AlreadyExists"), "{output}");
    assert_eq!(world.get(0, "configmap", "c")["data"]["k"], "first");

    cluster_ip_belongs_to_one_service(world);

    for namespace in ["default", "kube-system"] {
        let (code, output) = kubectl(world, &["delete", "namespace", namespace, "--wait=false"], "");
        assert!(
            code == 1 && output.contains("(Forbidden)") && output.contains("may not be deleted"),
            "{output}"
        );
    }

    // Another client changes the object between the read and the write.
    let mut stale_map = world.get(0, "configmap", "c");
    world.apply(0, &config_map("c", "other"));
    stale_map["data"]["k"] = json!("mine");

    let (code, output) = kubectl(world, &["replace", "-f", "-"], &stale_map.to_string());
    assert_eq!(code, 1);
    assert!(output.contains("(Conflict)") && output.contains("the object has been modified"), "{output}");
    assert_eq!(world.get(0, "configmap", "c")["data"]["k"], "other");

    let maps = format!("http://skein{}", world.create_namespace("broken"));
    let truncation_error =
        curl(world, &["-w", "%{http_code}", "-d", "@-", &maps], "{\"kind\": \"ConfigMap\",");
    assert!(
        truncation_error.ends_with("400") && truncation_error.contains("the body is not valid JSON"),
        "{truncation_error}"
    );

    let array_error = curl(world, &["-w", "%{http_code}", "-d", "@-", &maps], "[1, 2]");
    assert!(
        array_error.ends_with("400") && array_error.contains("the body must be a JSON object"),
        "{array_error}"
    );

    let yaml = ["-w", "%{http_code}", "-H", "content-type: application/yaml", "--data-binary", "@-", &maps];
    let (_, yaml_error) = run_with_input(
        world,
        &[&["curl", "-sS", "--unix-socket", "/run/skein/agent.sock"][..], &yaml].concat(),
        "a: [1,\nb: 2",
    );
    assert!(yaml_error.ends_with("400") && yaml_error.contains("line 1: unclosed bracket"), "{yaml_error}");

    let (code, output) =
        run_with_input(world, &["skein", "apply", "-n", "broken", "-f", "-"], "kind: ConfigMap\n  name: [");
    assert!(code == 1 && output.contains("line"), "{output}");

    let listing = world.run(0, &["skein", "get", "configmaps", "-n", "broken", "-o", "name"]);
    assert_eq!(listing, "configmap/kube-root-ca.crt\n", "nothing was created");
}

fn cluster_ip_belongs_to_one_service(world: &World) {
    let service = |name: &str, spec: Value| json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
    world.apply(0, &service("first", json!({"ports": [{"port": 80}]})));

    let address = world.get(0, "service", "first")["spec"]["clusterIP"].clone();
    let outside = json!({"type": "ExternalName", "externalName": "example.org", "clusterIP": address});
    world.apply(0, &service("outside", outside));
    assert!(world.get(0, "service", "outside")["spec"]["clusterIP"].is_null());

    world.run(0, &["skein", "delete", "service", "outside"]);
    let rival_service = service("second", json!({"clusterIP": address, "ports": [{"port": 80}]}));
    let (code, output) = kubectl(world, &["create", "-f", "-"], &rival_service.to_string());
    assert!(code == 1 && output.contains("already allocated"), "{output}");
}

pub fn oversized_body_is_refused_and_connection_kept(world: &World) {
    let huge = config_map("large", &"x".repeat(4 << 20));
    let path = world.host(0).srv_path().join("large.json");
    std::fs::write(path, huge.to_string()).unwrap();
    let (code, output) = kubectl(world, &["create", "-f", "/srv/large.json"], "");
    assert_eq!(code, 1);
    assert!(output.contains("too large: limit is 3145728"), "{output}");

    let (code, output) = run_with_input(world, &["skein", "apply", "-f", "-"], &huge.to_string());
    assert!(code == 1 && output.contains("too large: limit is 3145728"), "{output}");

    // The body is sent without `Expect`, and the next request reuses the connection.
    let status = "%{http_code} %{num_connects};";
    let whole = ["-o", "/dev/null", "-w", status, "-H", "expect:", "--data-binary", "@/srv/large.json", MAPS];
    let next =
        ["--next", "-sS", "--unix-socket", "/run/skein/agent.sock", "-o", "/dev/null", "-w", status, MAPS];
    world.until("the body arrives in time for the connection to be reused", || {
        let output = curl(world, &[&whole[..], &next].concat(), "");
        assert!(output.starts_with("413 1;200 "), "{output}");
        output == "413 1;200 0;"
    });

    // With `Expect: 100-continue`, the request is refused before its body is sent.
    let expect_continue =
        ["-o", "/dev/null", "-w", "%{http_code} %{size_upload}", "-H", "expect: 100-continue"];
    let body = ["--data-binary", "@/srv/large.json", MAPS];
    assert_eq!(curl(world, &[&expect_continue[..], &body].concat(), ""), "413 0");

    // A chunked body has no known length.
    let chunked =
        ["-o", "/dev/null", "-w", "%{http_code}", "-H", "transfer-encoding: chunked", "-H", "expect:"];
    assert_eq!(curl(world, &[&chunked[..], &body].concat(), ""), "413");
    assert_eq!(world.get(0, "configmap", "large"), Value::Null);
}

pub fn unauthenticated_clients_get_401(world: &World) {
    let anonymous = ["curl", "-ksS", "-w", "%{http_code}", "https://10.77.0.11:6443/api/v1/nodes"];
    let (_, output) = run_with_input(world, &anonymous, "");
    assert!(output.contains("\"reason\":\"Unauthorized\"") && output.ends_with("401"), "{output}");

    let post =
        ["curl", "-ksS", "-w", "%{http_code}", "-d", "{}", "https://10.77.0.11:6443/api/v1/namespaces"];
    let (_, output) = run_with_input(world, &post, "");
    assert!(output.ends_with("401"), "{output}");

    let invalid_token = [
        "kubectl",
        "--server",
        "https://10.77.0.11:6443",
        "--insecure-skip-tls-verify",
        "--token",
        "x",
        "get",
        "pods",
    ];

    let (code, output) = run_with_input(world, &invalid_token, "");
    assert!(code == 1 && output.contains("You must be logged in to the server"), "{output}");

    // An administrator's certificate from another CA.
    let generate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout /tmp/k -out /tmp/c \
        -subj /O=system:masters/CN=skein-admin";
    let (code, output) = run_with_input(world, &["sh", "-c", generate], "");
    assert_eq!(code, 0, "{output}");

    let certificate = ["--cert", "/tmp/c", "--key", "/tmp/k"];
    for words in [&anonymous[..], &post] {
        let (code, output) = run_with_input(world, &[words, &certificate].concat(), "");
        assert_eq!(code, 0, "{output}");
        assert!(
            output.contains("\"kind\":\"Status\"") && output.contains("\"reason\":\"Unauthorized\""),
            "{output}"
        );
        assert!(output.ends_with("401") && !output.contains("items"), "{output}");
    }

    let forged = [
        "kubectl",
        "--server",
        "https://10.77.0.11:6443",
        "--insecure-skip-tls-verify",
        "--client-certificate",
        "/tmp/c",
        "--client-key",
        "/tmp/k",
        "get",
        "pods",
    ];

    let (code, output) = run_with_input(world, &forged, "");
    assert!(code == 1 && output.contains("You must be logged in to the server"), "{output}");
    assert_eq!(kubectl(world, &["get", "node", "host1", "-o", "name"], ""), (0, "node/host1\n".to_string()));
}

pub fn agent_socket_is_for_root_only(world: &World) {
    let nodes = [
        "curl",
        "-sS",
        "-w",
        "%{http_code}",
        "--unix-socket",
        "/run/skein/agent.sock",
        "http://skein/api/v1/nodes",
    ];

    let as_nobody = ["setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups"];
    let unprivileged_request: Vec<&str> = as_nobody.iter().chain(&nodes).copied().collect();
    let (code, output) = run_with_input(world, &unprivileged_request, "");
    assert!(code != 0 && !output.contains("items"), "{output}");

    // The agent checks the peer, even if the modes of the directory and the socket allow access.
    world.run(0, &["chmod", "0755", "/run/skein"]);
    let (code, output) = run_with_input(world, &unprivileged_request, "");
    assert!(code != 0 && !output.contains("items"), "{output}");

    world.run(0, &["chmod", "0666", "/run/skein/agent.sock"]);
    let (code, output) = run_with_input(world, &unprivileged_request, "");
    assert!(
        code == 0 && output.contains("\"reason\":\"Unauthorized\"") && output.ends_with("401"),
        "{output}"
    );

    let (code, output) = run_with_input(world, &nodes, "");
    assert!(code == 0 && output.contains("items") && output.ends_with("200"), "{output}");
}

pub fn pagination_is_consistent_across_agents(world: &World) {
    let maps = world.create_namespace("pages");
    let map = |name: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "pages"}});

    for name in ["a", "c", "e", "g"] {
        world.apply(0, &map(name));
    }

    let names = |list: &serde_json::Value| -> Vec<String> {
        let items = list["items"].as_array().cloned().unwrap_or_default();
        let names = items.iter().map(|item| item["metadata"]["name"].as_str().unwrap_or("").to_string());
        names.filter(|name| name != "kube-root-ca.crt").collect()
    };

    let first_page = world.api(0).get(&format!("{maps}?limit=2")).unwrap();
    assert_eq!(names(&first_page), ["a", "c"]);

    for name in ["b", "f"] {
        world.apply(0, &map(name));
    }

    world.run(0, &["skein", "delete", "-n", "pages", "configmap", "e"]);
    let token = first_page["metadata"]["continue"].as_str().unwrap();
    let second_page = world.api(1).get(&format!("{maps}?limit=2&continue={token}")).unwrap();
    assert_eq!(names(&second_page), ["e", "g"], "the state at the time of the first page");
    assert_eq!(first_page["metadata"]["resourceVersion"], second_page["metadata"]["resourceVersion"]);
    assert_eq!(names(&world.api(1).get(&maps).unwrap()), ["a", "b", "c", "f", "g"]);

    let version = first_page["metadata"]["resourceVersion"].as_str().unwrap();
    let at_version = format!("{maps}?resourceVersion={version}");
    assert_eq!(
        names(&world.api(1).get(&at_version).unwrap()),
        ["a", "b", "c", "f", "g"],
        "not older than the requested version"
    );

    let at_version = world.api(1).get(&format!("{at_version}&resourceVersionMatch=Exact")).unwrap();
    assert_eq!(names(&at_version), ["a", "c", "e", "g"]);
    assert_eq!(at_version["metadata"]["resourceVersion"], version);

    // An update of a deleted object must not change its successor of the same name.
    let mut deleted_map = world.api(0).get(&format!("{maps}/a")).unwrap();
    deleted_map["metadata"].as_object_mut().unwrap().remove("resourceVersion");
    world.run(0, &["skein", "delete", "-n", "pages", "configmap", "a"]);
    world.apply(0, &map("a"));

    let put = world.api(1).request("PUT", &format!("{maps}/a"), "application/json", &deleted_map.to_string());
    let refusal = put.unwrap_err().to_string();
    assert!(refusal.contains("409") && refusal.contains("deleted and recreated"), "{refusal}");
}

#[test]
fn read_waits_for_resource_version_until_timeout() {
    let world = World::cluster(3, "notolder");
    let maps = "/api/v1/namespaces/default/configmaps";
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "counts"}});
    let version = |object: &serde_json::Value| -> u64 {
        object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
    };
    let initial_version = version(&world.api(0).post(maps, &map).unwrap());

    // So far ahead that only the writes below reach it.
    let expected = initial_version + 20;

    for index in 0..3 {
        let listed_version =
            version(&world.api(index).get(&format!("{maps}?resourceVersion={initial_version}")).unwrap());
        assert!(
            (initial_version..expected).contains(&listed_version),
            "{listed_version}, requested {initial_version}"
        );
    }

    let barrier = &std::sync::Barrier::new(3);
    testbed::clock::threads(|scope| {
        let paths = [
            format!("{maps}/counts?resourceVersion={expected}"),
            format!("{maps}?resourceVersion={expected}"),
        ];
        let reads = paths.map(|path| {
            let api = world.api(2);
            scope.spawn(move || {
                barrier.wait();
                api.get(&path)
            })
        });

        barrier.wait();
        let mut last = initial_version;
        for n in 0..20 {
            let patch = json!({"data": {"n": n.to_string()}});
            last = version(&world.api(0).merge(&format!("{maps}/counts"), &patch).unwrap());
        }

        assert!(last >= expected);
        let [object, list] = reads.map(|read| read.join().unwrap().unwrap());
        assert!(version(&list) >= expected, "{list}");

        let n = |object: &serde_json::Value| object["data"]["n"].as_str().unwrap_or("").to_string();
        // Other writes may reach the version shortly before the last patch does.
        assert!(n(&object).parse::<u64>().is_ok_and(|n| n > 3), "{object}");
        assert!(n(&list["items"][0]).parse::<u64>().is_ok_and(|n| n > 3), "{list}");
    });

    for path in [format!("{maps}/counts"), maps.to_string()] {
        let started = testbed::clock::now();
        let future = format!("{path}?resourceVersion={}", expected + 1_000_000);
        let error = world.api(2).get(&future).unwrap_err().to_string();
        assert!(error.contains("504") && error.contains("Too large resource version"), "{error}");
        assert!(started.elapsed().as_millis() > 2_500, "it waited {:?}", started.elapsed());
    }
}

pub fn bad_input_errors_name_the_remedy(world: &World) {
    let apply = |document: &serde_json::Value| {
        let output =
            world.host(0).command(["skein", "apply", "-f", "-"]).stdin(document.to_string()).run().unwrap();
        format!("{}{}", output.stdout, output.stderr)
    };

    let mut mistyped_pod = pod("w", "true", "Always");
    mistyped_pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": "http"}]);
    assert!(apply(&mistyped_pod).contains("spec.containers[0].ports[0].containerPort: expected an integer"));

    let mut unknown_field_pod = pod("u", "true", "Always");
    unknown_field_pod["spec"]["bogus"] = json!(1);
    assert!(apply(&unknown_field_pod).contains("unknown field \"spec.bogus\""));

    let mut imageless_pod = pod("m", "true", "Always");
    imageless_pod["spec"]["containers"][0]["image"] = json!("nowhere:1");
    apply(&imageless_pod);
    world.until("the missing image is named", || {
        let text = world.run(0, &["skein", "describe", "pod", "m"]);
        text.contains("image nowhere:1 is not in this cluster")
    });

    let archive = testbed::small_image::archive().unwrap();
    let archive_path = world.host(0).srv_path().join("cut.tar");
    std::fs::write(&archive_path, &archive[..archive.len() / 2]).unwrap();
    let load = ["skein", "image", "load", "--name", "cut:1", "/srv/cut.tar"];
    assert!(world.fails(0, &load).contains("archive"));

    let mut damaged = archive.clone();
    let at = damaged.len() / 2;
    damaged[at] ^= 1;
    std::fs::write(&archive_path, &damaged).unwrap();
    assert!(world.fails(0, &load).contains("digest"));

    let images = world.run(0, &["skein", "image", "ls"]);
    assert!(
        images.contains("small:1") && !images.contains("cut:1"),
        "only the whole image is there: {images}"
    );

    let duplicate_error =
        world.api(0).post("/api/v1/namespaces/default/pods", &imageless_pod).unwrap_err().to_string();
    assert!(duplicate_error.contains("pods \"m\" already exists"), "{duplicate_error}");
}

//! `kubectl create` and related commands, which send protobuf, and `kubectl auth`.

use serde_json::{Value, json};

use crate::support::shell::{kubectl, run_with_input};
use crate::support::world::World;

const SERVER_DRY_RUN: [&str; 3] = ["--dry-run=server", "-o", "json"];

fn succeeds(world: &World, words: &[&str], stdin: &str) -> String {
    let (code, output) = kubectl(world, words, stdin);
    assert_eq!(code, 0, "{words:?}: {output}");
    output
}

/// The object in kubectl's output, which warnings may follow.
fn first_object(output: &str) -> Value {
    serde_json::Deserializer::from_str(output).into_iter().next().unwrap().unwrap()
}

/// Removes the fields that the server generates.
fn without_generated_fields(object: &Value) -> Value {
    match object {
        Value::Object(map) => {
            let generated =
                ["uid", "resourceVersion", "creationTimestamp", "clusterIP", "clusterIPs", "nodePort"];
            let is_generated =
                |key: &String| generated.contains(&key.as_str()) || key.ends_with("controller-uid");
            let fields = map.iter().filter(|(key, _)| !is_generated(key));
            fields.map(|(key, value)| (key.clone(), without_generated_fields(value))).collect()
        }
        Value::Array(items) => items.iter().map(without_generated_fields).collect(),
        other => other.clone(),
    }
}

pub fn create_with_flags_equals_create_from_manifest(world: &World) {
    let files = world.host(0).srv_path();
    std::fs::write(files.join("bytes"), b"a\xff\0b").unwrap();
    std::fs::write(files.join("settings"), "one=1\ntwo=\n").unwrap();

    // A dry run fails if the name is taken, and other cases share the cluster.
    let commands: [&[&str]; 21] = [
        &[
            "configmap",
            "dry-c",
            "--from-literal=a=b",
            "--from-file=/srv/bytes",
            "--from-file=t=/srv/settings",
        ],
        &["configmap", "dry-c", "--from-env-file=/srv/settings"],
        &["deployment", "dry-web", "--image=small:1"],
        &["deployment", "dry-web", "--image=small:1", "--replicas=0", "--port=80", "--", "sleep", "9"],
        &["job", "dry-j", "--image=small:1", "--", "true"],
        &["cronjob", "dry-c", "--image=small:1", "--schedule=0 2 * * *", "--", "true"],
        &["namespace", "dry-n"],
        &["serviceaccount", "dry-a"],
        &["role", "dry-r", "--verb=get,list", "--resource=pods,deployments.apps"],
        &["rolebinding", "dry-r", "--clusterrole=view", "--serviceaccount=default:default", "--user=u"],
        &["clusterrole", "dry-r", "--verb=get", "--non-resource-url=/version"],
        &["clusterrolebinding", "dry-r", "--clusterrole=view", "--group=g"],
        &["priorityclass", "dry-p", "--value=5", "--description=d"],
        &["poddisruptionbudget", "dry-b", "--selector=a=b", "--max-unavailable=50%"],
        &["secret", "generic", "dry-s", "--from-literal=a=b", "--from-file=/srv/bytes"],
        &["secret", "docker-registry", "dry-s", "--docker-username=a", "--docker-password=b"],
        &["service", "clusterip", "dry-s", "--tcp=80:http", "--tcp=90"],
        &["service", "clusterip", "dry-s", "--clusterip=None"],
        &["service", "externalname", "dry-s", "--external-name=example.org"],
        &["service", "loadbalancer", "dry-s", "--tcp=80"],
        &["service", "nodeport", "dry-s", "--tcp=80:8080"],
    ];

    for words in commands {
        let line = [&["create"], words].concat();
        let separator = line.iter().position(|word| *word == "--").unwrap_or(line.len());
        let (flags, command) = line.split_at(separator);
        let create = |dry_run: &[&str]| succeeds(world, &[flags, dry_run, command].concat(), "");

        let document = create(&["--dry-run=client", "-o", "json"]);
        let from_document =
            succeeds(world, &[&["create", "-f", "-"], &SERVER_DRY_RUN[..]].concat(), &document);
        assert_eq!(
            without_generated_fields(&first_object(&create(&SERVER_DRY_RUN))),
            without_generated_fields(&first_object(&from_document)),
            "{words:?}"
        );
    }
}

pub fn unused_kinds_are_stored_as_applied(world: &World) {
    let file = include_str!("../../applications/rules.yaml");
    let apply = || succeeds(world, &["apply", "-f", "-"], file);
    let output = apply();
    let warning = "Warning: CSIDriver is stored but";
    assert!(
        output.contains(warning) && output.contains("networkpolicy.networking.k8s.io/rules created"),
        "{output}"
    );

    let read = || -> Value {
        serde_json::from_str(&succeeds(world, &["get", "-f", "-", "-o", "json"], file)).unwrap()
    };
    let first = read();
    assert_eq!(first["items"].as_array().unwrap().len(), 10);

    apply();
    assert_eq!(read(), first);
    assert_eq!(succeeds(world, &["diff", "-f", "-"], file), "");

    succeeds(world, &["delete", "-f", "-"], file);
}

pub fn kubectl_creates_exposes_runs_and_deletes(world: &World) {
    let run = |words: &[&str]| succeeds(world, words, "");
    assert_eq!(run(&["create", "namespace", "made"]), "namespace/made created\n");

    let in_namespace = |words: &[&str]| run(&[&["-n", "made"], words].concat());
    assert_eq!(in_namespace(&["create", "configmap", "c", "--from-literal=a=b"]), "configmap/c created\n");
    assert_eq!(in_namespace(&["get", "configmap", "c", "-o", "jsonpath={.data.a}"]), "b");

    let web = ["create", "deployment", "web", "--image=small:1", "--replicas=1", "--", "sleep", "1000"];
    assert_eq!(in_namespace(&web), "deployment.apps/web created\n");
    assert_eq!(in_namespace(&["expose", "deployment", "web", "--port=80"]), "service/web exposed\n");

    let output = in_namespace(&["autoscale", "deployment", "web", "--max=3", "--cpu-percent=80"]);
    assert!(output.contains("horizontalpodautoscaler.autoscaling/web autoscaled"), "{output}");

    let target = "jsonpath={.spec.metrics[0].resource.target.averageUtilization}";
    assert_eq!(in_namespace(&["get", "hpa", "web", "-o", target]), "80");
    assert_eq!(
        in_namespace(&["run", "one", "--image=small:1", "--restart=Never", "--", "true"]),
        "pod/one created\n"
    );
    assert_eq!(
        in_namespace(&["create", "job", "j", "--image=small:1", "--", "true"]),
        "job.batch/j created\n"
    );

    in_namespace(&["wait", "--for=condition=complete", "job/j", "--timeout=30s"]);
    in_namespace(&["rollout", "status", "deployment/web", "--timeout=30s"]);
    let (code, output) = kubectl(world, &["-n", "made", "create", "configmap", "c"], "");
    assert!(code == 1 && output.contains("configmaps \"c\" already exists"), "{output}");

    let (code, output) = kubectl(world, &["-n", "made", "create", "configmap", "C"], "");
    assert!(code == 1 && output.contains("ConfigMap \"C\" is invalid"), "{output}");

    for (words, why) in [
        (&["create", "token", "none"][..], "serviceaccounts \"none\" not found"),
        (&["create", "job", "k", "--from=cronjob/k"], "cronjobs.batch \"k\" not found"),
    ] {
        let (code, output) = kubectl(world, words, "");
        assert!(code == 1 && output.contains(why), "{output}");
    }

    run(&["delete", "namespace", "made", "--wait=false"]);
}

pub fn undecodable_body_is_rejected_with_a_reason(world: &World) {
    let post = |media: &str| {
        let media = format!("content-type: {media}");
        let socket =
            ["curl", "-sS", "--unix-socket", "/run/skein/agent.sock", "-w", "%{http_code}", "-H", &media];
        run_with_input(world, &[&socket[..], &["-d", "k8s", "http://skein/api/v1/namespaces"]].concat(), "").1
    };

    let protobuf_error = post("application/vnd.kubernetes.protobuf");
    assert!(
        protobuf_error.ends_with("400") && protobuf_error.contains("not valid protobuf: at byte 0"),
        "{protobuf_error}"
    );

    let media_type_error = post("application/cbor");
    assert!(
        media_type_error.ends_with("415") && media_type_error.contains("application/vnd.kubernetes.protobuf"),
        "{media_type_error}"
    );
}

pub fn kubectl_auth_reports_identity_and_rights(world: &World) {
    let auth = |words: &[&str]| kubectl(world, &[&["auth"], words].concat(), "");
    let (code, output) = auth(&["whoami", "-o", "json"]);
    let review: Value = serde_json::from_str(&output).unwrap();
    let groups = json!(["system:masters", "system:authenticated"]);
    assert_eq!((code, &review["status"]["userInfo"]["groups"]), (0, &groups), "{output}");

    for words in
        [&["create", "pods"][..], &["get", "pods", "--subresource=log"], &["*", "*"], &["get", "/version"]]
    {
        let (code, output) = auth(&[&["can-i"], words].concat());
        assert!(code == 0 && output.contains("yes"), "{words:?}: {output}");
    }

    let (code, output) = auth(&["can-i", "create", "componentstatuses"]);
    assert!(code == 1 && output.contains("no"), "{output}");

    let (code, output) = auth(&["can-i", "--list"]);
    assert!(code == 0 && output.contains("*.*"), "{output}");
}

//! The effects of controllers and the scheduler, observed from inside pods and on their nodes.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::shell::kubectl;
use crate::support::world::{World, pod, web_deployment};
use crate::workloads::stateful_and_daemon_sets::workload_of_kind;

pub fn indexed_job_pods_know_their_index(world: &World) {
    let command = json!(["sh", "-c", "echo index=$JOB_COMPLETION_INDEX on $(hostname)"]);
    world.apply(0, &json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "indexed"},
        "spec": {"completions": 3, "completionMode": "Indexed", "template": {"spec": {
            "restartPolicy": "Never", "containers": [{"name": "c", "image": "small:1", "command": command}]}}},
    }));

    let job = || world.get(0, "job", "indexed");
    world.until("each index has succeeded", || job()["status"]["completedIndexes"] == "0-2");
    world.until("the job is complete", || job()["status"]["conditions"].to_string().contains("\"Complete\""));

    let pods = world.get_list(0, "pods");
    for index in 0..3 {
        let prefix = format!("indexed-{index}-");
        let names = pods.iter().filter_map(|pod| pod["metadata"]["name"].as_str());
        let matching: Vec<&str> = names.filter(|name| name.starts_with(&prefix)).collect();
        assert_eq!(matching.len(), 1, "one pod for index {index}");

        let text = world.run(1, &["skein", "logs", matching[0]]);
        assert_eq!(text, format!("index={index} on indexed-{index}\n"));
    }

    world.run(0, &["skein", "delete", "job/indexed"]);
}

pub fn cron_job_runs_on_schedule_and_on_request(world: &World) {
    let schedule =
        ["create", "cronjob", "tick", "--image=small:1", "--schedule=* * * * *", "--", "echo", "ticked"];
    let (code, text) = kubectl(world, &schedule, "");
    assert_eq!(code, 0, "{text}");

    let (code, text) = kubectl(world, &["create", "job", "tick-now", "--from=cronjob/tick"], "");
    assert_eq!(code, 0, "{text}");

    let jobs = || {
        let jobs = world.get_list(0, "jobs").into_iter();
        let owned = jobs.filter(|job| job["metadata"]["ownerReferences"][0]["name"] == "tick");
        owned.filter_map(|job| job["metadata"]["name"].as_str().map(String::from)).collect::<Vec<_>>()
    };

    let timeout = Duration::from_secs(90);
    testbed::clock::poll(timeout, Duration::from_secs(1), || (jobs().len() == 2).then_some(()))
        .expect("a job when a minute begins");

    let status = || world.get(0, "cronjob", "tick")["status"].clone();
    world.until("its run has ended", || {
        let status = status();
        status["active"].is_null()
            && !status["lastScheduleTime"].is_null()
            && !status["lastSuccessfulTime"].is_null()
    });

    for job in jobs() {
        assert_eq!(world.run(1, &["skein", "logs", &format!("job/{job}")]), "ticked\n");
    }

    let (_, text) = kubectl(world, &["get", "cj", "tick"], "");
    assert!(text.contains("* * * * *   <none>     False     0"), "{text}");

    world.run(0, &["skein", "delete", "cronjob/tick"]);
    world.until("its jobs went with it", || jobs().is_empty());
}

pub fn budget_admits_one_of_two_concurrent_evictions(world: &World) {
    let names = ["pair-a", "pair-b"];
    for name in names {
        let mut member = pod(name, "sleep 1000", "Always");
        member["metadata"]["labels"] = json!({"app": "pair"});
        world.apply(0, &member);
    }

    let budget = ["create", "poddisruptionbudget", "pair", "--selector=app=pair", "--min-available=1"];
    let (code, text) = kubectl(world, &budget, "");
    assert_eq!(code, 0, "{text}");

    let status = || world.get(0, "poddisruptionbudget", "pair")["status"].clone();
    world.until("both are healthy", || status()["disruptionsAllowed"] == 1);

    let evict = |index: usize| {
        let path = format!("/api/v1/namespaces/default/pods/{}/eviction", names[index]);
        world.api(index).post(&path, &json!({}))
    };
    let responses = testbed::clock::threads(|scope| {
        [0, 1].map(|index| scope.spawn(move || evict(index))).map(|thread| thread.join().unwrap())
    });
    let refusals: Vec<String> =
        responses.into_iter().filter_map(Result::err).map(|error| error.to_string()).collect();
    assert!(refusals.len() == 1 && refusals[0].starts_with("429"), "{refusals:?}");

    let (code, text) = kubectl(world, &["delete", "pods", "-l", "app=pair", "--now"], "");
    assert_eq!(code, 0, "{text}");

    world.run(0, &["skein", "delete", "poddisruptionbudget/pair"]);
}

pub fn anti_affinity_places_one_pod_per_node(world: &World) {
    let mut deployment = web_deployment("apart", 4);
    let term =
        json!({"labelSelector": {"matchLabels": {"app": "apart"}}, "topologyKey": "kubernetes.io/hostname"});
    deployment["spec"]["template"]["spec"]["affinity"] =
        json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    world.apply(0, &deployment);
    world.until("three of four run", || world.running_pod_nodes(0, "apart").len() == 3);

    let mut hosts = world.running_pod_nodes(0, "apart");
    hosts.sort();
    assert_eq!(hosts, ["host1", "host2", "host3"]);

    let pods = world.get_list(0, "pods");
    let is_pending =
        |pod: &&Value| pod["metadata"]["labels"]["app"] == "apart" && pod["spec"]["nodeName"].is_null();
    let conditions = pods.iter().find(is_pending).unwrap()["status"]["conditions"].to_string();
    assert!(conditions.contains("3 node(s) didn't match pod anti-affinity rules"), "{conditions}");

    world.run(0, &["skein", "delete", "deployment/apart"]);
}

pub fn pods_reach_the_api_by_its_service_name(world: &World) {
    let script = "until echo | nc -w 5 kubernetes.default $KUBERNETES_SERVICE_PORT; do sleep 1; done; echo at $KUBERNETES_SERVICE_HOST";
    world.apply(0, &pod("asks", script, "Never"));
    world.until("it was reached", || world.pod_phase(0, "asks") == "Succeeded");
    let output = world.run(0, &["skein", "logs", "asks"]);
    assert!(output.ends_with("at 10.43.0.1\n"), "{output}");

    let uid = || world.get(0, "service", "kubernetes")["metadata"]["uid"].clone();
    let old_uid = uid();
    world.run(0, &["skein", "delete", "service", "kubernetes"]);

    let service = "/api/v1/namespaces/default/services/kubernetes";
    world.until("the Service is recreated", || {
        world.api(0).get(service).is_ok_and(|current_service| current_service["metadata"]["uid"] != old_uid)
    });
    world.until("its certificate fits its address", || {
        kubectl(world, &["--server=https://10.43.0.1", "get", "--raw", "/healthz"], "") == (0, "ok".into())
    });
}

pub fn service_without_selector_uses_manual_endpoints(world: &World) {
    let addresses = world.get(0, "node", "host2")["status"]["addresses"].clone();
    let host = addresses.as_array().unwrap().iter().find(|entry| entry["type"] == "InternalIP").unwrap();
    let port = json!({"port": 443, "targetPort": 6443});
    world.apply(0, &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "said"}, "spec": {"ports": [port]}}));

    let subset = json!({"addresses": [{"ip": host["address"]}], "ports": [{"port": 6443}]});
    world.apply(
        0,
        &json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "said"}, "subsets": [subset]}),
    );

    let address = world.get(0, "service", "said")["spec"]["clusterIP"].as_str().unwrap().to_owned();
    let url = format!("https://{address}/livez");
    let fetch = |index: usize| world.host(index).run(["curl", "-sk", "-m", "2", &url]).unwrap().stdout;
    for index in 0..3 {
        world.until("the Service reaches the endpoint", || fetch(index) == "ok");
    }

    let (_, text) = kubectl(world, &["get", "endpoints", "said", "kubernetes"], "");
    assert!(text.matches(":6443").count() == 4, "{text}");

    world.run(0, &["skein", "delete", "service/said", "endpoints/said"]);
}

pub fn unchanged_apply_writes_nothing(world: &World) {
    let mut deployment = web_deployment("lazy", 0);
    deployment["spec"]["strategy"] = json!({"rollingUpdate": {"maxSurge": 1}});

    let ports = |names: &[&str]| {
        let ports = names
            .iter()
            .map(|name| json!({"name": name.to_lowercase(), "port": 53, "protocol": name, "targetPort": 0}));
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "names"}, "spec": {"ports": ports.collect::<Vec<_>>()}})
    };

    let read = |kind: &str, name: &str| world.get(0, kind, name);
    let kubectl_applies = || kubectl(world, &["apply", "-f", "-"], &deployment.to_string());
    assert_eq!(kubectl_applies().0, 0);

    let first_version = read("deployment", "lazy");
    assert_eq!(kubectl_applies().0, 0);
    assert_eq!(read("deployment", "lazy")["metadata"], first_version["metadata"]);

    world.apply(0, &ports(&["UDP"]));
    world.apply(0, &ports(&["UDP", "TCP"]));
    let two_port_service = read("service", "names");
    assert_eq!(two_port_service["spec"]["ports"].as_array().unwrap().len(), 2, "{two_port_service}");
    assert_eq!(two_port_service["spec"]["ports"][1]["targetPort"], 53);

    world.apply(0, &ports(&["UDP", "TCP"]));
    assert_eq!(read("service", "names"), two_port_service);

    world.run(0, &["skein", "delete", "deployment/lazy", "service/names"]);
}

/// Evicts the node's pods, so it cannot run on the shared cluster.
pub fn kubectl_drains_a_node(world: &World, name: &str) {
    world.write_kubeconfig();
    world.apply(0, &web_deployment("moved", 4));
    world.apply(0, &workload_of_kind("DaemonSet", "stays", &json!({})));

    let mut bare_pod = pod("alone", "sleep 1000", "Never");
    bare_pod["spec"]["nodeName"] = json!(name);
    world.apply(0, &bare_pod);

    let daemons = || world.running_pod_nodes(0, "stays");
    world.until("all run", || {
        let replica_count = world.running_pod_nodes(0, "moved").len();
        replica_count == 4
            && world.pod_phase(0, "alone") == "Running"
            && daemons().iter().any(|host| host == name)
    });
    let evict = |options: Value| {
        // Like client libraries, omits what the path already says.
        let body = json!({"metadata": {"name": "alone"}, "deleteOptions": options});
        world.api(0).post("/api/v1/namespaces/default/pods/alone/eviction", &body)
    };
    assert_eq!(evict(json!({"dryRun": ["All"]})).unwrap()["code"], 201);

    let error = evict(json!({"preconditions": {"uid": "another"}})).unwrap_err().to_string();
    assert!(error.starts_with("409"), "{error}");
    assert!(world.get(0, "pod", "alone")["metadata"]["deletionTimestamp"].is_null());

    // The budget allows one disruption at a time, so kubectl has to retry.
    let budget = json!({"minAvailable": 3, "selector": {"matchLabels": {"app": "moved"}}});
    world.apply(0, &json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "moved"}, "spec": budget}));

    let allowed_disruptions =
        || world.get(0, "poddisruptionbudget", "moved")["status"]["disruptionsAllowed"].clone();
    world.until("one disruption is allowed", || allowed_disruptions() == 1);

    let words = ["drain", name, "--ignore-daemonsets", "--delete-emptydir-data", "--grace-period=1"];
    let (code, output) = kubectl(world, &words, "");
    assert!(code == 1 && output.contains("use --force to override"), "{output}");

    let (code, output) = kubectl(world, &[&words[..], &["--force"]].concat(), "");
    assert!(code == 0 && output.contains("pod/alone evicted") && output.contains("drained"), "{output}");

    let is_on_node =
        |pod: &Value| pod["spec"]["nodeName"] == name && pod["metadata"]["labels"]["app"] != "stays";
    assert!(!world.get_list(0, "pods").iter().any(is_on_node), "{output}");
    assert!(daemons().iter().any(|host| host == name), "{output}");

    world.until("others run instead", || world.running_pod_nodes(0, "moved").len() == 4);
    assert!(!world.get_list(0, "pods").iter().any(is_on_node), "nothing new is placed there");

    let (code, output) = kubectl(world, &["uncordon", name], "");
    assert!(code == 0 && world.get(0, "node", name)["spec"]["unschedulable"].is_null(), "{output}");

    world.run(0, &["skein", "delete", "deployment/moved", "daemonset/stays", "poddisruptionbudget/moved"]);
}

pub fn jobs_logs_and_exec_work_across_nodes(world: &World) {
    world.apply(0, &json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "count"},
        "spec": {"completions": 2, "parallelism": 2, "template": {"spec": {"restartPolicy": "Never", "containers": [
            {"name": "c", "image": "small:1", "command": ["sh", "-c", "echo one; echo two >&2"]}]}}},
    }));

    world.until("the job is complete", || {
        let job = world.get(0, "job", "count");
        job["status"]["succeeded"] == 2 && job["status"]["conditions"].to_string().contains("Complete")
    });
    let text = world.run(1, &["skein", "logs", "job/count"]);
    assert!(text.contains("one\n") && text.contains("two\n"), "{text}");

    let mut sleeper = pod("s", "sleep 1000", "Always");
    sleeper["spec"]["nodeName"] = json!("host2");
    world.apply(0, &sleeper);
    world.until("the pod runs", || world.pod_phase(0, "s") == "Running");

    let exec_output = world
        .host(0)
        .command(["skein", "exec", "-i", "s", "--", "cat"])
        .stdin("through two agents")
        .run()
        .unwrap();
    assert_eq!(exec_output.stdout, "through two agents");
    assert_eq!(
        world.host(0).run(["skein", "exec", "s", "--", "sh", "-c", "exit 3"]).unwrap().code(),
        Some(3)
    );
}

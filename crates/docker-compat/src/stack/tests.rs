//! Tests the translation of projects, written as Compose prints them.

mod builds;
mod directories;
mod failover;
mod replicas;

use super::*;

fn translate_on(node: Option<&str>, project: Value) -> Result<Stack, String> {
    let check = json!({"Test": ["CMD", "check"], "Interval": 2_000_000_000});
    let image = &|name: &str| {
        (name == "db").then(|| ("sha256:1".into(), json!({"Healthcheck": check, "Volumes": {"/data": {}}})))
    };
    let existing =
        [Object(json!({"kind": "Secret", "metadata": {"name": "old-key"}, "data": {"key.pem": ""}}))];

    translate(project, &Context { node, image, read: &|_| Ok(b"hi".into()), ..context(&existing) })
}

fn context(existing: &[Object]) -> Context<'_> {
    Context {
        name: "s",
        node: None,
        image: &|_| None,
        read: &|_| Ok(vec![]),
        existing,
        replicated_size: None,
        read_shipment: None,
        reserves_devices: false,
        replicates_mounts: false,
        availability: Default::default(),
    }
}

fn project(mut service: Value) -> Value {
    service["image"] = service.get("image").cloned().unwrap_or(json!("app"));
    if service.get("networks").is_none() && service.get("network_mode").is_none() {
        service["networks"] = json!({"default": null});
    }

    json!({
        "name": "s", "x-anchor": 1, "services": {"my_app": service}, "volumes": {"data": {"name": "s_data"}},
        "networks": {"default": {"name": "s_default", "ipam": {}}, "back": {"name": "s_back", "internal": true}},
        "secrets": {"token": {"name": "s_token", "file": "/token"}, "key": {"name": "old_key", "external": true}},
        "configs": {"motd": {"name": "s_motd", "content": "$$5"}},
    })
}

fn stack(service: Value) -> Stack {
    translate_on(Some("host1"), project(service)).unwrap()
}

fn template(stack: &Stack) -> Object {
    Object(stack.services[0].workload.0["spec"]["template"].clone())
}

#[test]
fn a_service_is_a_deployment_with_its_name_in_each_network() {
    let stack = stack(json!({
        "command": ["echo", "$$A"], "entrypoint": null, "environment": {"A": "1", "UNSET": null}, "restart": "always",
        "networks": {"back": {"aliases": ["api"]}, "default": null}, "expose": ["80"], "stop_grace_period": "1m30s",
        "deploy": {"replicas": 3, "resources": {"limits": {"cpus": 0.5}, "reservations": {"memory": "1024"}}},
    }));

    let workload = &stack.services[0].workload;
    let pod = template(&stack);
    assert_eq!(stack.warnings, [""; 0]);
    assert_eq!(
        (workload.kind(), workload.name(), workload.int("/spec/replicas")),
        ("Deployment", "s-my-app", 3)
    );

    let container = &pod.0["spec"]["containers"][0];
    assert_eq!(container["args"], json!(["echo", "$$A"]), "escaped once");
    assert_eq!(container["env"], json!([{"name": "A", "value": "1"}]));
    assert_eq!(
        container["resources"],
        json!({"limits": {"cpu": "500m"}, "requests": {"cpu": "0", "memory": "1024"}})
    );

    assert_eq!(pod.int("/spec/terminationGracePeriodSeconds"), 90);
    assert!(!pod.annotation_is_true(api::containers::CONTAINER));

    let networks = api::containers::sandbox::Sandbox::of(&pod).unwrap().networks.unwrap();
    assert_eq!(networks[0].network, "s_default", "the internal network has no default route");
    assert_eq!(networks[1].aliases, ["api", "my_app", "s_my_app", "tasks.my_app"]);
}

#[test]
fn every_key_that_is_not_honoured_is_named() {
    let stack = stack(json!({
        "cgroup_parent": "a", "develop": {"watch": []}, "x-own": 1, "build": {"context": "/a", "isolation": "a"},
        "deploy": {"update_config": {"monitor": "1s"}, "placement": {"max_replicas_per_node": 2}, "restart_policy": {"delay": "1s"}},
        "networks": {"default": {"ipv6_address": "2001:db8::1"}}, "secrets": [{"source": "token", "uid": "www"}],
    }));

    let mut named: Vec<_> = stack
        .warnings
        .iter()
        .filter_map(|text| text.strip_prefix("services.my_app.")?.split(' ').next())
        .collect();

    named.sort_unstable();
    let expected = "build.isolation cgroup_parent deploy.placement.max_replicas_per_node deploy.restart_policy.delay deploy.update_config.monitor develop networks.default.ipv6_address secrets.uid";
    assert_eq!(named.join(" "), expected);
}

#[test]
fn docker_socket_and_invalid_hostname_template_warn() {
    let socket = json!({"type": "bind", "source": "/var/run/docker.sock", "target": "/socket"});
    let stack = stack(json!({"volumes": [socket], "hostname": "{{.Node.Name}}"}));
    assert_eq!(template(&stack).text("/spec/volumes/0/hostPath/path"), "/run/skein/docker.sock");
    let warnings = stack.warnings.concat();
    assert!(
        warnings.contains("no services of stacks") && warnings.contains(".Node.Name is unknown"),
        "{warnings}"
    );
}

#[test]
fn settings_with_another_meaning_are_refused() {
    for (service, words) in [
        (json!({"network_mode": "service:vpn"}), "vpn, which is not defined"),
        (json!({"network_mode": "container:vpn"}), "network_mode refers to another container"),
        (json!({"volumes_from": ["a"]}), "volumes_from refers"),
        (
            json!({"networks": {"back": {"ipv4_address": "10.9.0.5"}}, "scale": 2}),
            "cannot share an ipv4_address",
        ),
        (json!({"deploy": {"placement": {"constraints": ["node.id == 1"]}}}), "node.id"),
        (json!({"depends_on": {"my_app": {}}}), "cycle among my_app"),
        (json!({"stop_grace_period": "soon"}), "invalid stop_grace_period"),
    ] {
        let error = translate_on(Some("host1"), project(service)).unwrap_err();
        assert!(error.contains(words), "{error}");
    }

    for invalid_project in [
        json!([]),
        json!({"services": 1}),
        json!({"services": {"a": {"ports": 1, "volumes": [1], "labels": 2}}}),
    ] {
        assert!(translate_on(None, invalid_project).is_err());
    }
}

#[test]
fn a_bind_mount_pins_its_service() {
    let service = json!({"volumes": [{"type": "bind", "source": "/a", "target": "/a", "bind": {"create_host_path": true}}]});
    let stack = stack(service.clone());
    assert!(
        matches!(&stack.warnings[..], [one] if one.contains("pinned to node host1")),
        "{:?}",
        stack.warnings
    );

    assert!(template(&stack).0["spec"]["affinity"].to_string().contains("host1"));
    assert!(translate_on(None, project(service)).unwrap_err().contains("this machine is not a node"));
}

/// Translates on `node`, as a later deploy does.
fn redeploy(node: &str, project: &Value, existing: &[Object]) -> Result<Stack, String> {
    translate(project.clone(), &Context { node: Some(node), ..context(existing) })
}

#[test]
fn redeploy_keeps_pin_and_volume_groups() {
    let mount =
        |kind: &str, source: &str| json!({"type": kind, "source": source, "target": format!("/{source}")});
    let service = |volumes: &[Value]| json!({"image": "app", "volumes": volumes});
    let mut project = json!({"volumes": {"one": {}, "two": {}, "own": {}}, "services": {
        "a": service(&[mount("volume", "one")]), "b": service(&[mount("volume", "two")]),
        "backup": service(&[mount("volume", "one"), mount("volume", "two"), mount("bind", "/files")]),
        "other": service(&[mount("volume", "own")]),
    }});

    let shape = |stack: &Stack| {
        let rows = stack.services.iter().map(|one| {
            let nodes: Value =
                placement::rules(&one.workload).iter().map(|rule| rule["values"][0].clone()).collect();
            json!([nodes, crate::inspect::claims(&one.workload.0).count()])
        });
        rows.collect::<Value>()
    };

    let on = |node: &str| json!([[[node], 2], [[node], 2], [[node], 2], [[], 1]]);
    let first = redeploy("host1", &project, &[]).unwrap();
    assert_eq!(shape(&first), on("host1"));

    let mut existing: Vec<Object> = first.objects().cloned().collect();
    let second = redeploy("host2", &project, &existing).unwrap();
    assert_eq!(Vec::from_iter(second.objects()), Vec::from_iter(first.objects()));
    assert!(second.warnings.concat().contains("keeps using the files of node host1"));

    project["services"]["backup"]["deploy"] =
        json!({"placement": {"constraints": ["node.hostname == host2"]}});
    assert_eq!(shape(&redeploy("host1", &project, &existing).unwrap()), on("host2"));

    let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["host1"]});
    let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}});
    existing[0].0["spec"]["volumeName"] = json!("pv");
    existing.push(Object(
        json!({"kind": "PersistentVolume", "metadata": {"name": "pv"}, "spec": {"nodeAffinity": affinity}}),
    ));

    let error = redeploy("host1", &project, &existing).unwrap_err();
    assert!(
        error.contains(r#"service backup is on node "host2" and volume s_one on node "host1""#),
        "{error}"
    );
}

#[test]
fn the_image_supplies_its_health_check_and_volumes() {
    let pod = template(&stack(json!({"image": "db", "healthcheck": {"start_period": "10s", "retries": 2}})));
    let container = &pod.0["spec"]["containers"][0];
    let probe = |failures| json!({"exec": {"command": ["check"]}, "periodSeconds": 2, "failureThreshold": failures, "timeoutSeconds": 30});
    assert_eq!((&container["startupProbe"], &container["livenessProbe"]), (&probe(8), &probe(2)));
    assert_eq!(pod.0["spec"]["volumes"], json!([{"name": "anonymous-0", "emptyDir": {}}]));

    let pod = template(&stack(json!({"image": "db", "healthcheck": {"disable": true}})));
    assert!(pod.0["spec"]["containers"][0].get("livenessProbe").is_none());
}

#[test]
fn ports_are_published_on_all_nodes_unless_they_name_one() {
    let ports = json!([{"mode": "ingress", "target": 80, "published": "8080"}, {"target": 81}, {"mode": "host", "target": 82, "published": "82"}]);
    let stack = stack(json!({"ports": ports}));
    let service = stack.services[0].published.as_ref().unwrap();
    assert_eq!(
        Vec::from_iter(service.list("/spec/ports").iter().map(|port| port["nodePort"].as_i64())),
        [Some(8080), None]
    );
    assert_eq!(Vec::from_iter(crate::ports::host_ports(&template(&stack))), [82]);
}

#[test]
fn range_of_published_ports_for_one_target_causes_a_warning() {
    let stack = stack(json!({"ports": [{"target": 80, "published": "8000-8010"}]}));

    assert_eq!(stack.services[0].published.as_ref().unwrap().0["spec"]["ports"][0]["nodePort"], 8000);
    assert!(stack.warnings.concat().contains("only port 8000 is used"), "{:?}", stack.warnings);
}

#[test]
fn secrets_and_configs_are_single_files() {
    let secrets = json!([{"source": "token", "mode": "0400"}, {"source": "key", "target": "/etc/key"}]);
    let stack = stack(json!({"secrets": secrets, "configs": [{"source": "motd"}]}));
    assert_eq!(Vec::from_iter(stack.files.iter().map(|file| file.text("/data/content"))), ["aGk=", "$5"]);

    let pod = template(&stack);
    let mounts = pod
        .list("/spec/containers/0/volumeMounts")
        .iter()
        .map(|mount| json!([mount["mountPath"], mount["subPath"]]));
    assert_eq!(
        mounts.collect::<Value>(),
        json!([["/run/secrets/token", "content"], ["/etc/key", "key.pem"], ["/motd", "content"]])
    );
    assert_eq!(pod.int("/spec/volumes/0/secret/defaultMode"), 0o400);
}

#[test]
fn awaited_dependency_is_a_job_and_comes_first() {
    let mut project = project(
        json!({"depends_on": {"setup": {"condition": "service_completed_successfully", "required": true}}}),
    );
    project["services"]["setup"] = json!({"image": "app"});
    let stack = translate_on(None, project).unwrap();
    assert_eq!(
        Vec::from_iter(stack.services.iter().map(|service| service.workload.kind())),
        ["Job", "Deployment"]
    );
}

#[test]
fn a_global_service_can_mount_an_nfs_volume() {
    let volumes = json!([{"type": "volume", "source": "data", "target": "/data"}]);
    let mut project = project(json!({"volumes": volumes, "deploy": {"mode": "global"}}));
    project["volumes"]["data"]["driver_opts"] = json!({"type": "nfs", "o": "addr=nas", "device": ":/a"});

    let stack = translate_on(None, project).unwrap();
    let claim =
        find(&stack.shared, "PersistentVolumeClaim", &api::containers::names::of_object("s_data").unwrap());
    assert_eq!(api::nfs::options_of(&claim.unwrap().0).unwrap()["device"], ":/a");
    assert_eq!((stack.services[0].workload.kind(), stack.warnings.len()), ("DaemonSet", 0));
}

#[test]
fn a_bind_volume_pins_its_service_and_is_never_replicated() {
    let mut project = project_with_volume();
    project["volumes"]["data"]["driver_opts"] = json!({"type": "none", "o": "bind", "device": "/srv"});

    let context = Context { node: Some("host1"), replicated_size: Some(1 << 30), ..context(&[]) };
    let stack = translate(project, &context).unwrap();
    let claim = stack.shared.iter().find(|object| object.kind() == "PersistentVolumeClaim").unwrap();

    assert_eq!(api::bind::Directory::of(&claim.0).unwrap().path, "/srv");
    assert_eq!(
        stack.warnings,
        ["service my_app: pinned to node host1, because it has a bind volume: it does not fail over"]
    );
}

#[test]
fn a_tmpfs_volume_neither_pins_its_service_nor_is_replicated() {
    for mode in ["replicated", "global"] {
        let mut project = project_with_volume();
        project["volumes"]["data"]["driver_opts"] = json!({"type": "tmpfs", "device": "tmpfs"});
        project["services"]["my_app"]["deploy"] = json!({"mode": mode});

        let stack = deploy_replicated(project, &[]);

        assert!(api::tmpfs::options_of(&only_claim(&stack).0).is_some());
        assert_eq!(stack.services[0].ties, []);
        assert_eq!(stack.warnings, [""; 0]);
    }
}

#[test]
fn an_ipv6_subnet_is_ignored_with_a_warning_only_if_ipv6_is_enabled() {
    for is_enabled in [false, true] {
        let mut project = project(json!({}));
        let network = &mut project["networks"]["default"];
        network["enable_ipv6"] = json!(is_enabled);
        network["ipam"] = json!({"config": [{"subnet": "172.30.7.0/24"}, {"subnet": "fd00:7::/64"}]});

        let stack = translate_on(None, project).unwrap();
        assert_eq!(find(&stack.shared, "Network", "s_default").unwrap().text("/spec/cidr"), "172.30.7.0/24");
        assert_eq!(stack.warnings.len(), usize::from(is_enabled), "{:?}", stack.warnings);
    }
}

fn project_with_volume() -> Value {
    let mut project = project(json!({"volumes": [{"type": "volume", "source": "data", "target": "/data"}]}));
    project["secrets"] = json!({});
    project
}

fn deploy_replicated(project: Value, existing: &[Object]) -> Stack {
    translate(project, &Context { replicated_size: Some(1 << 30), ..context(existing) }).unwrap()
}

fn only_claim(stack: &Stack) -> &Object {
    stack.shared.iter().find(|object| object.kind() == "PersistentVolumeClaim").unwrap()
}

#[test]
fn a_service_with_a_replicated_volume_fails_over_and_has_one_writer() {
    let mut project = project_with_volume();
    project["volumes"]["data"] = json!({"driver": "replicated", "driver_opts": {"size": "10G"}});

    let stack = translate_on(None, project.clone()).unwrap();
    assert_eq!(stack.warnings, [""; 0]);
    assert_eq!(only_claim(&stack).text("/spec/storageClassName"), "replicated");
    assert_eq!(only_claim(&stack).text("/spec/resources/requests/storage"), "10Gi");

    project["services"]["my_app"]["deploy"] = json!({"update_config": {"order": "start-first"}});
    let stack = translate_on(None, project).unwrap();
    assert_eq!(stack.services[0].workload.text("/spec/strategy/type"), "Recreate");
    assert!(stack.warnings.concat().contains("single writer"));
}

#[test]
fn the_flag_replicates_local_volumes_but_not_nfs() {
    let stack = deploy_replicated(project_with_volume(), &[]);
    assert_eq!(only_claim(&stack).text("/spec/storageClassName"), "replicated");

    let mut project = project_with_volume();
    project["volumes"]["data"]["driver_opts"] = json!({"type": "nfs", "o": "addr=nas", "device": ":/a"});
    assert_eq!(only_claim(&deploy_replicated(project, &[])).text("/spec/storageClassName"), "");
}

#[test]
fn an_existing_volume_keeps_its_class() {
    let local = translate_on(None, project_with_volume()).unwrap();
    let warnings = deploy_replicated(project_with_volume(), &local.shared).warnings.concat();
    assert!(warnings.contains("skein volume convert s_data --class replicated --size 1Gi"), "{warnings}");
    assert!(warnings.contains("does not fail over"), "{warnings}");

    let converted = deploy_replicated(project_with_volume(), &[]).shared;
    assert_eq!(deploy_replicated(project_with_volume(), &converted).warnings, [""; 0]);
    assert_eq!(redeploy("host1", &project_with_volume(), &converted).unwrap().warnings, [""; 0]);
}

#[test]
fn misspelled_restart_policy_warns() {
    let warnings = stack(json!({"restart": "No"})).warnings.concat();
    assert!(warnings.contains("\"No\" is unknown"), "{warnings}");
}

#[test]
fn nvidia_runtime_requests_gpus() {
    let visible = |value| json!({"environment": {"NVIDIA_VISIBLE_DEVICES": value}});

    for (mut service, limit, names) in [
        (json!({}), "1", json!(["all"])),
        (visible("0, GPU-b"), "2", json!(["0", "GPU-b"])),
        (visible("nvidia.com/gpu=1"), "1", json!(["1"])),
        (json!({"gpus": [{"count": 2}], "environment": {"NVIDIA_VISIBLE_DEVICES": "all"}}), "2", json!([])),
    ] {
        service["runtime"] = json!("nvidia");
        let stack = stack(service);
        let pod = template(&stack);
        let process = api::containers::process::Process::of(&pod).unwrap();

        assert_eq!(pod.0["spec"]["containers"][0]["resources"]["limits"], json!({"nvidia.com/gpu": limit}));
        assert_eq!(json!(process.cdi_devices), json!({"nvidia.com/gpu": names}));
        assert_eq!(stack.warnings, [""; 0]);
    }
}

#[test]
fn devices_are_reserved_only_on_request() {
    let limits = |stack: &Stack| template(stack).0["spec"]["containers"][0]["resources"]["limits"].clone();
    let reservations = json!({"devices": [{"capabilities": ["gpu"], "count": 2}]});

    for service in
        [json!({"gpus": [{"count": 2}]}), json!({"deploy": {"resources": {"reservations": reservations}}})]
    {
        let plain = stack(service.clone());
        assert_eq!(template(&plain), template(&stack(json!({}))));
        assert!(matches!(&plain.warnings[..], [only] if only.contains("--reserve-devices")));

        let mut project = project(service);
        project["secrets"] = json!({});
        let reserving = translate(project, &Context { reserves_devices: true, ..context(&[]) }).unwrap();
        assert_eq!(limits(&reserving), json!({"nvidia.com/gpu": "2"}));
        assert_eq!(reserving.warnings, [""; 0]);

        let cluster = survival::Cluster { voters: Some(3), nodes: Some(vec![Object::default(); 3]) };
        assert!(
            survival::summary(&reserving, &cluster).concat().contains("no suitable node has its devices")
        );
    }
}

#[test]
fn cdi_device_does_not_pin_its_service() {
    let stack = stack(json!({"devices": [{"source": "a.test/gpu=0", "target": "1", "permissions": "rwm"}]}));

    assert_eq!(
        template(&stack).annotation("skein.dev/process"),
        Some(r#"{"cdiDevices":{"a.test/gpu":["0:1"]}}"#)
    );
    assert_eq!(required_node(&stack.services[0].workload), None);
}

fn available_stack(service: Value, availability: availability::Availability) -> Result<Stack, String> {
    let mut project = project(service);
    project["secrets"] = json!({});

    translate(project, &Context { availability, ..context(&[]) })
}

/// The holds of the only service's name and of its published ports.
fn holds(stack: &Stack) -> [Option<&str>; 2] {
    let service = &stack.services[0];
    [Some(&service.workload), service.published.as_ref()]
        .map(|object| object?.annotation(api::hold::ANNOTATION))
}

#[test]
fn high_availability_holds_clients_and_is_remembered_without_replacing_pods() {
    use availability::{Availability, Switch};

    let service = json!({"ports": [{"target": 80, "published": "8080"}]});
    let deploy = |flags: Availability, previous: &Stack| {
        let settings = flags.or_remembered(&[previous.services[0].workload.clone()]);
        (settings.volume_bytes(), available_stack(service.clone(), settings).unwrap())
    };
    let no_flags = Availability::default();

    let plain = stack(service.clone());
    assert_eq!(holds(&plain), [None, None]);

    let (_, available) = deploy(Availability { size: Some(Switch::On(1 << 30)), hold: None }, &plain);
    assert_eq!(template(&available), template(&plain));

    let (bytes, remembered) = deploy(no_flags, &available);
    assert_eq!((bytes, holds(&remembered)), (Some(1 << 30), [Some("60s"); 2]));

    let (_, unheld) = deploy(Availability { size: None, hold: Some(Switch::Off) }, &remembered);
    let (bytes, still_unheld) = deploy(no_flags, &unheld);
    assert_eq!((bytes, holds(&still_unheld)), (Some(1 << 30), [None, None]));

    let (_, held_again) = deploy(Availability { size: Some(Switch::On(1 << 30)), hold: None }, &unheld);
    assert_eq!(holds(&held_again), [Some("60s"); 2]);

    let (_, switched_off) = deploy(Availability { size: Some(Switch::Off), hold: None }, &remembered);
    assert_eq!(switched_off.services[0].workload, plain.services[0].workload);
}

#[test]
fn label_of_a_service_overrides_the_hold_of_its_stack() {
    let settings = availability::Availability { size: None, hold: availability::parse_hold("10s").ok() };
    let labelled =
        |value| available_stack(json!({"deploy": {"labels": {api::hold::ANNOTATION: value}}}), settings);

    assert_eq!(holds(&labelled("5s").unwrap()), [Some("5s"), None]);
    assert_eq!(holds(&labelled("off").unwrap()), [None, None]);
    assert!(labelled("5m").unwrap_err().contains("from 1s to 2m"));

    let misplaced = available_stack(json!({"labels": {api::hold::ANNOTATION: "off"}}), settings).unwrap();
    assert!(misplaced.warnings.concat().contains("move it to 'deploy.labels'"));
}

#[test]
fn summary_promises_no_wait_without_a_stable_address_or_a_pod() {
    let settings = availability::Availability { size: None, hold: availability::parse_hold("10").ok() };
    let services = [
        json!({"networks": {"back": {"ipv4_address": "10.9.0.5"}}}),
        json!({"deploy": {"endpoint_mode": "dnsrr"}}),
        json!({"scale": 0}),
    ];

    for service in services {
        let stack = available_stack(service, settings).unwrap();
        let summary = survival::summary(&stack, &survival::Cluster::default()).concat();
        assert!(!summary.contains("New connections wait"), "{summary}");
    }
}

#[test]
fn summary_names_the_clients_that_do_not_wait() {
    let settings = availability::Availability { size: None, hold: availability::parse_hold("10s").ok() };
    let ports = json!([{"target": 80, "published": "80", "mode": "host"}, {"target": 53, "protocol": "udp"}]);
    let stack = available_stack(json!({"ports": ports}), settings).unwrap();

    assert_eq!(
        survival::summary(&stack, &survival::Cluster::default())[1..],
        [
            "New connections wait up to 10s for a replacement of: my_app.",
            "Open connections to or through a lost node still break.",
            "Clients that reach my_app on a port of its node or over UDP do not wait for it.",
        ]
    );
}

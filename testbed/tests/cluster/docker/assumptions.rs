//! What images and installers that were written for Docker take for granted.

use serde_json::{Value, json};

use crate::support::shell::{expect_exit, expect_success, sh, try_sh};
use crate::support::world::{World, pod, web_deployment};

const ENFORCE_BASELINE: &str = "pod-security.kubernetes.io/enforce=baseline";

fn engine_get(world: &World, path: &str) -> Value {
    let body = sh(world, 0, &format!("curl -s --unix-socket /run/skein/docker.sock localhost{path}"));
    serde_json::from_str(&body).unwrap()
}

pub fn engine_reports_dockers_version(world: &World) {
    let release = env!("CARGO_PKG_VERSION");
    let version = engine_get(world, "/version");

    assert_eq!(version["Version"], "25.0.0");
    assert_eq!(version["Components"][1], json!({"Name": "skein", "Version": release}));
    assert_eq!(engine_get(world, "/info")["ServerVersion"], "25.0.0");
    assert_eq!(sh(world, 0, "skein version --format '{{.Server.Version}}'").trim(), release);
}

pub fn container_finds_its_id_in_its_mounts(world: &World) {
    let id = sh(world, 0, "skein run -d --stop-timeout=0 --name self-aware small:1 sleep 999");
    let id = id.trim();
    assert_eq!(id.len(), 64);

    // The second run has a new sandbox.
    for _ in 0..2 {
        let mounts = sh(world, 0, "skein exec self-aware cat /proc/self/mountinfo");
        assert!(mounts.contains(&format!("/docker/containers/{id}/hostname /etc/hostname ")), "{mounts}");
        assert_eq!(sh(world, 0, "skein exec self-aware cat /etc/hostname"), "self-aware\n");
        sh(world, 0, "skein restart self-aware");
    }

    let uid = world.get(0, "pod", "self-aware")["metadata"]["uid"].as_str().unwrap().to_string();
    let id_of_earlier_releases = uid.replace('-', "");
    for reference in [id, &id_of_earlier_releases, &id[..12]] {
        assert_eq!(engine_get(world, &format!("/containers/{reference}/json"))["Id"], id);
        assert_eq!(sh(world, 1, &format!("skein inspect -f '{{{{.Id}}}}' {reference}")).trim(), id);
    }

    sh(world, 0, &format!("skein rm -f {id_of_earlier_releases}"));
}

pub fn dns_answers_at_dockers_address(world: &World) {
    world.create_namespace("embedded");
    let skein = |line: &str| expect_success(world, 0, &format!("skein -n embedded {line}"));
    let exec = |name: &str, line: &str| try_sh(world, 0, &format!("skein -n embedded exec {name} -- {line}"));
    let start = |name: &str, flags: &str| {
        skein(&format!("run -d --stop-timeout=0 --name {name} {flags} small:1 httpd -f -p 53 -h /www"));
    };

    assert!(skein("network create --ipv6 embedded").contains("only IPv4"));
    start("inside", "--network embedded --dns 127.0.0.11");
    start("outside", "");

    let details: Value = serde_json::from_str(&skein("inspect inside")).unwrap();
    let address = details[0]["NetworkSettings"]["Networks"]["embedded"]["IPAddress"].as_str().unwrap();
    let uid = &details[0]["Id"].as_str().unwrap()[..8];

    // Unlike BusyBox, dig can use TCP, and checks where a response comes from.
    for protocol in ["+notcp", "+tcp"] {
        let dig = format!("nsenter --net=$(ls /run/skein/netns/{uid}*) dig +short {protocol} @127.0.0.11");
        assert_eq!(sh(world, 0, &format!("{dig} inside")), format!("{address}\n"), "{protocol}");
        assert!(!sh(world, 0, &format!("{dig} outside")).contains("10."), "another network's name resolves");
    }

    // Port 53 is still the container's, and its other loopback ports do not lead to the node.
    assert!(exec("inside", "wget -qO- 127.0.0.1:53").1.starts_with("hello"));
    for host in ["127.0.0.1", "127.0.0.11"] {
        let (_, output) = exec("inside", &format!("wget -qO- {host}:6443"));
        assert!(output.contains("Connection refused"), "{host}: {output}");
    }

    skein("network connect embedded outside");
    let (_, output) = exec("outside", "nslookup inside 127.0.0.11");
    assert!(output.contains(address), "{output}");
    assert_eq!(exec("outside", "cat /etc/hosts").1.matches("\toutside").count(), 2);

    skein("rm -f inside outside");
    skein("network rm embedded");
}

pub fn bind_volume_keeps_its_data_and_counts_as_a_host_path(world: &World) {
    world.create_namespace("bound");
    let skein = |line: &str| expect_success(world, 1, &format!("skein -n bound {line}"));
    let refused = |line: &str, why: &str| {
        let (code, output) = try_sh(world, 1, &format!("skein -n bound {line}"));
        assert!(code != 0 && output.contains(why), "{line}: exit code {code}: {output}");
    };
    let create = |name: &str, options: &str, path: &str| {
        format!("volume create --opt type=none --opt o={options} --opt device={path} {name}")
    };

    sh(world, 1, "mkdir /srv/bound && echo old > /srv/bound/file");
    skein(&create("data", "bind", "/srv/bound"));
    skein(&create("view", "bind,ro", "/srv/bound"));
    skein(&create("absent", "bind", "/srv/bound/absent"));

    skein("run --rm -v data:/data small:1 sh -c 'echo new >> /data/file'");
    assert_eq!(skein("run --rm -v view:/data small:1 cat /data/file"), "old\nnew\n");
    assert_eq!(skein("volume inspect -f '{{.Node}} {{.Options.device}}' data"), "host2 /srv/bound\n");

    refused("run --rm -v view:/data small:1 touch /data/file", "Read-only");
    refused("run --rm -v absent:/data small:1 true", "/srv/bound/absent");
    refused(&create("data", "bind", "/srv"), "exists with other options");
    refused("volume move data host1", "does not move it");

    only_those_who_create_pods_name_directories(world);

    sh(world, 1, &format!("skein label namespace bound {ENFORCE_BASELINE}"));
    refused(&create("other", "bind", "/srv/bound"), "hostPath volumes");
    refused("run --rm -v data:/data small:1 true", "hostPath volumes");
    node_refuses_the_pod_of_a_workload(world);

    world.until("the volumes are removed", || {
        skein("volume prune -af");
        !sh(world, 1, "skein get pv").contains("bound/")
    });
    assert_eq!(sh(world, 1, "ls /srv/bound; cat /srv/bound/file"), "file\nold\nnew\n");
}

fn only_those_who_create_pods_name_directories(world: &World) {
    let grant = |resource: &str| {
        let rule = json!({"verbs": ["create"], "apiGroups": [""], "resources": [resource]});
        let role = json!({"metadata": {"name": resource}, "rules": [rule]});
        let binding = json!({
            "metadata": {"name": resource}, "roleRef": {"kind": "Role", "name": resource},
            "subjects": [{"kind": "User", "name": "kim"}],
        });

        let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/bound";
        world.api(1).post(&format!("{rbac}/roles"), &role).unwrap();
        world.api(1).post(&format!("{rbac}/rolebindings"), &binding).unwrap();
    };

    let options = json!({"o": "bind", "device": "/srv/bound"}).to_string();
    let claim = json!({
        "metadata": {"name": "kims", "annotations": {"skein.dev/bind": options}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    let create_claim = format!(
        "curl -s --unix-socket /run/skein/agent.sock -H 'Impersonate-User: kim' -H 'Content-Type: application/json' \
         -d '{claim}' 'localhost/api/v1/namespaces/bound/persistentvolumeclaims?dryRun=All'"
    );

    grant("persistentvolumeclaims");
    world.until("the claim is refused", || sh(world, 1, &create_claim).contains("permission to create pods"));
    grant("pods");
    world.until("the claim is accepted", || sh(world, 1, &create_claim).contains("creationTimestamp"));
}

/// A controller creates that pod, so admission does not see it.
fn node_refuses_the_pod_of_a_workload(world: &World) {
    let mut spec = pod("writer", "echo forbidden >> /data/file; sleep 999", "Always")["spec"].take();
    spec["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);

    let mut deployment = web_deployment("writer", 1);
    deployment["spec"]["template"]["spec"] = spec;
    world.api(1).post("/apis/apps/v1/namespaces/bound/deployments", &deployment).unwrap();

    world.until("the node refuses the pod", || {
        sh(world, 1, "skein -n bound get pods -o json").contains("the pod violates PodSecurity")
    });
    sh(world, 1, "skein -n bound delete deployment writer");
}

pub fn stack_has_dockers_dns_and_ignores_its_ipv6_subnet(world: &World) {
    let subnets = json!([{"subnet": "172.30.7.0/24"}, {"subnet": "fd00:7::/64"}]);
    let project = json!({
        "name": "dual",
        "services": {"app": {
            "image": "small:1", "command": ["sleep", "999"], "stop_grace_period": "1s", "networks": {"default": null},
            "volumes": [{"type": "volume", "source": "data", "target": "/data"}],
        }},
        "networks": {"default": {"name": "dual_default", "enable_ipv6": true, "ipam": {"config": subnets}}},
        "volumes": {"data": {"name": "dual_data", "driver_opts": {"type": "none", "o": "bind", "device": "/srv/dual"}}},
    });

    // A stand-in for Compose prints the project.
    let stand_in = r"printf '#!/bin/sh\ncat /srv/dual/project.json\n' > docker; chmod +x docker";
    sh(world, 2, &format!("mkdir /srv/dual; cd /srv/dual; {stand_in}; echo '{project}' > project.json"));
    world.create_namespace("dual");

    let deploy = "PATH=/srv/dual:$PATH skein -n dual stack deploy --wait dual";
    let output = expect_exit(world, 2, deploy, 0, "the network has only IPv4 addresses");
    assert!(output.contains("pinned to node host3"), "{output}");

    let exec = |line: &str| try_sh(world, 2, &format!("skein -n dual exec deployment/dual-app -- {line}")).1;
    world.until("the service resolves", || exec("nslookup app 127.0.0.11").contains("172.30.7."));
    assert!(exec("ls /data").contains("project.json"));

    expect_success(world, 2, "skein -n dual stack rm dual && skein -n dual volume rm dual_data");
    sh(world, 2, "test -e /srv/dual/project.json");
}

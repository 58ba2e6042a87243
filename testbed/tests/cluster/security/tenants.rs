//! What the administrator of one namespace can and cannot do: Pod Security, networks, images and Ingresses.

mod gateways;

use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::cases::{cases, run_in_order};
use crate::support::images::image_with;
use crate::support::world::{World, pod, web_deployment};

const NAMESPACE: &str = "/api/v1/namespaces/ann";
const PODS: &str = "/api/v1/namespaces/ann/pods";
const SERVICES: &str = "/api/v1/namespaces/ann/services";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/ann/deployments";
const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/ann/ingresses";
const ENFORCE_LABEL: &str = "pod-security.kubernetes.io/enforce";
const PRIVATE_IMAGE: &str = "registry.skein:5000/jane/app:1";

/// The user `ann`, who has the role `admin` in the namespace `ann`, impersonated on one host.
#[derive(Clone, Copy)]
struct Ann<'a> {
    world: &'a World,
    host: usize,
}

impl Ann<'_> {
    /// The response with its status line and headers.
    fn send(self, method: &str, path: &str, body: &Value) -> String {
        let media = if method == "PATCH" { "merge-patch+json" } else { "json" };
        let line = format!(
            "curl -si --unix-socket /run/skein/agent.sock -X {method} -H 'Impersonate-User: ann' -H Expect: \
             -H 'Content-Type: application/{media}' -d @- 'http://localhost{path}'"
        );
        let response =
            self.world.host(self.host).command(["sh", "-c", &line]).stdin(body.to_string()).run_ok();

        response.unwrap().replace("\\\"", "\"")
    }

    #[track_caller]
    fn may(self, method: &str, path: &str, body: &Value) -> String {
        let response = self.send(method, path, body);
        assert!(response.starts_with("HTTP/1.1 20"), "{response}");
        response
    }

    #[track_caller]
    fn may_not(self, method: &str, path: &str, body: &Value, why: &str) {
        let response = self.send(method, path, body);
        assert!(response.starts_with("HTTP/1.1 403") && response.contains(why), "{why}: {response}");
    }

    /// Runs a command as root.
    fn sh_as_root(self, line: &str) -> String {
        self.world.run(self.host, &["sh", "-c", &format!("exec 2>&1; {line}")])
    }

    fn until_shown(self, path: &str, text: &str) {
        let shows = |object: Value| object.to_string().contains(text);
        self.world.until(text, || self.world.api(self.host).get(path).is_ok_and(shows));
    }

    fn grant(self, verb: &str, resource: &str, name: &str) {
        let group = "rbac.authorization.k8s.io";
        let role = format!("{verb}-{resource}");
        let rule = json!({"verbs": [verb], "apiGroups": ["skein.dev"], "resources": [resource], "resourceNames": [name]});
        let api = self.world.api(self.host);
        api.post(
            &format!("/apis/{group}/v1/clusterroles"),
            &json!({"metadata": {"name": role}, "rules": [rule]}),
        )
        .unwrap();

        api.post(&format!("/apis/{group}/v1/clusterrolebindings"), &binding(&role)).unwrap();
    }
}

fn binding(role: &str) -> Value {
    let subjects = json!([{"kind": "User", "name": "ann"}]);
    json!({"metadata": {"name": role}, "roleRef": {"kind": "ClusterRole", "name": role}, "subjects": subjects})
}

fn annotated(mut object: Value, key: &str, value: &str) -> Value {
    object["metadata"]["annotations"][format!("skein.dev/{key}")] = json!(value);
    object
}

fn pod_with_image(name: &str, image: &str) -> Value {
    let mut pod = pod(name, "true", "Never");
    pod["spec"]["containers"][0]["image"] = json!(image);
    pod
}

fn with_host_pid(name: &str) -> Value {
    let mut deployment = web_deployment(name, 1);
    deployment["spec"]["template"]["spec"]["hostPID"] = json!(true);
    deployment
}

#[test]
fn namespace_admin_is_confined() {
    let world = &World::cluster(3, "tenants");
    let ann = Ann { world, host: world.follower() };
    ann.sh_as_root("skein create namespace ann && skein network create own && skein network create other");
    ann.sh_as_root("skein annotate namespace ann skein.dev/network=own");

    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/ann/rolebindings";
    world.api(ann.host).post(bindings, &binding("admin")).unwrap();
    world.until("the role is complete", || ann.send("GET", PODS, &json!({})).starts_with("HTTP/1.1 200"));

    run_in_order(cases![
        pod_security_applies_to_new_pods_only(ann),
        other_networks_need_a_grant(ann),
        private_images_need_access(ann),
        images_pulled_by_others_need_credentials(ann),
        crate::images::node_logins::node_logins_serve_only_their_namespaces(ann.world),
        ingresses_stay_within_the_namespace(ann),
        class_change_gives_away_no_host(ann),
        gateways::hosts_are_owned_across_both_apis(ann),
        restrictions_hold_after_failover(ann),
    ]);
}

fn restrictions_hold_after_failover(ann: Ann<'_>) {
    let world = ann.world;
    let leader = world.status(ann.host).unwrap()["leader"].clone();
    world.testbed.hosts().iter().find(|host| leader == host.name()).unwrap().kill(KillMode::Silent).unwrap();
    world.until("another node leads", || {
        world
            .status(ann.host)
            .is_some_and(|status| status["leader"].is_string() && status["leader"] != leader)
    });

    ann.may_not(
        "POST",
        PODS,
        &annotated(pod("p", "true", "Never"), "network", "default"),
        "cannot use network",
    );

    ann.may_not("POST", PODS, &pod_with_image("p", "registry.skein:5000/jane/next:1"), "cannot run image");
    ann.may("POST", DEPLOYMENTS, &with_host_pid("late"));
    ann.until_shown(&format!("{DEPLOYMENTS}/late"), "ReplicaFailure");
    assert!(!ann.sh_as_root("skein get pods -n ann").contains("late-"));

    ann.sh_as_root(&format!("skein label namespace ann {ENFORCE_LABEL}-"));
    ann.until_shown(&format!("{DEPLOYMENTS}/late"), "\"readyReplicas\":1");
}

fn pod_security_applies_to_new_pods_only(ann: Ann<'_>) {
    let mut early_pod = pod("early", "sleep 1000", "Always");
    let path = format!("{PODS}/early");
    early_pod["spec"]["hostPID"] = json!(true);
    ann.may("POST", PODS, &early_pod);
    ann.until_shown(&path, "Running");
    ann.sh_as_root("skein run -n ann --name ended --pid host small:1 true");
    ann.until_shown(&format!("{PODS}/ended"), "Succeeded");

    // Doctor suggests a command, in single quotes, that enforces the baseline level.
    let report = ann.sh_as_root("skein doctor || true");
    let note = report.lines().find(|line| line.contains("user ann (RoleBinding admin)")).expect(&report);
    let labels = json!({"metadata": {"labels": {ENFORCE_LABEL: "privileged"}}});
    ann.may_not("PATCH", NAMESPACE, &labels, "cannot patch");
    let warnings = ann.sh_as_root(note.split('\'').nth(1).unwrap());
    assert!(warnings.contains("early (and 1 other pod): host namespaces"), "{warnings}");

    let violation = "violates PodSecurity \"baseline:latest\": host namespaces";
    early_pod["metadata"]["name"] = json!("second");
    ann.may_not("POST", PODS, &early_pod, violation);
    ann.may_not("POST", PODS, &annotated(pod("p", "true", "Never"), "pids-limit", "-1"), "PID limit");
    ann.may("PATCH", &path, &json!({"metadata": {"labels": {"a": "b"}}}));
    ann.may_not("PATCH", &path, &annotated(json!({}), "user", "root"), violation);

    let refusal = ann.sh_as_root("! skein run -n ann --pid host small:1 true");
    assert!(refusal.contains(violation), "{refusal}");

    ann.may_not("POST", "/skein/v1/containers/ann/ended/start", &json!({}), violation);

    let response = ann.may("POST", DEPLOYMENTS, &with_host_pid("web"));
    assert_eq!(response.matches("would violate PodSecurity").count(), 1, "{response}");

    ann.until_shown(&format!("{NAMESPACE}/events"), "FailedCreate");
    ann.may(
        "PATCH",
        &format!("{DEPLOYMENTS}/web"),
        &json!({"spec": {"template": {"spec": {"hostPID": null}}}}),
    );

    ann.until_shown(&format!("{DEPLOYMENTS}/web"), "\"readyReplicas\":1");

    ann.sh_as_root("skein exec -n ann -u 0 early -- true");
    ann.sh_as_root(&format!("skein label --overwrite namespace ann {ENFORCE_LABEL}=restricted"));
    assert!(ann.sh_as_root("! skein exec -n ann -u 0 early -- true").contains("exec as another user"));

    ann.sh_as_root(&format!(
        "skein label --overwrite namespace ann {ENFORCE_LABEL}=baseline pod-security.kubernetes.io/audit=restricted"
    ));
    ann.may("POST", PODS, &pod("audited", "true", "Never"));

    let log = ann.world.host(ann.host).data_path().join("audit/audit.log");
    ann.world.until("the violation is audited", || {
        std::fs::read_to_string(&log).unwrap().contains("pod-security.kubernetes.io/audit-violations")
    });
    let status = ann.world.api(ann.host).get(&path).unwrap()["status"].clone();
    assert_eq!(
        (&status["phase"], &status["containerStatuses"][0]["restartCount"]),
        (&json!("Running"), &json!(0))
    );
}

fn other_networks_need_a_grant(ann: Ann<'_>) {
    let refusal = "cannot use network \"other\"";
    let dry_run = &format!("{PODS}?dryRun=All");
    let in_network = |name| annotated(pod("p", "true", "Never"), "network", name);
    ann.may("POST", dry_run, &annotated(in_network("own"), "network-aliases", "db.example"));
    ann.may_not("POST", PODS, &in_network("other"), refusal);
    ann.may_not("POST", PODS, &in_network("default"), "cannot use network \"default\"");

    let template = json!({"spec": {"template": annotated(json!({}), "network", "other")}});
    ann.may_not("PATCH", &format!("{DEPLOYMENTS}/web"), &template, refusal);

    let pods = in_network("other");
    let job = json!({"spec": {"template": {"metadata": pods["metadata"], "spec": pods["spec"]}}});
    let cron = json!({"metadata": {"name": "c"}, "spec": {"schedule": "@daily", "jobTemplate": job}});
    ann.may_not("POST", "/apis/batch/v1/namespaces/ann/cronjobs", &cron, refusal);
    ann.may("POST", SERVICES, &json!({"metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]}}));

    let ports = json!({"spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": 2222}]}});
    let any_port_service = annotated(ports, "any-node-port", "true");
    ann.may_not("PATCH", &format!("{SERVICES}/web"), &any_port_service, "only an administrator");

    for key in ["network", "network-of-pods"] {
        ann.may_not("PATCH", &format!("{SERVICES}/web"), &annotated(json!({}), key, "other"), refusal);
    }

    let sandbox = |pod, settings: Value| annotated(pod, "sandbox", &settings.to_string());
    let two_networks = json!({"networks": [{"network": "own"}, {"network": "other"}]});
    ann.may_not("POST", PODS, &sandbox(in_network("own"), two_networks.clone()), refusal);

    let template = json!({"spec": {"template": sandbox(json!({}), two_networks)}});
    ann.may_not("PATCH", &format!("{DEPLOYMENTS}/web"), &template, refusal);

    // What an administrator has put there stays usable, but gets no new names.
    let placed_pod = ann.world.api(ann.host).post(PODS, &in_network("other")).unwrap();
    let joining_pod = sandbox(pod("q", "true", "Never"), json!({"networkOf": placed_pod["metadata"]["uid"]}));
    ann.may_not("POST", PODS, &joining_pod, refusal);

    let connect = "/skein/v1/containers/ann/p/connect";
    ann.may_not("POST", connect, &json!({"Network": "default"}), "cannot use network \"default\"");

    let aliased_network = json!({"networks": [{"network": "other", "aliases": ["db"]}]});
    ann.may_not("PATCH", &format!("{PODS}/p"), &sandbox(json!({}), aliased_network), "for the DNS name");
    ann.may("PATCH", &format!("{PODS}/p"), &json!({"metadata": {"labels": {"a": "b"}}}));
    ann.may_not("PATCH", &format!("{PODS}/p"), &annotated(json!({}), "network-aliases", "db"), refusal);
    ann.may("DELETE", &format!("{PODS}/p?gracePeriodSeconds=0"), &json!({}));
    ann.grant("use", "networks", "other");
    ann.may("POST", dry_run, &in_network("other"));

    ann.sh_as_root("skein annotate namespace ann skein.dev/network-");
    let named = |key, name| annotated(pod("p", "true", "Never"), key, name);
    ann.may("POST", dry_run, &named("network-aliases", "db"));

    for key in ["network-aliases", "name", "hostname"] {
        ann.may_not("POST", PODS, &named(key, "db.other.svc.cluster.local"), "for the DNS name");
    }

    ann.sh_as_root("skein annotate namespace ann skein.dev/network=own");
}

/// Loads a new image into a repository of `jane`, and returns its digest.
fn publish(ann: Ann<'_>, repository: &str) -> String {
    let archive = image_with("www/private", repository.as_bytes(), "private:1");
    std::fs::write(ann.world.host(ann.host).srv_path().join("private.tar"), archive).unwrap();
    let name = format!("registry.skein:5000/jane/{repository}:1");
    ann.sh_as_root(&format!(
        "skein load /srv/private.tar && skein tag private:1 {name} && skein rmi private:1"
    ));
    ann.sh_as_root(&format!("skein image inspect -f '{{{{.Id}}}}' {name}")).trim().into()
}

fn add_pull_secret(ann: Ann<'_>, namespace: &str, name: &str, server: &str, password: &str) {
    let login = format!("--docker-server={server} --docker-username=jane --docker-password={password}");
    ann.sh_as_root(&format!("skein create secret docker-registry -n {namespace} {name} {login}"));
}

fn with_secret(mut pod: Value, name: &str) -> Value {
    pod["spec"]["imagePullSecrets"] = json!([{"name": name}]);
    pod
}

fn pod_with_image_volume(name: &str, image: &str) -> Value {
    let mut pod = pod_with_image(name, "small:1");
    pod["spec"]["volumes"] = json!([{"name": "v", "image": {"reference": image}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    pod
}

fn private_images_need_access(ann: Ann<'_>) {
    ann.sh_as_root("for user in jane ann; do echo secret | skein user add $user --password-stdin; done");
    let digest = publish(ann, "app");
    let refusal = "cannot run image";
    let pinned_pod = annotated(pod_with_image("p", "small:1"), "image", &format!("small:1={digest}"));
    let mut init_pod = pod_with_image("p", "small:1");
    init_pod["spec"]["initContainers"] = json!([{"name": "i", "image": PRIVATE_IMAGE}]);

    for pod in [
        pod_with_image("p", PRIVATE_IMAGE),
        pod_with_image("p", &format!("small@{digest}")),
        pinned_pod,
        init_pod,
        pod_with_image_volume("p", PRIVATE_IMAGE),
        pod_with_image_volume("p", &format!("small@{digest}")),
    ] {
        ann.may_not("POST", PODS, &pod, refusal);
    }

    let containers =
        json!({"spec": {"containers": pod_with_image("p", PRIVATE_IMAGE)["spec"]["containers"]}});
    ann.may_not("PATCH", &format!("{PODS}/audited"), &containers, refusal);
    ann.may_not("PATCH", &format!("{DEPLOYMENTS}/web"), &json!({"spec": {"template": containers}}), refusal);

    // A bare ID is no image name, so the node does not resolve it.
    ann.may("POST", PODS, &pod_with_image("by-id", &digest));
    ann.until_shown(&format!("{PODS}/by-id"), "ImagePull");

    add_pull_secret(ann, "ann", "wrong", "registry.skein:5000", "guess");
    add_pull_secret(ann, "ann", "right", "registry.skein:5000", "secret");
    ann.may_not("POST", PODS, &with_secret(pod_with_image("p", PRIVATE_IMAGE), "wrong"), refusal);
    ann.may("POST", PODS, &with_secret(pod_with_image("proven", PRIVATE_IMAGE), "right"));
    ann.until_shown(&format!("{PODS}/proven"), "Succeeded");
    ann.may("POST", PODS, &with_secret(pod_with_image_volume("mounted", PRIVATE_IMAGE), "right"));
    ann.until_shown(&format!("{PODS}/mounted"), "Succeeded");

    let dry_run = &format!("{PODS}?dryRun=All");
    ann.sh_as_root("skein repository share jane/app --read ann");
    ann.may("POST", dry_run, &pod_with_image("p", PRIVATE_IMAGE));
    ann.grant("use", "repositories", "jane/granted");
    ann.may("POST", dry_run, &pod_with_image("p", "registry.skein:5000/jane/granted:1"));
}

/// The built-in registry stands in for another one that requires a password.
fn images_pulled_by_others_need_credentials(ann: Ann<'_>) {
    let world = ann.world;
    let image = "corp.test/jane/corp:1";
    let digest = publish(ann, "corp");

    let hosts = "server = \"https://127.0.0.1:5000\"\\nskip_verify = true\\n";
    let line = format!(
        "mkdir -p /etc/skein/certs.d/corp.test && printf '{hosts}' > /etc/skein/certs.d/corp.test/hosts.toml"
    );
    for host in 0..3 {
        world.run(host, &["sh", "-c", &line]);
    }

    add_pull_secret(ann, "default", "corp", "corp.test", "secret");
    world.apply(ann.host, &with_secret(pod_with_image("first", image), "corp"));
    world.until("the owner's pod has run", || world.pod_phase(ann.host, "first") == "Succeeded");
    ann.may_not("POST", PODS, &pod_with_image("p", &format!("small@{digest}")), "cannot run image");

    for policy in ["Never", "Always"] {
        let mut pod = with_secret(pod_with_image(&policy.to_lowercase(), image), "corp");
        pod["spec"]["containers"][0]["imagePullPolicy"] = json!(policy);
        ann.may("POST", PODS, &pod);
        ann.until_shown(&format!("{PODS}/{}", policy.to_lowercase()), "another namespace's credentials");
    }

    ann.may("POST", PODS, &with_secret(pod_with_image_volume("volume", image), "corp"));
    ann.until_shown(&format!("{PODS}/volume"), "another namespace's credentials");

    add_pull_secret(ann, "ann", "corp", "corp.test", "secret");
    ann.until_shown(&format!("{PODS}/never"), "Succeeded");
    ann.until_shown(&format!("{PODS}/volume"), "Succeeded");
    ann.until_shown("/apis/skein.dev/v1/images", "\"skein.dev/pulled-by\":\"default,ann\"");
}

fn ingresses_stay_within_the_namespace(ann: Ann<'_>) {
    let ingress = |name: &str, host: &str, service: &str| {
        let backend = json!({"service": {"name": service, "port": {"number": 80}}});
        let paths = json!([{"path": format!("/{name}"), "pathType": "Prefix", "backend": backend}]);
        json!({"metadata": {"name": name}, "spec": {"rules": [{"host": host, "http": {"paths": paths}}]}})
    };

    ann.may_not("POST", INGRESSES, &ingress("first", "", "web"), "specify a host");
    let mut unserved_ingress = ingress("first", "", "web");
    unserved_ingress["spec"]["ingressClassName"] = json!("public");
    ann.may_not("POST", INGRESSES, &unserved_ingress, "specify a host");

    let default_ingresses = INGRESSES.replace("/ann/", "/default/");
    ann.world.api(ann.host).post(&default_ingresses, &ingress("shop", "shop.example", "shop")).unwrap();
    ann.may_not("POST", INGRESSES, &ingress("a", "shop.example", "web"), "is used in another namespace");
    ann.may_not("POST", INGRESSES, &ingress("a", "", "web"), "specify a host");
    ann.may("POST", INGRESSES, &ingress("a", "ann.example", "later"));

    let alias =
        |name, to| json!({"metadata": {"name": name}, "spec": {"type": "ExternalName", "externalName": to}});
    let refusal = "cannot direct an Ingress";
    let foreign_name = "shop.default.svc.cluster.local";
    ann.may_not("POST", SERVICES, &alias("later", foreign_name), refusal);
    ann.may("POST", SERVICES, &alias("later", "web.ann.svc.cluster.local"));
    ann.may("POST", SERVICES, &alias("earlier", foreign_name));
    ann.may_not("POST", INGRESSES, &ingress("b", "ann.example", "earlier"), refusal);
}

/// An Ingress for the path `/NAME` with a certificate, whose backend does not exist.
fn ingress_of_class(name: &str, class: &str, host: &str) -> Value {
    let backend = json!({"service": {"name": "absent", "port": {"number": 80}}});
    let paths = json!([{"path": format!("/{name}"), "pathType": "Prefix", "backend": backend}]);
    let annotations =
        json!({"cert-manager.io/issuer": "own", "nginx.ingress.kubernetes.io/ssl-redirect": "false"});

    json!({"metadata": {"name": name, "annotations": annotations}, "spec": {
        "ingressClassName": class,
        "rules": [{"host": host, "http": {"paths": paths}}],
        "tls": [{"hosts": [host], "secretName": name}],
    }})
}

/// The namespace `default` has the host `shop.example`.
fn class_change_gives_away_no_host(ann: Ann<'_>) {
    let api = ann.world.api(ann.host);
    let apply_class = |name: &str, controller: &str| {
        let class = json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
            "metadata": {"name": name}, "spec": {"controller": controller}});
        ann.sh_as_root(&format!("echo '{class}' | skein apply -f -"))
    };
    let status = |host: &str, name: &str| {
        let address = ann.world.host(ann.host).address();
        ann.sh_as_root(&format!(
            "curl -so /dev/null -w '%{{http_code}}' -H 'Host: {host}' {address}/{name} || true"
        ))
    };
    let has_certificate = |name: &str| api.get(&format!("{NAMESPACE}/secrets/{name}")).is_ok();

    let issuer = json!({"metadata": {"name": "own"}, "spec": {"selfSigned": {}}});
    api.post("/apis/cert-manager.io/v1/namespaces/ann/issuers", &issuer).unwrap();
    apply_class("nginx", "example.com/other");
    for (name, class) in [("by-creation", "public"), ("by-deletion", "nginx")] {
        let rival = ingress_of_class(name, class, "shop.example");
        ann.may_not("POST", INGRESSES, &rival, "another namespace");
        // Earlier releases stored it.
        api.post(INGRESSES, &rival).unwrap();
    }
    ann.may("POST", INGRESSES, &ingress_of_class("harmless", "public", "blog.example"));

    let unserved_ingress = ingress_of_class("waiting", "public", "soon.example");
    api.post(&INGRESSES.replace("/ann/", "/default/"), &unserved_ingress).unwrap();
    ann.may_not("POST", INGRESSES, &ingress_of_class("early", "skein", "soon.example"), "another namespace");

    ann.sh_as_root("skein delete ingressclass nginx");
    let warnings = apply_class("public", "skein.dev/ingress");
    assert!(warnings.contains("ann/by-creation is not served"), "{warnings}");
    ann.world.until("the harmless Ingress is served", || {
        status("blog.example", "harmless") == "503" && has_certificate("harmless")
    });
    ann.until_shown(&format!("{NAMESPACE}/events"), "Withheld");

    for name in ["by-creation", "by-deletion"] {
        assert_eq!(status("shop.example", name), "404");
        assert!(!has_certificate(name));

        let approval = json!({"metadata": {"annotations": {"skein.dev/withheld": null}}});
        ann.may_not("PATCH", &format!("{INGRESSES}/{name}"), &approval, "another namespace");
    }

    ann.sh_as_root("skein annotate ingress -n ann by-creation skein.dev/withheld-");
    ann.world.until("the approved Ingress is served", || status("shop.example", "by-creation") == "503");
}

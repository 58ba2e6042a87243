//! A kopf webhook in a pod registers itself, and changes and denies pods. `scripts/setup.sh programs` installs kopf.

use serde_json::json;

use super::{copy_program, load_python};
use crate::support::world::{World, pod, web_deployment};

const OPERATOR: &str = r#"
import kopf

class Server(kopf.WebhookServer):
    async def __call__(self, fn):
        async for config in super().__call__(fn):
            yield {"caBundle": config["caBundle"], "service": {"namespace": "default", "name": "kopf", "port": 443}}

@kopf.on.startup()
def configure(settings, **_):
    settings.admission.server = Server(addr="0.0.0.0", port=9443, certfile="/srv/tls.crt", pkeyfile="/srv/tls.key", cafile="/srv/tls.crt")
    settings.admission.managed = "kopf.example.com"

@kopf.on.mutate("pods", labels={"app": "web"}, operations=["CREATE"])
def greet(spec, patch, **_):
    patch.spec["containers"] = [dict(one, env=[{"name": "GREETING", "value": "from kopf"}]) for one in spec["containers"]]

@kopf.on.validate("pods", labels={"app": "web"}, operations=["CREATE"])
def forbid(spec, **_):
    if spec.get("hostIPC"):
        raise kopf.AdmissionError("hostIPC is not allowed", code=403)
"#;

#[test]
fn kopf_admits_the_pods_of_clients_and_controllers() {
    let world = World::cluster(2, "kopf");
    copy_program(&world, "programs/kopf", 1);

    let srv = world.host(1).srv_path();
    std::fs::write(srv.join("handlers.py"), OPERATOR).unwrap();
    load_python(&world, 1);

    let setup = "openssl req -x509 -newkey rsa:2048 -nodes -keyout /srv/tls.key -out /srv/tls.crt -subj /CN=kopf -addext subjectAltName=DNS:kopf.default.svc
        skein create clusterrolebinding kopf --clusterrole=cluster-admin --serviceaccount=default:default";
    world.run(1, &["sh", "-ec", setup]);

    let mut kopf = pod(
        "kopf",
        "PYTHONPATH=/srv/kopf exec python3 -m kopf run -A --standalone /srv/handlers.py",
        "Always",
    );

    kopf["metadata"]["labels"] = json!({"app": "kopf"});
    let spec = &mut kopf["spec"];
    spec["nodeName"] = json!("host2");
    spec["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
    spec["containers"][0]["image"] = json!("postgres-python:15");
    spec["containers"][0]["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);
    world.apply(0, &kopf);

    let spec = json!({"selector": {"app": "kopf"}, "ports": [{"port": 443, "targetPort": 9443}]});
    world.apply(
        0,
        &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "kopf"}, "spec": spec}),
    );

    let mut unsafe_pod = pod("p", "true", "Never");
    unsafe_pod["metadata"]["labels"] = json!({"app": "web"});
    unsafe_pod["spec"]["hostIPC"] = json!(true);

    let is_ready = || {
        let response = world.api(0).post("/api/v1/namespaces/default/pods?dryRun=All", &unsafe_pod);
        response.is_err_and(|error| error.to_string().contains("denied the request: hostIPC is not allowed"))
            && world.get(0, "mutatingwebhookconfiguration", "kopf.example.com")["webhooks"][0].is_object()
    };

    let limit = std::time::Duration::from_secs(120);
    let interval = std::time::Duration::from_millis(500);
    let registration = testbed::clock::poll(limit, interval, || is_ready().then_some(()));
    assert!(registration.is_some(), "{}", world.run(0, &["sh", "-c", "skein logs --tail 40 kopf 2>&1"]));

    world.apply(0, &web_deployment("web", 2));
    world.until("the Deployment's pods run", || world.running_pod_nodes(0, "web").len() == 2);

    for name in world.pod_names(0, "web") {
        assert_eq!(
            world.run(0, &["skein", "exec", &name, "--", "sh", "-c", "echo $GREETING"]),
            "from kopf\n"
        );
    }

    let patch = json!({"spec": {"template": {"spec": {"hostIPC": true}}}});
    world.api(0).merge("/apis/apps/v1/namespaces/default/deployments/web", &patch).unwrap();
    world.until("the update is refused", || {
        world.get(0, "deployment", "web")["status"].to_string().contains("hostIPC is not allowed")
    });
    assert_eq!(world.pod_names(0, "web").len(), 2);
}

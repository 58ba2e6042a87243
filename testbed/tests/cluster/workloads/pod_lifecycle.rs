//! The container lifecycle: init containers, sidecars, hooks and termination.

use std::fs::File;

use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use serde_json::{Value, json};

use crate::support::backup_steps::find_process;
use crate::support::shell::sh;
use crate::support::world::{World, pod};

fn container(name: &str, line: &str) -> Value {
    json!({"name": name, "image": "small:1", "command": ["sh", "-c", line]})
}

fn is_ready(world: &World, name: &str) -> bool {
    let pod = world.get(0, "pod", name);
    let conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    conditions.into_iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

pub fn init_containers_finish_and_sidecars_keep_running(world: &World) {
    let mut init_pod = pod("begun", "test -e /own/made && sleep 999", "Always");
    let mount = json!([{"name": "work", "mountPath": "/own"}]);
    let mut init = container("makes", "sleep 1; touch /own/made");
    init["volumeMounts"] = mount.clone();

    let mut sidecar = container("beside", "sleep 999");
    sidecar["restartPolicy"] = json!("Always");
    init_pod["spec"]["volumes"] = json!([{"name": "work", "emptyDir": {}}]);
    init_pod["spec"]["containers"][0]["volumeMounts"] = mount;
    init_pod["spec"]["initContainers"] = json!([sidecar, init]);
    world.apply(0, &init_pod);
    world.until("it is ready", || is_ready(world, "begun"));

    let status = world.get(0, "pod", "begun")["status"].clone();
    let init_status = &status["initContainerStatuses"][1];
    assert_eq!(
        (&init_status["state"]["terminated"]["reason"], &init_status["ready"]),
        (&json!("Completed"), &json!(true))
    );
    assert_eq!(
        status["containerStatuses"][0]["restartCount"], 0,
        "it started after the file was created: {status}"
    );
    assert!(world.run(0, &["skein", "get", "pod", "begun"]).contains("2/2"));
}

pub fn container_restarts_when_its_image_changes(world: &World) {
    let mut manifest = pod("changed", "sleep 999", "Never");
    world.apply(0, &manifest);

    let status = || world.get(0, "pod", "changed")["status"]["containerStatuses"][0].clone();
    world.until("it runs", || status()["state"]["running"].is_object());

    // No image has this name, but one has the digest.
    let image = json!(format!("renamed:2@{}", status()["imageID"].as_str().unwrap()));
    manifest["spec"]["containers"][0]["image"] = image.clone();
    world.apply(0, &manifest);
    world.until("the other image runs", || {
        let status = status();
        status["image"] == image && status["restartCount"] == 1 && status["state"]["running"].is_object()
    });
}

pub fn shim_runs_a_small_sealed_program(world: &World) {
    let mut manifest = pod("supervised", "cat /proc/self/status; sleep 999", "Always");
    manifest["spec"]["nodeName"] = json!(world.host(0).name());
    world.apply(0, &manifest);
    world.until("it is ready", || is_ready(world, "supervised"));

    let uid = world.get(0, "pod", "supervised")["metadata"]["uid"].as_str().unwrap().to_owned();
    let shim = find_process(world, 0, &format!("/run/skein/pods/{uid}")).unwrap();
    let init = world.host(0).init_pid().unwrap();
    let program = File::open(format!("/proc/{init}/root/proc/{shim}/exe")).unwrap();

    let seals = SealFlag::from_bits_truncate(fcntl(&program, FcntlArg::F_GET_SEALS).unwrap());
    assert!(seals.contains(SealFlag::F_SEAL_WRITE | SealFlag::F_SEAL_SEAL), "{seals:?}");

    let size = program.metadata().unwrap().len();
    let skein_size = sh(world, 0, "wc -c <$(command -v skein)").trim().parse::<u64>().unwrap();
    assert!(size < skein_size / 5, "{size} of {skein_size} bytes");

    // The agent disables transparent huge pages, but only for itself.
    let has_huge_pages = std::fs::exists("/sys/kernel/mm/transparent_hugepage").unwrap();
    let setting = format!("THP_enabled:\t{}", u8::from(has_huge_pages));
    world.until("it has huge pages", || world.run(0, &["skein", "logs", "supervised"]).contains(&setting));

    world.run(0, &["skein", "delete", "pod", "supervised", "--grace-period=1"]);
}

pub fn termination_message_is_reported(world: &World) {
    world.apply(0, &pod("speaks", "echo -n no more beans > /dev/termination-log; exit 3", "Never"));
    world.until("the message is reported", || {
        let termination =
            world.get(0, "pod", "speaks")["status"]["containerStatuses"][0]["state"]["terminated"].clone();
        termination["exitCode"] == 3 && termination["message"] == "no more beans"
    });
}

pub fn shared_process_namespace_allows_signals(world: &World) {
    let receiver = "trap 'echo told; exit 0' HUP; while :; do sleep 1; done";
    let mut shared_pod = pod("shared", receiver, "Never");
    shared_pod["spec"]["shareProcessNamespace"] = json!(true);

    let sender = "until kill -HUP $(ps | awk '/[e]cho told/ {print $1; exit}'); do sleep 1; done";
    shared_pod["spec"]["containers"].as_array_mut().unwrap().push(container("tells", sender));
    world.apply(0, &shared_pod);
    world.until("both have ended", || world.pod_phase(0, "shared") == "Succeeded");
    assert_eq!(world.run(0, &["skein", "logs", "shared", "-c", "c"]), "told\n");
}

pub fn crash_loop_has_an_event(world: &World) {
    world.apply(0, &pod("fails", "exit 1", "Always"));
    world.until("the back-off has an event", || {
        let events = world.run(0, &["skein", "events"]);
        events.lines().any(|line| {
            line.contains("BackOff")
                && line.contains("Back-off restarting failed container c in pod fails_default(")
        })
    });
}

pub fn pod_above_its_volume_limit_is_evicted(world: &World) {
    let mut writer = pod("hoards", "head -c 3000000 /dev/zero > /own/file; sleep 999", "Always");
    writer["spec"]["volumes"] = json!([{"name": "work", "emptyDir": {"sizeLimit": "1Mi"}}]);
    writer["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "work", "mountPath": "/own"}]);
    world.apply(0, &writer);
    world.until("it is evicted", || world.pod_phase(0, "hoards") == "Failed");

    let status = world.get(0, "pod", "hoards")["status"].clone();
    let message = "Usage of EmptyDir volume \"work\" exceeds the limit \"1Mi\". ";
    assert_eq!((&status["reason"], &status["message"]), (&json!("Evicted"), &json!(message)));
}

pub fn job_completes_despite_its_sidecars(world: &World) {
    let mut work = pod("x", "true", "Never")["spec"].clone();
    let mut sidecar = container("beside", "trap 'exit 0' TERM; while true; do sleep 1; done");
    sidecar["restartPolicy"] = json!("Always");
    work["initContainers"] = json!([sidecar]);

    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "helped"}, "spec": {"template": {"spec": work}}});
    world.apply(0, &job);
    world.until("it is done", || world.get(0, "job", "helped")["status"]["succeeded"] == 1);
}

pub fn hooks_run_after_start_and_before_stop(world: &World) {
    let mut hooked_pod = pod("hooked", "sleep 999", "Always");
    hooked_pod["spec"]["nodeName"] = json!("host1");
    hooked_pod["spec"]["terminationGracePeriodSeconds"] = json!(5);
    hooked_pod["spec"]["volumes"] =
        json!([{"name": "out", "hostPath": {"path": "/srv/hooks", "type": "DirectoryOrCreate"}}]);

    let container = &mut hooked_pod["spec"]["containers"][0];
    container["volumeMounts"] = json!([{"name": "out", "mountPath": "/out"}]);

    let touch = |file: &str| json!({"exec": {"command": ["touch", format!("/out/{file}")]}});
    container["lifecycle"] = json!({"postStart": touch("started"), "preStop": touch("stopped")});
    world.apply(0, &hooked_pod);
    world.until("it is ready", || is_ready(world, "hooked"));
    let out = world.host(0).srv_path().join("hooks");
    assert!(out.join("started").exists() && !out.join("stopped").exists());

    world.run(0, &["skein", "delete", "pod", "hooked"]);
    world.until("its last hook has run", || out.join("stopped").exists());
}

pub fn https_probe_uses_tls(world: &World) {
    let mut probed_pod = pod("tls-probed", "sleep 999", "Always");
    // The agent's port uses TLS, and rejects clients without a certificate.
    let get = json!({"scheme": "HTTPS", "host": world.host(0).address().to_string(), "port": 6443, "path": "/api/v1/pods"});
    probed_pod["spec"]["containers"][0]["readinessProbe"] =
        json!({"httpGet": get, "periodSeconds": 1, "timeoutSeconds": 5});
    world.apply(0, &probed_pod);

    let events = || world.run(0, &["skein", "events"]);
    world.until("the probe's response has an event", || {
        events().lines().any(|line| line.contains("pod/tls-probed") && line.contains("HTTP status 401"))
    });
    assert!(!is_ready(world, "tls-probed"));
}

fn until_logged(world: &World, name: &str, expected: &str) {
    world.until("the pod has logged the text", || {
        let output = world.host(0).run(["skein", "logs", name]).unwrap();
        output.stdout.contains(expected)
    });
}

pub fn config_map_files_are_mounted_and_updated(world: &World) {
    let config = |text: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "files"}, "data": {"a": text, "b": "two"}});
    world.apply(0, &config("one"));

    let mut reader = pod(
        "files",
        "cat /x/a /x/b; id; ls -ln /tree/conf.d/; touch /own/sub/made && ls -ln /own/sub; sleep 999",
        "Always",
    );

    reader["spec"]["securityContext"] = json!({"runAsUser": 1000, "fsGroup": 2000});
    // The modes are 0o400 and 0o550.
    reader["spec"]["volumes"] = json!([
        {"name": "f", "configMap": {"name": "files"}}, {"name": "work", "emptyDir": {}},
        {"name": "t", "configMap": {"name": "files", "defaultMode": 256, "items": [{"key": "a", "path": "conf.d/a.conf", "mode": 360}]}},
    ]);

    reader["spec"]["containers"][0]["volumeMounts"] = json!([
        // The nested mount comes first, and two files come from one volume.
        {"name": "f", "mountPath": "/live/inner"}, {"name": "work", "mountPath": "/live"},
        {"name": "f", "mountPath": "/x/a", "subPath": "a"}, {"name": "f", "mountPath": "/x/b", "subPath": "b"},
        {"name": "t", "mountPath": "/tree"}, {"name": "work", "mountPath": "/own/sub", "subPath": "below"},
    ]);

    world.apply(0, &reader);
    world.until("it is ready", || is_ready(world, "files"));
    until_logged(world, "files", "made");

    let log = world.run(0, &["skein", "logs", "files"]);
    assert!(log.starts_with("onetwo") && log.contains("2000"), "{log}");
    assert!(
        log.lines()
            .any(|line| line.starts_with("-r-xr-x---") && line.contains("2000") && line.contains("a.conf")),
        "{log}"
    );

    assert!(log.lines().any(|line| line.contains(" 2000 ") && line.ends_with("made")), "{log}");
    let read = |path: &str| world.run(0, &["skein", "exec", "files", "--", "cat", path]);
    assert_eq!(read("/live/inner/a"), "one");

    world.apply(0, &config("new"));
    world.until("the change is there", || read("/live/inner/a") == "new");
    assert_eq!(read("/x/a"), "one", "a mounted file stays as it is");
}

pub fn environment_has_services_fields_and_limits(world: &World) {
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "my-db"}, "spec": {"selector": {"app": "none"}, "ports": [{"port": 5432}]}});
    world.apply(0, &service);

    let line = "echo \"$MY_DB_SERVICE_PORT $CORES $HERE\"; grep NoNewPrivs /proc/self/status; cat /proc/sys/net/ipv4/ping_group_range; sleep 999";
    let mut reader = pod("finds", line, "Always");
    reader["spec"]["hostNetwork"] = json!(true);
    reader["spec"]["nodeName"] = json!("host1");

    let container = &mut reader["spec"]["containers"][0];
    container["resources"] = json!({"limits": {"cpu": "1500m"}});
    container["args"] = json!([]);
    container["env"] = json!([
        {"name": "CORES", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}},
        {"name": "HERE", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
    ]);

    world.apply(0, &reader);
    until_logged(world, "finds", &format!("5432 2 {}\nNoNewPrivs:\t0", world.host(0).address()));

    let mut with_sysctl = pod("pings", "cat /proc/sys/net/ipv4/ping_group_range; sleep 999", "Always");
    with_sysctl["spec"]["securityContext"] =
        json!({"sysctls": [{"name": "net.ipv4.ip_unprivileged_port_start", "value": "80"}]});
    world.apply(0, &with_sysctl);
    until_logged(world, "pings", "0\t2147483647");
}

pub fn run_as_non_root_and_deadline_are_enforced(world: &World) {
    let mut root_pod = pod("rootless", "sleep 999", "Always");
    root_pod["spec"]["securityContext"] = json!({"runAsNonRoot": true});
    world.apply(0, &root_pod);

    let mut late_pod = pod("outlived", "sleep 999", "Always");
    world.apply(0, &late_pod);

    world.until("it runs", || world.get(0, "pod", "outlived")["status"]["phase"] == "Running");
    late_pod["spec"]["activeDeadlineSeconds"] = json!(1);
    world.apply(0, &late_pod);
    world.until("it is past its deadline", || {
        let status = &world.get(0, "pod", "outlived")["status"];
        let has_ended = status["containerStatuses"][0]["state"]["terminated"]["exitCode"].is_number();
        status["phase"] == "Failed" && status["reason"] == "DeadlineExceeded" && has_ended
    });

    let mut unstartable_pod = pod("never-begun", "true", "Always");
    unstartable_pod["spec"]["containers"][0]["image"] = json!("missing:1");
    unstartable_pod["spec"]["activeDeadlineSeconds"] = json!(1);
    world.apply(0, &unstartable_pod);
    world.until("it is past its deadline", || world.pod_phase(0, "never-begun") == "Failed");

    let status = world.get(0, "pod", "never-begun")["status"].clone();
    let state = json!({"waiting": {"reason": "DeadlineExceeded"}});
    assert_eq!(
        (&status["reason"], &status["containerStatuses"][0]["state"]),
        (&json!("DeadlineExceeded"), &state)
    );

    world.until("it is refused with the reason", || {
        let state = world.get(0, "pod", "rootless")["status"]["containerStatuses"][0]["state"].clone();
        state["waiting"]["reason"] == "CreateContainerConfigError"
            && state.to_string().contains("runAsNonRoot")
    });
}

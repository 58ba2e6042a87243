//! Docker's Engine API, driven with curl. `programs::docker` uses the real clients.

use serde_json::{Value, json};

use crate::support::shell::sh;
use crate::support::world::World;

/// The status code and the body. `request` is a method, a path and further arguments of curl.
///
/// Only the further arguments are read by the shell. In the path, an `&` would send curl to the background.
pub fn call(world: &World, host: usize, request: &str) -> (u16, String) {
    let (method, rest) = request.split_once(' ').unwrap();
    let (path, arguments) = rest.split_once(' ').unwrap_or((rest, ""));
    assert!(!path.contains('\''), "{request}: the path needs no quotes");

    let curl = "curl -gs --unix-socket /run/skein/docker.sock -w '\\n%{http_code}'";
    let output = sh(world, host, &format!("{curl} -X {method} 'localhost{path}' {arguments}"));

    let (body, status) =
        output.rsplit_once('\n').unwrap_or_else(|| panic!("{request}: no status in {output:?}"));
    (status.parse().unwrap(), body.to_owned())
}

fn call_for_json(world: &World, request: &str) -> Value {
    serde_json::from_str(&call(world, 0, request).1).unwrap()
}

pub fn container_runs_through_its_nodes_socket(world: &World) {
    let command = "echo out; until test -e /go; do sleep 0.1; done; echo err >&2; exit 3";
    let request = json!({"Image": "small:1", "Cmd": ["sh", "-c", command], "Labels": {"engine": "a/b c"}, "ExposedPorts": {"80/tcp": {}}});
    let created = call_for_json(world, &format!("POST /v1.41/containers/create?name=engine -d '{request}'"));
    assert_eq!(created["Warnings"], json!([]));
    let starts = ["POST /containers/engine/start"; 2].map(|request| call(world, 0, request).0);
    assert_eq!(starts, [204, 304]);

    let list = r#"GET /containers/json -G --data-urlencode 'filters={"label":["engine=a/b c"]}'"#;
    let rows = call_for_json(world, list);
    assert_eq!(
        (&rows[0]["Id"], &rows[0]["Ports"]),
        (&created["Id"], &json!([{"PrivatePort": 80, "Type": "tcp"}]))
    );
    assert_eq!(call(world, 1, list), (200, "[]\n".into()), "another node's socket does not show it");
    assert_eq!(call(world, 1, "DELETE /containers/engine?force=1").0, 404);
    assert_eq!(call(world, 0, "DELETE /containers/engine").0, 409);

    let exec = json!({"Cmd": ["sh", "-c", "echo in; exit 2"], "AttachStdout": true});
    let id = call_for_json(world, &format!("POST /containers/engine/exec -d '{exec}'"))["Id"]
        .as_str()
        .unwrap()
        .to_string();
    // A frame of Docker's stream: the stream's number, three zeros, a length of four bytes, and the data.
    assert_eq!(call(world, 0, &format!("POST /exec/{id}/start -d {{}}")).1, "\x01\0\0\0\0\0\0\x03in\n");
    assert_eq!(call_for_json(world, &format!("GET /exec/{id}/json"))["ExitCode"], 2);

    sh(world, 0, "mkdir -p /tmp/engine && cd /tmp/engine && touch go && tar -cf go.tar go");
    assert_eq!(
        call(world, 0, "PUT /containers/engine/archive?path=/ --data-binary @/tmp/engine/go.tar").0,
        200
    );
    assert_eq!(call_for_json(world, "POST /containers/engine/wait")["StatusCode"], 3);
    assert_eq!(call(world, 0, "GET /containers/engine/logs?stderr=1").1, "\x02\0\0\0\0\0\0\x04err\n");
    assert_eq!(call(world, 0, "DELETE /containers/engine").0, 204);
}

pub fn errors_have_dockers_format(world: &World) {
    sh(world, 0, "head -c 4000000 /dev/zero > /tmp/engine-large");

    for (request, code, words) in [
        ("POST /containers/create -d '{'", 400, "invalid JSON"),
        ("POST /containers/create -d '[]'", 400, "JSON object"),
        ("POST /containers/create --data-binary @/tmp/engine-large", 413, "too large"),
        (r#"POST /containers/create -d '{"Image":"none"}'"#, 404, "No such image"),
        (
            r#"POST /containers/create -d '{"Image":"small:1","HostConfig":{"Runtime":"x"}}'"#,
            400,
            "--runtime",
        ),
        (r#"POST /volumes/create -d '{"Name":"v","DriverOpts":{"type":"none"}}'"#, 400, "not supported"),
        ("POST /build -d text", 400, "not a tar archive"),
        ("GET /containers/json?filters=x", 400, "invalid parameter filters"),
        ("GET /containers/none/json", 404, "No such container"),
        ("GET /v1.99/version", 400, "too new"),
        ("GET /swarm", 503, "not a swarm manager"),
        ("POST /swarm/init", 501, "does not support"),
        ("GET /plugins/team/none/json", 404, "not found"),
        ("POST /plugins/pull", 501, "does not support"),
        ("GET /none", 404, "page not found"),
    ] {
        let (status, body) = call(world, 0, request);
        let message = serde_json::from_str::<Value>(&body).unwrap()["message"].as_str().unwrap().to_string();
        assert!(status == code && message.contains(words), "{request}: {status} {message}");
    }

    assert_eq!(sh(world, 0, "stat -c %a /run/skein/docker.sock; test ! -e /run/docker.sock"), "600\n");
}

//! The number of requests that pulls send to a registry.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use serde_json::{Value, json};

use crate::support::images::{image_with, unpack};
use crate::support::world::{World, pod};

/// Serves `app:1` after a short Retry-After, returns a long one for `app:busy`, and has `app:huge`, which fits on no disk.
struct CountingRegistry {
    listener: TcpListener,
    files: Vec<(String, Vec<u8>)>,
    /// The last part of each path.
    requests: Vec<String>,
}

impl CountingRegistry {
    fn file(&self, name: &str) -> &[u8] {
        &self.files.iter().find(|(path, _)| path.ends_with(name.trim_start_matches("sha256:"))).unwrap().1
    }

    fn manifest(&self) -> Value {
        let index: Value = serde_json::from_slice(self.file("index.json")).unwrap();
        serde_json::from_slice(self.file(index["manifests"][0]["digest"].as_str().unwrap())).unwrap()
    }

    fn count(&self, name: &str) -> usize {
        self.requests.iter().filter(|request| *request == name).count()
    }

    fn serve_pending(&mut self) {
        while let Ok((mut stream, _)) = self.listener.accept() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let Some(name) = head.split(' ').nth(1).and_then(|path| path.rsplit('/').next()) else {
                continue;
            };

            let mut manifest = self.manifest();
            let (status, body) = match name {
                "busy" => ("429 Too Many Requests\r\nRetry-After: 600", Vec::new()),
                "1" if self.count("1") == 0 => ("429 Too Many Requests\r\nRetry-After: 1", Vec::new()),
                "1" => ("200 OK", manifest.to_string().into()),
                "huge" => {
                    manifest["layers"][0]["size"] = json!(1_u64 << 50);
                    ("200 OK", manifest.to_string().into())
                }
                blob => ("200 OK", self.file(blob).into()),
            };

            let head =
                format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len());
            stream.write_all(&[head.into_bytes(), body].concat()).unwrap();
            self.requests.push(name.into());
        }
    }
}

pub fn pulls_are_shared_and_honor_retry_after(world: &World) {
    let listener = world.host(0).within(|| TcpListener::bind((world.host(0).address(), 0))).unwrap().unwrap();
    listener.set_nonblocking(true).unwrap();

    let address = listener.local_addr().unwrap();
    let files = unpack(&image_with("www/counted", b"counted", "counted:1"));
    let mut registry = CountingRegistry { listener, files, requests: Vec::new() };

    let directory = format!("/etc/skein/certs.d/{address}");
    let line =
        format!("mkdir -p {directory} && echo 'server = \"http://{address}\"' > {directory}/hosts.toml");
    for host in 0..3 {
        world.run(host, &["sh", "-c", &line]);
    }

    let pods = world.create_namespace("counted").replace("configmaps", "pods");
    let mut run = |tag: &str, hosts: &[usize], words: &str| {
        for host in hosts {
            let mut pod = pod(&format!("{tag}-{host}"), "true", "Never");
            pod["spec"]["containers"][0]["image"] = json!(format!("{address}/app:{tag}"));
            pod["spec"]["nodeName"] = json!(world.host(*host).name());
            world.api(0).post(&pods, &pod).unwrap();
        }

        world.until(words, || {
            registry.serve_pending();
            let pod_json = |host| world.api(0).get(&format!("{pods}/{tag}-{host}")).unwrap().to_string();
            hosts.iter().all(|host| pod_json(host).contains(words))
        });
    };

    run("huge", &[0], "not enough disk space: the image is");
    for host in 0..3 {
        run("busy", &[host], "retry after 600 s");
    }

    run("1", &[0, 1, 2], "Succeeded");
    let layer_requests = registry.count(registry.manifest()["layers"][0]["digest"].as_str().unwrap());
    assert_eq!(
        (registry.count("busy"), registry.count("1"), layer_requests),
        (1, 2, 1),
        "{:?}",
        registry.requests
    );
    assert!(
        !world.run(0, &["skein", "events", "-n", "counted"]).contains("retry after 1 s"),
        "a short Retry-After is waited out silently"
    );

    world.run(0, &["skein", "delete", "namespace", "counted", "--no-wait"]);
}

//! Compares the built-in registry with Debian's docker-registry by pushing and pulling 200 MB images with
//! skopeo, over TLS on one host.
//!
//! skein also replicates each image to a second node before it acknowledges the push. The last part compares
//! copying an image to one node and to four at once.

use std::panic::resume_unwind;
use std::path::Path;
use std::time::Duration;

use super::{BenchError, Cluster, summarize};
use crate::Host;

const ROUNDS: usize = 5;
/// Each writes 1.8 GB.
const COPY_ROUNDS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(300);
/// The port of docker-registry.
const DOCKER_REGISTRY_PORT: u16 = 5002;
/// Creates an image in skopeo's directory format, with four new, unique compressed layers of 50 MB.
const CREATE_IMAGE_SCRIPT: &str = r#"
rm -rf /srv/image && mkdir /srv/image && cd /srv/image
printf 'Directory Transport Version: 1.1\n' > version
part() {
    hash=$(sha256sum "$1" | cut -d' ' -f1)
    printf '{"mediaType": "application/vnd.oci.image.%s", "digest": "sha256:%s", "size": %s}' "$2" "$hash" "$(stat -c %s "$1")"
    mv "$1" "$hash"
}
printf '{"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": []}}' > config
layers=
for layer in 1 2 3 4; do
    head -c 50000000 /dev/urandom | gzip -1 > layer
    layers="$layers${layers:+, }$(part layer layer.v1.tar+gzip)"
done
printf '{"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json", "config": %s, "layers": [%s]}' "$(part config config.v1+json)" "$layers" > manifest.json
"#;

pub fn compare_with_docker_registry(cluster: &Cluster) -> Result<(), BenchError> {
    let host = cluster.host(0);
    let shell = |line: &str| host.command(["sh", "-c", line]).timeout(TIMEOUT).run_ok();
    shell("echo secret | skein user add bench --password-stdin --admin && skein registry trust")?;

    let docker_registry = format!("{}:{DOCKER_REGISTRY_PORT}", host.address());
    shell(&format!(
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout /srv/key -out /srv/crt -days 9 -subj /CN=other -addext subjectAltName=IP:{} 2>/dev/null
        mkdir -p /etc/docker/certs.d/{docker_registry} && cp /srv/crt /etc/docker/certs.d/{docker_registry}/ca.crt
        echo 'version: 0.1\nstorage: {{filesystem: {{rootdirectory: /srv/registry}}}}\nhttp: {{addr: \"{docker_registry}\", tls: {{certificate: /srv/crt, key: /srv/key}}}}' > /srv/registry.yml",
        host.address()
    ))?;

    let _registry = host.spawn(["docker-registry", "serve", "/srv/registry.yml"])?;
    cluster.wait_until("docker-registry to respond", || {
        Ok(host.run(["curl", "-sk", &format!("https://{docker_registry}/v2/")])?.success())
    })?;

    let registries = [("ours", "registry.skein:5000".to_string()), ("docker-registry", docker_registry)];
    let mut pushes = [Vec::new(), Vec::new()];
    let mut pulls = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        shell(CREATE_IMAGE_SCRIPT)?;

        // Alternate the order, because the first to run has a colder disk cache.
        for index in [round % 2, 1 - round % 2] {
            let image = format!("docker://{}/bench:{round}", registries[index].1);
            pushes[index].push(time_copy(host, "dir:/srv/image", &image)?);
            pulls[index].push(time_copy(host, &image, "dir:/srv/pulled")?);
            shell("rm -rf /srv/pulled")?;
        }
    }

    for (what, times) in [("push", pushes), ("pull", pulls)] {
        for ((name, _), times) in registries.iter().zip(times) {
            println!("{what} of 200 MB, {name}: {}", summarize(times));
        }
    }

    measure_node_copies(&cluster.directory.with_file_name("copies"))
}

/// Copies an image with skopeo and returns the duration in milliseconds.
fn time_copy(host: &Host, from: &str, to: &str) -> Result<f64, BenchError> {
    let credentials = |location: &str, side: &str| {
        if location.contains("registry.skein") {
            vec![format!("--{side}-creds"), "bench:secret".into()]
        } else {
            Vec::new()
        }
    };

    let mut argv: Vec<String> = ["skopeo", "--insecure-policy", "copy", "-q"].map(String::from).into();
    argv.extend(credentials(from, "src").into_iter().chain(credentials(to, "dest")));
    argv.extend([from.into(), to.into()]);

    let started_at = crate::clock::now();
    host.command(&argv).timeout(TIMEOUT).run_ok()?;
    Ok(started_at.elapsed().as_secs_f64() * 1000.0)
}

/// Six hosts: two have a pushed image, and one or all of the others fetch, verify and sync it. Nothing is unpacked.
fn measure_node_copies(directory: &Path) -> Result<(), BenchError> {
    let cluster = Cluster::form_with("copies", directory, 6, |_| Ok(()))?;
    let first_host = cluster.host(0);

    let hosts = cluster.testbed.hosts();
    for host in &hosts[3..] {
        cluster.add_node(host, &["--no-voter"])?;
    }

    for host in hosts {
        host.run_ok(["skein", "registry", "trust"])?;
    }

    let shell = |line: &str| first_host.command(["sh", "-c", line]).timeout(TIMEOUT).run_ok();
    shell(
        "echo secret | skein user add bench --password-stdin && skein repository share bench/app --public",
    )?;

    let mut times = [(1, Vec::new()), (4, Vec::new())];
    for _ in 0..COPY_ROUNDS {
        for (count, times) in &mut times {
            shell(CREATE_IMAGE_SCRIPT)?;
            time_copy(first_host, "dir:/srv/image", "docker://registry.skein:5000/bench/app:1")?;

            let layers = shell("find /srv/image -size +1M -printf '%f '")?;
            let layers: Vec<&str> = layers.split_whitespace().collect();
            let lacks_layers = |host: &&Host| {
                !layers.iter().any(|layer| host.data_path().join("blobs/sha256").join(layer).exists())
            };
            let receivers: Vec<&Host> = hosts.iter().filter(lacks_layers).take(*count).collect();

            // Skip the round if a third copy was made because a holder seemed dead.
            if receivers.len() == *count {
                times.push(time_fetch(&receivers, &layers)?);
            }

            shell("skein rmi registry.skein:5000/bench/app:1")?;
        }
    }

    for (count, times) in times {
        println!("verified copy of 200 MB, to {count} other nodes at once: {}", summarize(times));
    }

    Ok(())
}

/// Milliseconds until all hosts have the layers. A node serves a blob's first byte only after it has stored all of it.
fn time_fetch(hosts: &[&Host], layers: &[&str]) -> Result<f64, BenchError> {
    let line = format!(
        "curl -sSf --fail-early -Z --parallel-immediate -r 0-0 --cacert /etc/docker/certs.d/registry.skein:5000/ca.crt \
         'https://registry.skein:5000/v2/bench/app/blobs/sha256:{{{}}}' >/dev/null",
        layers.join(",")
    );

    let started_at = crate::clock::now();
    crate::clock::threads(|scope| {
        let fetches: Vec<_> = hosts
            .iter()
            .map(|host| scope.spawn(|| host.command(["sh", "-c", &line]).timeout(TIMEOUT).run_ok()))
            .collect();

        fetches
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)).map(drop))
    })?;

    Ok(started_at.elapsed().as_secs_f64() * 1000.0)
}

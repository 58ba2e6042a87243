//! Compares the request rate of the Ingress proxy and Debian's nginx, on one host with the same backend pod.
//! Both write an access log.

use serde_json::{Value, json};

use super::network::expose;
use super::rates::{self, ROUND_SECONDS, Side};
use super::{BenchError, Cluster, processes};

const NGINX_COMMON_CONFIG: &str = "daemon off; user root root; pid /tmp/bench.pid; events { worker_connections 4096; }
http { client_body_temp_path /tmp; proxy_temp_path /tmp; fastcgi_temp_path /tmp; uwsgi_temp_path /tmp; scgi_temp_path /tmp;
keepalive_requests 1000000;";
const NGINX_PROXY_CONFIG: &str = "access_log /srv/nginx.log combined buffer=64k;
server { listen 8080 reuseport; listen 8443 ssl reuseport; ssl_protocols TLSv1.3; ssl_certificate /srv/web.crt; ssl_certificate_key /srv/web.key;
location / { proxy_pass http://pod; proxy_http_version 1.1; proxy_set_header Connection ''; proxy_set_header Host $host;
proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Real-IP $remote_addr; proxy_set_header X-Forwarded-Host $host;
proxy_set_header X-Forwarded-Proto $scheme; proxy_set_header X-Forwarded-Port $server_port; } }";

/// Starts the backend `site`: an nginx pod behind a Service and an Ingress. Returns the Service.
pub fn start_site(cluster: &Cluster) -> Result<Value, BenchError> {
    let host = cluster.host(0);
    let shell = |line: &str| host.run_ok(["sh", "-ec", line]);

    std::fs::write(
        host.srv_path().join("pod.conf"),
        format!(
            "{NGINX_COMMON_CONFIG} access_log off; server {{ listen 80; return 200 {}; }} }}",
            "x".repeat(1000)
        ),
    )?;

    let mounts = ["/usr", "/lib", "/lib64", "/srv", "/etc/passwd", "/etc/group"]
        .map(|path| format!("-v {path}:{path}:ro"))
        .join(" ");
    shell(&format!(
        "skein run -d --name site -l app=site {mounts} {} /usr/sbin/nginx -e stderr -c /srv/pod.conf",
        cluster.image
    ))?;
    let service = expose(cluster, "site", "ClusterIP", 80)?;

    let spec = json!({"defaultBackend": {"service": {"name": "site", "port": {"number": 80}}}});
    cluster.api(0).post(
        "/apis/networking.k8s.io/v1/namespaces/default/ingresses",
        &json!({"metadata": {"name": "site"}, "spec": spec}),
    )?;

    Ok(service)
}

/// A shell command that prints the requests per second that a URL serves.
pub fn load_command(flags: &str, url: &str) -> String {
    format!(
        "wrk -t1 -c64 -d{ROUND_SECONDS}s {flags} {url} | awk '/Non-2xx/ {{exit 1}} /^Requests/ {{print $2}}'"
    )
}

pub fn compare_with_nginx(cluster: &Cluster) -> Result<(), BenchError> {
    let host = cluster.host(0);
    let shell = |line: &str| host.run_ok(["sh", "-ec", line]);
    let write = |name: &str, text: String| std::fs::write(host.srv_path().join(name), text);
    start_site(cluster)?;

    // The proxy to compare with: nginx on the host, in front of the same pod.
    let pod_ip = shell("skein get pod site -o jsonpath={.status.podIP}")?;
    shell(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=web -out /srv/web.crt -keyout /srv/web.key",
    )?;

    let upstream = format!("upstream pod {{ server {pod_ip}; keepalive 64; keepalive_requests 1000000; }}");
    write(
        "nginx.conf",
        format!(
            "worker_processes auto; {} {upstream} {NGINX_PROXY_CONFIG} }}",
            NGINX_COMMON_CONFIG.replace("/tmp", "/srv")
        ),
    )?;

    let _nginx = host.spawn(["nginx", "-e", "stderr", "-c", "/srv/nginx.conf"])?;
    cluster.wait_until("both proxies to respond", || {
        Ok(shell("curl -f 127.0.0.1; curl -f 127.0.0.1:8080").is_ok())
    })?;

    for (case, flags, scheme, port) in [
        ("keep-alive", "", "http", 80),
        ("new connections", "-H 'Connection: close'", "http", 80),
        ("TLS", "", "https", 443),
    ] {
        let side = |name, port, pids| Side {
            name,
            command: load_command(flags, &format!("{scheme}://127.0.0.1:{port}")),
            pids,
        };

        let ours = side("ours", port, processes::agent(host).into_iter().collect());
        let nginx = side("nginx", 8000 + port, processes::named(host, "nginx"));
        rates::compare(host, &format!("requests per second, {case}"), [ours, nginx])?;
    }

    shell("kill $(cat /srv/bench.pid); skein rm -f site; skein delete service/site ingress/site")?;
    Ok(())
}

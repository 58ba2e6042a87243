//! Ingresses on a running cluster: ports, changes under load, addresses and trusted proxies.

use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::ingress::{
    curl_outside, deploy_web, ingress, until_event, web_tls_spec, write_certificate,
};
use crate::support::shell::sh;
use crate::support::world::World;

const ADDRESS: &str = "10.77.0.200";

/// The errors that a client gets while `act` runs.
fn failures_while(world: &World, act: impl FnOnce() + Send) -> Vec<String> {
    let mut failures = Vec::new();
    let is_done = AtomicBool::new(false);
    testbed::clock::threads(|scope| {
        let acting = scope.spawn(act);
        while !is_done.swap(acting.is_finished(), Relaxed) {
            let output = curl_outside(world, ADDRESS, "-k 'https://web.test/?[1-5]'");
            failures.extend(output.lines().filter(|line| *line != "hello").map(String::from));
        }
    });

    failures
}

#[test]
fn ingress_is_served_through_changes_and_failures() {
    let world = &World::cluster(3, "ingress");
    let addresses =
        || sh(world, 0, "skein get ingress web -o jsonpath='{.status.loadBalancer.ingress[*].ip}'");
    assert!(!sh(world, 0, "ss -ltn").contains(":80 "));

    let port_squatter = world.host(2).spawn(["busybox", "httpd", "-f", "-p", "80", "-h", "/srv"]).unwrap();
    world.until("another program has the port", || sh(world, 2, "ss -ltn").contains(":80 "));
    world.apply(0, &ingress("web", json!({}), web_tls_spec()));

    for text in ["Port 80 on host3", "Service web not found", "Secret web-tls not found"] {
        until_event(world, text);
    }

    assert_eq!(addresses(), "10.77.0.11 10.77.0.12");
    drop(port_squatter);
    world.until("it is free", || addresses().ends_with(".13"));
    let output = sh(
        world,
        0,
        "skein annotate ingress web nginx.ingress.kubernetes.io/limit-rps=5 nginx.ingress.kubernetes.io/proxy-body-size=much 2>&1",
    );
    assert!(
        output.contains("limit-rps has no effect") && output.contains("The Ingress returns 503"),
        "{output}"
    );

    sh(
        world,
        0,
        "skein annotate --overwrite ingress web nginx.ingress.kubernetes.io/proxy-body-size=1k; head -c 3M /dev/zero > /srv/big",
    );

    deploy_web(world, 3);
    sh(world, 0, &format!("skein address-pool add {ADDRESS}"));
    world.until("it has the pool's address", || {
        addresses() == ADDRESS && curl_outside(world, ADDRESS, "-kL web.test") == "hello\n"
    });

    // Certificate changes and rollouts lose no request.
    let failures = failures_while(world, || {
        for name in ["first", "second"] {
            write_certificate(world, name, "DNS:web.test");
            sh(
                world,
                0,
                &format!(
                    "skein create secret tls web-tls --cert /srv/{name}.crt --key /srv/{name}.key --dry-run=client -o json | skein apply -f -"
                ),
            );

            let flags =
                format!("-i --cacert {}/{name}.crt https://web.test", world.host(0).srv_path().display());
            world.until("the certificate is served", || {
                curl_outside(world, ADDRESS, &flags).starts_with("HTTP/2 200")
            });
            world.apply(0, &ingress(name, json!({}), json!([])));
            sh(world, 0, "skein rollout restart deployment/web && skein rollout status deployment/web");
        }
    });

    assert_eq!(failures, [""; 0]);

    let output = curl_outside(
        world,
        ADDRESS,
        &format!("-k --data-binary @{}/big https://web.test", world.host(0).srv_path().display()),
    );
    assert!(output.starts_with("413 "), "{output}");

    let holder = |seen_by| {
        (0..3)
            .find(|host| sh(world, seen_by, "skein address-pool ls").contains(world.host(*host).name()))
            .unwrap()
    };

    let first_holder = holder(0);
    let log = sh(world, first_holder, "grep ' 200 ' /var/lib/skein/access.log");
    assert!(log.starts_with("10.77.0.100 ") && log.contains(" default/web 10.42."), "{log}");

    world.host(first_holder).stop_agent(Signal::SIGKILL).unwrap();
    assert_eq!(
        curl_outside(world, ADDRESS, "-kL web.test"),
        "hello\n",
        "a request waits for the address to move"
    );

    world.testbed.outside().run(["ip", "neigh", "flush", "all"]).unwrap();
    assert_eq!(curl_outside(world, ADDRESS, "-kL web.test"), "hello\n", "only the new holder answers ARP");

    world.host(first_holder).start_agent().unwrap();
    world.until("it is back", || world.host(first_holder).run(["skein", "net", "check"]).unwrap().success());

    let second_holder = holder(first_holder);
    // The indexes add up to 3, so the first of these is the node that never held the address.
    let [isolated_node, rest @ ..] =
        [3 - first_holder - second_holder, first_holder, second_holder].map(|host| world.host(host).name());
    let failures = failures_while(world, || {
        world.testbed.partition(&[&[isolated_node], &[rest[0], rest[1], "outside"]]).unwrap();
        world.until("it is dead", || sh(world, second_holder, "skein node ls").contains("dead"));
    });
    assert_eq!(failures, [""; 0]);

    sh(world, second_holder, "skein delete ingress --all");
    world.until("the ports are released", || !sh(world, second_holder, "ss -ltn").contains(":80 "));
}

#[test]
fn trusted_proxies_apply_at_once_and_persist() {
    let world = &World::cluster(1, "trusted-proxies");
    deploy_web(world, 1);

    let denylist = json!({"nginx.ingress.kubernetes.io/denylist-source-range": "192.0.2.1"});
    world.apply(0, &ingress("web", denylist, web_tls_spec()));

    let get = |flags: &str| curl_outside(world, "10.77.0.11", flags);
    let forwarded_request = "-H 'X-Forwarded-Proto: https' -H 'X-Forwarded-For: 192.0.2.2' web.test";
    world.until("the headers are not trusted", || get(forwarded_request).starts_with("308 "));

    let annotate = "skein annotate --overwrite namespace kube-system";
    let error = world.fails(0, &["sh", "-c", &format!("{annotate} skein.dev/use-forwarded-headers=true")]);
    assert!(error.contains("list the addresses of your load balancers"), "{error}");

    sh(
        world,
        0,
        &format!("{annotate} skein.dev/use-forwarded-headers=true skein.dev/proxy-real-ip-cidr=10.77.0.100"),
    );

    world.until("they are trusted", || get(forwarded_request) == "hello\n");
    assert!(get("-H 'X-Forwarded-For: 192.0.2.1' web.test").starts_with("403 "));

    world.until("the client is logged", || {
        sh(world, 0, "cat /var/lib/skein/access.log").contains("\n192.0.2.2 - - ")
    });

    sh(world, 0, &format!("{annotate} skein.dev/use-forwarded-headers- skein.dev/use-proxy-protocol=true"));
    world.until("the header precedes TLS", || get("--haproxy-protocol -k https://web.test") == "hello\n");
    world.host(0).kill_agent(Signal::SIGKILL).unwrap();

    world.until("the next agent reads the header", || {
        let limit = std::time::Duration::from_secs(2);
        let stream = world.testbed.outside().connect(([10, 77, 0, 11], 80).into(), limit);
        let mut response = String::new();
        let _ = stream.and_then(|mut stream| {
            stream.write_all(
                b"PROXY TCP4 192.0.2.1 10.77.0.100 1 80\r\nGET / HTTP/1.0\r\nHost: web.test\r\n\r\n",
            )?;
            stream.read_to_string(&mut response)
        });

        assert!(!response.contains(" 400 "), "the port opened before the settings applied");
        response.contains(" 403 ")
    });

    world.until("a missing header is logged", || {
        assert!(get("web.test").starts_with("curl: "));
        world.testbed.logs("host1").unwrap().contains("10.77.0.100, because it sent no PROXY protocol header")
    });
    assert!(
        sh(world, 0, "curl -s -H 'Host: web.test' 10.77.0.11").starts_with("308 "),
        "others need no header"
    );
}

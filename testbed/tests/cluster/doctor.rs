//! `skein doctor`, and the warnings of `skein join` about closed ports.

use serde_json::json;

use crate::services::sh;
use crate::world::World;

#[test]
fn what_is_in_the_way_is_named_with_a_line_that_mends_it() {
    let world = &World::bare(2, "doctor");
    // How fast the disk is, is not ours to say.
    let faults = |words: &str| {
        sh(
            world,
            1,
            &format!(
                "skein doctor {words} > /srv/said; grep -q kernel /srv/said && sed '/FAULT/!d; /to sync a write/d' /srv/said"
            ),
        )
    };
    let firewall = |host, rule: &str| {
        let chain = "inet filter input";
        sh(
            world,
            host,
            &format!(
                "nft 'add table inet filter; add chain {chain} {{ type filter hook input priority 0; }}; flush chain {chain}; add rule {chain} {rule}'"
            ),
        );
    };
    let mend =
        |host, said: &str| sh(world, host, said.split('\'').find(|part| part.starts_with("nft ")).unwrap());
    sh(world, 0, "skein init");
    assert_eq!(faults("https://10.77.0.11:6443"), "");
    assert!(faults("localhost:7000").contains("127.0.0.1 does not respond on 6443/tcp or 7000/udp"));
    let other = world.host(1).spawn(["busybox", "httpd", "-f", "-p", "6443"]).unwrap();
    world.until("a taken port is named", || faults("").contains("6443/tcp is in use"));
    drop(other);
    firewall(0, "udp dport 7443 drop");
    let said = faults("10.77.0.11");
    assert!(said.contains("port 7443/udp of 10.77.0.11 is closed"), "{said}");
    mend(0, &said);

    firewall(1, "tcp dport 6443 drop");
    let said = sh(world, 1, &format!("{} 2>&1", world.join_words(0).join(" ")));
    assert!(
        said.contains("seen from host1: port 6443/tcp of host2 is closed") && !said.contains("from host2"),
        "{said}"
    );
    mend(1, &said);
    assert_eq!(faults(""), "");
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    world.apply(0, &json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "web"}, "spec": {"defaultBackend": backend}}));
    firewall(0, "tcp dport 80 drop");
    assert_eq!(faults(""), "");
    assert_eq!(
        sh(world, 1, "grep ' note ' /srv/said | grep -o 'port.*closed'"),
        "port 80/tcp of host1 is closed\n"
    );
    for (rule, told) in [
        ("udp dport 4789 drop", "4789/udp is closed to or from host1"),
        ("udp length > 1470 drop", "mtu 1490'"),
    ] {
        firewall(0, rule);
        let said = faults("");
        assert!(said.contains(told), "{said}");
    }
    firewall(
        0,
        "accept; add chain inet filter forward { type filter hook forward priority 0; policy drop; }",
    );
    assert!(
        faults("").contains("chain inet filter forward drops")
            && !world.host(0).run(["skein", "doctor"]).unwrap().success()
    );
}

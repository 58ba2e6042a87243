//! Credentials that are about to expire: their warnings, their renewal, and the error afterwards.

use serde_json::Value;
use testbed::KillMode;

use crate::support::cases::{cases, run_in_order};
use crate::support::faults::set_clock;
use crate::support::shell::{expect_exit, expect_success, sh, try_sh};
use crate::support::world::World;

const DAY_S: i64 = 86_400;

/// Runs a command with the kubeconfig that `name` has on the first host.
fn as_user(name: &str, command: &str) -> String {
    format!("skein --kubeconfig /srv/{name} {command}")
}

/// The newest credential of a user.
fn credential(world: &World, user: &str) -> Value {
    let list: Value =
        sh(world, 0, &format!("skein credential ls --all --user {user} -o json")).parse().unwrap();
    list["items"].as_array().unwrap().last().unwrap().clone()
}

fn id(world: &World, user: &str) -> String {
    credential(world, user)["id"].as_str().unwrap().into()
}

fn expiry(world: &World, user: &str) -> String {
    jiff::Timestamp::from_second(credential(world, user)["expires"].as_i64().unwrap()).unwrap().to_string()
}

fn status(world: &World) -> String {
    try_sh(world, 0, "skein cluster status").1
}

fn set_day(world: &World, day: i64) {
    for index in 0..3 {
        set_clock(world, index, day * DAY_S);
    }

    for index in 0..3 {
        world.until("the node is ready, with a valid certificate", || {
            let pem = std::fs::read_to_string(world.host(index).data_path().join("member/node.crt")).unwrap();
            let der = agent_cluster::identity::pki::certificate_der(&pem).unwrap();
            let (_, until) = agent_cluster::identity::pki::validity(&der).unwrap();

            until > agent_cluster::clock::wall().as_second() + day * DAY_S
                && try_sh(world, index, "curl -skf -m 8 https://127.0.0.1:6443/readyz").0 == 0
        });
    }
}

#[test]
fn credential_in_use_warns_before_it_expires() {
    let world = &World::without_agents(3, "expiry");
    for index in 0..3 {
        set_clock(world, index, 0);
        world.host(index).start_agent().unwrap();
        world.wait_for_unjoined_agent(index);
    }
    world.form_cluster();

    for (user, flags) in [("ann", "--group staff --renewable-for 500d"), ("bob", ""), ("unused", "")] {
        sh(world, 0, &format!("skein user add {user} --no-password"));
        sh(world, 0, &format!("skein kubeconfig --user {user} {flags} >/srv/{user}"));
    }

    // Nothing listens on this port of the first node. The problems are listed all the same.
    sh(world, 0, &format!("skein notifications add hook http://{}:9", world.host(0).address()));

    run_in_order(cases![
        new_credential_neither_warns_nor_renews(world),
        use_warns_the_holder_and_the_administrators(world),
        holder_renews_only_with_the_issuers_consent(world),
        expired_credential_is_named_with_its_date(world),
    ]);
}

fn new_credential_neither_warns_nor_renews(world: &World) {
    assert!(!expect_success(world, 0, &as_user("ann", "auth whoami")).contains("Warning"));
    expect_exit(world, 0, &as_user("ann", "credential renew"), 1, "not due for renewal");

    expect_exit(world, 0, "skein kubeconfig --renewable-for 30d", 1, "longer than --ttl");
    expect_exit(world, 0, "skein credential renew", 1, "--kubeconfig");
}

fn use_warns_the_holder_and_the_administrators(world: &World) {
    set_day(world, 340);
    assert!(!status(world).contains("credential"), "none has been used since");

    let warning =
        format!("Warning: your credential {} expires at {}", id(world, "bob"), expiry(world, "bob"));
    let output = expect_success(world, 0, &as_user("bob", "auth whoami"));
    assert_eq!(output.matches(&warning).count(), 1, "{output}");
    expect_exit(world, 0, &as_user("ann", "auth whoami"), 0, "run 'skein credential renew'");

    // kubectl has the machine's time, at which the nodes' certificates are not valid yet.
    let insecure = "kubectl --kubeconfig /srv/bob --cache-dir /tmp/kube --insecure-skip-tls-verify";
    expect_exit(world, 0, &format!("{insecure} get --raw /version"), 0, &warning);

    for user in ["ann", "bob"] {
        let id = id(world, user);
        world.until("the use is reported", || {
            status(world).contains(&format!("credential {id} of {user} is in use, and expires at"))
                && sh(world, 0, "skein notifications ls").contains(&id)
        });
    }
    assert!(!status(world).contains("unused"));

    let revision = || world.status(0).unwrap()["revision"].clone();
    world.until("further requests write nothing", || {
        let before = revision();
        sh(world, 0, &format!("for _ in 1 2 3; do {}; done", as_user("bob", "auth whoami")));
        revision() == before
    });
}

fn holder_renews_only_with_the_issuers_consent(world: &World) {
    expect_exit(world, 0, &as_user("bob", "credential renew"), 1, "cannot be renewed");

    let old = credential(world, "ann");
    let old_id = id(world, "ann");
    sh(world, 0, "cp /srv/ann /srv/old");
    expect_exit(world, 0, &as_user("ann", "credential renew"), 0, "Updated /srv/ann");

    let new = credential(world, "ann");
    assert_eq!(new["groups"], old["groups"]);
    let excess_s = new["expires"].as_i64().unwrap() - old["renewableUntil"].as_i64().unwrap();
    assert!(excess_s.abs() < 60 && new["renewableUntil"].is_null(), "{old} {new}");

    assert!(!expect_exit(world, 0, &as_user("ann", "auth whoami"), 0, "staff").contains("Warning"));
    expect_exit(world, 0, &as_user("old", "auth whoami"), 0, &format!("renewed as {}", id(world, "ann")));
    assert!(!status(world).contains(&old_id));

    let audit_search =
        format!("grep -r credential-renewals /var/lib/skein/audit | grep {}", id(world, "ann"));
    world.until("the renewal is audited", || (0..3).any(|index| try_sh(world, index, &audit_search).0 == 0));

    // Whoever has renewed a stolen credential loses the renewal with it.
    sh(world, 0, &format!("skein credential revoke {old_id}"));
    expect_exit(world, 0, &as_user("ann", "auth whoami"), 1, "revoked");
}

fn expired_credential_is_named_with_its_date(world: &World) {
    let id = id(world, "bob");
    let expiry = expiry(world, "bob");
    set_day(world, 366);

    // The use is in the store, so it outlives a node.
    let victim = world.leader(0).unwrap().max(1);
    world.host(victim).kill(KillMode::Silent).unwrap();
    world.until("a leader responds", || try_sh(world, 0, "skein credential ls").0 == 0);

    expect_exit(
        world,
        0,
        &as_user("bob", "auth whoami"),
        1,
        &format!("the credential {id} expired at {expiry}"),
    );
    assert!(!sh(world, 0, "skein credential ls").contains(&id));
    assert!(sh(world, 0, "skein credential ls --all").contains(&id));
    assert!(status(world).contains(&format!("credential {id} of bob was in use, and expired at {expiry}")));

    sh(world, 0, &format!("skein credential revoke {id}"));
    assert!(!status(world).contains(&id));
}

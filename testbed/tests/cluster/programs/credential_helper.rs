//! Docker's credential helper `pass`, with its encrypted store, serves `skein login` and a node's login.

use serde_json::json;

use super::install_packages;
use crate::support::images::{image_with, start_registry};
use crate::support::shell::sh;
use crate::support::world::{World, pod};

const CREATE_STORE: &str = "
export HOME=/srv
gpg --batch --passphrase '' --quick-generate-key node future-default default never
pass init node
mkdir /srv/.docker
echo '{\"credsStore\": \"pass\"}' >/srv/.docker/config.json
";

fn until_status_has(world: &World, text: &str) {
    world.until(text, || world.get(0, "pod", "private")["status"].to_string().contains(text));
}

#[test]
fn pods_pull_with_the_login_that_the_helper_stores() {
    let world = &World::unjoined_with_variable(2, "credential-helper", "HOME=/srv");
    world.form_cluster();

    let (_server, registry) = start_registry(world, 5003, true);
    let image = format!("{registry}/private:1");

    std::fs::write(
        world.host(1).srv_path().join("private.tar"),
        image_with("www/private", b"text", "private:1"),
    )
    .unwrap();
    let copy =
        "skopeo --insecure-policy copy --dest-tls-verify=false --dest-creds user:secret --preserve-digests";
    sh(world, 1, &format!("{copy} oci-archive:/srv/private.tar docker://{image}"));

    install_packages(world, "credential-helper", 0);
    world.run(0, &["sh", "-ec", CREATE_STORE]);

    let login = format!("registry = \"{registry}\"\nnamespaces = [\"default\"]\nhelper = \"pass\"\n");
    let install = ["install", "-D", "-m", "600", "/dev/stdin", "/etc/skein/logins.d/private.toml"];
    world.host(0).command(install).stdin(login).run_ok().unwrap();

    // The store has no entry yet.
    let mut private = pod("private", "true", "Never");
    private["spec"]["containers"][0]["image"] = json!(image);
    private["spec"]["nodeName"] = json!("host1");
    world.apply(0, &private);
    until_status_has(world, "docker-credential-pass");

    sh(world, 0, &format!("echo secret | HOME=/srv skein login {registry} --username user --password-stdin"));
    assert!(!sh(world, 0, "cat /srv/.docker/config.json").contains("\"auth\""));
    assert!(sh(world, 0, "HOME=/srv docker-credential-pass list").contains(&registry));

    until_status_has(world, "Succeeded");
}

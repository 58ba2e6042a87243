//! Runs the commands and the manifest of docs/run/git.md. Only the repository's URL and the base image are stand-ins.

use std::time::Duration;

use crate::support::shell::{expect_success, sh, try_sh, until_prints};
use crate::support::world::World;

const PAGE: &str = include_str!("../../../../docs/run/git.md");

/// Builds the base image from this machine's Git, with the libraries that Git and a development build of skein need.
const PREPARE: &str = r"mkdir -p bin base/root/bin
strip -o bin/skein /usr/local/bin/skein
cp $(command -v git) base/root/bin/
for script in submodule sh-setup sh-i18n; do cp --parents $(git --exec-path)/git-$script base/root; done
cp -L --parents $(ldd bin/skein base/root/bin/git | grep -o '/[^ ]*\.so[^ ]*' | sort -u) base/root
printf 'FROM small:1\nCOPY root /\nENV PATH=/usr/local/bin:/bin\n' >base/Dockerfile
skein build -t buildpack-deps:bookworm-scm base
git init --quiet --initial-branch main shop";

fn blocks(language: &str) -> Vec<&'static str> {
    PAGE.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix(language)).collect()
}

fn run(world: &World, script: &str) -> String {
    expect_success(world, 0, &format!("set -e; cd /srv; PATH=/srv/bin:$PATH\n{script}"))
}

/// Commits these ConfigMaps as the only manifests.
fn commit(world: &World, names: &str) {
    let script = format!(
        "cd shop; rm -rf manifests; mkdir -p manifests/web
        for name in {names}; do skein create configmap $name -n shop --dry-run=client -o yaml >manifests/web/$name.yaml; done
        git add --all; git -c user.name=test -c user.email=test@example.com commit --quiet -m '{names}'"
    );
    run(world, &script);
}

fn members(world: &World) -> String {
    sh(world, 0, "skein get configmaps -n shop -l applyset.kubernetes.io/part-of -o name | xargs")
}

#[test]
fn guide_deploys_a_repository_from_ci_and_from_a_cron_job() {
    let [namespace, user, ci_job, image, cron_job, inspection] = blocks("sh\n")[..] else {
        panic!("the page has other commands than this test");
    };
    let world = &World::cluster(1, "git-guide");
    for script in [PREPARE, namespace, user] {
        run(world, script);
    }

    // Root on a node would use the agent's socket in spite of KUBECONFIG.
    let in_ci = |script: &str| {
        run(
            world,
            &format!(
                "cd shop; skein() {{ command skein --kubeconfig /srv/ci.kubeconfig \"$@\"; }}\n{script}"
            ),
        )
    };
    commit(world, "old settings");
    in_ci(ci_job);

    commit(world, "settings");
    let (preview, expected) = blocks("console\n$ ")[0].split_once('\n').unwrap();
    assert_eq!(in_ci(preview), expected);
    in_ci(ci_job);
    assert_eq!(members(world), "configmap/settings\n");

    let _server = world.host(0).spawn(["git", "daemon", "--export-all", "--base-path=/srv"]).unwrap();
    let url = format!("git://{}/shop", world.host(0).address());
    until_prints(world, &format!("git ls-remote {url}"), "refs/heads/main");

    commit(world, "new");
    std::fs::write(world.host(0).srv_path().join("git-deploy.yaml"), blocks("yaml\n")[0]).unwrap();
    run(world, image);
    run(world, &cron_job.replace("https://git.example.com/shop.git", &url));

    let has_run = || try_sh(world, 0, inspection).1.contains("configmap/settings pruned").then_some(());
    let result = testbed::clock::poll(Duration::from_secs(150), Duration::from_secs(1), has_run);
    assert!(result.is_some(), "{}", try_sh(world, 0, inspection).1);

    until_prints(world, "skein get jobs -n deploy", "Complete");
    assert_eq!(members(world), "configmap/new\n");
}

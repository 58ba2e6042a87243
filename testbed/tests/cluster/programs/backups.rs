//! A cluster is destroyed and restored from a real S3 server, and the agent's memory does not grow with a volume.

use serde_json::json;
use testbed::images;

use crate::storage::backups::until_with_restic;
use crate::support::faults::destroy;
use crate::support::shell::{expect_exit, expect_success, try_sh};
use crate::support::world::World;
use crate::workloads::postgres::database;

const IMAGE: &str = "registry.skein:5000/jane/postgres:15";
const REPOSITORY: &str = "--repository s3:http://10.77.0.14:8333/backups/cluster --password-file /srv/password --s3-credentials /srv/s3";
const START_S3_SERVER: &str = "mkdir /srv/objects; exec /srv/weed server -dir=/srv/objects -ip=10.77.0.14 -master.telemetry=false \
    -master.volumeSizeLimitMB=256 -volume.max=50 -volume.minFreeSpace=100MiB -s3 -s3.config=/srv/s3.json >/srv/weed.log 2>&1";

fn install_program(world: &World, program: &str, index: usize) {
    let from = images::cache().join("s3/bin").join(program);
    std::fs::copy(from, world.host(index).srv_path().join(program))
        .expect("run 'scripts/setup.sh programs' first");
}

/// Makes a node use the current restic instead of Debian's.
fn use_current_restic(world: &World, index: usize) {
    install_program(world, "restic", index);
    expect_success(world, index, "ln -s /srv/restic /usr/local/bin/restic");
}

#[test]
fn postgres_is_restored_from_s3_after_total_loss() {
    let archive = images::postgres(&images::cache()).unwrap();
    // The fourth host is the S3 server.
    let world = World::unjoined(4, "s3");
    install_program(&world, "weed", 3);

    let credentials = json!([{"accessKey": "key", "secretKey": "secret"}]);
    let identities = json!({"identities": [{"name": "a", "credentials": credentials, "actions": ["Admin"]}]});
    std::fs::write(world.host(3).srv_path().join("s3.json"), identities.to_string()).unwrap();

    let _server = world.host(3).spawn(["sh", "-c", START_S3_SERVER]).unwrap();
    world.run(0, &["skein", "init"]);

    for index in 1..3 {
        world.join(0, index);
    }

    use_current_restic(&world, 1);

    std::fs::copy(archive, world.host(0).srv_path().join("postgres.tar")).unwrap();
    expect_success(&world, 0, "echo secret | skein user add jane --password-stdin && skein registry trust");

    let push = format!(
        "skopeo --insecure-policy copy --dest-creds jane:secret oci-archive:/srv/postgres.tar docker://{IMAGE}"
    );
    expect_success(&world, 0, &format!("{push} && rm /srv/postgres.tar"));

    let mut set = database("host2");
    set["spec"]["template"]["spec"]["containers"][0]["image"] = json!(IMAGE);
    set["spec"]["template"]["metadata"]["annotations"] =
        json!({"skein.dev/pre-backup": "psql -h 127.0.0.1 -U postgres -c checkpoint"});
    world.apply(0, &set);

    let query = |sql: &str| {
        try_sh(&world, 0, &format!("skein exec db-0 -- psql -h 127.0.0.1 -U postgres -Atc '{sql}'"))
    };
    until_with_restic(&world, 0, "PostgreSQL answers", || query("select 1").0 == 0);
    assert_eq!(query("create table rows as select generate_series(1, 100000) n").0, 0);

    until_with_restic(&world, 0, "the S3 server answers", || {
        try_sh(&world, 0, "curl -sm2 http://10.77.0.14:8333/").0 == 0
    });

    let keys =
        |secret: &str| format!("printf 'AWS_ACCESS_KEY_ID=key\\nAWS_SECRET_ACCESS_KEY={secret}\\n' >/srv/s3");

    let configure = format!("skein backup configure {REPOSITORY} --every off");
    let wrong_keys = format!("echo p >/srv/password; {}; {configure}", keys("wrong"));
    let refusal = expect_exit(&world, 0, &wrong_keys, 1, "restic on host1");
    println!("{refusal}");

    expect_success(&world, 0, &format!("{}; {configure}", keys("secret")));

    // The new recovery key is thrown away: the repository's password is enough.
    expect_success(&world, 0, "skein cluster recovery-key");
    expect_exit(&world, 0, "skein backup create", 0, "is complete");

    println!(
        "{}",
        expect_success(
            &world,
            0,
            "skein backup status; skein backup ls; skein backup inspect $(skein backup ls | awk 'END {print $1}')"
        )
    );

    // The database's node does not come back, so its volume is sent to another one.
    destroy(&world, 0..3);
    use_current_restic(&world, 0);
    println!(
        "{}",
        expect_exit(&world, 0, &format!("skein backup restore {REPOSITORY}"), 0, "default/data-db-0   host2")
    );
    world.join(0, 2);

    println!("{}", expect_success(&world, 0, "skein volume restore data-db-0 --node host3 --yes"));
    until_with_restic(&world, 0, "PostgreSQL answers again", || query("select 1").0 == 0);
    assert_eq!(query("select count(*), sum(n) from rows").1, "100000|5000050000\n");
    assert_eq!(world.running_pod_nodes(0, "db"), ["host3"]);

    expect_exit(&world, 0, "skein backup create", 0, "is complete");
    assert_eq!(
        expect_success(&world, 0, "skein backup ls").lines().count(),
        3,
        "the old cluster's backup is kept"
    );
}

#[test]
fn current_restic_keeps_holes_and_attributes() {
    let world = World::cluster(2, "current-restic");
    for index in 0..2 {
        use_current_restic(&world, index);
    }

    // The leader prunes through the mesh, too.
    expect_success(&world, 0, "skein run --rm --node host1 -v data:/data small:1 touch /data/sparse");

    let python = |name: &str, code: &str| {
        expect_success(
            &world,
            0,
            &format!("cd /var/lib/skein/volumes/*_default_{name}* && python3 -c 'import os; {code}'"),
        )
    };

    python(
        "data",
        r#"os.truncate("sparse", 1 << 26); [os.setxattr(path, "user.a", b"b") for path in (".", "sparse")]"#,
    );
    expect_success(
        &world,
        1,
        "echo p | skein backup configure --repository /srv/r --password-file - --every off --keep 1",
    );

    for _ in 0..2 {
        assert!(!expect_exit(&world, 0, "skein backup create", 0, "is complete").contains("arning"));
    }

    assert_eq!(expect_success(&world, 0, "skein backup ls").lines().count(), 2);
    expect_success(&world, 0, "skein volume restore copy --from data");
    let print_attributes = r#"s = os.stat("sparse"); print(s.st_size, s.st_blocks < 100, *[os.getxattr(path, "user.a") for path in (".", "sparse")])"#;
    assert_eq!(python("copy", print_attributes), "67108864 True b'b' b'b'\n");

    expect_success(&world, 1, "restic -r /srv/r --password-command 'echo p' --no-cache check --read-data");
}

/// The peak memory of a process in MiB.
fn peak_memory_mib(world: &World, index: usize, process: &str) -> u64 {
    let script =
        format!("for f in $(grep -lx {process} /proc/[0-9]*/comm); do grep -h VmHWM ${{f%comm}}status; done");
    let sizes = try_sh(world, index, &script).1;
    sizes.lines().filter_map(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok()).max().unwrap_or(0)
        >> 10
}

/// `SKEIN_TEST_VOLUME_MIB` sets the size of the large file. The test needs three times that on the disk.
#[test]
fn agent_memory_does_not_grow_with_a_volume() {
    let mebibytes = std::env::var("SKEIN_TEST_VOLUME_MIB").unwrap_or("512".into());
    let world = World::cluster(2, "backup-memory");
    expect_success(&world, 1, "skein run --rm --node host2 -v data:/data small:1 true");
    expect_success(
        &world,
        0,
        "echo p | skein backup configure --repository /srv/repository --password-file - --every off",
    );

    expect_exit(&world, 0, "skein backup create", 0, "is complete");
    let agents = || [0, 1].map(|index| peak_memory_mib(&world, index, "skein"));
    let before = agents();

    let random =
        format!("openssl enc -aes-128-ctr -K 0 -iv 0 </dev/zero 2>/dev/null | head -c {mebibytes}M >large");
    let small = "for d in $(seq 100); do mkdir $d; for f in $(seq 1000); do echo $d $f >$d/$f; done; done";
    let volume = |name: &str, line: &str| {
        expect_success(&world, 1, &format!("cd /var/lib/skein/volumes/*_default_{name}* && {line}"))
    };
    volume("data", &format!("{random}; {small}"));

    let measure = |line: &str| {
        let process = world.host(0).spawn(["sh", "-c", &format!("{line}; echo ended $?")]).unwrap();
        let mut restic = 0;
        let has_ended = testbed::clock::poll(
            std::time::Duration::from_secs(1_500),
            std::time::Duration::from_secs(1),
            || {
                restic = restic.max(peak_memory_mib(&world, 1, "restic"));
                process.stdout().contains("ended").then_some(())
            },
        );

        assert!(has_ended.is_some() && process.stdout().contains("ended 0"), "{}", process.stderr());
        println!("{line}: restic {restic} MiB, agents {before:?} -> {:?} MiB", agents());
    };

    measure("skein backup create");
    let sums = "find . -type f | sort | xargs cksum | cksum";
    let original_sums = volume("data", &format!("{sums}; rm large"));

    measure("skein volume restore copy --from data");
    assert_eq!(volume("copy", sums), original_sums);
    assert!(
        agents().iter().zip(before).all(|(after, before)| *after < before + 48),
        "{before:?} {:?}",
        agents()
    );
}

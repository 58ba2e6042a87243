//! Recovery from quorum loss, and restoring a backup.

use nix::sys::signal::Signal;
use serde_json::json;
use testbed::KillMode;

use crate::support::disks::{STORE_DIRECTORY, fill_store_disk, free_store_disk, with_small_disks};
use crate::support::faults::destroy;
use crate::support::shell::expect_success;
use crate::support::world::{World, pod, web_deployment};

fn config_map(name: &str) -> serde_json::Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": name}})
}

#[test]
fn recover_continues_after_losing_two_of_three() {
    let world = World::cluster(4, "recover");
    let status = world.status(0).unwrap();
    let mut voters: Vec<String> =
        status["voters"].as_array().unwrap().iter().map(|name| name.as_str().unwrap().into()).collect();

    // The leader and another voter are lost. The remaining voter lacks the last write, which an observer has.
    voters.sort_by_key(|name| status["leader"] == name.as_str());

    let index = |name: &str| (0..4).find(|index| world.host(*index).name() == name).unwrap();
    let survivor = index(&voters[0]);
    let lost = [index(&voters[1]), index(&voters[2])];
    let observer = (0..4).find(|index| *index != survivor && !lost.contains(index)).unwrap();
    world.apply(survivor, &config_map("before"));

    // One pod runs where the new epoch begins, and one where the old store is moved aside.
    let pods = [("s", observer), ("t", survivor)];
    for (name, index) in pods {
        let mut sleeper = pod(name, "sleep 1000", "Always");
        sleeper["spec"]["nodeName"] = json!(world.host(index).name());
        world.apply(survivor, &sleeper);
    }

    world.until("the pods run", || pods.iter().all(|(name, _)| world.pod_phase(survivor, name) == "Running"));
    let containers = || {
        pods.map(|(name, _)| {
            world.get(survivor, "pod", name)["status"]["containerStatuses"][0]["containerID"].clone()
        })
    };

    let container_ids = containers();
    let revision = world.status(survivor).unwrap()["revision"].as_u64().unwrap();
    assert!(world.fails(survivor, &["skein", "cluster", "recover"]).contains("nothing to recover"));

    let name = |index: usize| world.host(index).name();
    world.testbed.partition(&[&[name(survivor)], &[name(lost[0]), name(lost[1]), name(observer)]]).unwrap();
    world.apply(lost[1], &config_map("late"));
    world.until("the observer has it", || world.get(observer, "configmap", "late")["data"]["k"] == "late");

    for index in &lost {
        world.host(*index).kill(KillMode::Silent).unwrap();
    }

    world.testbed.heal().unwrap();
    world.until("the majority is gone", || {
        world.fails(survivor, &["skein", "cluster", "recover"]).contains("cannot be reached")
    });
    let refusal = world.fails(survivor, &["skein", "cluster", "recover"]);
    assert!(refusal.contains(&format!("--lost {}", voters[1])), "{refusal}");

    // Without `--yes`, the command only shows its plan.
    let recover_command = |flags: &[&str]| {
        let words = ["skein", "cluster", "recover", "--lost", &voters[1], "--lost", &voters[2]];
        words.iter().chain(flags).map(|word| (*word).to_string()).collect::<Vec<String>>()
    };
    let words = recover_command(&[]);
    let plan = world.run(survivor, &words.iter().map(String::as_str).collect::<Vec<_>>());
    assert!(plan.contains("this log") && plan.contains("Nothing was changed"), "{plan}");

    for words in [
        world.host(survivor).name(),
        world.host(observer).name(),
        "not known to be committed",
        "May be missing",
    ] {
        assert!(plan.contains(words), "{words} in {plan}");
    }

    let words = recover_command(&["--yes"]);
    world.run(survivor, &words.iter().map(String::as_str).collect::<Vec<_>>());

    world.until("a new epoch with a leader and both survivors", || {
        [survivor, observer].iter().all(|index| {
            world.status(*index).is_some_and(|status| {
                status["epoch"] == 1
                    && status["leader"].is_string()
                    && status["members"].as_array().is_some_and(|members| members.len() == 2)
            })
        })
    });

    world.until("the holder of the keyring leads, so that nodes can join", || {
        world.status(observer).is_some_and(|status| {
            status["leader"] == voters[0].as_str() && !status["keyring"].to_string().contains("cannot")
        })
    });

    for index in [survivor, observer] {
        assert_eq!(world.get(index, "configmap", "before")["data"]["k"], "before");
        assert_eq!(world.get(index, "configmap", "late")["data"]["k"], "late");
        world.apply(index, &config_map(&format!("after-{index}")));
    }

    // Revisions leap ahead in a new epoch, so watches from the old one expire.
    assert!(world.status(survivor).unwrap()["revision"].as_u64().unwrap() > revision + (1 << 30));
    let watch = format!("/api/v1/configmaps?watch=1&resourceVersion={revision}&timeoutSeconds=2");
    let response = world.host(survivor).run([
        "curl",
        "-s",
        "--unix-socket",
        "/run/skein/agent.sock",
        &format!("http://skein{watch}"),
    ]);
    assert!(response.unwrap().stdout.contains("410"), "a watch from the old epoch has expired");

    let text = world.run(survivor, &["skein", "cluster", "status"]);
    assert!(text.contains("Recovered:") && text.contains(&voters[1]), "{text}");

    world.until("the pods are known to run", || {
        pods.iter().all(|(name, _)| world.pod_phase(survivor, name) == "Running")
    });
    assert_eq!(container_ids, containers(), "the containers were not restarted");
    assert!(
        world.fails(survivor, &["skein", "cluster", "recover"]).contains("nothing to recover"),
        "it runs once"
    );
    assert!(
        world.run(observer, &["ls", "/var/lib/skein/store"]).contains("log.epoch-0"),
        "the old store is kept aside"
    );

    world.run(survivor, &["skein", "delete", "pod", "s"]);
    world.until("a pod that is deleted in the new epoch stops", || {
        world.run(observer, &["ls", "/run/skein/pods"]).trim().is_empty()
    });

    // The nodes that were declared lost return, and are a majority of the old voters. What they agree on must not reach
    // the new epoch.
    for index in lost {
        world.host(index).boot().unwrap();
        world.host(index).start_agent().unwrap();
    }

    world.until("they agree among themselves", || {
        let apply = world.host(lost[0]).command(["skein", "apply", "-f", "-"]);
        apply.stdin(config_map("old").to_string()).run().unwrap().success()
    });
    let status = world.status(survivor).unwrap();
    assert_eq!(status["epoch"], 1);

    let names = status["members"].to_string();
    assert!(voters[1..].iter().all(|name| !names.contains(&format!("\"{name}\""))), "{names}");

    for index in [survivor, observer] {
        assert!(world.fails(index, &["skein", "get", "configmap", "old"]).contains("not found"));
    }

    world.apply(survivor, &config_map("last"));
    assert_eq!(world.get(observer, "configmap", "last")["data"]["k"], "last");
}

#[test]
fn recover_keeps_the_newest_log_and_its_tail() {
    let world = World::cluster(4, "newest");
    let status = world.status(0).unwrap();
    let index = |name: &serde_json::Value| (0..4).find(|index| *name == world.host(*index).name()).unwrap();
    let leader = index(&status["leader"]);
    let voters: Vec<usize> = status["voters"].as_array().unwrap().iter().map(index).collect();
    let observer = (0..4).find(|index| !voters.contains(index)).unwrap();
    let lost: Vec<usize> = voters.into_iter().filter(|voter| *voter != leader).collect();

    let name = |index: usize| world.host(index).name();
    world.testbed.partition(&[&[name(observer)], &[name(leader), name(lost[0]), name(lost[1])]]).unwrap();
    world.apply(leader, &config_map("late"));

    // The last write reaches no other voter, but is in the leader's log.
    world.testbed.partition(&[&[name(observer)], &[name(leader)], &[name(lost[0]), name(lost[1])]]).unwrap();
    let maps = "/api/v1/namespaces/default/configmaps";
    assert!(world.api(leader).post(maps, &config_map("tail")).is_err());

    for index in &lost {
        world.host(*index).kill(KillMode::Silent).unwrap();
    }

    assert!(world.fails(observer, &["skein", "get", "configmap", "late"]).contains("no leader"));
    world.testbed.heal().unwrap();

    let recover = ["skein", "cluster", "recover", "--lost", name(lost[0]), "--lost", name(lost[1])];
    world.until("both survivors are shown", || {
        let plan = world.host(observer).run(recover).unwrap();
        plan.success() && plan.stdout.contains(name(leader)) && plan.stdout.contains(name(observer))
    });

    let plan = world.run(observer, &recover);
    let prefix = format!("all of {}'s log, including ", name(leader));
    let unconfirmed = plan.split(&prefix).nth(1).and_then(|rest| rest.split(' ').next()).unwrap();
    assert!(unconfirmed.parse::<u64>().unwrap() >= 1, "{plan}");

    world.run(observer, &recover.iter().copied().chain(["--yes"]).collect::<Vec<_>>());
    world.until("a new epoch", || {
        [leader, observer].iter().all(|index| {
            world.status(*index).is_some_and(|status| status["epoch"] == 1 && status["leader"].is_string())
        })
    });

    for index in [leader, observer] {
        for name in ["late", "tail"] {
            assert_eq!(world.get(index, "configmap", name)["data"]["k"], name);
        }
    }
}

#[test]
fn recover_and_reset_work_on_separate_disks() {
    let world = with_small_disks(4, "mounted");
    let status = world.status(0).unwrap();
    let is_voter =
        |index: &usize| status["voters"].to_string().contains(&format!("\"{}\"", world.host(*index).name()));
    let observer = (0..4).find(|index| !is_voter(index)).unwrap();
    let survivor = (0..4).find(is_voter).unwrap();
    let lost: Vec<usize> = (0..4).filter(|index| is_voter(index) && *index != survivor).collect();
    world.apply(survivor, &config_map("before"));

    // A write that only the lost nodes have would be lost with them.
    let map = "/api/v1/namespaces/default/configmaps/before?resourceVersion=0";
    world.until("the survivors have it", || {
        [survivor, observer].iter().all(|index| world.api(*index).get(map).is_ok())
    });

    for index in &lost {
        world.host(*index).kill(KillMode::Silent).unwrap();
    }

    fill_store_disk(&world, observer);
    let mut words = vec!["skein", "cluster", "recover", "--yes"];
    for index in &lost {
        words.extend(["--lost", world.host(*index).name()]);
    }

    world.until("it is recovered", || world.host(survivor).run(words.iter().copied()).unwrap().success());
    world.until("the other survivor logs why it cannot follow", || {
        let text = world.agent_log(observer);
        text.contains("cannot join the new cluster epoch yet") && text.contains("free up space there")
    });
    assert_eq!(world.status(observer).unwrap()["epoch"], 0, "it keeps running in the old epoch");

    free_store_disk(&world, observer);
    world.until("a new epoch with a leader on both survivors", || {
        [survivor, observer].iter().all(|index| {
            world.status(*index).is_some_and(|status| status["epoch"] == 1 && status["leader"].is_string())
        })
    });

    for index in [survivor, observer] {
        assert_eq!(world.get(index, "configmap", "before")["data"]["k"], "before");
        assert!(world.run(index, &["ls", STORE_DIRECTORY]).contains("log.epoch-0"), "the old store is kept");
    }

    for index in [survivor, observer] {
        world.host(index).stop_agent(Signal::SIGTERM).unwrap();
        world.run(index, &["skein", "node", "reset", "--yes"]);
        assert_eq!(
            world.run(index, &["ls", "-A", STORE_DIRECTORY]).trim(),
            "",
            "nothing is left on the disk"
        );
        world.run(index, &["mountpoint", STORE_DIRECTORY]);
    }
}

#[test]
fn snapshots_follow_schedule_and_retention() {
    const EXTENSION: &str = ".skein-backup";

    let world = World::unjoined(1, "scheduled");
    world.run(0, &["skein", "init"]);

    let directory = world.host(0).data_path().join("backups");
    // Their names begin with their creation time in seconds.
    let snapshots = || {
        let entries = std::fs::read_dir(&directory).into_iter().flatten().flatten();
        let names = entries.map(|entry| entry.file_name().into_string().unwrap());
        let mut names: Vec<String> = names.filter(|name| name.ends_with(EXTENSION)).collect();
        names.sort();
        names
    };

    world.until("the first one", || snapshots().len() == 1);
    assert!(world.run(0, &["skein", "cluster", "backups", "--every", "6h", "--keep", "2"]).contains("6"));

    let schedule = world.run(0, &["skein", "snapshot", "schedule"]);
    assert!(
        schedule.contains("every 6h; each voter keeps 2"),
        "both spellings share one schedule: {schedule}"
    );

    let backdate = |hours: u64| {
        let last = snapshots().pop().unwrap();
        let (time, rest) = last.split_once('.').unwrap();
        let backdated_name = format!("{}.{rest}", time.parse::<u64>().unwrap() - hours * 3_600);
        std::fs::rename(directory.join(&last), directory.join(&backdated_name)).unwrap();
        backdated_name
    };

    // As if seven hours had gone by, twice.
    let first = backdate(14);
    world.until("a second one, which is due", || snapshots().len() == 2);

    let second = backdate(7);
    world.until("a third one, and the oldest is gone", || {
        snapshots().len() == 2 && !snapshots().contains(&first)
    });
    assert!(snapshots().contains(&second));

    world.run(0, &["skein", "cluster", "backup", "/srv/by-hand"]);
    world.run(0, &["mkdir", "-p", "/srv/out/directory"]);
    let error = world.fails(0, &["skein", "cluster", "backup", "/srv/out/directory"]);
    assert!(error.contains("cannot write /srv/out/directory"), "{error}");
    assert_eq!(world.run(0, &["ls", "/srv/out"]).trim(), "directory", "no partial file remains");

    let newest = std::fs::read(directory.join(snapshots().pop().unwrap())).unwrap();
    let (rescued, _) = raft_store::rescue::Rescued::from_backup(&newest).unwrap();
    assert!(!rescued.view().is_empty(), "the snapshot is complete");
}

#[test]
fn snapshot_restores_into_a_new_cluster() {
    let world = World::unjoined(2, "backup");
    world.run(0, &["skein", "init"]);
    world.load_image(0);
    world.apply(0, &web_deployment("web", 2));
    world.apply(0, &config_map("kept"));
    world.until("two pods run", || world.running_pod_nodes(0, "web").len() == 2);

    let text = world.run(0, &["skein", "snapshot", "save", "/srv/state"]);
    assert!(text.contains("bytes"), "{text}");

    // Damaged files are refused.
    let bytes = std::fs::read(world.host(0).srv_path().join("state")).unwrap();
    let mut damaged = bytes.clone();
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;

    for (name, content, expected_text) in [
        ("damaged", damaged, "checksum"),
        ("cut", bytes[..middle].to_vec(), "length"),
        ("other", b"not a backup".to_vec(), "not a skein backup"),
    ] {
        std::fs::write(world.host(1).srv_path().join(name), content).unwrap();
        let refusal = world.fails(1, &["skein", "snapshot", "restore", &format!("/srv/{name}")]);
        assert!(refusal.contains(expected_text), "{refusal}");
    }

    assert!(
        world
            .fails(0, &["skein", "cluster", "restore", "/srv/state"])
            .contains("already a member of a cluster")
    );

    std::fs::write(world.host(1).srv_path().join("state"), &bytes).unwrap();
    let text = world.run(1, &["skein", "snapshot", "restore", "/srv/state"]);
    assert!(text.contains("restored") && text.contains("skein join"), "{text}");

    let old_status = world.status(0).unwrap();
    let new_status = world.status(1).unwrap();
    assert_ne!(old_status["cluster"], new_status["cluster"], "the restored cluster has a new ID");
    assert_eq!(new_status["members"].as_array().unwrap().len(), 1);
    assert_eq!(world.get(1, "configmap", "kept")["data"]["k"], "kept");

    // A snapshot contains no image blobs.
    std::fs::copy(world.host(0).srv_path().join("small.tar"), world.host(1).srv_path().join("small.tar"))
        .unwrap();
    world.run(1, &["skein", "image", "load", "/srv/small.tar"]);
    world.until("the deployment runs here", || world.running_pod_nodes(1, "web") == ["host2", "host2"]);
    assert_eq!(world.running_pod_nodes(0, "web").len(), 2, "and there as before");
}

#[test]
fn only_one_survivor_can_start_a_recovery() {
    let world = World::unjoined(3, "one-begins");
    world.run(0, &["skein", "init"]);

    let text = world.run(0, &["skein", "token", "create", "--no-voter"]);
    let join = text.lines().find(|line| line.trim().starts_with("skein join")).unwrap();
    for index in 1..3 {
        world.run(index, &join.split_whitespace().collect::<Vec<_>>());
    }

    let knows_all = |index: usize| {
        world.status(index).is_some_and(|status| status["members"].as_array().map_or(0, Vec::len) == 3)
    };
    world.until("all know each other", || (1..3).all(knows_all));
    world.host(0).kill(KillMode::Silent).unwrap();

    // Between two observers, the name decides which one starts the epoch.
    let recover = ["skein", "cluster", "recover", "--lost", "host1", "--yes"];
    world.until("both survivors are shown", || {
        // The command without `--yes`.
        let plan = world.host(2).run(recover[..5].iter().copied()).unwrap();
        plan.success() && plan.stdout.contains("host2") && plan.stdout.contains("host3")
    });
    assert!(world.run(2, &recover).contains("host2 is starting the new cluster epoch"));

    world.host(1).stop_agent(Signal::SIGKILL).unwrap();
    let refusal = world.fails(2, &recover);
    assert!(refusal.contains("host2 was asked to start") && refusal.contains("--lost host2"), "{refusal}");

    // The request survives a restart.
    world.host(2).stop_agent(Signal::SIGKILL).unwrap();
    world.host(2).start_agent().unwrap();
    world.until("it answers", || world.status(2).is_some());
    assert!(world.fails(2, &recover).contains("host2 was asked to start"));

    let recover_without_both = ["skein", "cluster", "recover", "--lost", "host1", "--lost", "host2"];
    assert!(world.run(2, &recover_without_both).contains("Nothing was changed"), "unless it is lost too");

    world.host(1).start_agent().unwrap();
    world.until("one new epoch", || {
        (1..3).all(|index| {
            world.status(index).is_some_and(|status| status["epoch"] == 1 && status["leader"] == "host2")
        })
    });
}

#[test]
fn restore_keeps_node_settings_and_reruns_no_pod() {
    const NODES: [&str; 2] = ["host1", "host2"];

    let world = World::cluster(2, "restored");
    let mut job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "once"}, "spec": {
        "backoffLimit": 0,
        "template": {"metadata": {"labels": {"app": "once"}}, "spec": pod("", "sleep 600", "Never")["spec"]},
    }});
    job["spec"]["template"]["spec"]["nodeName"] = json!("host1");
    world.apply(0, &job);
    expect_success(&world, 1, "skein run -d --name manual small:1 sleep 600");
    world.until("the Job runs", || world.running_pod_nodes(0, "once") == ["host1"]);

    let taints = json!([{"key": "dedicated", "effect": "PreferNoSchedule"}]);
    for name in NODES {
        let settings = json!({"metadata": {"labels": {"rack": name}}, "spec": {"taints": taints}});
        let resources = json!({"status": {"capacity": {"example.com/gpu": "2"}}});
        world.api(0).merge(&format!("/api/v1/nodes/{name}"), &settings).unwrap();
        world.api(0).merge(&format!("/api/v1/nodes/{name}/status"), &resources).unwrap();
    }

    // Back up, destroy both nodes, and restore.
    expect_success(&world, 0, "skein cluster backup /srv/state");
    destroy(&world, 0..2);
    expect_success(&world, 0, "skein cluster restore /srv/state && skein image load /srv/small.tar");
    world.join(0, 1);

    for name in NODES {
        world.until("the node has its settings", || {
            let node = world.get(0, "node", name);
            node["metadata"]["labels"]["rack"] == name
                && node["spec"]["taints"][0] == taints[0]
                && node["status"]["allocatable"]["example.com/gpu"] == "2"
        });
    }

    world.until("the Job has failed", || world.get(0, "job", "once")["status"]["failed"] == 1);
    world.until("the container has exited", || world.pod_phase(0, "manual") == "Failed");
    for pod in world.get_list(0, "pods") {
        let status = &pod["status"]["containerStatuses"][0];
        assert_eq!(status["restartCount"], 0, "{pod}");
        assert_eq!(status["state"]["terminated"]["reason"], "ContainerStatusUnknown", "{pod}");
    }

    expect_success(&world, 0, "skein start manual");
    world.until("the container runs on request", || world.pod_phase(0, "manual") == "Running");
}

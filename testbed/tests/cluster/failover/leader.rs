//! Writes and controller work in flight when the leader's agent is killed or paused.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::http::{Api, HttpError};

use crate::support::stop::StopOnDrop;
use crate::support::world::{World, web_deployment};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const WRITERS: usize = 4;
const KILLS: usize = 3;

/// The outcome of one write, as reported to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Done,
    Refused,
    Unknown,
}

fn outcome(result: &Result<Value, HttpError>) -> Outcome {
    match result {
        Ok(_) => Outcome::Done,
        Err(HttpError::Refused { code: 409 | 503, .. }) => Outcome::Refused,
        Err(_) => Outcome::Unknown,
    }
}

/// Creates ConfigMaps with generated names, one at a time, until `stop`.
fn keep_creating(api: &Api, writer: usize, stop: &AtomicBool) -> Vec<(String, Outcome)> {
    let mut written = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let mark = format!("{writer}-{}", written.len());
        let body =
            json!({"metadata": {"generateName": "w-", "labels": {"test": "once"}}, "data": {"mark": mark}});
        match api.post(MAPS, &body) {
            // The agent is restarting: nothing was sent.
            Err(HttpError::Connect { .. }) => std::thread::yield_now(),
            result => written.push((mark, outcome(&result))),
        }
    }

    written
}

/// Increments a counter by read and replace. Returns the numbers of certain and of possible increments.
fn keep_incrementing(api: &Api, stop: &AtomicBool) -> (u64, u64) {
    let mut certain = 0;
    let mut possible = 0;
    let path = format!("{MAPS}/counter");
    while !stop.load(Ordering::Relaxed) {
        let Ok(mut map) = api.get(&path) else { continue };
        let value: u64 = map["data"]["n"].as_str().and_then(|text| text.parse().ok()).unwrap();
        map["data"]["n"] = json!((value + 1).to_string());

        match outcome(&api.request("PUT", &path, "application/json", &map.to_string())) {
            Outcome::Done => certain += 1,
            Outcome::Unknown => possible += 1,
            Outcome::Refused => {}
        }
    }

    (certain, possible)
}

/// Kills the leader's agent a few times, each time after the writers have made progress.
fn kill_leaders(world: &World, through: usize, progress: impl Fn() -> u64) -> Vec<usize> {
    let mut killed = Vec::new();
    for _ in 0..KILLS {
        let before = progress();
        world.until("writes make progress", || progress() > before + 20);

        // The writers' agent may have become the leader. Then the outcome of their requests is unknown.
        let victim = world.leader(through).unwrap();
        let agent = world.host(victim).agent_pid().unwrap();
        world.host(victim).kill_agent(Signal::SIGKILL).unwrap();
        world.host(victim).wait_for_new_agent(agent, Duration::from_secs(5)).unwrap();
        world.until("a leader again", || world.leader(through).is_some());
        killed.push(victim);
    }

    killed
}

#[test]
fn forwarded_writes_apply_once_across_failovers() {
    let world = World::cluster(3, "once");
    let writer_host = world.follower();
    let api = world.api(writer_host);
    api.post(MAPS, &json!({"metadata": {"name": "counter"}, "data": {"n": "0"}})).unwrap();

    let stop = AtomicBool::new(false);
    let (written, increments) = testbed::clock::threads(|scope| {
        let creators: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let api = &api;
                let stop = &stop;
                scope.spawn(move || keep_creating(api, writer, stop))
            })
            .collect();

        let counters: Vec<_> = (0..2).map(|_| scope.spawn(|| keep_incrementing(&api, &stop))).collect();
        let guard = StopOnDrop(&stop);
        let killed = kill_leaders(&world, writer_host, || {
            world.status(writer_host).map_or(0, |status| status["revision"].as_u64().unwrap_or(0))
        });
        drop(guard);
        assert_ne!(killed[0], writer_host, "at least one killed leader is not the writers' agent");

        let written: Vec<(String, Outcome)> =
            creators.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
        let increments: Vec<(u64, u64)> = counters.into_iter().map(|thread| thread.join().unwrap()).collect();

        (written, increments)
    });

    world.until("the first agent is back", || world.api(0).get(MAPS).is_ok());
    check_maps(&world, &written);

    let certain: u64 = increments.iter().map(|(certain, _)| certain).sum();
    let possible: u64 = increments.iter().map(|(_, possible)| possible).sum();
    let map = world.get(0, "configmap", "counter");
    let final_value: u64 = map["data"]["n"].as_str().unwrap().parse().unwrap();
    let acknowledged_count = written.iter().filter(|(_, outcome)| *outcome == Outcome::Done).count();
    eprintln!(
        "{acknowledged_count} of {} created, counted to {final_value}, sure {certain}, perhaps {possible}",
        written.len()
    );
    assert!(
        (certain..=certain + possible).contains(&final_value),
        "{certain} to {} expected, {final_value} found",
        certain + possible
    );
}

/// Every acknowledged ConfigMap exists exactly once, and no rejected one exists.
fn check_maps(world: &World, written: &[(String, Outcome)]) {
    let list = world.api(0).get(&format!("{MAPS}?labelSelector=test%3Donce")).unwrap();
    let mut occurrences: BTreeMap<String, usize> = BTreeMap::new();
    for map in list["items"].as_array().unwrap() {
        *occurrences.entry(map["data"]["mark"].as_str().unwrap().into()).or_default() += 1;
    }

    for (mark, outcome) in written {
        let times = occurrences.remove(mark).unwrap_or(0);
        let is_consistent = match outcome {
            Outcome::Done => times == 1,
            Outcome::Refused => times == 0,
            Outcome::Unknown => times <= 1,
        };
        assert!(is_consistent, "{mark}: outcome {outcome:?}, found {times} times");
    }

    assert!(occurrences.is_empty(), "nobody wrote {occurrences:?}");
}

/// The application's pods that are neither terminating nor finished.
fn active_count(api: &Api) -> Option<usize> {
    active_names(api).map(|names| names.len())
}

/// Names of the active pods. Terminating pods stay listed while their node's agent is paused.
fn active_names(api: &Api) -> Option<Vec<String>> {
    let list = api.get("/api/v1/namespaces/default/pods?labelSelector=app%3Dweb").ok()?;
    let is_active =
        |pod: &&Value| pod["metadata"]["deletionTimestamp"].is_null() && pod["status"]["phase"] != "Failed";
    let name = |pod: &Value| pod["metadata"]["name"].as_str().unwrap_or("").to_owned();
    Some(list["items"].as_array()?.iter().filter(is_active).map(name).collect())
}

/// Pauses the leader's agent once the change is visible, lets the next leader finish, and resumes it. Returns
/// whether any work was left.
fn pause_leader_during(
    world: &World,
    max_pods: usize,
    change: impl Fn(usize),
    has_started: impl Fn(&Api) -> bool,
    is_done: impl Fn(usize) -> bool,
) -> bool {
    let old_leader = world.leader(0).unwrap();
    let witness = (0..3).find(|index| *index != old_leader).unwrap();
    let pid = world.host(old_leader).agent_pid().unwrap().unwrap().to_string();

    let api = world.api(witness);
    let stop = AtomicBool::new(false);
    let (peak_pods, was_interrupted) = testbed::clock::threads(|scope| {
        let watcher = scope.spawn(|| {
            let mut peak_pods = 0;
            while !stop.load(Ordering::Relaxed) {
                peak_pods = peak_pods.max(active_count(&api).unwrap_or(0));
            }
            peak_pods
        });

        let guard = StopOnDrop(&stop);
        change(witness);
        world.until("it has begun", || has_started(&api));
        world.run(old_leader, &["kill", "-STOP", &pid]);

        let was_interrupted = !is_done(witness);
        world.until("another one leads", || world.leader(witness).is_some_and(|leader| leader != old_leader));
        world.until("the new leader finishes", || is_done(witness));
        world.run(old_leader, &["kill", "-CONT", &pid]);

        world.until("the old leader follows", || {
            let follows = world.status(old_leader).is_some_and(|status| {
                status["leader"].is_string() && status["leader"] != world.host(old_leader).name()
            });
            let members =
                world.status(witness).unwrap_or_default()["members"].as_array().cloned().unwrap_or_default();
            follows && members.iter().all(|member| member["state"] == "alive")
        });

        world.until("still finished", || is_done(witness));
        drop(guard);
        (watcher.join().unwrap(), was_interrupted)
    });

    assert!(peak_pods <= max_pods, "{peak_pods} pods at once, {max_pods} allowed");
    was_interrupted
}

#[test]
fn paused_leader_creates_no_surplus_pods() {
    let world = World::cluster(3, "paused");
    world.apply(0, &web_deployment("web", 2));
    world.until("two pods run", || world.running_pod_nodes(0, "web").len() == 2);

    let is_scaled = |host: usize| {
        world.running_pod_nodes(host, "web").len() == 12 && active_count(&world.api(host)) == Some(12)
    };
    let scale = |host: usize| {
        world.run(host, &["skein", "scale", "deployment/web", "--replicas", "12"]);
    };
    let has_started = |api: &Api| active_count(api).is_some_and(|count| count > 2);

    // Retry if the leader finished before the signal arrived.
    let was_interrupted = (0..5).any(|_| {
        if pause_leader_during(&world, 12, scale, has_started, is_scaled) {
            return true;
        }

        world.run(0, &["skein", "scale", "deployment/web", "--replicas", "2"]);
        world.until("two pods are left", || world.pod_names(0, "web").len() == 2);
        false
    });
    assert!(was_interrupted, "a leader was paused in the midst of its work");

    // The same during a rollout, which may add 25 % to the 12 replicas.
    let old_pods = world.pod_names(0, "web");
    let roll = |host: usize| {
        let mut updated_web = web_deployment("web", 12);
        updated_web["spec"]["template"]["metadata"]["annotations"] = json!({"round": "2"});
        world.apply(host, &updated_web);
    };

    let is_replaced = |host: usize| {
        let names = active_names(&world.api(host)).unwrap_or_default();
        is_scaled(host) && names.iter().all(|name| !old_pods.contains(name))
    };
    let has_started = |api: &Api| active_count(api).is_some_and(|count| count != 12);
    assert!(
        pause_leader_during(&world, 15, roll, has_started, is_replaced),
        "the leader was paused during the rollout"
    );

    world.until("each pod has one shim and there is no other", || {
        let shims = (0..3).map(|host| {
            world.run(host, &["sh", "-c", "ls /run/skein/pods | wc -l"]).trim().parse::<usize>().unwrap()
        });
        shims.sum::<usize>() == 12
    });
}

//! The demo's failures: killing an agent, killing the leader node, and bringing it back. No request may fail
//! or exceed the latency limit, and no data may be lost.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use scenario::probe::Prober;

use super::DemoError;
use super::application::{Applications, print_pods, responding_pods, stored_keys, web_probe};
use super::cluster::{Cluster, Pod};
use super::manifests::{KEY_COUNT, STORE_HOST, WEB_REPLICAS};
use super::timeline::{self, Milestone, Timeline, Victim};
use crate::clock;
use crate::cluster::{Fault, Target};
use crate::report::{ProbeResult, Sample, span};
use crate::scenario::session::{OnNodes, StopOnDrop};

const AGENT_RESTART_TIMEOUT: Duration = Duration::from_secs(10);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(20);
const REJOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long requests are sent before the kill and after the replacement.
pub const PROBE_MARGIN: Duration = Duration::from_secs(1);
const MAX_LATENCY: Duration = Duration::from_millis(1500);
/// Prints the pid of the agent, which is the only process named skein with the argument "agent".
const FIND_AGENT_SCRIPT: &str = "for p in /proc/[0-9]*; do read -r c < $p/comm && [ \"$c\" = skein ] && \
                     grep -qzx agent $p/cmdline && echo ${p#/proc/}; done 2>/dev/null; true";
/// Prints pid and start time of each process of a name.
const FIND_PROCESSES_SCRIPT: &str = "for p in /proc/[0-9]*; do read -r c < $p/comm && [ \"$c\" = \"$0\" ] && \
                         echo ${p#/proc/} $(cut -d' ' -f22 $p/stat); done 2>/dev/null; true";

/// Kills the agent on the store's node, and checks that the store is unaffected.
pub fn crash_agent(cluster: &Cluster<'_>, applications: &Applications) -> Result<(), DemoError> {
    let store = cluster.flavor.store_name();
    let process_before = store_process(cluster)?;

    let old_pid =
        cluster.transcript.step(&format!("kill -9 the agent of {STORE_HOST}, where {store} runs"), || {
            let old_pid = kill_agent(cluster)?;
            // The init restarts the agent only after a delay, so no agent is running now.
            expect_keys(cluster, STORE_HOST, applications)?;
            expect_keys(cluster, "host1", applications)?;
            Ok((format!("{store} still responds: {KEY_COUNT} keys"), old_pid))
        })?;

    cluster.transcript.step("the agent restarts automatically", || {
        wait_for_new_agent(cluster, &old_pid)?;
        let pod =
            cluster.wait("the store to be ready, seen by its own agent", AGENT_RESTART_TIMEOUT, || {
                let pods = cluster.pods(STORE_HOST, store)?;
                let pod = pods.iter().find(|pod| pod.ready && pod.name == applications.store.name).cloned();
                Ok(pod.ok_or_else(|| format!("{pods:?}")))
            })?;

        let process_after = store_process(cluster)?;
        if process_before != process_after
            || process_before.is_none()
            || pod.container != applications.store.container
        {
            let expected = format!(
                "the same {store}: process {process_before:?}, container {:?}",
                applications.store.container
            );
            return Err(DemoError::Expected {
                expected,
                found: format!("process {process_after:?}, container {:?}", pod.container),
            });
        }

        let pid = process_before.as_ref().and_then(|line| line.split(' ').next()).unwrap_or("");
        Ok((format!("{store} is the same process, pid {pid}, 0 restarts"), ()))
    })
}

/// Kills the agent on the store's node, and returns its pid.
fn kill_agent(cluster: &Cluster<'_>) -> Result<String, DemoError> {
    let pid = cluster.ok(STORE_HOST, &["sh", "-c", FIND_AGENT_SCRIPT])?;
    cluster.ok(STORE_HOST, &["sh", "-c", "kill -9 $0", &pid])?;
    Ok(pid)
}

fn wait_for_new_agent(cluster: &Cluster<'_>, old_pid: &str) -> Result<(), DemoError> {
    cluster.wait("a new agent that responds", AGENT_RESTART_TIMEOUT, || {
        let pid = cluster.ok(STORE_HOST, &["sh", "-c", FIND_AGENT_SCRIPT])?;
        cluster.leader(STORE_HOST)?;
        Ok(if pid.is_empty() || pid == old_pid { Err(format!("pid {pid:?}")) } else { Ok(()) })
    })
}

pub fn inject(cluster: &Cluster<'_>, fault: &Fault) -> Result<(), DemoError> {
    // The demo names its targets, so nothing is chosen at random.
    cluster.cluster.inject(fault, &mut StdRng::seed_from_u64(0))?;
    Ok(())
}

/// A node that was killed.
pub struct KilledNode {
    pub name: String,
}

/// Powers off the leader's node without notice, while requests are sent to the other nodes.
pub fn kill_leader(cluster: &Cluster<'_>, applications: &Applications) -> Result<KilledNode, DemoError> {
    let name = cluster.transcript.step(&format!("{STORE_HOST} is not the leader"), || {
        let name = move_leader_off_store_host(cluster)?;
        Ok((format!("{name} is the leader"), name))
    })?;
    let names = cluster.node_names();
    let survivors: Vec<&str> = names.iter().map(String::as_str).filter(|host| *host != name).collect();
    let prober = Prober::new(web_probe(cluster), Some(name.clone()));
    let stop = AtomicBool::new(false);

    // The prober counts failures only of nodes that it has seen in service.
    prober
        .check(&cluster.session)
        .map_err(|error| DemoError::expected("responses from the survivors", error))?;

    let (mut milestones, killed_ms) = clock::threads(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| prober.run(&cluster.session, &stop));
        cluster.sleep(PROBE_MARGIN)?;

        let (milestones, killed_ms) = kill_and_watch(cluster, applications, &name, &survivors, &prober)?;
        let web = cluster.pods(survivors.first().copied().unwrap_or("host1"), "web")?;

        // Each request goes to a random pod, so no fixed number of them is sure to reach the replacement.
        clock::poll(REPLACEMENT_TIMEOUT, PROBE_MARGIN / 10, || {
            time_to_first_response(&prober.samples(), &web, applications, killed_ms)
        });
        cluster.sleep(PROBE_MARGIN).map(|()| (milestones, killed_ms))
    })?;

    let samples = prober.samples();
    let web = cluster.pods(survivors.first().copied().unwrap_or("host1"), "web")?;
    milestones.extend(
        time_to_first_response(&samples, &web, applications, killed_ms)
            .map(|elapsed| (Milestone::Serving, elapsed)),
    );
    report_timeline(cluster, &milestones)?;

    check_requests(cluster, &samples, killed_ms, MAX_LATENCY)?;
    cluster.transcript.step("pods spread over the survivors", || check_spread_over_survivors(&name, &web))?;
    print_pods(cluster, web.iter());
    cluster.transcript.step(&format!("{} was not affected", cluster.flavor.store_name()), || {
        survivors.iter().try_for_each(|host| expect_keys(cluster, host, applications))?;
        Ok((format!("{KEY_COUNT} keys"), ()))
    })?;

    Ok(KilledNode { name })
}

/// Boots the node again. It must rejoin automatically, and must not run stale pods.
pub fn restart_node(
    cluster: &Cluster<'_>,
    applications: &Applications,
    killed: &KilledNode,
) -> Result<(), DemoError> {
    let name = killed.name.as_str();
    power_on(cluster, name)?;

    cluster.transcript.step("it runs none of the replaced pods", || {
        let expected_count = cluster.pods(name, "web")?.iter().filter(|pod| pod.node == name).count();
        let server = cluster.flavor.web_process();
        cluster.wait(&format!("{expected_count} {server} on {name}"), REJOIN_TIMEOUT, || {
            let process_count = processes(cluster, name, server)?.len();
            // A server may have child processes.
            let is_as_expected =
                if expected_count == 0 { process_count == 0 } else { process_count >= expected_count };
            Ok(if is_as_expected { Ok(()) } else { Err(format!("{process_count} processes of {server}")) })
        })?;

        Ok((String::new(), ()))
    })?;

    cluster.transcript.step("its NodePort responds", || {
        let web = cluster.pods(name, "web")?;
        let responders = cluster.wait("answers", REJOIN_TIMEOUT, || {
            Ok(responding_pods(cluster, name, &web).map_err(|error| error.to_string()))
        })?;
        let is_same_pod = cluster
            .pods(name, cluster.flavor.store_name())?
            .iter()
            .any(|pod| pod.name == applications.store.name);
        let expected =
            || DemoError::Expected { expected: "the same pod of the store".into(), found: "another".into() };
        if is_same_pod { Ok((format!("{} pods responded", responders.len()), ())) } else { Err(expected()) }
    })
}

/// Boots a node, and waits until it has rejoined.
pub fn power_on(cluster: &Cluster<'_>, name: &str) -> Result<(), DemoError> {
    cluster.transcript.step(&format!("{name} is powered on, its agent started"), || {
        inject(cluster, &Fault::Start { target: Some(Target::Name(name.to_owned())) })?;
        Ok((String::new(), ()))
    })?;

    cluster.transcript.step("it rejoins the cluster", || {
        cluster.wait(
            &format!("{name} alive, a voter and Ready, as seen by all nodes"),
            REJOIN_TIMEOUT,
            || {
                for from in cluster.node_names() {
                    if let Err(observation) = check_membership(cluster, &from, name)? {
                        return Ok(Err(format!("{from}: {observation}")));
                    }
                }
                Ok(Ok(()))
            },
        )?;

        Ok(("alive, voter, node Ready".to_owned(), ()))
    })
}

fn check_membership(cluster: &Cluster<'_>, from: &str, name: &str) -> Result<Result<(), String>, DemoError> {
    let status = cluster.json(from, &["cluster", "status"])?;
    let members = status["members"].as_array().into_iter().flatten();
    let member = members
        .filter(|member| member["name"] == name)
        .map(|member| (member["state"].as_str(), member["role"].as_str()))
        .next();
    let (state, role) = member.unwrap_or_default();

    let node = cluster.json(from, &["get", "node", name])?;
    let conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    let is_ready = conditions
        .filter(|condition| condition["type"] == "Ready")
        .any(|condition| condition["status"] == "True");
    let is_voter = matches!(role, Some("voter" | "leader"));
    let is_member = state == Some("alive") && is_voter && is_ready;

    Ok(if is_member { Ok(()) } else { Err(format!("state {state:?}, role {role:?}, node ready {is_ready}")) })
}

fn expect_keys(cluster: &Cluster<'_>, from: &str, applications: &Applications) -> Result<(), DemoError> {
    let found = stored_keys(cluster, from, applications.store_service)?;
    if found == KEY_COUNT {
        return Ok(());
    }

    Err(DemoError::Expected {
        expected: format!("{KEY_COUNT} keys in the store, queried from {from}"),
        found: found.to_string(),
    })
}

/// The PID and start time of each process with this name on a host.
fn processes(cluster: &Cluster<'_>, host: &str, name: &str) -> Result<BTreeSet<String>, DemoError> {
    Ok(cluster.ok(host, &["sh", "-c", FIND_PROCESSES_SCRIPT, name])?.lines().map(str::to_owned).collect())
}

/// The PID and start time of the store's oldest process. Its children handle single requests.
fn store_process(cluster: &Cluster<'_>) -> Result<Option<String>, DemoError> {
    let store_processes = processes(cluster, STORE_HOST, cluster.flavor.store_process())?;
    let start_time = |line: &String| line.rsplit(' ').next().and_then(|ticks| ticks.parse::<u64>().ok());

    // A process that has just exited has no start time.
    Ok(store_processes.into_iter().min_by_key(|line| start_time(line).unwrap_or(u64::MAX)))
}

/// Returns a leader other than the store's node. While that node leads, kills its agent to force an election.
fn move_leader_off_store_host(cluster: &Cluster<'_>) -> Result<String, DemoError> {
    cluster.wait(&format!("a leader that is not {STORE_HOST}"), ELECTION_TIMEOUT, || {
        let reported_leaders = BTreeSet::from([cluster.leader("host1")?, cluster.leader("host3")?]);
        let leader = reported_leaders.iter().flatten().next().cloned();
        match leader {
            Some(name) if reported_leaders.len() == 1 && name != STORE_HOST => Ok(Ok(name)),
            Some(name) if reported_leaders.len() == 1 => {
                wait_for_new_agent(cluster, &kill_agent(cluster)?)?;
                Ok(Err(format!("{name} is the leader")))
            }
            _ => Ok(Err(format!("the nodes disagree: {reported_leaders:?}"))),
        }
    })
}

fn kill_and_watch(
    cluster: &Cluster<'_>,
    applications: &Applications,
    name: &str,
    survivors: &[&str],
    prober: &Prober,
) -> Result<(Timeline, u64), DemoError> {
    let pods = applications.web.iter().filter(|pod| pod.node == name).collect();
    cluster.transcript.step(&format!("{name}: network cut, then SIGKILL of everything"), || {
        prober.wait_for_gap(&cluster.session);
        let killed_ms = cluster.now_ms();

        let victim = Victim { name, pod_milestones: pods, killed_at: clock::now() };
        let milestones = clock::threads(|scope| {
            let watch = scope.spawn(|| timeline::watch(cluster, &victim, survivors, REPLACEMENT_TIMEOUT));
            let kill_result = inject(cluster, &Fault::Kill { target: Target::Name(name.to_owned()) });
            let milestones = watch.join().unwrap_or_default();
            kill_result.map(|()| milestones)
        })?;

        if cluster.is_interrupted() {
            return Err(DemoError::Interrupted);
        }

        Ok(("a power loss, as its peers see it".to_owned(), (milestones, killed_ms)))
    })
}

/// The names of the pods that did not exist before the failure.
fn replacements(web: &[Pod], applications: &Applications) -> BTreeSet<String> {
    let is_new = |pod: &&Pod| !applications.web.iter().any(|old| old.name == pod.name);
    web.iter().filter(is_new).map(|pod| pod.name.clone()).collect()
}

/// The time from the kill to the first response of a replacement pod.
fn time_to_first_response(
    samples: &[Sample],
    web: &[Pod],
    applications: &Applications,
    killed_ms: u64,
) -> Option<Duration> {
    let replacement_names = replacements(web, applications);
    let responses = samples
        .iter()
        .filter(|sample| sample.result.as_ref().is_ok_and(|name| replacement_names.contains(name)));
    responses
        .map(|sample| Duration::from_millis((sample.at_ms + sample.took_ms).saturating_sub(killed_ms)))
        .min()
}

fn report_timeline(cluster: &Cluster<'_>, milestones: &Timeline) -> Result<(), DemoError> {
    let mut ordered_milestones: Vec<_> = milestones.iter().collect();
    ordered_milestones.sort_by_key(|(_, elapsed)| **elapsed);

    for (milestone, elapsed) in ordered_milestones {
        cluster.transcript.line(&format!("{:>6} ms  {}", elapsed.as_millis(), milestone.name()));
    }

    let missing_names: Vec<&str> = Milestone::ALL
        .iter()
        .filter(|milestone| !milestones.contains_key(milestone))
        .map(|milestone| milestone.name())
        .collect();
    if missing_names.is_empty() {
        return Ok(());
    }

    let expected = format!("after the kill, within {REPLACEMENT_TIMEOUT:?}: {}", missing_names.join("; "));
    Err(DemoError::Expected { expected, found: "it was not seen".to_owned() })
}

pub fn check_requests(
    cluster: &Cluster<'_>,
    samples: &[Sample],
    killed_ms: u64,
    max_latency: Duration,
) -> Result<(), DemoError> {
    cluster.transcript.step("requests to the survivors meanwhile", || {
        let ProbeResult { requests, failed, slowest_ms, .. } =
            ProbeResult::of("web", samples, cluster.now_ms());
        let longest = span(slowest_ms);

        let limit_ms = cluster.cluster.scaled(max_latency).as_millis() as u64;
        if failed == 0 && slowest_ms <= limit_ms && requests > 0 {
            return Ok((format!("{requests} sent, none failed, longest wait {longest}"), ()));
        }

        let bad_samples =
            samples.iter().filter(|sample| sample.result.is_err() || sample.took_ms > limit_ms).take(8);
        let bad_samples = bad_samples.map(|sample| {
            let since_kill_ms = sample.at_ms.saturating_sub(killed_ms);
            let took = span(sample.took_ms);
            format!("\n{since_kill_ms} ms after the kill, took {took}: {:?}", sample.result)
        });

        let expected = format!("no failed request, no wait above {}", span(limit_ms));
        let found = format!(
            "{failed} of {requests} failed, longest wait {longest}{}",
            bad_samples.collect::<String>()
        );

        Err(DemoError::expected(expected, found))
    })
}

fn check_spread_over_survivors(dead: &str, web: &[Pod]) -> Result<(String, ()), DemoError> {
    let nodes: BTreeSet<&str> = web.iter().map(|pod| pod.node.as_str()).collect();
    let is_spread = web.len() == WEB_REPLICAS && nodes.len() == 2 && !nodes.contains(dead);
    let expected = || format!("{WEB_REPLICAS} web pods across both survivors");
    if is_spread {
        Ok((String::new(), ()))
    } else {
        Err(DemoError::Expected { expected: expected(), found: format!("{web:?}") })
    }
}

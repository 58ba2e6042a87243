//! Table tests of the plan for three machines, `a`, `b` and `c`.

use super::super::file::parse;
use super::*;

const NAMES: [&str; 3] = ["a", "b", "c"];
/// The states of a machine that is known to belong to no cluster.
const FREE: [&str; 5] = ["bare", "reset", "unjoined", "marked", "joining"];
const NOT_FREE: [&str; 9] =
    ["unreachable", "locked", "stopped", "old", "member", "founder", "isolated", "foreign", "renamed"];

/// `members` has a letter for each node of the cluster, and `conditions` a word for each further fact.
pub fn probe(name: &str, state: &str, members: &str, conditions: &[&str]) -> Probe {
    let roster = Roster {
        members: members.chars().map(|name| (name.into(), format!("id-{name}"))).collect(),
        removed: conditions.contains(&"c-removed").then(|| "c".to_string()).into_iter().collect(),
        is_in_kubeconfig: conditions.contains(&"kubeconfig") && state != "foreign",
    };
    let member = Agent::Member {
        cluster: if state == "foreign" { "two" } else { "one" }.into(),
        name: if state == "renamed" { "z" } else { name }.into(),
        id: if state == "predecessor" { "old".into() } else { format!("id-{name}") },
        roster: (state != "isolated").then_some(roster),
    };

    let (facts, agent) = match state {
        "unreachable" => return Probe::Unreachable("timeout".into()),
        "locked" => return Probe::Locked,
        "no-systemd" => return Probe::Reached(Box::default(), Agent::Silent),
        "no-nft" => {
            return Probe::Reached(
                Box::new(System::from_lines(&["skein: format .tar.gz".into()])),
                Agent::Silent,
            );
        }
        "bare" => ("", Agent::Silent),
        "arm" => ("architecture aarch64", Agent::Silent),
        "riscv" => ("architecture riscv64", Agent::Silent),
        "other-network" => ("address eth0 192.0.2.1/24", Agent::Silent),
        "reset" => ("installed,recent", Agent::Silent),
        "stopped" => ("installed,recent,identity", Agent::Silent),
        "old" => ("installed,identity", Agent::Silent),
        "unjoined" => ("installed,recent,address eth1 192.0.2.1/24", Agent::Unjoined),
        "marked" => ("installed,recent,creating", Agent::Unjoined),
        "joining" => ("installed,recent,joining", Agent::Unjoined),
        "founder" => ("installed,recent,identity,creating", member),
        "member" | "isolated" | "foreign" | "renamed" | "predecessor" => {
            ("installed,recent,identity", member)
        }
        _ => panic!("{state}"),
    };

    let facts = format!("architecture x86_64,format .deb,format .tar.gz,{facts}");
    let lines: Vec<String> = facts.split(',').map(|fact| format!("skein: {fact}")).collect();
    Probe::Reached(Box::new(System::from_lines(&lines)), agent)
}

fn decide(states: &str, members: &str, conditions: &str) -> Result<Plan, Vec<Refusal>> {
    let conditions: Vec<&str> = conditions.split(' ').collect();
    let has = |condition: &str| conditions.contains(&condition);
    let text = format!(
        "apiVersion: skein.dev/v1\nkind: Cluster\nid: {}\n\
         machines: [{{name: a, noVoter: {}}}, {{name: b}}, {{name: c, interface: eth1}}]",
        if has("id") { "one" } else { "" },
        has("a-no-voter"),
    );

    let packages = ["skein_amd64.tar.gz", "skein_amd64.deb", "skein_arm64.tar.gz"].map(|name| Package {
        name: name.into(),
        format: Format::of(name).unwrap(),
        content: Vec::new(),
        checksum: String::new(),
    });
    let probes =
        NAMES.iter().zip(states.split(' ')).map(|(name, state)| probe(name, state, members, &conditions));

    plan(&Facts {
        document: &parse(&text).unwrap(),
        probes: &probes.collect::<Vec<_>>(),
        packages: Some(if has("no-package") { &packages[..0] } else { &packages[..] }),
        rejoin: has("rejoin-c").then(|| "c".to_string()).as_slice(),
        is_name_taken: has("kubeconfig") || has("other-kubeconfig"),
    })
}

/// A row has the arguments of [`decide`], and the steps or the refusals.
fn check(rows: &[[&str; 4]]) {
    for [states, members, conditions, expected] in rows {
        let words: Vec<String> = match decide(states, members, conditions) {
            Ok(Plan { steps, unfinished, .. }) => {
                let steps = steps.iter().map(|step| format!("{step:?}").replace("(None)", ""));
                steps.chain(unfinished.iter().map(|_| "NewKey".into())).collect()
            }
            Err(refusals) => {
                let name = |text: String| text.replace("(\"", ":").split('"').next().unwrap().to_string();
                refusals.iter().map(|refusal| name(format!("{refusal:?}"))).collect()
            }
        };

        assert_eq!(words.join(" "), *expected, "{states}; members {members}; {conditions}");
    }
}

#[test]
fn an_apply_resumes_after_each_step() {
    check(&[
        ["bare bare bare", "", "", "Init(Install(1)) Join(Install(1)) Join(Install(1))"],
        ["unjoined reset bare", "", "", "Init Join(Install(1)) Join(Install(1))"],
        ["marked unjoined unjoined", "", "", "Init Join Join"],
        ["unjoined marked unjoined", "", "", "Join Init Join"],
        ["founder unjoined unjoined", "a", "", "Keep Join Join NewKey"],
        ["founder unjoined unjoined", "a", "kubeconfig", "Keep Join Join NewKey"],
        ["member unjoined unjoined", "a", "kubeconfig", "Keep Join Join"],
        ["member joining unjoined", "ab", "kubeconfig", "Keep Join Join"],
        ["member member unjoined", "ab", "kubeconfig", "Keep Keep Join"],
        ["member member member", "abc", "kubeconfig", "Keep Keep Keep"],
        ["founder member member", "abc", "", "Keep Keep Keep NewKey"],
    ]);
}

#[test]
fn a_cluster_is_created_only_if_every_machine_is_free_and_none_is_known() {
    let states = [&FREE[..], &NOT_FREE[..]].concat();
    let count = states.len();

    for number in 0..count.pow(3) {
        let row = [1, count, count * count].map(|place| states[number / place % count]);
        for conditions in ["", "id", "kubeconfig"] {
            let creates = decide(&row.join(" "), "abc", conditions).is_ok_and(|plan| plan.cluster.is_none());
            let is_free = row.iter().all(|state| FREE.contains(state));
            assert_eq!(creates, is_free && conditions.is_empty(), "{row:?} {conditions}");
        }
    }
}

#[test]
fn only_a_quorum_excuses_a_machine_that_does_not_respond() {
    check(&[
        ["bare unreachable unreachable", "", "", "Unreachable:b Unreachable:c"],
        ["bare stopped old", "", "", "SilentMember:b OldMember:c"],
        ["isolated unreachable bare", "ab", "kubeconfig", "NoQuorum:a"],
        ["isolated unreachable bare", "ab", "id", "NoQuorum:a"],
        ["member member unreachable", "ab", "kubeconfig", "Unreachable:c"],
        ["unreachable member unjoined", "abz", "kubeconfig", "Skip Keep Join"],
        ["stopped member old", "abc", "kubeconfig", "Skip Keep Skip"],
    ]);

    assert_eq!(decide("isolated member member", "abc", "").unwrap().gateway, 1);
}

#[test]
fn another_cluster_is_neither_joined_nor_changed() {
    check(&[
        ["bare foreign bare", "b", "", "UnknownCluster:b"],
        ["bare foreign bare", "b", "id", "OtherCluster:b"],
        ["foreign member member", "abc", "kubeconfig", "OtherCluster:a"],
        ["member foreign bare", "ab", "", "UnknownCluster:a UnknownCluster:b"],
        ["member renamed member", "azc", "kubeconfig", "OtherName:b"],
        ["member member unjoined", "ab", "id", "Keep Keep Join"],
        ["member member member", "abc", "other-kubeconfig", "NameTaken:skein"],
        ["bare bare bare", "", "other-kubeconfig", "NameTaken:skein"],
    ]);
}

#[test]
fn a_removed_machine_needs_a_reset_and_the_flag() {
    check(&[
        ["member member isolated", "ab", "id c-removed rejoin-c", "NotReset:c"],
        ["member member stopped", "ab", "id c-removed rejoin-c", "NotReset:c"],
        ["member member unreachable", "ab", "id c-removed", "Removed:c"],
        ["member member reset", "ab", "id c-removed", "Removed:c"],
        ["member member bare", "ab", "id c-removed", "Removed:c"],
        ["member member joining", "ab", "id c-removed", "Removed:c"],
        ["member member reset", "ab", "id c-removed rejoin-c no-package", "Keep Keep Join(StartAgent)"],
        ["member member member", "abc", "id c-removed", "Keep Keep Keep"],
        ["member member reset", "abc", "id rejoin-c", "LostData:c"],
    ]);
}

#[test]
fn one_lock_of_another_apply_stops_this_one() {
    check(&[["bare locked bare", "", "", "Locked:b"], ["member member locked", "abc", "", "Locked:c"]]);
}

#[test]
fn every_machine_is_checked_against_its_entry_and_the_packages() {
    check(&[
        ["unjoined unjoined arm", "", "a-no-voter", "Join Init Join(Install(2))"],
        ["bare no-systemd no-nft", "", "", "NoSystemd:b NoNft:c"],
        ["bare riscv other-network", "", "", "NoPackage:b NoAddress:c"],
        ["unjoined reset bare", "", "no-package", "NotInstalled:c"],
    ]);
}

#[test]
fn a_node_on_another_interface_than_the_files_is_noticed() {
    let text = "apiVersion: skein.dev/v1\nkind: Cluster\nmachines: [{name: a, interface: eth1}, {name: b}]";
    let document = parse(text).unwrap();
    let facts = ["skein: address eth0 192.0.2.1/24", "skein: address eth1 10.0.0.1/24"];
    let system = System::from_lines(&facts.map(String::from));

    for (machine, address, expected) in [
        (0, "192.0.2.1", Some("eth0")),
        (0, "10.0.0.1", None),
        // Behind NAT.
        (0, "198.51.100.1", None),
        (1, "192.0.2.1", None),
    ] {
        assert_eq!(system.other_interface(&document.machines()[machine], address.parse().unwrap()), expected);
    }
}

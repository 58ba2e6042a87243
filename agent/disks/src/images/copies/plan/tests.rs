//! Copy placement, by example and over all small clusters.

use super::*;

/// Nodes named by one letter, followed by `c` if cordoned, `d` if down and `w` for a witness.
fn nodes(text: &str) -> Nodes {
    let node = |(word, id): (&str, u64)| {
        let (name, flags) = word.split_at(1);
        (
            name.to_string(),
            Node {
                id: NodeId(id),
                is_up: !flags.contains('d'),
                is_cordoned: flags.contains('c'),
                is_witness: flags.contains('w'),
            },
        )
    };

    Nodes(text.split(' ').zip(1..).map(node).collect())
}

fn names(letters: &str) -> Vec<String> {
    letters.chars().map(String::from).collect()
}

fn record(holders: &str) -> Record {
    let blobs = vec![(Digest::of(b"manifest"), 8), (Digest::of(b"layer"), 5)];
    Record { reference: "app:1".into(), blobs, holders: names(holders) }
}

/// Every node that is up answers; those in `with_blobs` have the image.
fn inventory(nodes: &Nodes, with_blobs: &str) -> Inventory {
    let answers = |name: &str| {
        record("").blobs.iter().map(|(digest, _)| (*digest, with_blobs.contains(name))).collect()
    };
    Inventory(
        nodes.0.keys().filter(|name| nodes.is_up(name)).map(|name| (name.clone(), answers(name))).collect(),
    )
}

/// The planned holders, the sorted targets and the state.
fn planned(cluster: &str, listed_holders: &str, with_blobs: &str) -> (String, String, State) {
    let nodes = nodes(cluster);
    let mut plan = plan(&nodes, &inventory(&nodes, with_blobs), &record(listed_holders));
    plan.targets.sort();
    (plan.holders.concat(), plan.targets.concat(), nodes.state(&plan.holders))
}

#[test]
fn copies_on_cordoned_nodes_are_copied_to_nodes_that_stay() {
    assert_eq!(planned("A Bc Cc", "BC", "BC"), ("BC".into(), "A".into(), State::Replicated));
    assert_eq!(planned("A B Cc D", "AC", "AC"), ("AC".into(), "BD".into(), State::Replicated));
    assert_eq!(planned("A B Cc", "ABC", "ABC").1, "");
}

#[test]
fn cordoned_node_takes_no_copy_unless_all_are() {
    assert_eq!(planned("A Bc", "A", "A"), ("A".into(), "".into(), State::UnderReplicated));
    assert_eq!(planned("Ac Bc", "A", "A").1, "B");
    assert_eq!(planned("Ac", "A", "A"), ("A".into(), "".into(), State::Replicated));
}

#[test]
fn non_members_and_nodes_without_the_blobs_are_not_holders() {
    assert_eq!(planned("A B", "XY", ""), ("".into(), "".into(), State::Lost));
    assert_eq!(planned("A B C", "AB", "A"), ("A".into(), "BC".into(), State::UnderReplicated));
}

#[test]
fn holder_that_is_down_stays_listed() {
    assert_eq!(planned("A Bd", "BX", "B"), ("B".into(), "".into(), State::Unavailable));
}

#[test]
fn unlisted_copy_is_listed_when_needed() {
    assert_eq!(planned("A B", "", "B"), ("B".into(), "A".into(), State::UnderReplicated));
    assert_eq!(planned("A B C", "AX", "AC"), ("AC".into(), "".into(), State::Replicated));
    assert_eq!(planned("A B C", "AB", "ABC").0, "AB");
}

#[test]
fn holders_shrink_to_two_once_those_are_confirmed_and_stay() {
    assert_eq!(planned("A B C", "BCA", "ABC").0, "BC");
    assert_eq!(planned("A B C D", "AX", "ABCD").0, "AB");
    assert_eq!(planned("A B C", "ABC", "AC").0, "AC");

    for cluster in ["A Bd C", "A Bc C"] {
        assert_eq!(planned(cluster, "ABC", "ABC").0, "ABC", "{cluster}");
    }
}

#[test]
fn image_is_assembled_from_several_nodes() {
    let nodes = nodes("A B");
    let record = record("AB");

    let mut inventory = inventory(&nodes, "AB");
    for (name, (digest, _)) in ["A", "B"].iter().zip(&record.blobs) {
        inventory.0.get_mut(*name).unwrap().insert(*digest, false);
    }

    let plan = plan(&nodes, &inventory, &record);
    assert_eq!((plan.holders.len(), plan.targets.len()), (0, 2));
}

#[test]
fn new_image_needs_a_copy_on_a_schedulable_node() {
    let acknowledged = |cluster: &str, holders: &str| nodes(cluster).may_acknowledge(&names(holders));
    assert!(acknowledged("Ac", "A") && acknowledged("A Bd", "A") && acknowledged("A Bc", "A"));
    assert!(acknowledged("A Bc C", "BA") && acknowledged("Ac Bc", "AB"));
    assert!(!acknowledged("A B", "A") && !acknowledged("A Bc Cc", "BC") && !acknowledged("Ad Bc", "B"));
    assert_eq!(nodes("A Bc C").holders_to_record(names("BAC")), names("AC"));
    assert_eq!(nodes("A Bc Cc").holders_to_record(names("BA")), names("BA"));
}

#[test]
fn one_pass_converges_in_every_cluster_of_three() {
    // Each node has four bits of the case: cordoned, down, listed as a holder, and has the blobs.
    for case in 0..1u32 << 12 {
        let nodes_with_bit = |bit: u32| -> String {
            "ABC"
                .chars()
                .zip(0..)
                .filter(|(_, node)| case >> (4 * node + bit) & 1 == 1)
                .map(|(name, _)| name)
                .collect()
        };

        let cordoned = nodes_with_bit(0);
        let down = nodes_with_bit(1);
        let listed_holders = nodes_with_bit(2) + "X";
        let mut with_blobs = nodes_with_bit(3);
        let flag = |set: &str, name: char, flag| if set.contains(name) { flag } else { "" };
        let words = ['A', 'B', 'C']
            .map(|name| format!("{name}{}{}", flag(&cordoned, name, "c"), flag(&down, name, "d")));
        let nodes = nodes(&words.join(" "));

        // Plan, and carry out the copies.
        let first_plan = plan(&nodes, &inventory(&nodes, &with_blobs), &record(&listed_holders));
        let mut holders = first_plan.holders.clone();
        for target in first_plan.targets.iter().take(nodes.missing_copies(&first_plan.confirmed)) {
            assert!(!down.contains(target) && (!cordoned.contains(target) || cordoned.len() == 3), "{case}");
            with_blobs.push_str(target);
            holders.push(target.clone());
        }

        for name in names("ABCX") {
            let is_holder = holders.contains(&name);
            let is_down = down.contains(&name);
            assert!(
                if is_down {
                    is_holder == listed_holders.contains(&name)
                } else {
                    !is_holder || with_blobs.contains(&name)
                },
                "{case}"
            );
        }

        let has_source = with_blobs.chars().any(|name| !down.contains(name));
        let has_taker = names("ABC").iter().any(|name| nodes.accepts_copies(name));
        assert_eq!(nodes.missing_copies(&holders) == 0, has_source && has_taker, "{case}");

        // A second pass has nothing left to do.
        let second_plan = plan(&nodes, &inventory(&nodes, &with_blobs), &record(&holders.concat()));
        assert_eq!((second_plan.holders, second_plan.targets), (holders, Vec::new()), "{case}");
    }
}

#[test]
fn copy_is_surplus_only_beside_two_confirmed_holders_that_stay() {
    let may_delete = |cluster: &str, holders: &str, with_blobs: &str| {
        let nodes = nodes(cluster);
        is_surplus(&nodes, &inventory(&nodes, with_blobs), &record(holders), "C")
    };

    assert!(may_delete("A B C", "AB", "ABC"));
    assert!(!may_delete("A B C", "ABC", "ABC"), "a listed holder");
    assert!(!may_delete("A B C", "AB", "AC"), "a holder has lost its copy");
    assert!(!may_delete("A Bd C", "AB", "ABC"), "a holder is down");
    assert!(!may_delete("A Bc C", "AB", "ABC"), "a holder is leaving");
}

#[test]
fn a_witness_takes_no_copy_even_if_no_other_node_can() {
    for text in ["A B Cw", "A Bd Cw", "Ac Bc Cw"] {
        assert!(!nodes(text).accepts_copies("C"), "{text}");
    }

    assert_eq!(nodes("A B Cw").holders_to_record(names("CAB")), names("AB"));
    assert!(nodes("A Cw").is_settled(&names("A")));
    assert!(!nodes("A B Cw").is_settled(&names("AC")));
}

//! Tests of the tree against a standard library map, of leaf fill, and that removed entries are freed.

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::ids::Revision;

fn entry(key: &[u8], revision: u64) -> Entry {
    Entry::new(key, &revision.to_le_bytes(), Revision(revision), Revision(revision))
}

fn key(number: u64) -> Vec<u8> {
    format!("k{number:06}").into_bytes()
}

fn tree_of(numbers: impl IntoIterator<Item = u64>) -> Objects {
    numbers.into_iter().zip(1..).map(|(number, revision)| entry(&key(number), revision)).collect()
}

/// Checks that in every node the bounds separate the children, siblings have equal depth, and nothing is
/// empty. Returns the depth and the numbers of entries and leaves.
fn check_subtree(node: &Node, low: &[u8], high: Option<&[u8]>) -> (usize, usize, usize) {
    match node {
        Node::Leaf(leaf) => {
            assert!(!leaf.is_empty());
            assert!(leaf.windows(2).all(|pair| pair[0].key() < pair[1].key()));
            assert!(
                leaf.iter().all(|entry| entry.key() >= low && high.is_none_or(|high| entry.key() < high))
            );

            (0, leaf.len(), 1)
        }
        Node::Branch(branch) => {
            assert_eq!(branch.lower_bounds.len() + 1, branch.children.len());
            let lows = [low].into_iter().chain(branch.lower_bounds.iter().map(|low| &**low));
            let highs = branch.lower_bounds.iter().map(|low| Some(&**low)).chain([high]);
            let subtrees: Vec<_> = branch
                .children
                .iter()
                .zip(lows.zip(highs))
                .map(|(child, (low, high))| check_subtree(child, low, high))
                .collect();
            assert!(subtrees.iter().all(|subtree| subtree.0 == subtrees[0].0), "equally deep");

            let sum = |part: fn(&(usize, usize, usize)) -> usize| subtrees.iter().map(part).sum();
            (subtrees[0].0 + 1, sum(|subtree| subtree.1), sum(|subtree| subtree.2))
        }
    }
}

/// Checks the whole tree, and returns the number of leaves.
fn check_and_count_leaves(objects: &Objects) -> usize {
    let Some(root) = &objects.root else {
        assert_eq!(objects.length, 0);
        return 0;
    };

    let (_, entries, leaves) = check_subtree(root, b"", None);
    assert_eq!(entries, objects.length);

    leaves
}

fn assert_matches_model(objects: &Objects, model: &BTreeMap<Vec<u8>, u64>) {
    check_and_count_leaves(objects);
    let actual = objects.iter().map(|entry| (entry.key().to_vec(), entry.mod_revision().0));
    assert!(actual.eq(model.iter().map(|(key, revision)| (key.clone(), *revision))));
    assert_eq!(objects.bytes(), objects.iter().map(|entry| weight(entry.key(), entry.value())).sum::<u64>());
}

#[test]
fn tree_matches_btree_map() {
    for seed in 0..8 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut objects = Objects::default();
        let mut model = BTreeMap::new();
        let mut earlier_versions: Vec<(Objects, BTreeMap<Vec<u8>, u64>)> = Vec::new();
        for step in 0..20_000u64 {
            // The tree alternately grows and shrinks, and only shrinks at the end.
            let grows = step % 5_000 < 2_500 && step < 15_000;
            let target = key(rng.random_range(0..3_000));
            if rng.random_bool(if grows { 0.9 } else { 0.1 }) {
                let before = objects.insert(entry(&target, step));
                assert_eq!(before.map(|entry| entry.mod_revision().0), model.insert(target, step));
            } else {
                let removed = objects.remove(&target);
                assert_eq!(removed.map(|entry| entry.mod_revision().0), model.remove(&target));
            }

            let probe = key(rng.random_range(0..3_000));
            assert_eq!(objects.get(&probe).map(|entry| entry.mod_revision().0), model.get(&probe).copied());

            if step % 500 == 0 {
                assert_matches_model(&objects, &model);
                let from = objects.from(&probe).map(|entry| entry.key().to_vec()).take(5);
                assert!(from.eq(model.range(probe.clone()..).map(|(key, _)| key.clone()).take(5)));

                let after = objects.after(&probe).map(|entry| entry.key().to_vec()).take(5);
                let greater = model.range(probe.clone()..).map(|(key, _)| key.clone());
                assert!(after.eq(greater.filter(|key| *key != probe).take(5)));

                earlier_versions.push((objects.clone(), model.clone()));
            }
        }

        let mut remaining: Vec<Vec<u8>> = model.keys().cloned().collect();
        remaining.shuffle(&mut rng);

        for target in remaining {
            assert_eq!(objects.remove(&target).map(|entry| entry.mod_revision().0), model.remove(&target));
            check_and_count_leaves(&objects);
        }

        assert!(objects.is_empty() && objects.root.is_none());

        // Earlier versions are unchanged.
        for (objects, model) in &earlier_versions {
            assert_matches_model(objects, model);
        }
    }
}

#[test]
fn leaf_fill_depends_on_insertion_order() {
    const MANY: u64 = 20_000;

    let min_leaves = MANY as usize / LEAF_CAPACITY;
    assert_eq!(check_and_count_leaves(&tree_of(0..MANY)), min_leaves);
    assert_eq!(check_and_count_leaves(&tree_of((0..MANY).rev())), min_leaves);

    // Many writers, each with ascending keys.
    let turns = (0..MANY / 50).flat_map(|turn| (0..50).map(move |writer| writer * 10_000 + turn));
    let interleaved = check_and_count_leaves(&tree_of(turns));
    assert!(interleaved < min_leaves * 5 / 4, "{interleaved} leaves, {min_leaves} when all are full");

    let mut shuffled: Vec<u64> = (0..MANY).collect();
    shuffled.shuffle(&mut SmallRng::seed_from_u64(1));
    let random_order = check_and_count_leaves(&tree_of(shuffled));
    assert!(
        (min_leaves..min_leaves * 7 / 4).contains(&random_order),
        "{random_order} leaves, {min_leaves} when all are full"
    );
}

#[test]
fn multi_key_transactions_keep_leaves_half_full() {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut shuffled: Vec<u64> = (0..40_000).collect();
    shuffled.shuffle(&mut rng);

    // Two cases: one transaction with many keys in random order, and transactions of two adjacent keys each.
    let many = shuffled.iter().map(|number| (*number, 1));
    let pairs = (1..).zip(shuffled.iter().filter(|number| **number < 20_000));
    let pairs = pairs.flat_map(|(revision, number)| [2 * number, 2 * number + 1].map(|key| (key, revision)));
    for transactions in [many.collect::<Vec<_>>(), pairs.collect()] {
        let entries = transactions.iter().map(|(number, revision)| entry(&key(*number), *revision));
        let count = check_and_count_leaves(&entries.collect());
        let min_leaves = 40_000 / LEAF_CAPACITY;
        assert!(count < min_leaves * 7 / 4, "{count} leaves, {min_leaves} when all are full");
    }
}

#[test]
fn inserts_at_a_leaf_boundary_share_leaves() {
    let mut objects = tree_of(0..LEAF_CAPACITY as u64);
    let last = key(LEAF_CAPACITY as u64 - 1);

    // Each key sorts directly after the last key of the full leaf, and before those inserted earlier.
    for number in (0..1_000u64).rev() {
        let between = [last.as_slice(), format!("/{number:06}").as_bytes()].concat();
        objects.insert(entry(&between, number));
    }

    assert!(check_and_count_leaves(&objects) <= 1_000 / LEAF_CAPACITY + 3);
}

#[test]
fn removals_merge_sparse_leaves() {
    let mut objects = tree_of(0..20_000);
    for number in (0..20_000).filter(|number| number % 16 != 0) {
        objects.remove(&key(number));
    }

    assert_eq!(objects.len(), 1_250);
    assert!(check_and_count_leaves(&objects) < 1_250 / 8 + 2, "a quarter full at least, but for the last");
}

#[test]
fn removed_and_replaced_entries_are_freed() {
    let mut shuffled: Vec<u64> = (0..5_000).collect();
    shuffled.shuffle(&mut SmallRng::seed_from_u64(1));

    for objects in [tree_of((0..5_000).rev()), tree_of(shuffled)] {
        assert!(objects.iter().all(|entry| entry.owners() == 1), "a separator keeps no entry alive");
    }

    let mut objects = tree_of(0..5_000);
    let owners = |objects: &Objects, number| objects.get(&key(number)).map(Entry::owners);
    assert!((0..5_000).all(|number| owners(&objects, number) == Some(1)), "a separator keeps no entry alive");

    let removed = objects.remove(&key(LEAF_CAPACITY as u64)).unwrap();
    assert_eq!(removed.owners(), 1);

    let replaced = objects.insert(entry(&key(2 * LEAF_CAPACITY as u64), 9)).unwrap();
    assert_eq!(replaced.owners(), 1);
}

#[test]
fn empty_and_prefix_keys_are_ordered() {
    let keys: [&[u8]; 5] = [b"", b"\0", b"a", b"a\0", b"a\0\0"];
    let objects: Objects = keys.iter().rev().map(|key| entry(key, 1)).collect();
    assert!(objects.iter().map(Entry::key).eq(keys));
    assert!(objects.after(b"").map(Entry::key).eq(keys[1..].iter().copied()));
    assert!(objects.from(b"a\0").map(Entry::key).eq(keys[3..].iter().copied()));
    assert_eq!(Objects::default().iter().next(), None);
}

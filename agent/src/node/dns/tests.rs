//! Tests the DNS records that are built from objects.

use crate::node::fabric::tests::{Dice, change_something};
use crate::testing::Bed;

use super::Names;

#[test]
fn names_that_are_kept_equal_a_fresh_look_after_any_changes() {
    for seed in 0..8 {
        let (mut bed, mut dice) = (Bed::new(&["host1", "host2", "host3"]), Dice(seed));
        let mut names = Names::default();
        let mut told = names.records();
        for round in 0..60 {
            (0..=dice.roll(3)).for_each(|_| change_something(&mut bed, &mut dice));
            if dice.roll(20) == 0 {
                bed.forget_history();
            }
            if names.follow(&bed.view()) {
                told = names.records();
            }
            let mut fresh = Names::default();
            fresh.follow(&bed.view());
            assert_eq!(told, fresh.records(), "seed {seed}, round {round}");
        }
    }
}

//! Tests of the comparison of clocks.

use super::*;

const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 86_400_000;
const BUILT_MS: i64 = 1_790_000_000_000;
const TRUE_MS: i64 = BUILT_MS + 30 * DAY_MS;
/// The offset of a clock that started in 1970.
const UNSET: i64 = -TRUE_MS;

fn at(offset_ms: i64) -> Now {
    Now { monotonic_ms: 0, wall_ms: TRUE_MS + offset_ms }
}

/// Node `me` among voters 1, 2 and so on. `None` is a voter that has never responded, or this node.
fn comparison(me: u64, offsets: &[Option<i64>]) -> Comparison {
    let mut comparison = Comparison::new(NodeId(me), Timestamp::from_millisecond(BUILT_MS).ok());
    comparison.set_voters((1..=offsets.len() as u64).map(NodeId).collect());

    for (voter, offset_ms) in (1..).zip(offsets) {
        if let Some(offset_ms) = offset_ms {
            comparison.record(NodeId(voter), TRUE_MS + offset_ms, at(0));
        }
    }
    comparison
}

fn off_by(offset_ms: i64) -> Suspicion {
    Suspicion::Offset { seconds: offset_ms / 1_000 }
}

#[test]
fn jumping_clock_yields_to_the_voters_at_once() {
    let comparison = comparison(1, &[None, Some(0), Some(0)]);

    let close = comparison.judge(at(59_000));
    assert_eq!(close, Judgement { verdict: Verdict::Trusted, agreed_ms: TRUE_MS + 59_000 });

    for offset_ms in [61_000, -61_000, 400 * DAY_MS] {
        let expected = Judgement { verdict: Verdict::Suspect(off_by(offset_ms)), agreed_ms: TRUE_MS };
        assert_eq!(comparison.judge(at(offset_ms)), expected);
    }
    assert_eq!(comparison.trusted_voters(at(DAY_MS)), [NodeId(2), NodeId(3)]);
}

#[test]
fn a_minority_of_wrong_clocks_never_moves_the_agreed_time() {
    let offsets = [UNSET, -20 * DAY_MS, -2 * MINUTE_MS, 0, 2 * MINUTE_MS, 400 * DAY_MS];

    for first in offsets {
        for second in offsets {
            let voters = [first, second, 0, 0, 0];
            for (me, own) in (1..).zip(voters) {
                let judgement = comparison(me, &voters.map(Some)).judge(at(own));

                assert_eq!(judgement.agreed_ms, TRUE_MS, "node {me} of {voters:?}");
                assert_eq!(judgement.verdict == Verdict::Trusted, own == 0, "node {me} of {voters:?}");
            }
        }
    }
}

#[test]
fn a_clock_before_the_build_is_suspect_and_casts_no_doubt_on_others() {
    let alone = comparison(1, &[None]).judge(at(UNSET));
    assert_eq!(alone, Judgement { verdict: Verdict::Suspect(Suspicion::BeforeBuild), agreed_ms: 0 });

    let observer = comparison(9, &[Some(UNSET)]);
    assert_eq!(observer.judge(at(0)).verdict, Verdict::Trusted);

    let outnumbered = comparison(1, &[None, Some(UNSET), Some(UNSET)]);
    assert_eq!(outnumbered.judge(at(0)).verdict, Verdict::Trusted);

    let beside_a_correct_one = comparison(1, &[None, Some(UNSET), Some(0)]);
    assert_eq!(beside_a_correct_one.judge(at(UNSET)).agreed_ms, TRUE_MS);
    assert_eq!(beside_a_correct_one.trusted_voters(at(UNSET)), [NodeId(3)]);
}

#[test]
fn two_voters_that_disagree_use_the_earlier_time_and_trust_neither() {
    let comparison = comparison(1, &[None, Some(0), None]);

    assert_eq!(comparison.judge(at(DAY_MS)), Judgement { verdict: Verdict::Undecided, agreed_ms: TRUE_MS });
    assert_eq!(comparison.judge(at(-DAY_MS)).agreed_ms, TRUE_MS - DAY_MS);
    assert_eq!(comparison.trusted_voters(at(DAY_MS)), []);
}

#[test]
fn a_clock_is_not_trusted_before_a_majority_has_been_asked() {
    assert_eq!(comparison(1, &[None, None, None]).judge(at(0)).verdict, Verdict::Undecided);
    assert_eq!(comparison(9, &[Some(DAY_MS), None, None]).judge(at(0)).agreed_ms, TRUE_MS);
    assert_eq!(comparison(1, &[]).judge(at(DAY_MS)).verdict, Verdict::Trusted, "before cluster version 6");
}

#[test]
fn a_reading_advances_with_the_monotonic_clock_for_a_day() {
    let comparison = comparison(1, &[None, Some(0), Some(0)]);
    let after = |elapsed_ms: i64| Now { monotonic_ms: elapsed_ms as u64, wall_ms: TRUE_MS + elapsed_ms };

    assert_eq!(comparison.judge(after(DAY_MS)).verdict, Verdict::Trusted);
    assert!(comparison.lacks_readings(after(DAY_MS + 1)));
}

#[test]
fn a_suspicion_neither_flaps_nor_follows_drift() {
    let mut comparison = comparison(1, &[None, Some(0), Some(0)]);

    assert_eq!(comparison.update_suspicion(at(59_000)), None);
    for offset_ms in [61_000, 59_000, 90_000, 31_000] {
        assert_eq!(comparison.update_suspicion(at(offset_ms)), Some(off_by(61_000)));
    }
    assert_eq!(comparison.update_suspicion(at(DAY_MS)), Some(off_by(DAY_MS)));
    assert_eq!(comparison.update_suspicion(at(29_000)), None);
}

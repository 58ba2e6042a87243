//! Draws a sequence of steps from a seed, turns it into a script, and shortens it.
//!
//! Each step has a seed of its own, so it still means much the same after others were dropped.

use std::fmt;
use std::str::FromStr;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::model::Setting;
use super::script::{Action, Script};
use super::steps::{self, KINDS, Kind, User};

/// The pods are deleted after this many steps.
const CHECK_INTERVAL: usize = 4;
/// Steps that do not apply are drawn again, at most this often for each that is wanted.
const MAX_DRAWS_PER_STEP: usize = 100;

#[derive(Debug, Clone, Copy)]
struct Step {
    kind: &'static Kind,
    seed: u16,
}

#[derive(Debug, Clone)]
pub struct Sequence(Vec<Step>);

impl Step {
    /// A step that does not apply changes nothing.
    fn perform(self, user: &mut User) -> bool {
        let mut next = user.clone();
        next.rng = StdRng::seed_from_u64(self.seed.into());
        next.script.push(Action::Step(self.kind.name));

        let applies = (self.kind.perform)(&mut next).is_some();
        if applies {
            *user = next;
        }
        applies
    }
}

impl Sequence {
    /// Draws from about half of the kinds, so that rare pairs meet. `None` if no kind is left to begin with.
    pub fn draw(seed: u64, length: usize, omitted: &[&Kind], setting: Setting) -> Option<Sequence> {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut allowed: Vec<&'static Kind> = KINDS.iter().collect();
        allowed.retain(|kind| {
            kind.name != steps::CHECK.name && omitted.iter().all(|other| other.name != kind.name)
        });

        let beginnings: Vec<&Kind> =
            allowed.iter().copied().filter(|kind| steps::BEGINNINGS.contains(&kind.name)).collect();
        let mut kinds = vec![*beginnings.choose(rng)?];
        kinds.extend(allowed.into_iter().filter(|_| rng.random_bool(0.5)));

        // Most kinds need a service, and some faults need two.
        let mut opening: Vec<&Kind> = beginnings.into_iter().filter(|_| rng.random_bool(0.7)).collect();
        opening.push(kinds[0]);

        let mut user = User::new(setting);
        let mut sequence = Vec::new();
        let mut count = 0;
        for _ in 0..length * MAX_DRAWS_PER_STEP {
            let step =
                Step { kind: opening.pop().or_else(|| kinds.choose(rng).copied())?, seed: rng.random() };
            if !step.perform(&mut user) {
                continue;
            }

            sequence.push(step);
            count += 1;
            if count == length {
                break;
            }

            let check = Step { kind: &steps::CHECK, seed: 0 };
            if count % CHECK_INTERVAL == 0 && check.perform(&mut user) {
                sequence.push(check);
            }
        }

        Some(Sequence(sequence))
    }

    pub fn kinds(&self) -> impl Iterator<Item = &'static Kind> {
        self.0.iter().map(|step| step.kind)
    }

    pub fn fault_seed(&self) -> u64 {
        self.0.iter().map(|step| u64::from(step.seed)).sum()
    }

    pub fn first(&self, count: usize) -> Sequence {
        Sequence(self.0.iter().copied().take(count).collect())
    }

    /// It always ends with all checks.
    pub fn script(&self, setting: Setting) -> Script {
        let mut user = User::new(setting);
        let mut sequence = self.0.as_slice();
        if let [earlier @ .., last] = sequence
            && last.kind.name == steps::CHECK.name
        {
            sequence = earlier;
        }

        for step in sequence {
            step.perform(&mut user);
        }

        user.finish();
        user.script
    }

    /// The first step that would do nothing, such as a restore before any backup, with its number.
    pub fn first_idle_step(&self, setting: Setting) -> Option<(usize, &'static str)> {
        let mut user = User::new(setting);
        let index = self.0.iter().position(|step| !step.perform(&mut user))?;

        Some((index + 1, self.0[index].kind.name))
    }

    fn applicable(mut self, setting: Setting) -> Sequence {
        let mut user = User::new(setting);
        self.0.retain(|step| step.perform(&mut user));
        self
    }

    /// Drops ever shorter runs of steps for as long as the sequence `still_fails`. That returns `None` to give up.
    pub fn shortened<E>(
        mut self,
        setting: Setting,
        mut still_fails: impl FnMut(&Sequence) -> Result<Option<bool>, E>,
    ) -> Result<Sequence, E> {
        let mut run_length = self.0.len().div_ceil(2);
        while run_length > 0 {
            // From the end, because later steps depend on earlier ones.
            let mut end = self.0.len();
            while end > 0 {
                let start = end.saturating_sub(run_length);
                let candidate = Sequence([&self.0[..start], &self.0[end..]].concat()).applicable(setting);

                if !candidate.0.is_empty() {
                    match still_fails(&candidate)? {
                        Some(true) => self = candidate,
                        Some(false) => {}
                        None => return Ok(self),
                    }
                }
                end = start.min(self.0.len());
            }

            run_length = if run_length == 1 { 0 } else { run_length.div_ceil(2) };
        }

        Ok(self)
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words: Vec<String> =
            self.0.iter().map(|step| format!("{}:{}", step.kind.name, step.seed)).collect();
        f.write_str(&words.join(" "))
    }
}

impl FromStr for Sequence {
    type Err = String;

    fn from_str(text: &str) -> Result<Sequence, String> {
        let parse = |word: &str| {
            let (name, seed) = word.split_once(':').unwrap_or((word, "0"));
            let seed = seed
                .parse()
                .map_err(|_| format!("{word}: the number after the colon must be from 0 to 65535"))?;

            Ok(Step { kind: Kind::named(name)?, seed })
        };

        if text.contains(',') {
            return Err("separate the steps with spaces, as in 'apply:1 drain:2'".into());
        }

        let steps = text.split_whitespace().map(parse).collect::<Result<Vec<Step>, String>>()?;
        if steps.is_empty() {
            Err("name at least one step, such as apply:1".into())
        } else {
            Ok(Sequence(steps))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const SETTING: Setting = Setting { has_faults: false, is_replicated: false };

    fn draw(seed: u64) -> Sequence {
        Sequence::draw(seed, 16, &[], SETTING).unwrap()
    }

    #[test]
    fn seed_and_printed_sequence_give_the_same_commands() {
        let commands = |sequence: Sequence| sequence.script(SETTING).to_string();

        assert_eq!(commands(draw(1)), commands(draw(1)));
        assert_eq!(commands(draw(1)), commands(draw(1).to_string().parse().unwrap()));
        assert_ne!(commands(draw(1)), commands(draw(2)));
    }

    #[test]
    fn step_that_would_do_nothing_is_found() {
        let sequence: Sequence = "apply:1 restore:1".parse().unwrap();

        assert_eq!(sequence.first_idle_step(SETTING), Some((2, "restore")));
        assert_eq!(draw(1).first_idle_step(SETTING), None);
    }

    #[test]
    fn every_kind_is_drawn() {
        let drawn: BTreeSet<&str> =
            (0..60).flat_map(|seed| Vec::from_iter(draw(seed).kinds())).map(|kind| kind.name).collect();
        assert_eq!(drawn, KINDS.iter().map(|kind| kind.name).collect());
    }

    #[test]
    fn shortening_keeps_only_the_steps_that_a_failure_needs() {
        let sequence: Sequence =
            "apply:1 add-service:2 rotate-keys:3 check:0 rename:4 drain:5 scale:6".parse().unwrap();
        let has_rename =
            |sequence: &Sequence| Ok::<_, ()>(Some(sequence.kinds().any(|kind| kind.name == "rename")));

        assert_eq!(sequence.shortened(SETTING, has_rename).unwrap().to_string(), "add-service:2 rename:4");
    }
}

//! The episodes that test the list of problems: a fault that is held until it must be listed, or maintenance alone.
//!
//! They are drawn with their own generator, so they change nothing about a seed's other episodes.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::{Episode, Step, Victim, WRONG_DATES};

/// The number of the first such episode. A run of a minute ends before it.
const FIRST_EPISODE: usize = 6;
const EPISODE_INTERVAL: usize = 4;
/// Longer than a fault may be listed during maintenance, by more than one reading.
const OBSERVATION: Duration = Duration::from_secs(10);
const CONTAINER: &str = "stopped -n chaos";

#[derive(Debug, Clone, Copy)]
enum Theme {
    Fault(&'static str),
    WrongClock,
    QuorumLoss,
    Maintenance,
}

pub struct HeldEpisodes {
    rng: StdRng,
    nodes: usize,
    themes: Vec<Theme>,
}

impl HeldEpisodes {
    pub fn new(seed: u64, nodes: usize) -> HeldEpisodes {
        HeldEpisodes { rng: StdRng::seed_from_u64(!seed), nodes, themes: Vec::new() }
    }

    /// The episode with this number, counted from 1, if it is one of these.
    pub fn episode(&mut self, number: usize) -> Option<Episode> {
        if !number.checked_sub(FIRST_EPISODE)?.is_multiple_of(EPISODE_INTERVAL) {
            return None;
        }

        let mut order: Vec<usize> = (0..self.nodes).collect();
        order.shuffle(&mut self.rng);

        let victim = [Victim::Leader, Victim::Database, Victim::Random][self.rng.random_range(0..3)];
        Some(Episode { victim, order, steps: self.steps() })
    }

    fn next_theme(&mut self) -> Theme {
        use Theme::{Fault, Maintenance, QuorumLoss, WrongClock};

        if self.themes.is_empty() {
            self.themes = vec![
                Fault("kill {0}"),
                Fault("stop-agent {0}"),
                Fault("partition {0} {rest}"),
                Fault("partition --pair {0} {1}"),
                Fault("partition --one-way {0} {1}"),
                Fault("partition --port 4789/udp {0}"),
                Fault("fill-disk {0}"),
                WrongClock,
                QuorumLoss,
                QuorumLoss,
                Maintenance,
                Maintenance,
                Maintenance,
            ];
            self.themes.shuffle(&mut self.rng);
        }

        self.themes.pop().unwrap_or(Maintenance)
    }

    fn steps(&mut self) -> Vec<Step> {
        match self.next_theme() {
            Theme::Fault(text) => vec![Step::Do(text.into()), Step::Outlast],
            Theme::WrongClock => {
                let date = WRONG_DATES[self.rng.random_range(0..WRONG_DATES.len())];
                vec![Step::Do(format!("clock {{0}} {date}")), Step::Outlast]
            }
            Theme::QuorumLoss => {
                // One node remains to be asked.
                let verb = if self.rng.random() { "kill" } else { "stop-agent" };
                let stops = (0..self.nodes - 1).map(|role| Step::Do(format!("{verb} {{{role}}}")));
                stops.chain([Step::Outlast]).collect()
            }
            Theme::Maintenance => vec![
                Step::Do(format!("skein run -d --name {CONTAINER} testbed-busybox:1 sleep 3600")),
                Step::Do(format!("skein stop -t 0 {CONTAINER}")),
                Step::Rollout(self.rng.random_range(0..1000)),
                Step::Wait(OBSERVATION),
                // A drain refuses a node with a pod that has no controller.
                Step::Do(format!("skein rm --yes {CONTAINER}")),
                Step::Do("drain {0}".into()),
                Step::Wait(OBSERVATION),
            ],
        }
    }
}

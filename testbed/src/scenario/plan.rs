//! Generates the endless plan of a chaos run from a seed. It touches no cluster: an episode names nodes by role,
//! and the driver binds the roles when the episode begins. The cluster is healed after every episode.
//!
//! The plan contains nothing that the manual declares unsurvivable. A node is removed only from a converged
//! cluster, after its successor has joined and it has been drained, and never the one with the database's
//! volume. A pause is shorter than a fencing lease and overlaps no other fault.

mod held;

use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use held::HeldEpisodes;

const MAX_PAUSE_MS: u64 = 6000;
/// The largest offset of a clock that has merely drifted.
const MAX_DRIFT_SECONDS: i64 = 30;
const WRONG_DATES: [&str; 3] = ["+400d", "-400d", "1970"];

/// How the first node of an episode is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Victim {
    Leader,
    /// The node of a fenced pod.
    Fenced,
    /// The node that the built-in database cannot leave.
    Database,
    Random,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// A timeline step in which `{0}`, `{1}`, ... are the episode's nodes, and `{rest}` is all but the first.
    Do(String),
    Wait(Duration),
    /// Waits until the fenced pods of the first node run elsewhere.
    AwaitFencing,
    /// Waits until the episode's faults are in the list of problems, or should have been.
    AwaitListing,
    /// Waits until the episode's faults, and the outages that they cause, must be in the list of problems.
    Outlast,
    /// Restarts the workload that this number selects.
    Rollout(usize),
    /// Changes endpoints and a policy while the episode's fault lasts.
    CheckFreshness,
    /// Adds a node, then drains and removes the first of the episode's nodes that holds no volume.
    Replace,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Episode {
    pub victim: Victim,
    /// A permutation of the cluster's nodes. The victim is then moved to the front.
    pub order: Vec<usize>,
    pub steps: Vec<Step>,
}

impl Step {
    fn fills_disk(&self) -> bool {
        matches!(self, Step::Do(text) if text.starts_with("fill-disk"))
    }
}

#[derive(Debug, Clone, Copy)]
enum Theme {
    Single,
    /// A bad disk or clock, and a change that every Ready node must follow meanwhile.
    Change,
    Overlap,
    /// A bad disk or clock, and then a power cut of that node or another.
    LocalFaultAndKill,
    /// Syncs that outlast an election timeout on every node, and then a power cut of one.
    SlowDisksAndKill,
    QuorumLoss,
    Pause,
    Drain,
    Rollout,
    Replace,
    /// A missing address, sometimes across a reboot.
    MissingAddress,
}

/// Themes and faults are dealt from shuffled decks, so that even a short run sees variety.
pub struct Plan {
    rng: StdRng,
    nodes: usize,
    episode_count: usize,
    has_slow_cpu: bool,
    removes_addresses: bool,
    held: Option<HeldEpisodes>,
    themes: Vec<Theme>,
    faults: Vec<String>,
    /// Faults that leave a node alive and connected.
    local_faults: Vec<String>,
}

impl Plan {
    pub fn new(seed: u64, nodes: usize) -> Plan {
        Plan {
            rng: StdRng::seed_from_u64(seed),
            nodes,
            episode_count: 0,
            has_slow_cpu: false,
            removes_addresses: false,
            held: Some(HeldEpisodes::new(seed, nodes)),
            themes: Vec::new(),
            faults: Vec::new(),
            local_faults: Vec::new(),
        }
    }

    pub fn with_slow_cpu(self, has_slow_cpu: bool) -> Plan {
        Plan { has_slow_cpu, ..self }
    }

    pub fn with_address_removal(self, removes_addresses: bool) -> Plan {
        Plan { removes_addresses, ..self }
    }

    /// An outage budget was chosen for short faults, which a held one would exceed.
    pub fn with_outage_budget(self, has_budget: bool) -> Plan {
        if has_budget { Plan { held: None, ..self } } else { self }
    }

    fn next_theme(&mut self) -> Theme {
        use Theme::{Change, Drain, Overlap, Pause, QuorumLoss, Replace, Rollout, Single};

        if self.themes.is_empty() {
            self.themes =
                vec![Single, Single, Single, Overlap, Overlap, QuorumLoss, Pause, Drain, Rollout, Replace];
            self.themes.extend([
                Change,
                Change,
                Theme::LocalFaultAndKill,
                Theme::LocalFaultAndKill,
                Theme::SlowDisksAndKill,
            ]);
            if self.removes_addresses {
                self.themes.extend([Theme::MissingAddress; 2]);
            }
            self.themes.shuffle(&mut self.rng);
        }

        self.themes.pop().unwrap_or(Single)
    }

    /// A fault of the node with this role.
    fn next_fault(&mut self, role: usize) -> Step {
        if self.faults.is_empty() {
            // A stands for this role, B for the next one, and OTHERS for all but this one.
            self.faults = vec![
                "kill A".into(),
                "kill A".into(),
                "reboot A".into(),
                "stop-agent A".into(),
                "partition A OTHERS".into(),
                "partition --pair A B".into(),
                "partition --one-way A B".into(),
                "partition --port 4789/udp A".into(),
                format!("loss A {}%", self.rng.random_range(5..=50)),
                format!("delay A {}ms", self.rng.random_range(20..=400)),
            ];

            if self.removes_addresses {
                self.faults.push("remove-address A".into());
            }

            let local_faults = self.local_faults();
            self.faults.extend(local_faults);
            self.faults.shuffle(&mut self.rng);
        }

        let others: Vec<String> =
            (0..self.nodes).filter(|other| *other != role).map(|n| format!("{{{n}}}")).collect();
        let text = self.faults.pop().unwrap_or_default().replace("OTHERS", &others.join(","));

        Step::Do(text.replace('A', &format!("{{{role}}}")).replace('B', &format!("{{{}}}", role + 1)))
    }

    fn local_faults(&mut self) -> Vec<String> {
        let sign = if self.rng.random() { '+' } else { '-' };
        let mut faults = vec![
            format!("slow-disk A {}ms", self.rng.random_range(20..=300)),
            "fill-disk A".into(),
            format!("clock A {sign}{}s", self.rng.random_range(2..=MAX_DRIFT_SECONDS)),
            format!("clock A {}", WRONG_DATES[self.rng.random_range(0..WRONG_DATES.len())]),
        ];

        if self.has_slow_cpu {
            faults.push(format!("slow-cpu A {}%", self.rng.random_range(5..=30)));
        }
        faults
    }

    /// A disk, CPU or clock fault of the first node.
    fn next_local_fault(&mut self) -> Step {
        if self.local_faults.is_empty() {
            self.local_faults = self.local_faults();
            self.local_faults.shuffle(&mut self.rng);
        }
        Step::Do(self.local_faults.pop().unwrap_or_default().replace('A', "{0}"))
    }

    fn overlapping_faults(&mut self) -> Vec<Step> {
        let mut first = self.next_fault(0);
        let mut second = self.next_fault(1);

        // Filling a store takes writes, which the other fault might keep from it.
        if second.fills_disk() {
            std::mem::swap(&mut first, &mut second);
        }

        vec![first, self.random_wait(0, 4000), second, self.random_wait(3000, 16_000)]
    }

    fn random_wait(&mut self, min_ms: u64, max_ms: u64) -> Step {
        Step::Wait(Duration::from_millis(self.rng.random_range(min_ms / 100..=max_ms / 100) * 100))
    }

    fn steps(&mut self) -> Vec<Step> {
        let step = |text: &str| Step::Do(text.to_owned());
        let rollout = Step::Rollout(self.rng.random_range(0..1000));
        match self.next_theme() {
            Theme::Single => vec![self.next_fault(0), self.random_wait(3000, 18_000)],
            Theme::Overlap => self.overlapping_faults(),
            Theme::Change => {
                vec![self.next_local_fault(), self.random_wait(1000, 6000), Step::CheckFreshness]
            }
            Theme::LocalFaultAndKill => {
                let power_cut = ["kill {0}", "reboot {0}", "kill {1}"][self.rng.random_range(0..3)];
                vec![
                    self.next_local_fault(),
                    self.random_wait(0, 4000),
                    step(power_cut),
                    self.random_wait(3000, 16_000),
                ]
            }
            Theme::SlowDisksAndKill => {
                let sync_ms = self.rng.random_range(700..=2000);
                let slow_disks =
                    (0..self.nodes).map(|role| Step::Do(format!("slow-disk {{{role}}} {sync_ms}ms")));
                slow_disks
                    .chain([self.random_wait(0, 6000), step("kill {0}"), self.random_wait(10_000, 25_000)])
                    .collect()
            }
            Theme::QuorumLoss => {
                let verb = if self.rng.random() { "kill" } else { "stop-agent" };
                let count = self.rng.random_range(self.nodes / 2 + 1..=self.nodes);
                let stops = (0..count).map(|role| Step::Do(format!("{verb} {{{role}}}")));
                stops.chain([self.random_wait(3000, 16_000)]).collect()
            }
            Theme::Pause => vec![step("pause {0}"), self.random_wait(1000, MAX_PAUSE_MS), step("resume")],
            Theme::Drain => vec![step("drain {0}"), step("reboot {0}"), self.random_wait(1000, 4000)],
            Theme::Rollout => {
                vec![rollout, self.random_wait(0, 1500), self.next_fault(0), self.random_wait(3000, 10_000)]
            }
            Theme::Replace => vec![Step::Replace],
            Theme::MissingAddress => {
                let mut steps = vec![step("remove-address {0}"), self.random_wait(500, 18_000)];
                if self.rng.random() {
                    steps.extend([step("reboot {0}"), self.random_wait(1000, 10_000)]);
                }
                steps
            }
        }
    }

    fn next_episode(&mut self) -> Episode {
        self.episode_count += 1;
        if let Some(episode) = self.held.as_mut().and_then(|held| held.episode(self.episode_count)) {
            return episode;
        }

        let mut order: Vec<usize> = (0..self.nodes).collect();
        order.shuffle(&mut self.rng);

        // Every run starts by isolating a fenced pod, so that the checkers of fencing and diagnosis have data.
        if self.episode_count == 1 {
            let isolate = Step::Do("partition {0} {rest}".to_owned());
            let steps = vec![
                self.random_wait(2000, 2000),
                isolate,
                Step::AwaitFencing,
                self.random_wait(2000, 2000),
                Step::AwaitListing,
            ];
            return Episode { victim: Victim::Fenced, order, steps };
        }

        let victim = [Victim::Leader, Victim::Fenced, Victim::Random][self.rng.random_range(0..3)];
        Episode { victim, order, steps: self.steps() }
    }
}

impl Iterator for Plan {
    type Item = Episode;

    fn next(&mut self) -> Option<Episode> {
        Some(self.next_episode())
    }
}

/// Replaces the roles in a step with the episode's nodes.
pub fn bind_roles(step: &str, nodes: &[String]) -> String {
    let step = step.replace("{rest}", &nodes.get(1..).unwrap_or_default().join(","));
    nodes.iter().enumerate().fold(step, |step, (role, node)| step.replace(&format!("{{{role}}}"), node))
}

impl fmt::Display for Episode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let victim = match self.victim {
            Victim::Leader => "the leader",
            Victim::Fenced => "the node of a fenced pod",
            Victim::Database => "the node of the database",
            Victim::Random => "a random node",
        };

        let steps = self.steps.iter().map(|step| match step {
            Step::Do(text) => text.clone(),
            Step::Wait(duration) => format!("wait {duration:?}"),
            Step::AwaitFencing => "wait for the pod's replacement".to_owned(),
            Step::AwaitListing => "wait until it is listed".to_owned(),
            Step::Outlast => "hold until it must be listed".to_owned(),
            Step::Rollout(_) => "rollout".to_owned(),
            Step::CheckFreshness => "check-freshness".to_owned(),
            Step::Replace => "replace a node".to_owned(),
        });

        write!(f, "{}; {{0}} is {victim}", steps.collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use scenario::step::Action;

    use super::*;

    #[test]
    fn plan_depends_only_on_the_seed() {
        let plan = |seed| Plan::new(seed, 5).take(100).collect::<Vec<_>>();
        assert_eq!(plan(1), plan(1));
        assert_ne!(plan(1), plan(2));
    }

    #[test]
    fn plan_uses_every_fault_and_isolates_risky_ones() {
        for (seed, count) in (0..12).zip([3, 4, 5].into_iter().cycle()) {
            let nodes: Vec<String> = (1..=count).map(|number| format!("host{number}")).collect();
            let mut verbs = BTreeSet::new();
            for episode in Plan::new(seed, count).take(80) {
                assert!(!episode.steps.contains(&Step::Replace) || episode.steps.len() == 1);

                for step in &episode.steps {
                    let Step::Do(text) = step else { continue };
                    bind_roles(text, &nodes).parse::<Action>().unwrap();
                    if !text.starts_with("skein ") {
                        verbs.insert(text.split(" {").next().unwrap().to_owned());
                    }

                    if text.starts_with("pause") {
                        assert!(matches!(episode.steps[..], [_, Step::Wait(wait), _] if wait.as_secs() < 9));
                    }
                }
            }

            assert_eq!(verbs.len(), 15, "{verbs:?}");
        }
    }

    #[test]
    fn addresses_are_removed_only_on_request() {
        for is_requested in [false, true] {
            let mut episodes = Plan::new(1, 3).with_address_removal(is_requested).take(100);
            assert_eq!(episodes.any(|episode| episode.to_string().contains("remove-address")), is_requested);
        }
    }

    #[test]
    fn held_episodes_start_late_and_leave_the_others_unchanged() {
        let is_held = |episode: &Episode| {
            episode.steps.contains(&Step::Outlast) || episode.to_string().contains("skein stop")
        };
        let plan: Vec<Episode> = Plan::new(3, 3).take(55).collect();
        assert_eq!(plan.iter().position(is_held), Some(5));

        let (held, others): (Vec<Episode>, Vec<Episode>) = plan.into_iter().partition(is_held);
        assert_eq!(held.len(), 13);
        assert_eq!(others, Plan::new(3, 3).with_outage_budget(true).take(42).collect::<Vec<_>>());
    }

    #[test]
    fn disk_and_clock_faults_are_combined_with_power_cuts() {
        let mut pairs = BTreeSet::new();
        for episode in Plan::new(1, 3).with_slow_cpu(true).take(1000) {
            if let [Step::Do(first), _, Step::Do(second), _] = &episode.steps[..] {
                pairs.insert((first.split(' ').next().unwrap().to_owned(), second.clone()));
                assert!(!second.starts_with("fill-disk") || first.starts_with("fill-disk"), "{episode}");
            }
        }

        for fault in ["slow-disk", "slow-cpu", "fill-disk", "clock"] {
            for cut in ["kill {0}", "reboot {0}", "kill {1}"] {
                assert!(pairs.contains(&(fault.to_owned(), cut.to_owned())), "{fault}, {cut}");
            }
        }
    }

    #[test]
    fn plan_covers_full_store_and_every_wrong_date() {
        let plan: Vec<String> = Plan::new(1, 3).take(500).map(|episode| episode.to_string()).collect();

        assert!(plan.iter().any(|line| line.starts_with("fill-disk") && line.contains("check-freshness")));
        for date in WRONG_DATES {
            assert!(plan.iter().any(|line| line.contains(date)), "{date}");
        }
    }
}

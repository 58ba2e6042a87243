//! Reports on images with too few copies, and on the data that only one node has. The agent and the command line
//! share their wording.

use serde::{Deserialize, Serialize};

use super::obstacles::{Obstacle, ObstacleKind};

/// The maximum number of names in a one-line summary.
const MAX_NAMES_SHOWN: usize = 5;

/// How well an image is replicated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Replicated,
    /// It has one reachable copy in a cluster of several nodes.
    UnderReplicated,
    /// All its holders are down.
    Unavailable,
    /// No member holds it.
    Lost,
}

/// The references of the images that have too few copies.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ImageHealth {
    pub lost: Vec<String>,
    pub unavailable: Vec<String>,
    pub under_replicated: Vec<String>,
}

impl ImageHealth {
    /// One line for each kind of problem, with its remedy, and whether the images cannot be used.
    pub fn notes(&self) -> Vec<(String, bool)> {
        let kinds = [
            (&self.lost, State::Lost),
            (&self.unavailable, State::Unavailable),
            (&self.under_replicated, State::UnderReplicated),
        ];

        let problems = kinds.into_iter().filter(|(images, _)| !images.is_empty());
        problems
            .filter_map(|(images, state)| {
                Some((describe_problem(images, state)?, state != State::UnderReplicated))
            })
            .collect()
    }
}

/// What is wrong with images in this state, and the remedy.
pub fn describe_problem(images: &[String], state: State) -> Option<String> {
    let (state_name, advice) = match state {
        State::Replicated => return None,
        State::UnderReplicated => (
            "under-replicated",
            "Only one reachable node has a copy: start, uncordon or add a node, or free disk space on one",
        ),
        State::Unavailable => (
            "unavailable",
            "Every node with a copy is down: start one ('skein image ls -o wide' lists them), or push, load or pull again",
        ),
        State::Lost => (
            "lost",
            "No node has a copy: push, load, build or pull again, or remove the name with 'skein rmi'",
        ),
    };

    let mut names = images[..images.len().min(MAX_NAMES_SHOWN)].join(", ");
    if images.len() > MAX_NAMES_SHOWN {
        names += &format!(
            " and {} more ('skein cluster status -o json' lists all)",
            images.len() - MAX_NAMES_SHOWN
        );
    }

    let count = if images.len() == 1 { "1 image is".into() } else { format!("{} images are", images.len()) };
    Some(format!("{count} {state_name}: {names}. {advice}"))
}

/// The data that the cluster loses with one node.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LastCopies {
    /// Images that no other node holds.
    pub images: Vec<String>,
    /// Images whose other holders did not answer.
    pub unconfirmed_images: Vec<String>,
    /// Volumes on the node: their claim, name and directory. Includes replicated ones that have no other good copy.
    pub volumes: Vec<String>,
    /// Replicated volumes that have a good copy on another node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replaceable_volumes: Vec<String>,
}

impl LastCopies {
    pub fn among(obstacles: &[Obstacle]) -> LastCopies {
        let mut copies = LastCopies::default();
        for obstacle in obstacles {
            let list = match obstacle.kind {
                ObstacleKind::LastImage => &mut copies.images,
                ObstacleKind::UnconfirmedImage => &mut copies.unconfirmed_images,
                ObstacleKind::LocalVolume | ObstacleKind::OnlyGoodCopy => &mut copies.volumes,
                ObstacleKind::ReplicatedCopy => &mut copies.replaceable_volumes,
                _ => continue,
            };
            list.push(obstacle.subject.clone());
        }

        copies
    }

    /// The inverse of [`LastCopies::among`]. Every volume counts as local.
    pub fn obstacles(&self, node: &str) -> Vec<Obstacle> {
        let lists = [
            (&self.images, ObstacleKind::LastImage, "the last copy of image"),
            (&self.unconfirmed_images, ObstacleKind::UnconfirmedImage, "the last reachable copy of image"),
            (&self.volumes, ObstacleKind::LocalVolume, "the only copy of volume"),
            (&self.replaceable_volumes, ObstacleKind::ReplicatedCopy, "a copy of volume"),
        ];

        let mut obstacles = Vec::new();
        for (names, kind, what) in lists {
            let obstacle = |name: &String| Obstacle::new(kind, name, format!("{node} has {what} {name}"));
            obstacles.extend(names.iter().map(obstacle));
        }

        obstacles
    }

    /// A paragraph for each kind of data, with every name.
    pub fn warnings(&self, node: &str) -> Vec<String> {
        let lists = [
            (
                &self.images,
                "has the last copy of these images; without it they are lost until they are pushed, loaded or pulled again",
            ),
            (
                &self.unconfirmed_images,
                "may have the last copy of these images; the other nodes that have them are unreachable",
            ),
            (
                &self.volumes,
                "has the only copy of these volumes; the data stays on its disk, and pods that use them cannot run on another node",
            ),
            (
                &self.replaceable_volumes,
                "has one of the two copies of these volumes; once it is removed, another node gets a new copy, if one has room for it",
            ),
        ];

        let non_empty_lists = lists.into_iter().filter(|(names, _)| !names.is_empty());
        non_empty_lists
            .map(|(names, consequence)| format!("\"{node}\" {consequence}:\n  {}", names.join("\n  ")))
            .collect()
    }
}

/// The result of one round of copying images off a cordoned node.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DrainProgress {
    /// Images that were finished in this round.
    pub copied: usize,
    /// Images that still need a copy, including those that failed.
    pub remaining: usize,
    pub remaining_bytes: u64,
    pub failures: Vec<CopyFailure>,
    /// Set if every node is cordoned, so that nothing is copied: the images that only this node has.
    pub all_cordoned: Option<Vec<String>>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CopyFailure {
    pub image: String,
    pub reason: String,
    /// Whether a node that stays has a copy, so that only the second one is missing.
    pub is_safe: bool,
}

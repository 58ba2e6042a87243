//! Runs the planner of updates against the real controllers, with nodes that obey it, and elections at any step.

use std::collections::{BTreeMap, BTreeSet};

use api::Object;
use api::skein_v1::{BackupPurpose, StackUpdate, UpdateKind, UpdatePhase};
use api::stacks::updates::{Milestone, set_dependencies};
use api::stacks::{SERVICE, STACK};
use serde_json::json;

use super::fixture::{Fixture, deployment};
use crate::stack_updates::facts::Facts;
use crate::stack_updates::planner::{Done, Feedback, Planner, Task, Write};
use crate::stack_updates::revision::{self, Revision};
use crate::stack_updates::{Plan, hide_backup_errors, holds, is_blocked, secludes};

/// The volume: which versions have run on it, and how many writes of clients it has.
#[derive(Debug, Clone, Default, PartialEq)]
struct Data {
    versions: BTreeSet<String>,
    writes: u32,
}

struct Case {
    fixture: Fixture,
    planner: Planner,
    feedback: Feedback,
    update: StackUpdate,
    plan: Plan,
    data: Data,
    backups: BTreeMap<String, Data>,
    acknowledged: u32,
    failing_task: Option<Task>,
    epoch: u64,
}

fn version_of(object: &Object) -> &str {
    object.text("/spec/containers/0/image")
}

impl Case {
    /// `app` needs `db`, and keeps its old pod until the new one is available. It never gets ready with the image `broken`.
    fn new(target_image: &str) -> Case {
        let mut fixture = Fixture::new(&["a", "b"]);
        if fixture.get("Namespace", "default").is_none() {
            fixture.create("Namespace", json!({"metadata": {"name": "default"}}));
        }

        for name in ["app", "db"] {
            let mut workload = Object(deployment(name, 1));
            for path in [&["metadata", "labels"][..], &["spec", "template", "metadata", "labels"]] {
                workload.set(path, json!({"app": name, STACK: "shop", SERVICE: name}));
            }
            if name == "app" {
                set_dependencies(&mut workload, &BTreeMap::from([("db".into(), Milestone::Healthy)]));
            }
            fixture.create("Deployment", workload.0);
        }
        fixture.converge();

        let current =
            Revision::of(&fixture.view(), &revision::stored_objects(&fixture.view(), "default", "shop"));
        let mut target = current.clone();
        target.objects[0]["spec"]["template"]["spec"]["containers"][0]["image"] = json!(target_image);

        let update = StackUpdate {
            namespace: "default".into(),
            stack: "shop".into(),
            claims: BTreeSet::from(["data".into()]),
            timeout_seconds: 30,
            ..StackUpdate::default()
        };
        Case {
            fixture,
            update,
            plan: Plan { current, target },
            planner: Planner::default(),
            feedback: Feedback::default(),
            data: Data::default(),
            backups: BTreeMap::new(),
            acknowledged: 0,
            failing_task: None,
            epoch: 0,
        }
    }

    fn running_pods(&self) -> Vec<Object> {
        self.fixture.list("Pod").into_iter().filter(|pod| pod.text("/status/phase") == "Running").collect()
    }

    fn run_nodes(&mut self) {
        let is_updating = !self.update.phase.has_ended();
        let has_database = self.running_pods().iter().any(|pod| pod.label(SERVICE) == Some("db"));

        // A pod still writes while it stops.
        for pod in self.running_pods() {
            self.data.versions.insert(version_of(&pod).into());
        }
        if has_database && !(is_updating && secludes(&self.update)) {
            self.data.writes += 1;
            self.acknowledged += 1;
        }

        for pod in self.fixture.list("Pod") {
            if pod.is_deleting() {
                self.fixture.remove(&pod);
            } else if pod.text("/status/phase") == "Pending" && !(is_updating && holds(&self.update, &pod)) {
                assert!(has_database || pod.label(SERVICE) == Some("db"), "app starts before db");
                self.fixture.set_pod_status(&pod, "Running", version_of(&pod) != "broken");
            }
        }
    }

    fn perform(&mut self, task: Task) -> Result<Done, String> {
        if self.failing_task == Some(task) {
            return Err("the repository is unreachable".into());
        }
        if !matches!(task, Task::Pull | Task::BackUp(BackupPurpose::Preliminary)) {
            assert_eq!(self.running_pods(), [], "{task:?}");
        }

        Ok(match task {
            Task::Pull => Done::Pulled,
            Task::BackUp(_) => {
                let id = self.backups.len().to_string();
                self.backups.insert(id.clone(), self.data.clone());
                Done::BackedUp { id: Some(id), claims: self.update.claims.clone() }
            }
            Task::Restore => {
                self.data = self.backups[self.update.restored_backup.as_ref().unwrap()].clone();
                Done::Restored(self.update.unrestored.clone())
            }
        })
    }

    fn write(&mut self, write: Write) {
        match write {
            Write::Replace(new) => {
                self.feedback.written.push(revision::key_of(&new));
                self.fixture
                    .change(new.kind(), new.name(), |old| *old = new.clone().without_resource_version());
            }
            Write::StopPod(pod) => self.fixture.change("Pod", pod.name(), |pod| {
                pod.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"));
                pod.set(&["metadata", "deletionGracePeriodSeconds"], json!(10));
            }),
            Write::Retire(set) => {
                self.fixture.change("ReplicaSet", set.name(), |set| set.0["spec"]["replicas"] = json!(0))
            }
            Write::Create(_) | Write::Delete(_) => panic!("{write:?}"),
        }
    }

    fn step(&mut self) {
        let facts = Facts::of(&self.fixture.view(), &self.update, self.epoch);
        let feedback = std::mem::take(&mut self.feedback);
        let step = self.planner.plan(self.fixture.now(), &self.update, &self.plan, &facts, feedback);

        self.update = step.update;
        self.feedback.task = step.task.map(|task| self.perform(task));
        for write in step.writes {
            self.write(write);
        }

        self.fixture.advance(1);
        self.fixture.settle();
        self.run_nodes();
        self.fixture.settle();
    }

    fn elect(&mut self) {
        self.planner = Planner::default();
        self.feedback = Feedback::default();
    }

    fn run_until(&mut self, condition: impl Fn(&StackUpdate) -> bool) -> usize {
        (1..200)
            .find(|_| (self.step(), condition(&self.update)).1)
            .unwrap_or_else(|| panic!("{:?}", self.update))
    }

    fn finish(&mut self) -> UpdatePhase {
        if !self.update.phase.has_ended() {
            self.run_until(|update| update.phase.has_ended());
        }

        self.run_nodes();
        self.update.phase
    }

    fn assert_unchanged(&self) {
        assert_eq!(
            self.data,
            Data { versions: BTreeSet::from(["nginx:1".into()]), writes: self.acknowledged }
        );
        assert!(self.plan.current.describes(&revision::stored_objects(
            &self.fixture.view(),
            "default",
            "shop"
        )));
    }
}

#[test]
fn good_revision_is_admitted_after_an_election_at_any_step() {
    for steps in 0..Case::new("good").run_until(|update| update.phase.has_ended()) {
        let mut case = Case::new("good");
        (0..steps).for_each(|_| case.step());
        case.elect();

        assert_eq!(case.finish(), UpdatePhase::Admitted, "{steps}");
        assert!(case.data.versions.contains("good") && case.data.writes == case.acknowledged);
    }
}

#[test]
fn broken_revision_leaves_no_trace_after_an_election_in_any_phase() {
    use UpdatePhase::{Discarding, Restoring, Reverting, Saving, SavingDiscarded, Starting, Stopping};

    for phase in [Stopping, Saving, Starting, Discarding, SavingDiscarded, Restoring, Reverting] {
        let mut case = Case::new("broken");
        case.run_until(|update| update.phase == phase);
        case.step();
        case.elect();

        assert_eq!(case.finish(), UpdatePhase::RolledBack, "{phase}");
        case.assert_unchanged();
        assert!(case.backups[case.update.discarded_backup.as_ref().unwrap()].versions.contains("broken"));
    }
}

#[test]
fn cancellation_at_any_step_loses_nothing() {
    for steps in 0..Case::new("good").run_until(|update| update.phase.has_ended()) {
        let mut case = Case::new("good");
        (0..steps).for_each(|_| case.step());
        case.update.cancelled_by = Some("jane".into());

        assert!(matches!(case.finish(), UpdatePhase::Aborted | UpdatePhase::RolledBack), "{steps}");
        case.assert_unchanged();
    }
}

#[test]
fn nothing_changes_without_a_backup() {
    for purpose in [BackupPurpose::Preliminary, BackupPurpose::BeforeUpdate] {
        let mut case = Case::new("good");
        case.failing_task = Some(Task::BackUp(purpose));

        assert_eq!(case.finish(), UpdatePhase::Aborted);
        case.assert_unchanged();
    }
}

#[test]
fn rollback_waits_until_the_failed_state_is_saved_and_the_data_restored() {
    for (task, phase) in [
        (Task::BackUp(BackupPurpose::FailedUpdate), UpdatePhase::SavingDiscarded),
        (Task::Restore, UpdatePhase::Restoring),
    ] {
        let mut case = Case::new("broken");
        case.failing_task = Some(task);
        (0..100).for_each(|_| case.step());
        assert_eq!((case.update.phase, case.running_pods().len()), (phase, 0));
        assert!(is_blocked(&case.update));

        case.failing_task = None;
        assert_eq!(case.finish(), UpdatePhase::RolledBack);
        case.assert_unchanged();
    }
}

#[test]
fn errors_of_backups_can_be_hidden_in_every_phase() {
    use BackupPurpose::{BeforeUpdate, FailedUpdate, Preliminary};
    let has_error =
        |update: &StackUpdate| json!(update).to_string().contains("the repository is unreachable");

    for task in
        [Task::BackUp(Preliminary), Task::BackUp(BeforeUpdate), Task::BackUp(FailedUpdate), Task::Restore]
    {
        let mut case = Case::new("broken");
        case.failing_task = Some(task);
        case.run_until(has_error);

        for _ in 0..50 {
            let mut shown = case.update.clone();
            hide_backup_errors(&mut shown);
            assert!(!has_error(&shown), "{shown:?}");

            case.step();
        }
    }
}

#[test]
fn recovered_cluster_restores_and_starts_nothing() {
    let mut case = Case::new("broken");
    case.run_until(|update| update.released.contains("app"));
    case.epoch += 1;
    (0..100).for_each(|_| case.step());

    assert_eq!((case.update.phase, case.running_pods().len()), (UpdatePhase::Halted, 0));
    assert!(case.data.versions.contains("broken") && is_blocked(&case.update));
}

#[test]
fn update_without_a_fault_is_never_blocked() {
    for image in ["good", "broken"] {
        let mut case = Case::new(image);
        case.run_until(|update| is_blocked(update) || update.phase.has_ended());

        assert!(case.update.phase.has_ended(), "{:?}", case.update);
    }
}

#[test]
fn undo_restores_only_after_it_has_saved_the_present_state() {
    for (failing_task, ending, writes) in [
        (None, UpdatePhase::Undone, false),
        (Some(Task::BackUp(BackupPurpose::BeforeUndo)), UpdatePhase::Aborted, true),
    ] {
        let mut case = Case::new("earlier");
        case.data.versions.insert("later writes".into());
        case.backups.insert("earlier".into(), Data::default());
        case.failing_task = failing_task;

        case.update.kind = UpdateKind::Undo;
        case.update.restored_backup = Some("earlier".into());
        case.update.unrestored = case.update.claims.clone();

        assert_eq!(case.finish(), ending);
        assert_eq!(case.data.versions.contains("later writes"), writes);
        assert_eq!(case.data.versions.contains("earlier"), !writes);
    }
}

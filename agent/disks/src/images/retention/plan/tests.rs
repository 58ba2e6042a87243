//! Retention, played pass by pass.

use jiff::SignedDuration;
use raft_store::Revision;
use serde_json::json;

use super::*;
use crate::images::retention::usage::Names;

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
const NONE: [&str; 0] = [];

struct Bench {
    records: Vec<Arc<Object>>,
    setting: ImageRetention,
    usage: Usage,
    full_nodes: BTreeSet<String>,
    now: Timestamp,
    steady_seconds: u64,
}

impl Bench {
    fn new(rule: Option<RetentionRule>) -> Bench {
        Bench {
            records: Vec::new(),
            setting: ImageRetention { rule, ..ImageRetention::default() },
            usage: Usage {
                current: Some(Names::default()),
                earlier: Names::default(),
                revision: Revision(0),
            },
            full_nodes: BTreeSet::new(),
            now: "2027-01-01T00:00:00Z".parse().unwrap(),
            steady_seconds: u64::MAX,
        }
    }

    /// Adds a record that is newer than the others, and is held by node `a`.
    fn add(&mut self, reference: &str, digest: &str, pulled: Option<Pulled>) -> &mut Object {
        self.now += SignedDuration::from_secs(1);
        let mut image = Object(json!({
            "metadata": {"name": reference, "creationTimestamp": duration::rfc3339(self.now)},
            "spec": {
                "reference": reference, "digest": digest, "blobs": [{"digest": digest}],
                "platforms": [{"architecture": "amd64", "digest": digest}],
            },
            "status": {"holders": ["a"]},
        }));
        if let Some(pulled) = pulled {
            image.set_annotation(PULLED, pulled.as_str());
        }

        self.records.push(Arc::new(image));
        Arc::get_mut(self.records.last_mut().unwrap()).unwrap()
    }

    fn set_used(&mut self, names: &[&str]) {
        self.usage.current = Some(Names(names.iter().map(|name| name.to_string()).collect()));
    }

    fn actions(&self) -> Vec<Action> {
        let Bench { setting, now, steady_seconds, .. } = *self;
        let inputs =
            Inputs { setting, usage: &self.usage, full_nodes: &self.full_nodes, now, steady_seconds };
        plan(&self.records, &inputs)
    }

    /// Carries out a pass after so many seconds, and returns the removed names.
    fn pass_after(&mut self, seconds: i64) -> Vec<String> {
        self.now += SignedDuration::from_secs(seconds);

        let mut removed = Vec::new();
        for action in self.actions() {
            match action {
                Action::Annotate(image) => {
                    let record = self.records.iter_mut().find(|record| record.name() == image.name());
                    *record.unwrap() = Arc::new(image);
                }
                Action::Remove(image, _) => {
                    self.records.retain(|record| record.name() != image.name());
                    removed.push(image.name().to_string());
                }
            }
        }

        self.usage.earlier = Names::default();
        removed
    }
}

#[test]
fn by_default_only_pulled_images_that_were_used_expire() {
    let mut bench = Bench::new(None);
    bench.add("r.io/old:1", "old", Some(Pulled::Used));
    bench.add("r.io/running:1", "running", Some(Pulled::Used));
    bench.add("r.io/ahead:1", "ahead", Some(Pulled::Requested));
    bench.add("r.io/loaded:1", "loaded", None);
    bench.add("r.io/tagged:1", "tagged", Some(Pulled::Used));
    bench.add("r.io/mine:1", "tagged", None);
    bench.set_used(&["r.io/running:1"]);

    assert_eq!(bench.pass_after(100 * DAY), NONE, "the time counts from the first pass");
    assert_eq!(bench.actions(), [], "the second pass");
    assert_eq!(bench.pass_after(7 * DAY - 1), NONE);
    assert_eq!(bench.pass_after(1), ["r.io/old:1"]);
    assert_eq!(bench.pass_after(1000 * DAY), NONE);
}

#[test]
fn use_restarts_the_time_and_ends_a_request() {
    let mut bench = Bench::new(None);
    bench.add("r.io/long:1", "long", Some(Pulled::Requested));
    bench.add("r.io/short:1", "short", Some(Pulled::Requested));
    bench.pass_after(0);

    bench.set_used(&["long"]);
    bench.usage.earlier = Names(["short".to_string()].into());
    assert_eq!(bench.pass_after(8 * DAY), NONE);

    bench.set_used(&[]);
    assert_eq!(bench.pass_after(DAY), NONE);
    assert_eq!(bench.pass_after(6 * DAY), ["r.io/short:1"]);
    assert_eq!(bench.pass_after(DAY), ["r.io/long:1"]);
}

#[test]
fn pressure_removes_the_pulled_images_of_that_node_unless_they_are_kept_for_ever() {
    let mut bench = Bench::new(None);
    bench.add("r.io/ahead:1", "ahead", Some(Pulled::Requested));
    bench.add("r.io/loaded:1", "loaded", None);
    bench.add("r.io/elsewhere:1", "elsewhere", Some(Pulled::Used)).set(&["status", "holders"], json!(["b"]));
    bench.full_nodes.insert("a".into());

    bench.pass_after(0);
    assert_eq!(bench.pass_after(299), NONE);
    assert_eq!(bench.pass_after(1), ["r.io/ahead:1"]);

    bench.full_nodes.insert("b".into());
    bench.setting.pulled_seconds = None;
    assert_eq!(bench.pass_after(100 * DAY), NONE);
    assert!(bench.records.iter().all(|image| image.annotation(UNUSED_SINCE).is_none()));
}

#[test]
fn rule_keeps_used_images_and_the_newest_of_each_repository() {
    let mut bench = Bench::new(Some(RetentionRule { keep: 2, unused_seconds: 3600 }));
    let untagged = format!("r.io/app@{}", images::Digest::of(b""));
    bench.add("r.io/other:1", "other", None);
    for (tag, digest) in [("1", "1"), ("stable", "1"), ("2", "2"), ("3", "3"), ("4", "4"), ("latest", "4")] {
        bench.add(&format!("r.io/app:{tag}"), digest, None);
    }
    bench.add(&untagged, "5", None);
    bench.add("r.io/app:lost", "6", None).set(&["status", "holders"], json!([]));
    bench.set_used(&["r.io/app:stable"]);

    bench.pass_after(0);
    assert_eq!(bench.pass_after(HOUR - 1), NONE);
    assert_eq!(bench.pass_after(1), ["r.io/app:2", &untagged, "r.io/app:lost"]);
    assert_eq!(bench.actions(), []);
}

#[test]
fn rule_keeps_charts_and_removes_a_signature_after_its_image() {
    let mut bench = Bench::new(Some(RetentionRule { keep: 0, unused_seconds: 1 }));
    let [chart, app, signature] =
        ["chart:1", "app:1", "app:signature"].map(|name| format!("{OWN_REGISTRY}/{name}"));
    bench.add(&chart, "chart", None).set(&["spec", "platforms"], json!([]));
    bench.add(&app, "app", None);

    let referrer = bench.add(&signature, "signature", None);
    referrer.set(&["spec", "platforms"], json!([]));
    referrer.set(&["spec", "subject"], json!("app"));

    let removals = [(); 5].map(|()| bench.pass_after(DAY));
    assert_eq!(removals, [vec![], vec![app], vec![], vec![signature], vec![]]);
}

#[test]
fn time_from_a_wrong_clock_is_replaced() {
    for stored in ["1970-01-01T00:00:00Z", "2037-01-01T00:00:00Z", "yesterday"] {
        let mut bench = Bench::new(None);
        bench.add("r.io/app:1", "app", Some(Pulled::Used)).set_annotation(UNUSED_SINCE, stored);

        assert_eq!(bench.pass_after(0), NONE, "{stored}");
        assert_eq!(bench.pass_after(7 * DAY), ["r.io/app:1"], "{stored}");
    }
}

#[test]
fn rule_waits_for_an_hour_after_the_clock_has_jumped() {
    let mut bench = Bench::new(Some(RetentionRule { keep: 0, unused_seconds: 30 * 86_400 }));
    bench.add("r.io/app:1", "app", None);
    bench.pass_after(0);

    let mut clock = SteadyClock::new(0, bench.now);
    let mut now_ms = 0;
    let mut pass = |real_seconds: i64, wall_seconds: i64| {
        now_ms += real_seconds.cast_unsigned() * 1000;
        bench.steady_seconds = clock.observe(now_ms, bench.now + SignedDuration::from_secs(wall_seconds));
        bench.pass_after(wall_seconds)
    };

    assert_eq!(pass(DAY, DAY), NONE);
    assert_eq!(pass(10, 365 * DAY), NONE);
    assert_eq!(pass(HOUR - 1, HOUR - 1), NONE);
    assert_eq!(pass(1, 1), ["r.io/app:1"]);
}

#[test]
fn image_that_was_kept_for_a_revision_goes_with_its_last_user() {
    let mut bench = Bench::new(None);
    let name = format!("docker.io/library/app@sha256:{}", "1".repeat(64));
    bench.add(&name, "sha256:1", None).set_annotation(KEPT_FOR_REVISION, "true");
    bench.add("docker.io/library/app:1", "sha256:2", None);

    bench.set_used(&["sha256:1"]);
    assert_eq!(bench.pass_after(30 * DAY), NONE);

    bench.set_used(&[]);
    assert_eq!(bench.pass_after(10).len(), 1);
    assert_eq!(bench.records[0].name(), "docker.io/library/app:1");
}

#[test]
fn record_of_a_removed_second_name_goes_although_its_image_is_used() {
    let mut bench = Bench::new(None);
    bench.add("docker.io/library/first:1", "sha256:1", None);

    let record = bench.add(&format!("docker.io/library/second@sha256:{}", "1".repeat(64)), "sha256:1", None);
    record.set_annotation(KEPT_FOR_REVISION, "true");
    record.set_annotation(FORMER_NAME, "docker.io/library/second:1");

    bench.set_used(&["sha256:1", "docker.io/library/second:1"]);
    assert_eq!(bench.pass_after(10), NONE);

    bench.set_used(&["sha256:1"]);
    assert_eq!(bench.pass_after(10).len(), 1);
    assert_eq!(bench.records[0].name(), "docker.io/library/first:1");
}

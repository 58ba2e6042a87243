//! Tests how restored volumes become replicated.

use jiff::SignedDuration;

use super::*;
use crate::directory::RESTORE_ANNOTATION;
use crate::moves::interim::{self, Interim};

/// The claim `data` of the class `replicated`, and the name of its interim volume.
fn restored(is_direct: bool) -> (Fixture, String) {
    let mut fixture = fixture();
    fixture.change("PersistentVolumeClaim", "data", |claim| {
        claim.set(&["spec", "storageClassName"], json!("replicated"));
        claim.set(&["spec", "resources", "requests", "storage"], json!("100M"));
    });

    let name = claim(&fixture).text("/spec/volumeName").to_string();
    fixture.change("PersistentVolume", &name, |volume| {
        Interim { origin: is_direct.then(|| json!(1)), ..Interim::default() }.write(volume);
        if is_direct {
            volume.set_annotation(RESTORE_ANNOTATION, "{}");
        }
    });

    (fixture, name)
}

fn plan_interim(fixture: &Fixture, name: &str, id: &str) -> Result<Plan, String> {
    let record = VolumeMove { id: id.into(), started: fixture.now().wall, ..Default::default() };
    interim::plan(&fixture.view(), (fixture.now(), Default::default()), name, record)
}

#[test]
fn interim_volume_is_converted_once_two_nodes_can_hold_it() {
    let (mut fixture, name) = restored(false);
    let reason = plan_interim(&fixture, &name, "id").unwrap_err();
    assert!(reason.contains("fewer than two nodes"), "{reason}");

    let refused = interim::refused(&volume(&fixture, &name), &reason).unwrap();
    assert_eq!(interim::refused(&refused, &reason), None, "a second pass writes nothing");

    report_capacity(&mut fixture);
    fixture.change("Node", "a", |node| node.set(&["spec", "unschedulable"], json!(true)));
    assert!(plan_interim(&fixture, &name, "id").unwrap_err().contains("cordoned"));
    fixture.change("Node", "a", |node| node.set(&["spec", "unschedulable"], json!(false)));

    let plan = plan_interim(&fixture, &name, "id").unwrap();
    let record = start(&mut fixture, plan);
    assert!(record.respects_budgets);
    assert_eq!(moves::pods_to_stop(&fixture.view(), &record).len(), 1);

    change_copies(&mut fixture, successor_name(&record), make_healthy);
    write(&mut fixture, &in_phase(&record, MovePhase::Moved), &[]);
    assert_eq!(claim(&fixture).text("/spec/volumeName"), successor_name(&record));
    assert_eq!(claim(&fixture).text("/spec/resources/requests/storage"), "100M", "as in its manifest");
}

#[test]
fn direct_restore_stops_no_pod_and_excludes_a_local_one() {
    let (mut fixture, name) = restored(true);
    report_capacity(&mut fixture);
    let plan = plan_interim(&fixture, &name, "id").unwrap();
    let record = start(&mut fixture, plan);

    assert!(moves::pods_to_stop(&fixture.view(), &record).is_empty());
    assert_eq!(moves::obstacle(&fixture.view(), &record), None);
    assert_eq!(interim::refused(&volume(&fixture, &name), "too late"), None);

    fixture.change("PersistentVolume", &name, interim::reset);
    assert!(moves::obstacle(&fixture.view(), &record).is_some(), "pods may have started");
}

#[test]
fn failed_direct_restore_falls_back_to_a_local_one() {
    let (mut fixture, name) = restored(true);
    report_capacity(&mut fixture);
    let plan = plan_interim(&fixture, &name, "id").unwrap();
    let record = start(&mut fixture, plan);
    write(&mut fixture, &moves::failed(&record, "no space"), &[]);

    assert!(!interim::awaits_direct_restore(&volume(&fixture, &name)));
    assert!(plan_interim(&fixture, &name, "next").unwrap_err().contains("still being restored"));
}

#[test]
fn delay_doubles_with_each_failed_conversion() {
    let (mut fixture, name) = restored(false);
    report_capacity(&mut fixture);

    for seconds in [60, 120, 240] {
        let plan = plan_interim(&fixture, &name, &seconds.to_string()).unwrap();
        let record = start(&mut fixture, plan);
        write(&mut fixture, &moves::failed(&record, "no space"), &[]);

        let failed = volume(&fixture, &name);
        let after = |seconds| record.started + SignedDuration::from_secs(seconds);
        assert!(!interim::is_due(&failed, false, after(seconds - 1)));
        assert!(interim::is_due(&failed, false, after(seconds)));
        assert!(!interim::is_due(&failed, true, after(seconds)));
    }
}

#[test]
fn restore_in_place_needs_no_second_node() {
    let (mut fixture, _) = replicated();
    let capacity = json!(Capacity { problem: Some("no DRBD".into()), ..Capacity::default() }).to_string();
    for name in ["b", "aa"] {
        fixture.change("Node", name, |node| node.set_annotation(CAPACITY_ANNOTATION, &capacity));
    }

    let request =
        MoveRequest { namespace: "default".into(), claims: vec!["data".into()], ..Default::default() };
    let template = VolumeMove { id: "restore".into(), origin: Some(json!(1)), ..Default::default() };
    let plan = moves::plan(&fixture.view(), (fixture.now(), Default::default()), &request, template).unwrap();
    let record = start(&mut fixture, plan);
    write(&mut fixture, &in_phase(&record, MovePhase::Moved), &[]);

    let new = volume(&fixture, claim(&fixture).text("/spec/volumeName"));
    assert_eq!(Interim::of(&new), Some(Interim::default()));
    assert_eq!(claim(&fixture).text("/spec/storageClassName"), "replicated");
}

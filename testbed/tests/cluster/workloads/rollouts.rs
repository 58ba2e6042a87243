//! `skein rollout` undo, pause and restart.

use serde_json::json;

use crate::support::world::{World, web_deployment};

pub fn rollout_undo_pause_and_restart(world: &World) {
    let rollout = |verb: &str| world.run(0, &["skein", "rollout", verb, "deployment/back"]);
    let roll_out_version = |text: &str| {
        let mut deployment = web_deployment("back", 1);
        deployment["spec"]["template"]["metadata"]["annotations"] = json!({"version": text});
        deployment["metadata"]["annotations"] = json!({"kubernetes.io/change-cause": text});
        world.apply(0, &deployment);
        rollout("status")
    };

    let current_version = || {
        world.get(0, "deployment", "back")["spec"]["template"]["metadata"]["annotations"]["version"].clone()
    };
    assert!(roll_out_version("one").contains("successfully rolled out"));

    roll_out_version("two");
    let history = rollout("history");
    assert!(history.contains("1         one\n2         two"), "{history}");
    assert_eq!(rollout("undo"), "deployment.apps/back rolled back\n");
    assert_eq!(current_version(), "one");

    rollout("status");
    world.until("the old version is the newest", || {
        rollout("history").contains("2         two\n3         one")
    });
    let output = world.run(0, &["skein", "rollout", "undo", "deployment/back", "--to-revision=3"]);
    assert!(output.contains("skipped rollback"), "{output}");

    rollout("pause");
    assert!(world.fails(0, &["skein", "rollout", "undo", "deployment/back"]).contains("resume"));
    assert!(world.fails(0, &["skein", "rollout", "pause", "deployment/back"]).contains("already paused"));

    rollout("resume");
    let pods = || world.pod_names(0, "back");
    let before = pods();
    rollout("restart");
    rollout("status");
    world.until("there is another pod", || pods().len() == 1 && pods() != before);
    world.run(0, &["skein", "delete", "deployment", "back"]);
}

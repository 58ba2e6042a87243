//! A finished pod has no task on its node, and gets one again when it is needed.

use serde_json::json;

use crate::support::shell::{expect_exit, sh, until_prints};
use crate::support::world::World;

const POD_COUNT: u64 = 20;

fn census(world: &World, name: &str) -> u64 {
    let metrics = sh(world, 0, "skein get --raw /metrics");
    let value = metrics.lines().find_map(|line| line.strip_prefix(&format!("skein_census_{name} ")));

    value.unwrap().parse::<f64>().unwrap() as u64
}

#[test]
fn finished_pods_have_no_tasks_and_keep_their_logs() {
    let world = &World::unjoined_with_variable(1, "finished", "SKEIN_CENSUS=1");
    world.form_cluster();
    world.load_image(0);

    sh(world, 0, "skein run --name again small:1 sh -c 'echo run >>/runs; wc -l </runs'");
    let task_count = census(world, "tasks");

    let container = json!({"name": "c", "image": "small:1", "command": ["echo", "done"]});
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [container]}});
    let spec = json!({"completions": POD_COUNT, "parallelism": 5, "template": template});
    world.apply(
        0,
        &json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "many"}, "spec": spec}),
    );

    sh(world, 0, "skein wait --for condition=Complete job/many --timeout 3m");
    world.until("the tasks have ended", || census(world, "tasks") <= task_count);

    assert_eq!(sh(world, 0, "skein ps -q").trim(), "");
    assert_eq!(sh(world, 0, "skein ps -aq").lines().count() as u64, POD_COUNT + 1);
    expect_exit(world, 0, "skein logs job/many", 0, "done");
    expect_exit(world, 0, "skein start -a again", 0, "2");

    sh(world, 0, "skein delete job many && skein rm again");
    until_prints(
        world,
        "echo $(skein get pods -o name | wc -l) objects, $(ls /var/lib/skein/pods | wc -l) directories",
        "0 objects, 0 directories",
    );
}

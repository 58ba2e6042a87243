//! Measures planning time. Run with `--no-capture` to see the figures; the limits are loose enough for a
//! debug build.

use std::time::Duration;

use super::fixture::Fixture;

#[expect(clippy::disallowed_methods, reason = "a measurement")]
fn timed<T>(label: &str, work: impl FnOnce() -> T) -> (T, Duration) {
    let start = std::time::Instant::now();
    let result = work();
    println!("{label}: {:?}", start.elapsed());
    (result, start.elapsed())
}

#[test]
fn planning_scales_with_the_pods() {
    for (pods, nodes) in [(1, 3), (30, 3), (1_000, 50)] {
        let names: Vec<String> = (0..nodes).map(|number| format!("node-{number:02}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut fixture = Fixture::new(&names);
        fixture.create_deployment("web", pods);
        let (batches, first_plan_time) =
            timed(&format!("{pods} pods on {nodes} nodes, first plan"), || fixture.plan());
        assert!(first_plan_time < Duration::from_secs(5));

        let writes: usize = batches.iter().map(|batch| batch.transaction.ops.len()).sum();
        for batch in batches {
            assert!(fixture.apply(batch));
        }

        let (later_transactions, _) = timed("  the rest, with the store", || fixture.settle());
        println!("  {writes} writes in the first round, {later_transactions} transactions more");
        assert_eq!(fixture.active_pods().len(), pods as usize);

        let is_even = fixture
            .pods_per_node()
            .into_values()
            .all(|count| count == (pods as usize).div_ceil(nodes) || pods < nodes as i64);
        assert!(is_even, "{:?}", fixture.pods_per_node());

        fixture.run_nodes();
        timed("  all become ready", || fixture.settle());
        timed("  controllers restart", || {
            crate::Control::new(&fixture.view(), 3, super::fixture::CA_CERTIFICATE, Default::default())
        });
    }
}

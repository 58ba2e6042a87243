//! Tests of reading logs: tail, since, limits, and following across rotations.

use runtime::LogOptions;
use runtime::spec::ContainerSpec;

use crate::harness::{container_name, on_host};

#[test]
fn termination_message_falls_back_to_the_log() {
    on_host(async |host| {
        let from_log = |spec: &mut ContainerSpec| {
            spec.message_path = Some("/dev/termination-log".into());
            spec.message_from_log = true;
        };
        let (_, failed_exit) = host.run_in_new_pod("p1", from_log, "seq 200; exit 3").await;
        // The message has the last 80 lines, and at most 2048 bytes.
        let last_lines: Vec<String> = (121..=200).map(|number| format!("{number}\n")).collect();
        assert_eq!(failed_exit.message, last_lines.concat());

        let (_, long_line_exit) =
            host.run_in_new_pod("p2", from_log, "seq 100000 101000 | tr '\\n' x; exit 3").await;
        assert!(
            long_line_exit.message.len() == 2048 && long_line_exit.message.ends_with("101000x"),
            "{long_line_exit:?}"
        );

        let (_, clean_exit) = host.run_in_new_pod("p3", from_log, "echo fine").await;
        let (_, explicit_exit) =
            host.run_in_new_pod("p4", from_log, "echo -n why > /dev/termination-log; exit 3").await;
        assert_eq!((clean_exit.message.as_str(), explicit_exit.message.as_str()), ("", "why"));
    });
}

#[test]
fn follow_crosses_rotations_and_ends_on_exit() {
    on_host(async |host| {
        host.kill_agent().await;
        host.config.log_max_bytes = 20_000;
        host.config.log_max_files = 3;
        host.open().await.unwrap();

        let uid = host.create_pod("p1").await;
        let script = "for i in $(seq 3000); do echo line $i; test $((i % 50)) = 0 && usleep 20000; done";
        host.runtime().start_container(&uid, host.shell_spec("main", script)).await.unwrap();

        let follow = LogOptions { follow: true, ..LogOptions::default() };
        let text = host.log_with(&uid, "main", follow).await;
        let expected: String = (1..=3000).map(|i| format!("line {i}\n")).collect();
        assert!(text == expected, "{} lines", text.lines().count());

        let dir = host.config.data.join("pods/p1/logs/main");
        let sizes: Vec<u64> =
            std::fs::read_dir(dir).unwrap().flatten().map(|entry| entry.metadata().unwrap().len()).collect();
        assert!(sizes.len() == 3 && sizes.iter().all(|size| *size <= 20_000), "{sizes:?}");

        let retained_log = host.log(&uid, "main").await;
        assert!(retained_log.ends_with("line 2999\nline 3000\n") && retained_log.len() < expected.len());

        let tail = LogOptions { tail: Some(2), ..LogOptions::default() };
        assert_eq!(host.log_with(&uid, "main", tail).await, "line 2999\nline 3000\n");
    });
}

#[test]
fn since_limit_and_long_lines() {
    on_host(async |host| {
        let script = "head -c 40000 /dev/zero | tr '\\0' x; echo; usleep 200000; printf last";
        let uid = host.create_pod("p1").await;
        host.run(&uid, host.shell_spec("main", &script.replace("tr '\\0' x", "cat"))).await;

        let mut lines = host.runtime().logs(&uid, &container_name("main"), LogOptions::default()).unwrap();
        let mut records = Vec::new();
        while let Some(line) = lines.recv().await {
            records.push(line);
        }

        let partial_flags: Vec<bool> = records.iter().map(|line| line.partial).collect();
        assert_eq!(partial_flags, [true, true, false, true]);
        assert_eq!(records.iter().map(|line| line.text.len()).sum::<usize>(), 40_004);

        let since = LogOptions { since: Some(records[3].time), ..LogOptions::default() };
        assert_eq!(host.log_with(&uid, "main", since).await, "last");

        let limit = LogOptions { limit_bytes: Some(100), ..LogOptions::default() };
        assert_eq!(host.log_with(&uid, "main", limit).await.len(), 100);
    });
}

//! Tests of running a container to completion, and of its process environment.

use std::time::Duration;

use runtime::StartError;
use runtime::state::{ContainerStatus, Event, ExitReason};
use serde_json::json;

use crate::harness::{container_name, on_host, poll_until};
use crate::images;

#[test]
fn container_reports_exit_code_and_output() {
    on_host(async |host| {
        let (log, exit) = host.run_in_new_pod("p1", |_| {}, "echo out; echo err >&2; exit 7").await;
        assert_eq!((exit.code, exit.reason, exit.signal), (7, ExitReason::Error, None));
        assert_eq!(log, "out\nerr\n");

        let Event::ContainerExited { container, attempt, exit: reported, .. } = host.next_event().await
        else {
            panic!("no exit event");
        };

        assert_eq!((container.as_str(), attempt, reported), ("main", 0, exit));
    });
}

#[test]
fn process_merges_the_image_and_the_spec() {
    on_host(async |host| {
        let image = host.load_image(&images::busybox(json!({
            "Entrypoint": ["/bin/echo", "entry"], "Cmd": ["cmd"],
            "Env": ["PATH=/bin", "A=image", "B=image"], "WorkingDir": "/made/here", "User": "web",
        })));

        let cases = [
            (None, None, "entry cmd\n"),
            (None, Some(vec!["args"]), "entry args\n"),
            (Some(vec!["/bin/echo", "mine"]), None, "mine\n"),
            (Some(vec!["/bin/echo", "mine"]), Some(vec!["args"]), "mine args\n"),
        ];

        let to_strings = |words: Vec<&str>| words.into_iter().map(str::to_owned).collect();
        for (number, (command, args, expected)) in cases.into_iter().enumerate() {
            let change = |spec: &mut runtime::spec::ContainerSpec| {
                spec.image = image;
                spec.command = command.map(to_strings);
                spec.args = args.map(to_strings);
            };

            let (log, exit) = host.run_in_new_pod(&format!("case{number}"), change, "").await;
            assert_eq!((log.as_str(), exit.code), (expected, 0));
        }

        let script = "echo $A $B $C; pwd; id -u; id -g; id -G; echo $HOSTNAME; umask; touch /made/here/x 2>/dev/null || echo no";
        let change = |spec: &mut runtime::spec::ContainerSpec| {
            spec.image = image;
            spec.env = vec![("B".into(), "pod".into()), ("C".into(), "x=y z".into())];
        };
        let (log, _) = host.run_in_new_pod("env", change, script).await;
        let expected = "image pod x=y z\n/made/here\n1000\n1001\n1001 1002\nweb-0\n0022\n";
        assert!(log.starts_with(expected) && log.ends_with("no\n"), "{log}");
    });
}

#[test]
fn unrunnable_command_exits_with_127_or_126() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        for (name, command, code) in
            [("a", "/no/such", 127), ("b", "nosuch", 127), ("c", "/etc/plain", 126), ("d", "/etc", 126)]
        {
            let mut spec = host.shell_spec(name, "");
            spec.command = Some(vec![command.to_owned()]);

            let result = host.runtime().start_container(&uid, spec.clone()).await;
            let Err(StartError::CannotRun(exit)) = result else { panic!("{command}: {result:?}") };

            assert_eq!((exit.code, exit.reason), (code, ExitReason::CannotRun), "{}", exit.message);
            assert!(exit.message.contains(command), "{}", exit.message);
            assert_eq!(host.status(&uid, &spec.name).await, ContainerStatus::Exited(*exit));

            // The next attempt of the same name works.
            spec.command = Some(vec!["/bin/true".to_owned()]);
            spec.attempt = 1;
            assert_eq!(host.run(&uid, spec).await.code, 0);
        }
    });
}

#[test]
fn stop_kills_after_the_grace_period() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let handles_term = host
            .shell_spec("polite", "trap 'echo bye; exit 3' TERM; echo up; while true; do sleep 0.05; done");
        let ignores_term = host.shell_spec("deaf", "trap '' TERM; echo up; while true; do sleep 0.05; done");
        for spec in [handles_term, ignores_term] {
            let name = spec.name.clone();
            host.runtime().start_container(&uid, spec).await.unwrap();
            let is_up = async || (host.log(&uid, name.as_str()).await == "up\n").then_some(());
            poll_until("it has set its trap", is_up).await;
        }

        let stop = async |name: &str, grace| {
            host.runtime()
                .stop_container(&uid, &container_name(name), Duration::from_millis(grace))
                .await
                .unwrap()
        };
        assert_eq!(stop("polite", 5000).await.code, 3);

        let exit = stop("deaf", 200).await;
        assert_eq!((exit.code, exit.signal, exit.oom_killed), (137, Some(9), false));
        assert_eq!(stop("deaf", 200).await, exit, "stopping an exited container returns its exit");
    });
}

#[test]
fn restart_has_a_fresh_root_and_a_previous_log() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        for attempt in 0..3 {
            let script = format!("test -e /mark && echo dirty; touch /mark; echo try {attempt}");
            let mut spec = host.shell_spec("main", &script);
            spec.attempt = attempt;
            host.run(&uid, spec).await;
        }

        assert_eq!(host.log(&uid, "main").await, "try 2\n");
        let previous_attempt = runtime::LogOptions { previous: true, ..Default::default() };
        assert_eq!(host.log_with(&uid, "main", previous_attempt).await, "try 1\n");

        let logs = host.config.data.join("pods/p1/logs/main");
        assert_eq!(std::fs::read_dir(logs).unwrap().count(), 2, "older logs are gone");
    });
}

//! Tests of terminals and attach.

use runtime::spec::ExecSpec;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use crate::harness::{container_name, on_host};

/// Reads until the output contains the text.
async fn read_until(output: &mut (impl AsyncRead + Unpin), text: &str) -> String {
    let mut received = String::new();
    while !received.contains(text) {
        let mut buffer = [0; 1024];
        let count = output.read(&mut buffer).await.unwrap_or(0);
        assert!(count > 0, "ended before {text:?}: {received:?}");
        received.push_str(&String::from_utf8_lossy(&buffer[..count]));
    }

    received
}

#[test]
fn terminal_passes_size_and_control_keys() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        host.runtime().start_container(&uid, host.shell_spec("main", "exec sleep 1000")).await.unwrap();

        let args =
            ["/bin/sh", "-c", "tty; echo $TERM; read x; stty size; trap 'exit 7' HUP; echo ready; sleep 100"];
        let spec = ExecSpec {
            args: args.map(str::to_owned).to_vec(),
            stdin: true,
            tty: true,
            ..ExecSpec::default()
        };

        let mut session = host.runtime().exec(&uid, &container_name("main"), spec).await.unwrap();
        let received = read_until(&mut session.stdout, "xterm").await;
        assert!(received.starts_with("/dev/pts/"), "{received:?}");

        session.terminal.as_ref().unwrap().resize(123, 45).unwrap();
        let stdin = session.stdin.as_mut().unwrap();
        stdin.write_all(b"\n").await.unwrap();
        read_until(&mut session.stdout, "45 123\r\nready").await;

        // Control-C.
        stdin.write_all(&[3]).await.unwrap();
        assert_eq!(session.wait().await.unwrap(), 130);
    });
}

#[test]
fn attach_serves_several_clients() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let mut spec = host.shell_spec("main", "while read line; do echo got $line; done; echo over; exit 3");
        spec.stdin = true;
        spec.stdin_once = true;
        host.runtime().start_container(&uid, spec).await.unwrap();

        let name = container_name("main");
        let mut viewer = host.runtime().attach(&uid, &name, false).await.unwrap();
        assert!(viewer.stdin.is_none());

        let mut writer = host.runtime().attach(&uid, &name, true).await.unwrap();
        let mut stdin = writer.stdin.take().unwrap();
        stdin.pipe.write_all(b"one\n").await.unwrap();

        for client in [&mut viewer, &mut writer] {
            assert_eq!(read_until(&mut client.stdout, "\n").await, "got one\n");
        }

        drop(viewer);
        drop(stdin);

        let mut rest = String::new();
        writer.stdout.read_to_string(&mut rest).await.unwrap();
        assert_eq!((rest.as_str(), writer.end.wait().await), ("over\n", Some(3)));
    });
}

#[test]
fn terminal_output_is_attached_and_logged() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let mut spec = host.shell_spec("main", "read x; tty; stty size; read y; exit 4");
        spec.stdin = true;
        spec.tty = true;
        host.runtime().start_container(&uid, spec).await.unwrap();

        let name = container_name("main");
        let mut client = host.runtime().attach(&uid, &name, true).await.unwrap();
        client.terminal.as_ref().unwrap().resize(80, 25).unwrap();

        let mut stdin = client.stdin.take().unwrap();
        stdin.pipe.write_all(b"\n").await.unwrap();
        read_until(&mut client.stdout, "25 80").await;
        stdin.pipe.write_all(b"\n").await.unwrap();
        assert_eq!(client.end.wait().await, Some(4));

        let mut log = host.runtime().logs(&uid, &name, Default::default()).unwrap();
        let mut lines = Vec::new();
        while let Some(line) = log.recv().await {
            lines.extend_from_slice(&line.render(false));
        }

        assert!(String::from_utf8_lossy(&lines).contains("25 80"), "{lines:?}");
    });
}

#[test]
fn unprivileged_user_can_reopen_its_terminal() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let mut spec = host.shell_spec("main", "set -e; echo reopened > /dev/stdout; exec sleep 1000");
        spec.tty = true;
        spec.security.user = Some("web".into());
        spec.security.drop_capabilities = vec!["ALL".into()];
        host.runtime().start_container(&uid, spec).await.unwrap();
        host.until_logged(&uid, "main", "reopened").await;

        for user in [None, Some("101"), Some("root")] {
            let change = |exec: &mut ExecSpec| {
                exec.tty = true;
                exec.user = user.map(String::from);
            };
            let output = host.exec(&uid, "main", change, "grep CapPrm /proc/self/status > /dev/stderr").await;
            assert_eq!(output, "CapPrm:\t0000000000000000\r\n", "{user:?}");
        }
    });
}

//! Streams deliver everything when a client disconnects or half-closes.

mod client;

use ring::digest::{SHA256, digest};

use crate::support::world::World;
use client::Protocol::{Docker, Skein, Spdy, WebSocket};
use client::{Client, Route};

/// Through the container's node and through another. Docker's API serves only its own node.
const ROUTES: [Route; 7] = [
    Route(WebSocket, 0),
    Route(WebSocket, 1),
    Route(Spdy, 0),
    Route(Spdy, 1),
    Route(Skein, 0),
    Route(Skein, 1),
    Route(Docker, 0),
];

/// A Docker-style container on the first host, which all protocols can reach. It works in `/tmp`.
struct Container<'a> {
    world: &'a World,
    name: &'a str,
}

impl<'a> Container<'a> {
    fn run(world: &'a World, name: &'a str, script: &str) -> Container<'a> {
        let run = ["skein", "run", "-d", "-i", "--node", "host1", "-w", "/tmp", "--name", name];
        world.run(0, &[&run[..], &["small:1", "sh", "-c", script]].concat());
        Container { world, name }
    }

    fn exec(&self, route: Route, script: &str) -> Client {
        Client::exec(self.world, route, self.name, script, false)
    }

    fn sh(&self, script: &str) -> String {
        String::from_utf8(self.exec(Route(Skein, 0), script).output()).unwrap()
    }

    /// Waits until a file has content, and returns it.
    fn await_file(&self, name: &str) -> String {
        let mut text = String::new();
        self.world.until(&format!("{name} is written"), || {
            text = self.sh(&format!("cat {name}"));
            !text.is_empty()
        });
        text
    }

    /// Starts `nc` for one connection, and forwards one to it.
    fn serve(&self, route: Route, port: u16, arguments: &str) -> Client {
        self.exec(Route(Skein, 0), &format!("nc -l -p {port} {arguments}")).close();
        self.world.until("it listens", || self.sh("busybox netstat -ltn").contains(&format!(":{port} ")));
        Client::forward(self.world, route, self.name, port)
    }

    /// Waits until the agent has no descriptor of a pipe, such as `pipe:[12]`.
    fn until_released(&self, pipe: &str) {
        assert!(pipe.starts_with("pipe:"), "{pipe}");
        let host = self.world.host(0);
        let directory = format!("/proc/{}/fd", host.agent_pid().unwrap().unwrap());

        self.world.until("the agent has closed the pipe", || {
            let listing = host.run(["ls", "-l", &directory]).unwrap().stdout;
            listing.contains("socket:") && !listing.contains(pipe.trim())
        });
    }

    fn remove(self) {
        self.world.run(0, &["skein", "rm", "-f", self.name]);
    }
}

/// What `sha256sum` prints for this input.
fn checksum(bytes: &[u8]) -> String {
    format!("{}  -\n", hex::encode(digest(&SHA256, bytes)))
}

/// A script that waits for the file `go-NAME`, and then writes more than a pipe holds.
fn late_output(name: impl std::fmt::Display) -> String {
    format!("until test -e go-{name}; do sleep 0.1; done; busybox seq 30000")
}

pub fn exec_gets_all_input_after_a_disconnect(world: &World) {
    let container = Container::run(world, "ending-exec", "sleep 1000");
    for route in ROUTES {
        let mut client = container.exec(route, &format!("busybox sha256sum > short-{route}"));
        client.send(b"short");
        client.close();
        assert_eq!(container.await_file(&format!("short-{route}")), checksum(b"short"), "{route}");

        let late = late_output(route);
        let script = format!("readlink /proc/$$/fd/2 > pipe; {late} && busybox sha256sum > {route}; exit 3");
        let client = container.exec(route, &script);
        let inspect = format!("/exec/{}/json", client.exec_id);
        let sent = client.fill_and_disconnect();
        container.sh(&format!("touch go-{route}"));
        assert_eq!(container.await_file(&route.to_string()), checksum(&sent), "{route}");

        container.until_released(&container.await_file("pipe"));
        if route.0 == Docker {
            world.until("its exit code is known", || client::docker(world, &inspect, &[])["ExitCode"] == 3);
        }
    }

    container.remove();
}

pub fn half_closed_client_gets_all_output(world: &World) {
    let container = Container::run(world, "ending-half", "sleep 1000");
    let input: Vec<u8> = (0..1u32 << 20).flat_map(u32::to_le_bytes).collect();
    for route in ROUTES {
        let mut client = container.exec(route, &format!("cat > copy; echo ended > {route}; cat copy"));
        client.send(&input);
        client.half_close();

        container.await_file(&route.to_string());
        assert!(client.output() == input, "{route}");
    }

    container.remove();
}

pub fn terminal_hangs_up_after_its_last_input(world: &World) {
    let container = Container::run(world, "ending-terminal", "sleep 1000");
    for route in ROUTES {
        let script = format!(
            "trap 'echo got $line > {route}; exit' HUP; echo yes > ready-{route}; read line; sleep 4321 & wait"
        );
        let mut client = Client::exec(world, route, container.name, &script, true);
        container.await_file(&format!("ready-{route}"));
        client.send(b"last\n");
        client.close();
    }

    for route in ROUTES {
        assert_eq!(container.await_file(&route.to_string()), "got last\n", "{route}");
    }
    world.until("no process is left", || !container.sh("ps").contains("4321"));
    container.remove();
}

pub fn attach_gets_all_input_after_a_disconnect(world: &World) {
    let names = ROUTES.map(|route| route.to_string()).join(" ");
    let late = late_output("$name");
    let script = format!(
        "for name in {names}; do {late}; busybox head -c $(cat size) | busybox sha256sum > $name; done; sleep 1000"
    );
    let container = Container::run(world, "ending-attach", &script);

    for route in ROUTES {
        let sent = Client::attach(world, route, container.name).fill_and_disconnect();
        container.sh(&format!("echo {} > size; touch go-{route}", sent.len()));
        assert_eq!(container.await_file(&route.to_string()), checksum(&sent), "{route}");
    }
    container.until_released(&container.sh("readlink /proc/1/fd/0"));
    container.remove();
}

pub fn port_forward_delivers_all_in_any_close_order(world: &World) {
    let container = Container::run(world, "ending-forward", "sleep 1000");
    let input = vec![7; 300_000];
    let routes = ROUTES.into_iter().filter(|route| route.0 != Docker);

    // Each route uses three ports, one for each order.
    for (route, port) in routes.zip((9000..).step_by(3)) {
        let script = format!("-e sh -c '{} && busybox sha256sum > {route}'", late_output(route));
        let sent = container.serve(route, port, &script).fill_and_disconnect();
        container.sh(&format!("touch go-{route}"));
        assert_eq!(
            container.await_file(&route.to_string()),
            checksum(&sent),
            "{route}: the client disconnects"
        );

        let script = format!("< /dev/null | busybox sha256sum > half-{route}");
        let mut client = container.serve(route, port + 1, &script);
        client.output();
        client.send(&input);
        client.close();
        assert_eq!(
            container.await_file(&format!("half-{route}")),
            checksum(&input),
            "{route}: the pod half-closes"
        );

        // This WebSocket protocol has no half-close.
        if route.0 != WebSocket {
            let mut client = container.serve(route, port + 2, "-e busybox sha256sum");
            client.send(&input);
            client.half_close();
            assert_eq!(client.output(), checksum(&input).as_bytes(), "{route}: the client half-closes");
        }
    }

    container.remove();
}

pub fn copy_completes_after_a_disconnect(world: &World) {
    let container = Container::run(world, "ending-copy", "sleep 1000");

    // Kubernetes' clients copy through `exec`.
    for route in [Route(Skein, 0), Route(Skein, 1), Route(Docker, 0)] {
        for size in [100, 2_000_000] {
            let name = format!("{route}-{size}");
            let content = "x".repeat(size);

            let mut header = tar::Header::new_gnu();
            header.set_size(size as u64);
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            let mut archive = tar::Builder::new(Vec::new());
            archive.append_data(&mut header, &name, content.as_bytes()).unwrap();

            client::copy_and_leave(world, route, container.name, &archive.into_inner().unwrap());
            assert!(container.await_file(&name) == content, "{name}");
        }
    }

    container.remove();
}

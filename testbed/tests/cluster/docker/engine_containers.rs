//! The Engine API's requests about an existing container: logs, filters, updates, signals, processes and terminals.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use serde_json::{Value, json};
use testbed::clock;

use super::engine_api::call;
use crate::support::shell::{expect_exit, sh, try_sh, until_prints};
use crate::support::world::World;

const STREAM_TIMEOUT: Duration = Duration::from_secs(60);
/// Prints the memory limit and the CPU quota on either version of cgroups.
const READ_LIMITS: &str =
    "cd /sys/fs/cgroup; cat memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us 2>&- || cat memory.max cpu.max";

/// The body of a response that must be a success.
fn send(world: &World, request: &str) -> Value {
    let (status, body) = call(world, 0, request);
    assert!((200..300).contains(&status), "{request}: {status} {body}");

    serde_json::from_str(&body).unwrap_or_default()
}

#[track_caller]
fn assert_refused(world: &World, request: &str, code: u16, words: &str) {
    let (status, body) = call(world, 0, request);
    assert!(status == code && body.contains(words), "{request}: {status} {body}");
}

fn run(world: &World, name: &str, arguments: &str) {
    sh(world, 0, &format!("skein run -d --node host1 --name {name} {arguments}"));
}

fn inspect(world: &World, name: &str) -> Value {
    send(world, &format!("GET /containers/{name}/json"))
}

fn update_request(name: &str, fields: &Value) -> String {
    format!("POST /containers/{name}/update -d '{fields}'")
}

/// The memory limit and the CPU quota that a container sees.
fn limits(world: &World, name: &str) -> String {
    let output = sh(world, 0, &format!("skein exec {name} sh -c '{READ_LIMITS}'"));
    output.split_whitespace().take(2).collect::<Vec<_>>().join(" ")
}

pub fn log_has_one_frame_per_line(world: &World) {
    run(
        world,
        "lines",
        r#"small:1 sh -c 'printf "a\nb\n"; until test -e /go; do sleep 0.1; done; printf "c\n\nd"'"#,
    );
    until_prints(world, "skein logs lines", "b");

    let frames = |lines: &[&str]| {
        let frames =
            lines.iter().map(|line| format!("\x01\0\0\0\0\0\0{}{line}", char::from(line.len() as u8)));
        frames.collect::<String>()
    };
    assert_eq!(call(world, 0, "GET /containers/lines/logs?stdout=1").1, frames(&["a\n", "b\n"]));

    let mut log = open_stream(world, "GET /containers/lines/logs?stdout=1&follow=1 HTTP/1.0\r\n\r\n");
    sh(world, 0, "skein exec -d lines touch /go");
    assert_eq!(read_to_end(&mut log), frames(&["a\n", "b\n", "c\n", "\n", "d"]));

    sh(world, 0, "skein rm -f lines");
}

pub fn lists_are_filtered_by_pattern_and_age(world: &World) {
    for name in ["listed-b", "listed-a", "listed-1"] {
        send(world, &format!(r#"POST /containers/create?name={name} -d '{{"Image": "small:1"}}'"#));
    }

    let request =
        |filters: Value| format!("GET /containers/json?all=1 -G --data-urlencode 'filters={filters}'");
    let names = |filters: Value| {
        let rows = send(world, &request(filters));
        rows.as_array().unwrap().iter().map(|row| row["Names"][0].clone()).collect::<Vec<_>>()
    };
    assert_eq!(names(json!({"name": ["^listed-[a-z]$"]})), ["/listed-a", "/listed-b"]);
    assert_eq!(names(json!({"name": ["^/listed"], "before": ["listed-a"]})), ["/listed-b"]);
    assert_eq!(names(json!({"name": ["listed"], "since": ["listed-a"]})), ["/listed-1"]);
    assert_refused(world, &request(json!({"name": ["*listed"]})), 400, "regular expression");
    assert_refused(world, &request(json!({"since": ["nothing"]})), 404, "No such container");

    assert_eq!(sh(world, 1, "skein ps -a -f 'name=^listed-[0-9]' --format '{{.Names}}'"), "listed-1\n");
    expect_exit(world, 1, "skein ps -f 'name=(listed'", 1, "unclosed group");

    sh(world, 0, "skein rm listed-a listed-b listed-1");
}

pub fn update_changes_a_running_container(world: &World) {
    // The file in memory takes 16 MiB that the kernel cannot reclaim.
    let command = "busybox dd if=/dev/zero of=/dev/shm/used bs=1M count=16; until busybox rm /exit; do sleep 0.1; done 2>&-";
    run(world, "tuned", &format!("--restart always -m 64m small:1 sh -c '{command}'"));
    until_prints(world, "skein logs tuned", "records out");
    let pid = inspect(world, "tuned")["State"]["Pid"].clone();

    send(world, &update_request("tuned", &json!({"Memory": 128 << 20, "NanoCpus": 500_000_000})));
    assert_eq!(limits(world, "tuned"), "134217728 50000");

    for (fields, code, words) in [
        (json!({"Memory": 8 << 20, "NanoCpus": 100_000_000}), 409, "choose a higher limit"),
        (json!({"Memory": 96 << 20, "CpusetCpus": "60000"}), 400, "are not available"),
        (json!({"Memory": 96 << 20, "BlkioWeight": 500}), 400, "recreate the container"),
    ] {
        assert_refused(world, &update_request("tuned", &fields), code, words);
    }
    assert_eq!(limits(world, "tuned"), "134217728 50000");

    let details = inspect(world, "tuned");
    assert_eq!(details["HostConfig"]["Memory"], 128 << 20);
    assert_eq!(details["State"]["Pid"], pid, "it was not restarted");

    send(world, &update_request("tuned", &json!({"Memory": 48 << 20, "CpusetCpus": "0"})));
    assert_eq!(limits(world, "tuned"), "50331648 50000");
    assert_eq!(sh(world, 0, "skein exec tuned busybox nproc"), "1\n");

    sh(world, 0, "skein label pod tuned still=writable");
    send(world, "POST /containers/tuned/restart?t=0");
    assert_eq!(limits(world, "tuned"), "50331648 50000");

    send(world, &update_request("tuned", &json!({"RestartPolicy": {"Name": "no"}})));
    sh(world, 0, "skein exec -d tuned touch /exit");
    world.until("it stays exited", || inspect(world, "tuned")["State"]["Status"] == "exited");

    sh(world, 0, "skein rm tuned");
}

/// Gives one container a limit and a restart policy, and stops another.
pub fn update_before_reboot(world: &World) {
    for name in ["tuned", "idle"] {
        run(world, name, "small:1 sleep 1000");
    }
    send(world, "POST /containers/idle/kill");

    let fields =
        json!({"RestartPolicy": {"Name": "unless-stopped"}, "Memory": 64 << 20, "NanoCpus": 500_000_000});
    send(world, &update_request("tuned", &fields));
}

pub fn update_after_reboot(world: &World) {
    send(world, &update_request("idle", &json!({"RestartPolicy": {"Name": "always"}})));
}

pub fn assert_updates_hold(world: &World) {
    world.until("the updated container runs", || try_sh(world, 0, "skein exec tuned true").0 == 0);

    assert_eq!(limits(world, "tuned"), "67108864 50000");
    assert_eq!(inspect(world, "idle")["State"]["Status"], "exited", "an update starts nothing");
}

pub fn stop_and_restart_take_a_signal(world: &World) {
    let traps = r#"for s in USR1 TERM HUP; do trap "echo $s; exit" $s; done"#;
    run(
        world,
        "signalled",
        &format!("--stop-signal HUP small:1 sh -c '{traps}; echo up; while :; do sleep 0.1; done'"),
    );

    let mut expected_log = String::new();
    for (request, signal) in [
        ("restart?signal=USR1", "USR1"),
        ("restart?signal=15", "TERM"),
        ("restart?", "HUP"),
        ("stop?signal=SIGUSR1", "USR1"),
    ] {
        expected_log += "up\n";
        until_prints(world, "skein logs signalled", &expected_log);

        send(world, &format!("POST /containers/signalled/{request}&t=60"));
        expected_log += &format!("{signal}\n");
    }
    until_prints(world, "skein logs signalled", &expected_log);

    assert_refused(world, "POST /containers/signalled/stop?signal=NOTHING", 400, "invalid signal");
    sh(world, 0, "skein rm signalled");
}

pub fn top_stats_and_export_describe_a_container(world: &World) {
    run(world, "described", "-v /data small:1 httpd -f -h /www");

    // Not `aux`: in User Mode Linux, procps cannot compute start times.
    let top = || send(world, "GET /containers/described/top?ps_args=axo+user,pid,pcpu,args");
    // A process has no command line until its program is loaded.
    world.until("the program is loaded", || top()["Processes"][0][3] == "httpd -f -h /www");

    let table = top();
    assert_eq!(table["Titles"][2], "%CPU");
    assert_eq!(table["Processes"].as_array().unwrap().len(), 1, "{table}");

    let sorted = send(world, "GET /containers/described/top?ps_args=-eo+pid,comm+--sort+pid");
    assert_eq!(sorted["Processes"], json!([[table["Processes"][0][1], "httpd"]]));
    assert_refused(world, "GET /containers/described/top?ps_args=-o+comm", 400, "no column PID");
    assert_refused(world, "GET /containers/described/top?ps_args=-ef+%7C+cat", 400, "ps failed");

    let sent_bytes = || {
        let report = send(world, "GET /containers/described/stats?stream=0&one-shot=1");
        report["networks"]["eth0"]["tx_bytes"].as_u64().unwrap()
    };
    let sent_before = sent_bytes();
    let address = inspect(world, "described")["NetworkSettings"]["IPAddress"].clone();
    until_prints(world, &format!("curl -sm 1 {address}"), "hello");
    assert!(sent_bytes() > sent_before + 100);

    sh(world, 0, "skein exec described touch /made /data/mounted");
    let export = "curl -s --unix-socket /run/skein/docker.sock localhost/containers/described/export";
    let exported = || sh(world, 0, &format!("{export} | tar -tf - | grep -E '^(made|data/|proc/.|www/.)'"));
    assert_eq!(exported(), "data/\nmade\nwww/index.html\n");

    send(world, "POST /containers/described/kill");
    assert_eq!(exported(), "data/\nmade\nwww/index.html\n");
    assert_refused(world, "GET /containers/described/top", 409, "is not running");

    sh(world, 0, "skein rm -v described");
}

/// Sends a request to the first host's socket, and reads the headers of its response.
fn open_stream(world: &World, request: &str) -> BufReader<UnixStream> {
    let path = format!("/proc/{}/root/run/skein/docker.sock", world.host(0).init_pid().unwrap());
    let mut socket = UnixStream::connect(path).unwrap();
    socket.set_read_timeout(Some(STREAM_TIMEOUT)).unwrap();
    socket.write_all(request.as_bytes()).unwrap();

    let mut stream = BufReader::new(socket);
    let head: Vec<String> =
        (&mut stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    assert!(head[0].contains(" 101 ") || head[0].contains(" 200 "), "{request}: {head:?}");
    stream
}

fn read_to_end(stream: &mut impl Read) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

fn open_upgraded(world: &World, path: &str) -> BufReader<UnixStream> {
    let headers = "Host: docker\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 0";
    open_stream(world, &format!("POST {path} HTTP/1.1\r\n{headers}\r\n\r\n"))
}

/// Compose exits when it gets the event, whatever is still in its other connection.
pub fn exit_event_waits_for_a_client_that_has_not_read(world: &World) {
    send(world, r#"POST /containers/create?name=unread -d '{"Image": "small:1", "Cmd": ["echo", "last"]}'"#);
    let events = open_stream(world, "GET /events HTTP/1.0\r\n\r\n");
    let mut output = open_upgraded(world, "/containers/unread/attach?stream=1&stdout=1");

    let started_at = clock::now();
    send(world, "POST /containers/unread/start");

    let mut events = events.lines().map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
    assert!(events.any(|event| event["Action"] == "die" && event["Actor"]["Attributes"]["name"] == "unread"));
    assert!(started_at.elapsed() >= Duration::from_secs(2), "the event overtook the output");
    assert_eq!(read_to_end(&mut output), "\x01\0\0\0\0\0\0\x05last\n");

    sh(world, 0, "skein rm unread");
}

/// Attaches to a terminal, and waits until the server ends the connection.
fn type_until_detached(world: &World, path: &str, keys: &str) {
    let mut stream = open_upgraded(world, path);

    stream.get_mut().write_all(keys.as_bytes()).unwrap();
    read_to_end(&mut stream);
}

pub fn detach_keys_leave_the_process_running(world: &World) {
    let command = r#"while read line; do echo "$line $(busybox stty size)" >> /typed; done"#;
    run(world, "typist", &format!("-it small:1 sh -c '{command}'"));
    send(world, "POST /containers/typist/resize?h=30&w=100");

    let attach = "/containers/typist/attach?stream=1&stdin=1&stdout=1";
    type_until_detached(world, attach, "one\n\x10\x11dropped\n");
    type_until_detached(world, &format!("{attach}&detachKeys=x,ctrl-a"), "six\nx\x01");
    until_prints(world, "skein exec typist cat /typed", "one 30 100\nsix 30 100\n");
    assert_refused(world, "POST /containers/typist/attach?detachKeys=ctrl", 400, "invalid detach keys");

    // A hangup would end the command before it has slept.
    let command = ["sh", "-c", "read code; sleep 2; exit $code"];
    let exec = json!({"Cmd": command, "Tty": true, "AttachStdin": true, "AttachStdout": true, "DetachKeys": "ctrl-x"});
    let exec = send(world, &format!("POST /containers/typist/exec -d '{exec}'"));
    let path = format!("/exec/{}", exec["Id"].as_str().unwrap());

    type_until_detached(world, &format!("{path}/start"), "7\n\x18");
    let state = || send(world, &format!("GET {path}/json"));
    world.until("the command has exited", || state()["Running"] == false);
    assert_eq!(state()["ExitCode"], 7);

    sh(world, 0, "skein rm -f typist");
}

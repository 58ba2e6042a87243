//! Lists a host's processes, mounts and other resources, so that tests can detect leaks.

use testbed::Host;

/// Processes, mounts, pinned namespaces, cgroups, interfaces, routes, addresses, log links and files below /run and /var/lib.
/// Blobs, unpacked layers, the kept logs of deleted pods and names that change over time are excluded.
const LIST_RESOURCES: &str = r#"
for p in /proc/[0-9]*; do read -r name < $p/comm && echo "process $name"; done 2>/dev/null
while read -r _ target _; do echo "mount $target"; done < /proc/mounts
ip -o link | while read -r _ name _; do echo "interface ${name%%@*}"; done
ip route | while read -r route; do echo "route $route"; done
find /sys/fs/cgroup"$1" /sys/fs/cgroup/*"$1" -mindepth 1 -type d ! -name limited 2>/dev/null
find /run/skein /var/lib/skein/pods /var/lib/skein/staging -path /var/lib/skein/pods/.deleted -prune -o -print 2>/dev/null
find /var/log/pods /var/log/containers -maxdepth 1 -type l 2>/dev/null
true # a file may vanish while find runs
"#;

/// The host's current resources, as sorted lines.
pub fn resources_of(host: &Host) -> Vec<String> {
    let parent = host.cgroup_parent();
    // The argument after the script is its `$0`, so the cgroup parent is `$1`.
    let text = host.run_ok(["sh", "-c", LIST_RESOURCES, "look", &parent]).unwrap();
    let mut lines: Vec<String> = text.lines().map(String::from).collect();
    lines.sort();
    lines
}

/// The lines of one list that the other lacks, for a failure message.
pub fn added_lines(current: &[String], baseline: &[String]) -> String {
    let mut unmatched = baseline.to_vec();
    let mut added = Vec::new();

    for line in current {
        if let Some(position) = unmatched.iter().position(|candidate| candidate == line) {
            unmatched.remove(position);
        } else {
            added.push(line.as_str());
        }
    }

    added.join("\n")
}

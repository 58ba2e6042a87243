//! Formats a container's published ports.
//!
//! Consecutive ports are shown as a range if they have the same protocol and address and their host ports are
//! consecutive too.

use serde_json::Value;

/// One port, or a range of ports.
#[derive(Clone, Copy)]
struct Range<'a> {
    protocol: &'a str,
    address: &'a str,
    host: Option<u64>,
    container: u64,
    count: u64,
}

impl Range<'_> {
    fn numbers(&self, first: u64) -> String {
        if self.count == 1 { first.to_string() } else { format!("{first}-{}", first + self.count - 1) }
    }

    /// `0.0.0.0:8080-8081->80-81/tcp`
    fn mapping(&self) -> String {
        let inner = format!("{}/{}", self.numbers(self.container), self.protocol.to_lowercase());
        match self.host {
            Some(host) => format!("{}:{}->{inner}", self.address, self.numbers(host)),
            None => inner,
        }
    }

    fn is_followed_by(&self, next: &Range<'_>) -> bool {
        (self.protocol, self.address) == (next.protocol, next.address)
            && self.host.map(|host| host + self.count) == next.host
            && self.container + self.count == next.container
    }
}

fn single(container: &Value) -> impl Iterator<Item = Range<'_>> {
    container["ports"].as_array().into_iter().flatten().map(|port| Range {
        protocol: port["protocol"].as_str().unwrap_or("TCP"),
        address: port["hostIP"].as_str().unwrap_or("0.0.0.0"),
        host: port["hostPort"].as_u64(),
        container: port["containerPort"].as_u64().unwrap_or(0),
        count: 1,
    })
}

fn merged<'a>(ports: impl Iterator<Item = Range<'a>>) -> Vec<Range<'a>> {
    let mut ranges: Vec<Range<'a>> = Vec::new();
    for port in ports {
        match ranges.last_mut() {
            Some(last) if last.is_followed_by(&port) => last.count += 1,
            _ => ranges.push(port),
        }
    }
    ranges
}

/// One mapping for each port, as `skein port` lists them.
pub fn each(container: &Value) -> Vec<String> {
    single(container).map(|port| port.mapping()).collect()
}

/// One mapping for each range, as `skein ps` shows them.
pub fn summary(container: &Value) -> Vec<String> {
    merged(single(container)).iter().map(Range::mapping).collect()
}

/// The container's side alone, as `skein describe` shows it: `80-81/TCP`.
pub fn of_container(container: &Value) -> Vec<String> {
    let ranges = merged(single(container).map(|port| Range { host: None, ..port }));
    ranges.iter().map(|range| format!("{}/{}", range.numbers(range.container), range.protocol)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn consecutive_ports_are_one_range() {
        let port = |host: u16, container: u16, protocol| json!({"hostPort": host, "containerPort": container, "protocol": protocol});
        let mut ports: Vec<Value> = (10_000..=13_000).map(|number| port(number, number, "UDP")).collect();
        ports.extend([port(13_001, 13_001, "TCP"), port(90, 80, "TCP"), port(91, 81, "TCP")]);
        ports.extend([port(95, 82, "TCP"), json!({"containerPort": 83})]);
        let container = json!({"ports": ports});
        assert_eq!(
            summary(&container).join(", "),
            "0.0.0.0:10000-13000->10000-13000/udp, 0.0.0.0:13001->13001/tcp, 0.0.0.0:90-91->80-81/tcp, 0.0.0.0:95->82/tcp, 83/tcp"
        );
        assert_eq!(of_container(&container), ["10000-13000/UDP", "13001/TCP", "80-83/TCP"]);
        assert_eq!(each(&container)[1], "0.0.0.0:10001->10001/udp");
    }
}

//! Reports that SELinux does not confine containers, which an administrator of such a host would assume.

use super::Finding;

pub(super) fn examine() -> Option<Finding> {
    let enforce = std::fs::read_to_string("/sys/fs/selinux/enforce").ok()?;
    finding(&enforce)
}

fn finding(enforce: &str) -> Option<Finding> {
    let text = "SELinux is enforcing, but containers are unconfined: they run in the agent's domain, and seLinuxOptions, :z and :Z have no effect";
    (enforce.trim() == "1").then(|| Finding::note("selinux", text.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_enforcing_host_gets_a_note() {
        assert!(finding("1").is_some_and(|note| note.is_note && !note.is_fault));
        assert!(finding("0").is_none());
    }
}

//! Reads the commands that a pod wants run before and after its volumes are backed up, from skein's annotations or
//! Velero's.

use std::time::Duration;

use api::Object;
use api::typed::Pod;
use jiff::SignedDuration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
const VELERO_TIMEOUT: Duration = Duration::from_secs(30);
/// A hook holds up the backup of its node's other volumes.
const MAX_TIMEOUT: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Pre,
    Post,
}

impl Phase {
    pub fn as_str(self) -> &'static str {
        if self == Phase::Pre { "pre" } else { "post" }
    }

    /// The annotations with its command: skein's and Velero's.
    fn annotations(self) -> [String; 2] {
        [format!("skein.dev/{}-backup", self.as_str()), self.velero_annotation("command")]
    }

    fn velero_annotation(self, option: &str) -> String {
        format!("{}.hook.backup.velero.io/{option}", self.as_str())
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Hook {
    pub container: String,
    pub command: Vec<String>,
    pub timeout: Duration,
    /// Whether the volumes are backed up although it fails.
    pub may_fail: bool,
}

pub fn has_any(pod: &Object) -> bool {
    [Phase::Pre, Phase::Post]
        .iter()
        .flat_map(|phase| phase.annotations())
        .any(|name| pod.annotation(&name).is_some())
}

/// The pod's hook, or what is wrong with its annotations.
pub fn hook_of(pod: &Object, phase: Phase) -> Result<Option<Hook>, String> {
    let [skein, velero] = phase.annotations().map(|name| pod.annotation(&name));
    let Some(text) = skein.or(velero) else { return Ok(None) };

    let option = |option: &str| match skein {
        Some(_) => pod.annotation(&format!("skein.dev/backup-{option}")),
        None => pod.annotation(&phase.velero_annotation(option)),
    };

    let command = match serde_json::from_str::<Vec<String>>(text) {
        Ok(words) if !words.is_empty() => words,
        _ if skein.is_some() => vec!["sh".into(), "-c".into(), text.into()],
        _ => vec![text.into()],
    };

    let mut containers = Pod::of(pod).spec().containers().chain(Pod::of(pod).spec().init_containers());
    let container_name = option("container");
    let container = containers.find(|container| container_name.is_none_or(|name| name == container.name()));
    let container =
        container.ok_or_else(|| format!("the pod has no container {:.63}", container_name.unwrap_or("")))?;

    let timeout = match option("timeout").map(str::parse::<SignedDuration>) {
        None => Some(if skein.is_some() { DEFAULT_TIMEOUT } else { VELERO_TIMEOUT }),
        Some(parsed) => parsed.ok().and_then(|span| Duration::try_from(span).ok()),
    };
    let timeout = timeout.filter(|timeout| !timeout.is_zero() && *timeout <= MAX_TIMEOUT);
    let timeout = timeout.ok_or("its timeout must be a duration of at most 1h, such as 30s or 5m")?;
    let may_fail = match option("on-error") {
        None | Some("Fail") => false,
        Some("Continue") => true,
        Some(_) => return Err("its on-error must be Fail or Continue".into()),
    };

    Ok(Some(Hook { container: container.name().into(), command, timeout, may_fail }))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pre(annotations: Value) -> Result<Option<Hook>, String> {
        let containers = json!([{"name": "first"}, {"name": "db"}]);
        hook_of(
            &Object(json!({"metadata": {"annotations": annotations}, "spec": {"containers": containers}})),
            Phase::Pre,
        )
    }

    #[test]
    fn a_hook_is_a_shell_line_or_a_list_of_words() {
        assert_eq!(pre(json!({"skein.dev/post-backup": "x"})), Ok(None));
        let skein = pre(json!({"skein.dev/pre-backup": "[ -e a ] && b"})).unwrap().unwrap();
        let command = ["sh", "-c", "[ -e a ] && b"].map(String::from).into();
        assert_eq!(
            skein,
            Hook { container: "first".into(), command, timeout: DEFAULT_TIMEOUT, may_fail: false }
        );

        let velero = pre(json!({
            "pre.hook.backup.velero.io/command": r#"["a", "b c"]"#, "pre.hook.backup.velero.io/container": "db",
            "pre.hook.backup.velero.io/timeout": "1m30s", "pre.hook.backup.velero.io/on-error": "Continue",
        }));
        let command = vec!["a".into(), "b c".into()];
        let timeout = Duration::from_secs(90);
        assert_eq!(velero, Ok(Some(Hook { container: "db".into(), command, timeout, may_fail: true })));
    }

    #[test]
    fn an_invalid_option_is_an_error() {
        for (option, value) in [("container", "x"), ("timeout", "2h"), ("timeout", "-1s"), ("on-error", "no")]
        {
            assert!(
                pre(json!({"skein.dev/pre-backup": "x", format!("skein.dev/backup-{option}"): value}))
                    .is_err()
            );
        }
    }
}

//! Finds a container by its name or ID.

use api::containers::{self, names};
use serde_json::Value;

/// Whether the pod has this name as a container. Its pod's name counts too, unless a rename has given that name up.
pub fn is_named(pod: &Value, word: &str) -> bool {
    let shown = names::shown(pod);
    let own = &pod["metadata"]["name"];
    shown == word || (own == word && names::of_object(shown).is_ok_and(|name| word.starts_with(&name)))
}

/// The container with this name, or else the only one whose ID starts with it.
pub fn find<'a>(
    pods: impl Iterator<Item = &'a Value> + Clone,
    word: &str,
) -> Result<Option<&'a Value>, String> {
    let word = word.strip_prefix('/').unwrap_or(word);
    let shown = pods.clone().find(|pod| names::shown(pod) == word);
    if let Some(pod) = shown.or_else(|| pods.clone().find(|pod| is_named(pod, word))) {
        return Ok(Some(pod));
    }

    let mut matching = pods.filter(|pod| word.len() >= 2 && containers::id(pod).starts_with(word));
    match (matching.next(), matching.next()) {
        (Some(_), Some(_)) => Err(format!("ambiguous ID prefix {word}: it matches several containers")),
        (found, _) => Ok(found),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_renamed_container_is_not_found_by_its_old_name() {
        let pod = |name: &str, shown: &str, uid: &str| json!({"metadata": {"name": name, "uid": uid, "annotations": {containers::NAME: shown}}});
        let pods =
            [pod("web", "web-old", "ab-1"), pod("a-c40bf6cc", "A", "ab-2"), pod("db-x1y2z", "db", "cd-3")];
        let uid = |word| find(pods.iter(), word).map(|found| found.map(containers::id));

        for (word, id) in
            [("web-old", "ab1"), ("/A", "ab2"), ("a-c40bf6cc", "ab2"), ("db-x1y2z", "cd3"), ("cd", "cd3")]
        {
            assert_eq!(uid(word), Ok(Some(id.into())), "{word}");
        }

        assert_eq!(uid("web"), Ok(None));
        assert!(uid("ab").unwrap_err().contains("ambiguous"));
    }
}

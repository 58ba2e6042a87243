//! Finds a container by its name or ID.

use api::containers::{self, names};
use serde_json::Value;

/// Whether the pod has this name as a container. Its pod's name counts too, unless a rename has given that name up.
pub fn is_named(pod: &Value, reference: &str) -> bool {
    let display_name = names::display_name(pod);
    let pod_name = &pod["metadata"]["name"];
    display_name == reference
        || (pod_name == reference
            && names::of_object(display_name).is_ok_and(|name| reference.starts_with(&name)))
}

/// The container with this name, or else the only one whose ID starts with it.
pub fn find<'a>(
    pods: impl Iterator<Item = &'a Value> + Clone,
    reference: &str,
) -> Result<Option<&'a Value>, String> {
    let reference = reference.strip_prefix('/').unwrap_or(reference);
    let exact_match = pods.clone().find(|pod| names::display_name(pod) == reference);
    if let Some(pod) = exact_match.or_else(|| pods.clone().find(|pod| is_named(pod, reference))) {
        return Ok(Some(pod));
    }

    let mut matching = pods.filter(|pod| reference.len() >= 2 && containers::id(pod).starts_with(reference));
    match (matching.next(), matching.next()) {
        (Some(_), Some(_)) => Err(format!("ambiguous ID prefix {reference}: it matches several containers")),
        (found, _) => Ok(found),
    }
}

/// A text that is in the stored form of every pod that [`find`] could return for this reference.
pub fn stored_text(reference: &str) -> &str {
    /// An ID is the UID without its hyphens, of which the first follows this many digits.
    const FIRST_GROUP_LENGTH: usize = 8;

    let reference = reference.strip_prefix('/').unwrap_or(reference);
    let may_be_id = reference.bytes().all(|byte| byte.is_ascii_hexdigit());

    if may_be_id { &reference[..reference.len().min(FIRST_GROUP_LENGTH)] } else { reference }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_renamed_container_is_not_found_by_its_old_name() {
        let pod = |name: &str, display_name: &str, uid: &str| json!({"metadata": {"name": name, "uid": uid, "annotations": {containers::NAME: display_name}}});
        let pods =
            [pod("web", "web-old", "ab-1"), pod("a-c40bf6cc", "A", "ab-2"), pod("db-x1y2z", "db", "cd-3")];
        let uid = |reference| find(pods.iter(), reference).map(|found| found.map(containers::id));

        for (reference, id) in
            [("web-old", "ab1"), ("/A", "ab2"), ("a-c40bf6cc", "ab2"), ("db-x1y2z", "cd3"), ("cd", "cd3")]
        {
            assert_eq!(uid(reference), Ok(Some(containers::id_of_uid(id))), "{reference}");
        }

        assert_eq!(uid("web"), Ok(None));
        assert!(uid("ab").unwrap_err().contains("ambiguous"));
    }

    #[test]
    fn stored_form_contains_the_text_for_each_name_and_id() {
        let uid = "0123abcd-4567-89ef-0123-456789abcdef";
        let pod = json!({"metadata": {"name": "deadbeef00", "uid": uid}});
        let id = containers::id(&pod);

        for reference in ["deadbeef00", "/deadbeef00", &id[..2], &id[..12], &id] {
            assert_eq!(find([&pod].into_iter(), reference), Ok(Some(&pod)));
            assert!(pod.to_string().contains(stored_text(reference)), "{reference}");
        }
    }
}

//! Rewords errors about pods for users of Docker's commands and API, who know only containers.
//!
//! Only whole phrases change, and nothing in double quotes, so names and paths stay as the user wrote them.

/// Phrases and their replacements. The first that matches applies.
const PHRASES: &[(&str, &str)] = &[
    (
        "neither the image nor the pod specifies a command; set `command` in the pod",
        "no command is specified",
    ),
    (
        "; for a pod, add a pull secret to its imagePullSecrets (create one with 'skein create secret docker-registry')",
        "",
    ),
    (" or the pod's imagePullSecrets", ""),
    (" Preempting pods of lower priority would not help.", ""),
    ("the volume of persistentvolumeclaim", "volume"),
    ("recreate the pod's sandbox", "restart the container"),
    ("the pod's shim", "the container's supervisor process"),
    ("this pod's shim", "its supervisor process"),
    ("its shim", "its supervisor process"),
    ("its pod has terminated", "it has terminated"),
    ("Pod was rejected", "the container was rejected"),
    ("Pod's node affinity/selector", "the container's constraints"),
    ("requested pod ports", "requested ports"),
    ("to schedule pods", "to run containers"),
    ("Too many pods", "Too many containers"),
    ("A pod may", "A container may"),
    ("no such pod", "no such container"),
    ("this pod", "this container"),
    ("the pod", "the container"),
    ("The pod", "The container"),
];

/// Words that are replaced before a name in double quotes.
const KINDS: [(&str, &str); 5] = [
    ("pods", "container"),
    ("Pod", "container"),
    ("persistentvolumeclaims", "volume"),
    ("persistentvolumeclaim", "volume"),
    ("PersistentVolumeClaim", "volume"),
];

const UID_LENGTH: usize = 36;

pub fn for_containers(message: &str) -> String {
    let mut result = String::new();
    let mut rest = message;

    while let Some(first) = rest.chars().next() {
        let is_word_start = result.is_empty() || result.ends_with([' ', '(', '\n']) || !first.is_alphabetic();
        let replaced_part = if is_word_start { replace_start(rest) } else { None };
        let (text, remainder) = replaced_part.unwrap_or_else(|| rest.split_at(literal_length(rest, first)));

        result.push_str(text);
        rest = remainder;
    }

    result
}

/// The replacement for the start of the text, and what follows it.
fn replace_start(text: &str) -> Option<(&'static str, &str)> {
    for (phrase, replacement) in PHRASES {
        if let Some(rest) = text.strip_prefix(phrase).filter(|rest| is_word_end(rest)) {
            return Some((replacement, rest));
        }
    }

    for (kind, replacement) in KINDS {
        if let Some(rest) = text.strip_prefix(kind).filter(|rest| rest.starts_with(" \"")) {
            return Some((replacement, rest));
        }
    }

    // The runtime names a pod by its UID.
    let (uid, rest) = text.strip_prefix("pod ")?.split_at_checked(UID_LENGTH)?;
    uid.chars().all(|c| c.is_ascii_hexdigit() || c == '-').then_some(("the container", rest))
}

/// Whether a word ends before this text, instead of continuing as a name or path.
fn is_word_end(rest: &str) -> bool {
    let rest = rest.trim_start_matches(['.', ':']);
    rest.is_empty() || rest.starts_with([' ', '\'', ',', ';', ')', '\n'])
}

/// The length of the quoted string at the start of the text, or else of its first character.
fn literal_length(text: &str, first: char) -> usize {
    if first != '"' {
        return first.len_utf8();
    }

    let mut is_escaped = false;
    for (index, c) in text.char_indices().skip(1) {
        if c == '"' && !is_escaped {
            return index + 1;
        }
        is_escaped = c == '\\' && !is_escaped;
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_speak_of_containers_and_volumes() {
        for (message, expected) in [
            (r#"pods "web" not found"#, r#"container "web" not found"#),
            (r#"Pod "pod" is invalid: x"#, r#"container "pod" is invalid: x"#),
            (r#"the volume of persistentvolumeclaim "db": full"#, r#"volume "db": full"#),
            ("the pod's node is unreachable: timeout", "the container's node is unreachable: timeout"),
            (
                "the pod's shim has exited; recreate the pod's sandbox",
                "the container's supervisor process has exited; restart the container",
            ),
            (
                "pod 0b1d2c3e-0000-4000-8000-00000000000a: its shim did not start: x",
                "the container: its supervisor process did not start: x",
            ),
            ("from 'skein login' or the pod's imagePullSecrets (denied)", "from 'skein login' (denied)"),
        ] {
            assert_eq!(for_containers(message), expected);
        }
    }

    #[test]
    fn names_paths_and_quoted_text_stay() {
        for message in [
            "container pod is not running",
            "cannot open /srv/the pod",
            "remove the pod-cache volume, the pod.conf file and the pod:1 image",
            r#"invalid label "in the pod" and "a\" the pod ö""#,
            "unclosed \"the pod",
            "web was not created by 'skein run': delete it with 'skein delete pod web'",
        ] {
            assert_eq!(for_containers(message), message);
        }
    }
}

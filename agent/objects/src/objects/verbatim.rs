//! Copies a stored object into a response without decoding it.
//!
//! Objects are stored as compact JSON with sorted keys, so the result equals that of decoding and encoding again.

use api::kinds::Kind;
use serde_json::{Map, Value};

const METADATA: &[u8] = b"\"metadata\":";
const RESOURCE_VERSION: &[u8] = b"\"resourceVersion\":";
const LABELS: &[u8] = b"\"labels\":";
const TYPE_KEYS: [&[u8]; 2] = [b"\"apiVersion\":", b"\"kind\":"];

/// Whether clients see the objects of this kind as they are stored.
pub fn is_stored_form(kind: &Kind) -> bool {
    !kind.is_custom()
        && kind.storage_version().is_none()
        && !agent_cluster::keyring::data_keys::is_encrypted(kind)
}

/// The `status.phase` of a pod, a claim or another object of a built-in kind, if it has one.
///
/// `status` is the last member, and no key after its `phase` is chosen by a user.
pub fn phase(stored: &[u8]) -> Option<&str> {
    const STATUS: &[u8] = b"\"status\":{";
    const PHASE: &[u8] = b"\"phase\":\"";

    let status = &stored[memchr::memmem::rfind(stored, STATUS)?..];
    let value = &status[memchr::memmem::rfind(status, PHASE)? + PHASE.len()..];

    str::from_utf8(&value[..memchr::memchr(b'"', value)?]).ok()
}

/// The text of a stored object, split into `"key":value` members.
pub struct Verbatim<'a> {
    top: Vec<&'a [u8]>,
    metadata: Vec<&'a [u8]>,
}

impl<'a> Verbatim<'a> {
    /// `None` unless the text is a compact JSON object with metadata.
    pub fn split(text: &'a [u8]) -> Option<Verbatim<'a>> {
        let top = members(text)?;
        let metadata = members(top.iter().find_map(|member| member.strip_prefix(METADATA))?)?;
        Some(Verbatim { top, metadata })
    }

    pub fn labels(&self) -> Option<Map<String, Value>> {
        serde_json::from_slice(self.metadata.iter().find_map(|member| member.strip_prefix(LABELS))?).ok()
    }

    /// Appends the object with this resource version, and without `kind` and `apiVersion` if it is a list item.
    pub fn write(&self, revision: u64, is_item: bool, out: &mut Vec<u8>) {
        out.push(b'{');
        for member in &self.top {
            if member.starts_with(METADATA) {
                self.write_metadata(revision, out);
            } else if !(is_item && TYPE_KEYS.iter().any(|key| member.starts_with(key))) {
                append_member(member, out);
            }
        }

        close_object(out);
    }

    fn write_metadata(&self, revision: u64, out: &mut Vec<u8>) {
        let (before, after) =
            self.metadata.split_at(self.metadata.partition_point(|member| *member < RESOURCE_VERSION));
        out.extend_from_slice(METADATA);
        out.push(b'{');

        for member in before.iter() {
            append_member(member, out);
        }

        out.extend_from_slice(RESOURCE_VERSION);
        append_member(format!("\"{revision}\"").as_bytes(), out);

        for member in after.iter().filter(|member| !member.starts_with(RESOURCE_VERSION)) {
            append_member(member, out);
        }

        close_object(out);
        out.push(b',');
    }
}

fn append_member(member: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(member);
    out.push(b',');
}

/// Replaces the last member's comma.
fn close_object(out: &mut Vec<u8>) {
    out.pop();
    out.push(b'}');
}

/// `None` for unbalanced text, and for white space, which could split a watch's event into two lines.
fn members(object: &[u8]) -> Option<Vec<&[u8]>> {
    let text = object.strip_prefix(b"{")?.strip_suffix(b"}")?;
    let mut parts = Vec::with_capacity(8);
    let mut start = 0;
    let mut position = 0;
    let mut depth = 0_usize;
    while let Some(byte) = text.get(position) {
        position += 1;

        match byte {
            // Skip to the end of the string. A backslash also skips the byte after it.
            b'"' => loop {
                position += memchr::memchr2(b'"', b'\\', text.get(position..)?)? + 1;
                if text[position - 1] == b'"' {
                    break;
                }
                position += 1;
            },
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.checked_sub(1)?,
            b',' if depth == 0 => parts.push(&text[std::mem::replace(&mut start, position)..position - 1]),
            0..=b' ' => return None,
            _ => {}
        }
    }

    parts.extend((!text.is_empty()).then(|| &text[start..]));
    (depth == 0).then_some(parts)
}

#[cfg(test)]
mod tests {
    use api::Object;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::objects::list;

    /// The names that the copy looks for, their neighbours in order, and text that looks like syntax.
    const WORDS: [&str; 16] = [
        "metadata",
        "kind",
        "apiVersion",
        "labels",
        "resourceVersion",
        "name",
        "uid",
        "kinds",
        "resource",
        "\\",
        "\"kind\":",
        "a\\\"",
        "},{",
        "[",
        "é\n ",
        "",
    ];

    fn random_object(random: &mut StdRng, depth: u32) -> Value {
        let word = |random: &mut StdRng| WORDS[random.random_range(0..WORDS.len())];
        let member = |_| {
            let value = match random.random_range(0..3 + depth.min(2)) {
                0 => Value::from(random.random_range(-9..9)),
                1 => word(random).into(),
                2 => Value::Null,
                3 => random_object(random, depth - 1),
                _ => vec![random_object(random, depth - 1), word(random).into()].into(),
            };

            (word(random), value)
        };

        (0..depth * 2).map(member).collect()
    }

    #[test]
    fn a_copy_equals_decoding_and_encoding() {
        let mut random = StdRng::seed_from_u64(1);
        let kind = Kind::by_name("ConfigMap").unwrap();
        for revision in 0..2_000 {
            let mut object = Object(random_object(&mut random, 3));
            object.0["metadata"] = random_object(&mut random, revision as u32 % 4);

            let stored = object.to_vec();
            let verbatim = Verbatim::split(&stored).unwrap();
            assert_eq!(verbatim.labels().as_ref(), object.labels());

            let whole = object.with_resource_version(revision);
            for (is_item, expected) in [(true, list::item(kind, whole.clone())), (false, whole.0)] {
                let mut out = Vec::new();
                verbatim.write(revision, is_item, &mut out);
                assert_eq!(String::from_utf8(out).unwrap(), expected.to_string());
            }
        }
    }

    #[test]
    fn phase_is_that_of_the_status() {
        let stored = |status: Value| {
            let labels = serde_json::json!({"phase": "Failed", "status": "{"});
            serde_json::json!({"metadata": {"labels": labels}, "status": status}).to_string()
        };
        let running =
            serde_json::json!({"message": "\"phase\":\"Failed\"", "phase": "Running", "reason": "phase"});

        assert_eq!(phase(stored(running).as_bytes()), Some("Running"));
        assert_eq!(phase(stored(serde_json::json!({})).as_bytes()), None);
        assert_eq!(phase(stored(Value::Null).as_bytes()), None);
    }

    #[test]
    fn other_text_is_left_to_the_decoder() {
        let unbalanced_texts = [
            r#"{"metadata":{},"a":"}"#,
            r#"{"metadata":{},"a":"\}"#,
            r#"{"metadata":{}]}"#,
            r#"{"metadata":{{}}"#,
        ];

        for text in ["", "{}", "[]", r#"{"metadata":1}"#, "{\"metadata\":{},\n\"a\":1}"]
            .iter()
            .chain(&unbalanced_texts)
        {
            assert!(Verbatim::split(text.as_bytes()).is_none(), "{text}");
        }
    }
}

//! Estimates the memory of a decoded document, before it is decoded. Many small values take far more than their text.

/// A map's first node, which has room for eleven entries.
const MAP_BYTES: u64 = 640;
/// A value in a list or a map, with the spare capacity of its container.
const VALUE_BYTES: u64 = 64;

/// For JSON and YAML. Other formats count as little more than their length.
pub fn estimate(text: &[u8]) -> u64 {
    let is_json = matches!(text.trim_ascii_start().first(), Some(b'{' | b'['));
    let structure_bytes = if is_json { json_structure(text) } else { yaml_structure(text) };

    text.len() as u64 + structure_bytes
}

fn cost(byte: u8) -> u64 {
    match byte {
        b'{' => MAP_BYTES,
        b'[' | b',' => VALUE_BYTES,
        _ => 0,
    }
}

/// A string may hold a whole file, which is not decoded.
fn json_structure(text: &[u8]) -> u64 {
    let mut bytes = text.iter();
    let mut is_in_string = false;
    let mut total = 0;

    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            _ if !is_in_string => total += cost(*byte),
            _ => {}
        }
    }

    total
}

/// Each item of a list, and each key without a value on its line, may begin a map.
fn yaml_structure(text: &[u8]) -> u64 {
    let line_cost = |line: &[u8]| {
        let line = line.trim_ascii();
        if line.starts_with(b"- ") || line.ends_with(b":") { MAP_BYTES } else { VALUE_BYTES }
    };
    let lines = text.split(|byte| *byte == b'\n').map(line_cost);

    lines.chain(text.iter().copied().map(cost)).sum()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn structure_counts_and_the_content_of_strings_does_not() {
        let maps = json!(vec![json!({"a": 0}); 1_000]).to_string();
        let file = json!({"data": {"file": maps}}).to_string();
        let yaml = "- a: 0\n".repeat(1_000);

        assert!(estimate(maps.as_bytes()) > 1_000 * MAP_BYTES);
        assert!(estimate(yaml.as_bytes()) > 1_000 * MAP_BYTES);
        assert_eq!(estimate(file.as_bytes()), file.len() as u64 + 2 * MAP_BYTES);
    }
}

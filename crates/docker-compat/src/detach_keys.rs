//! Finds the sequence of keys with which a client detaches from a terminal, and keeps it from the container.

/// Ctrl-P, Ctrl-Q
const DEFAULT_KEYS: [u8; 2] = [0x10, 0x11];
const DELETE: u8 = 0x7f;

/// Scans one client's input.
#[derive(Debug, Clone)]
pub struct DetachKeys {
    keys: Vec<u8>,
    /// The end of the input so far, if it may be the beginning of the keys.
    held: Vec<u8>,
}

impl DetachKeys {
    /// Parses a list such as `ctrl-a,d`. The empty text selects Docker's default.
    pub fn parse(text: &str) -> Result<DetachKeys, String> {
        let keys =
            if text.is_empty() { Some(DEFAULT_KEYS.into()) } else { text.split(',').map(key).collect() };
        let keys = keys.ok_or_else(|| {
            format!("invalid detach keys {text:?}: use characters and ctrl-LETTER, separated by commas, such as ctrl-a,d")
        })?;

        Ok(DetachKeys { keys, held: Vec::new() })
    }

    pub fn keys(&self) -> &[u8] {
        &self.keys
    }

    /// Returns the input to pass on. Whatever follows the keys is dropped.
    pub fn scan(&mut self, input: &[u8]) -> Vec<u8> {
        let mut passed = Vec::with_capacity(input.len());
        for byte in input {
            if self.were_typed() {
                break;
            }

            self.held.push(*byte);
            while !self.keys.starts_with(&self.held) {
                passed.push(self.held.remove(0));
            }
        }

        passed
    }

    pub fn were_typed(&self) -> bool {
        self.held == self.keys
    }

    /// The input that is still to be passed on, if it ends without the keys.
    pub fn into_held(self) -> Vec<u8> {
        self.held
    }
}

fn key(name: &str) -> Option<u8> {
    match name.as_bytes() {
        [character] => Some(*character),
        b"DEL" => Some(DELETE),
        // The control key clears the upper three bits.
        [b'c', b't', b'r', b'l', b'-', character @ (b'a'..=b'z' | b'@' | b'['..=b'_')] => {
            Some(character & 0x1f)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_dockers_names() {
        let keys = |text| DetachKeys::parse(text).map(|parsed| parsed.keys);

        assert_eq!(keys(""), keys("ctrl-p,ctrl-q"));
        assert_eq!(keys("ctrl-@,ctrl-z,ctrl-[,ctrl-_,X,DEL"), Ok(vec![0, 26, 27, 31, b'X', 127]));
        for text in ["ctrl-", "ctrl-1", "ab", "a,", "é"] {
            assert!(keys(text).is_err(), "{text}");
        }
    }

    #[test]
    fn keys_are_found_however_the_input_is_split() {
        let input = b"xaxaaabrest";
        for size in 1..=input.len() {
            let mut keys = DetachKeys::parse("a,a,b").unwrap();
            let passed: Vec<u8> = input.chunks(size).flat_map(|chunk| keys.scan(chunk)).collect();

            assert_eq!(passed, b"xaxa", "{size}");
            assert!(keys.were_typed(), "{size}");
        }
    }

    #[test]
    fn a_part_of_the_keys_is_not_lost() {
        let mut keys = DetachKeys::parse("").unwrap();

        assert_eq!(keys.scan(b"\x10"), b"");
        assert_eq!(keys.scan(b"x\x11\x10"), b"\x10x\x11");
        assert!(!keys.were_typed());
        assert_eq!(keys.into_held(), b"\x10");
    }
}

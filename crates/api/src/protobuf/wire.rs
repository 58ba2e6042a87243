//! The protobuf wire format: numbered fields, each holding a number or bytes.

use super::ProtobufError;

/// The maximum nesting depth of messages.
const MAX_DEPTH: u8 = 64;

/// A field's raw value.
#[derive(Debug, Clone, Copy)]
enum RawValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// A field's value and position. An absent field has no bytes, and reads as empty or zero.
#[derive(Debug, Clone, Copy)]
pub struct Part<'a> {
    value: RawValue<'a>,
    /// The offset of its first byte in the body.
    at: usize,
    depth: u8,
}

impl<'a> Part<'a> {
    pub fn whole(bytes: &'a [u8], at: usize) -> Part<'a> {
        Part { value: RawValue::Bytes(bytes), at, depth: 0 }
    }

    pub fn error(&self, problem: String) -> ProtobufError {
        ProtobufError { at: self.at, problem }
    }

    pub fn number(&self) -> Result<u64, ProtobufError> {
        match self.value {
            RawValue::Number(number) => Ok(number),
            RawValue::Bytes([]) => Ok(0),
            RawValue::Bytes(_) => Err(self.error("expected a number, found bytes".into())),
        }
    }

    pub fn bytes(&self) -> Result<&'a [u8], ProtobufError> {
        match self.value {
            RawValue::Bytes(bytes) => Ok(bytes),
            RawValue::Number(_) => Err(self.error("expected bytes, found a number".into())),
        }
    }

    pub fn text(&self) -> Result<&'a str, ProtobufError> {
        std::str::from_utf8(self.bytes()?)
            .map_err(|error| self.error(format!("invalid UTF-8 string: {error}")))
    }

    /// The message's field with this number. If it is repeated, the last occurrence.
    pub fn field(&self, field_number: u32) -> Result<Part<'a>, ProtobufError> {
        let mut message = *self;
        let mut last_match = Part { value: RawValue::Bytes(&[]), ..*self };
        while let Some((number, part)) = message.next()? {
            if number == field_number {
                last_match = part;
            }
        }

        Ok(last_match)
    }

    /// Whether the field is length-delimited, which for a list of numbers means packed encoding.
    pub fn is_packed(&self) -> bool {
        matches!(self.value, RawValue::Bytes(_))
    }

    /// Consumes the next number of a packed list.
    pub fn next_packed(&mut self) -> Result<Option<Part<'a>>, ProtobufError> {
        if self.bytes()?.is_empty() {
            return Ok(None);
        }

        let at = self.at;
        Ok(Some(Part { value: RawValue::Number(self.varint()?), at, ..*self }))
    }

    /// Consumes the next field of a message.
    pub fn next(&mut self) -> Result<Option<(u32, Part<'a>)>, ProtobufError> {
        if self.bytes()?.is_empty() {
            return Ok(None);
        }
        if self.depth == MAX_DEPTH {
            return Err(self.error("messages are nested too deeply".into()));
        }

        let tag_offset = self.at;
        let tag = self.varint()?;

        // The tag's low three bits are the wire type: varint (0), 64 bits (1), length-delimited (2) or 32 bits
        // (5).
        let mut at = self.at;
        let value = match tag & 7 {
            0 => RawValue::Number(self.varint()?),
            1 => RawValue::Number(little_endian(self.take(8)?)),
            2 => {
                let length = self.varint()?;
                at = self.at;
                RawValue::Bytes(self.take(length)?)
            }
            5 => RawValue::Number(little_endian(self.take(4)?)),
            wire_type => {
                let problem = format!("invalid wire type {wire_type}");
                return Err(ProtobufError { at: tag_offset, problem });
            }
        };

        match u32::try_from(tag >> 3) {
            Ok(number) if number > 0 => Ok(Some((number, Part { value, at, depth: self.depth + 1 }))),
            _ => Err(ProtobufError { at: tag_offset, problem: format!("invalid field number {}", tag >> 3) }),
        }
    }

    fn take(&mut self, length: u64) -> Result<&'a [u8], ProtobufError> {
        let bytes = self.bytes()?;
        let split = usize::try_from(length).ok().and_then(|length| bytes.split_at_checked(length));
        let Some((taken, rest)) = split else {
            return Err(self.error(format!("expected {length} more bytes, found {}", bytes.len())));
        };

        self.value = RawValue::Bytes(rest);
        self.at += taken.len();
        Ok(taken)
    }

    /// Consumes a varint: seven bits per byte, least significant first, with the high bit clear in the last byte.
    fn varint(&mut self) -> Result<u64, ProtobufError> {
        let begin = *self;
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let [byte] = *self.take(1)? else { break };
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }

        Err(begin.error("unterminated varint".into()))
    }
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

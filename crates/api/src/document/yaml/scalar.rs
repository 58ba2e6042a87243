//! Resolves the type of an unquoted scalar as the Kubernetes tools do: YAML 1.1 with parts of 1.2.

use base64::Engine;
use serde_json::Value;

/// Resolves an unquoted, untagged scalar.
pub fn plain(text: &str) -> Result<Value, String> {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Ok(Value::Null),
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "true" | "True" | "TRUE" => Ok(true.into()),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "false" | "False" | "FALSE" => {
            Ok(false.into())
        }
        ".nan" | ".NaN" | ".NAN" | ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" | "-.inf"
        | "-.Inf" | "-.INF" => {
            Err(format!("{text} cannot be represented in JSON: use a finite number, or put it in quotes"))
        }
        _ => Ok(number(text).unwrap_or_else(|| text.into())),
    }
}

/// Resolves a scalar with a standard YAML tag, such as `!!str`.
pub fn tagged(text: &str, tag: &str) -> Result<Value, String> {
    let value = match tag {
        "binary" => {
            let encoded: String = text.split_whitespace().collect();
            let bytes = base64::engine::general_purpose::STANDARD.decode(encoded).ok();
            return bytes
                .and_then(|bytes| String::from_utf8(bytes).ok())
                .map(Value::String)
                .ok_or_else(|| "!!binary must be base64-encoded text; use binaryData for other data".into());
        }
        "bool" | "int" | "float" | "null" => plain(text)?,
        _ => return Ok(text.into()),
    };

    let fits = match tag {
        "bool" => value.is_boolean(),
        "int" => value.is_i64() || value.is_u64(),
        "float" => value.is_number(),
        _ => value.is_null(),
    };

    if fits { Ok(value) } else { Err(format!("\"{text}\" is not a valid !!{tag}")) }
}

fn number(text: &str) -> Option<Value> {
    let first = text.chars().next()?;
    if first == '.' {
        return float(text);
    }
    if !first.is_ascii_digit() && !matches!(first, '+' | '-') {
        return None;
    }

    let text = text.replace('_', "");
    integer(&text).or_else(|| float(&text))
}

/// Parses an integer in base 10, 2 (`0b`), 8 (`0o` or a leading `0`) or 16 (`0x`).
fn integer(text: &str) -> Option<Value> {
    let (is_negative, has_sign, digits) = match text.split_at_checked(1)? {
        ("-", rest) => (true, true, rest),
        ("+", rest) => (false, true, rest),
        _ => (false, false, text),
    };

    let prefixed = digits.split_at_checked(2).filter(|(_, rest)| !rest.is_empty());
    let (base, digits) = match prefixed {
        Some(("0b" | "0B", rest)) => (2, rest),
        Some(("0o" | "0O", rest)) => (8, rest),
        Some(("0x" | "0X", rest)) => (16, rest),
        _ => match digits.strip_prefix('0') {
            Some(rest) if !rest.is_empty() => (8, rest),
            _ => (10, digits),
        },
    };

    if !digits.starts_with(|c: char| c.is_digit(base)) {
        return None;
    }

    let magnitude = u64::from_str_radix(digits, base).ok()?;
    match (is_negative, has_sign) {
        (true, _) => 0i64.checked_sub_unsigned(magnitude).map(Value::from),
        (_, true) => i64::try_from(magnitude).ok().map(Value::from),
        _ => Some(magnitude.into()),
    }
}

/// Parses a number with a decimal point or an exponent. Whole values become integers, as in Kubernetes' JSON.
fn float(text: &str) -> Option<Value> {
    let number =
        is_decimal(text).then(|| text.parse::<f64>().ok()).flatten().filter(|number| number.is_finite())?;
    let mut value = number.into();
    convert_whole_floats(&mut value);
    Some(value)
}

/// Recursively converts whole floats to integers: 3.0 becomes 3.
pub fn convert_whole_floats(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(convert_whole_floats),
        Value::Object(entries) => entries.values_mut().for_each(convert_whole_floats),
        Value::Number(number) if number.is_f64() => {
            let whole = number.as_f64().filter(|number| number.fract() == 0.0 && number.abs() < 1e15);
            if let Some(whole) = whole {
                *value = (whole as i64).into();
            }
        }
        _ => {}
    }
}

/// Whether the text is digits with an optional sign, decimal point and exponent.
fn is_decimal(text: &str) -> bool {
    let text = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let exponent = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
    is_digits(whole)
        && is_digits(fraction)
        && whole.len() + fraction.len() > 0
        && !exponent.is_empty()
        && is_digits(exponent)
}

/// Whether any YAML parser would read this text, unquoted, as something other than a string. Covers this parser, full
/// YAML 1.1 (times, dates, base-60 numbers) and YAML 1.2.
pub fn is_ambiguous(text: &str) -> bool {
    let magnitude = text.strip_prefix(['+', '-']).unwrap_or(text).replace('_', "");
    let is_digits =
        |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let is_date = || {
        let mut parts = text.splitn(3, '-');
        parts.next().is_some_and(|year| year.len() == 4 && is_digits(year))
            && parts.next().is_some_and(is_digits)
    };

    !plain(text).is_ok_and(|value| value.is_string())
        || matches!(text, "=" | "<<" | "...")
        || is_decimal(&magnitude)
        || magnitude.contains(':') && magnitude.split(':').all(is_digits)
        || is_date()
}

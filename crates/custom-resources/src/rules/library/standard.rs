//! Sizes, conversions and optional values.

use crate::rules::function::Cost::{Fixed, Reads};
use crate::rules::function::{Function, function};
use crate::rules::operators::overflow;
use crate::rules::value::{Error, Evaluated, Meter, Val, failed, no_overload};
use crate::schema::formats::SECOND;

const SIZE_SIGNATURES: &str = "(string) int | (bytes) int | (list<T>) int | (map) int | \
                    string.() int | bytes.() int | list<T>.() int | map.() int";
const STRING_SIGNATURES: &str = "(string) string | (bool) string | (int) string | (uint) string | (double) string | (bytes) string | \
                      (duration) string | (timestamp) string | (IP) string | (CIDR) string";

pub const FUNCTIONS: &[Function] = &[
    function("size", SIZE_SIGNATURES, Fixed, size),
    function("type", "(dyn) type", Fixed, |args, _| Ok(Val::Type(args[0].type_name()))),
    function("dyn", "(dyn) dyn", Fixed, |args, _| Ok(args[0].clone())),
    function(
        "int",
        "(int) int | (uint) int | (double) int | (string) int | (timestamp) int | (duration) int",
        Reads,
        int,
    ),
    function("uint", "(int) uint | (uint) uint | (double) uint | (string) uint", Reads, uint),
    function("double", "(int) double | (uint) double | (double) double | (string) double", Reads, double),
    function("bool", "(bool) bool | (string) bool", Reads, bool),
    function("string", STRING_SIGNATURES, Reads, |args, meter| Val::string(&to_text(&args[0])?, meter)),
    function("bytes", "(bytes) bytes | (string) bytes", Reads, |args, _| match &args[0] {
        Val::Bytes(_) => Ok(args[0].clone()),
        other => Ok(Val::Bytes(other.text()?.as_bytes().into())),
    }),
    function("optional.of", "(T) optional<T>", Fixed, |args, _| Ok(Val::optional(Some(args[0].clone())))),
    function("optional.none", "() optional<dyn>", Fixed, |_, _| Ok(Val::Optional(None))),
    function("optional.ofNonZeroValue", "(T) optional<T>", Fixed, |args, _| {
        Ok(Val::optional((!is_zero(&args[0])).then(|| args[0].clone())))
    }),
    function("optional.unwrap", "(list<optional<T>>) list<T>", Fixed, unwrap),
    function("unwrapOpt", "list<optional<T>>.() list<T>", Fixed, unwrap),
    function("hasValue", "optional<T>.() bool", Fixed, |args, _| Ok(Val::Bool(value(&args[0])?.is_some()))),
    function("value", "optional<T>.() T", Fixed, |args, _| {
        value(&args[0])?.ok_or_else(|| failed("the optional has no value"))
    }),
    // The evaluator runs these two itself, because their argument is evaluated only if needed.
    function("or", "optional<T>.(optional<T>) optional<T>", Fixed, |_, _| Err(no_overload())),
    function("orValue", "optional<T>.(T) T", Fixed, |_, _| Err(no_overload())),
];

fn size<'a>(args: &[Val<'a>], _: &Meter) -> Evaluated<'a> {
    let size = match &args[0] {
        Val::String(text) => text.chars().count(),
        Val::Bytes(bytes) => bytes.len(),
        other => other.list_len().or(other.map_len()).ok_or_else(no_overload)?,
    };
    Ok(Val::Int(size as i64))
}

/// Does not quote the string, which may come from an object that the reader of the message cannot see.
pub fn cannot_convert(to: &str) -> Error {
    failed(format!("cannot convert the string to {to}"))
}

fn to_integer(value: &Val) -> Result<i128, Error> {
    match value {
        Val::Int(number) | Val::Duration(number) => Ok((*number).into()),
        Val::Uint(number) => Ok((*number).into()),
        Val::Double(number) if number.is_nan() => Err(overflow()),
        Val::Double(number) => Ok(*number as i128),
        Val::Timestamp(time) => Ok(time.as_second().into()),
        Val::String(text) => text.parse().map_err(|_| cannot_convert("an integer")),
        _ => Err(no_overload()),
    }
}

fn int<'a>(args: &[Val<'a>], _: &Meter) -> Evaluated<'a> {
    to_integer(&args[0])?.try_into().map(Val::Int).map_err(|_| overflow())
}

fn uint<'a>(args: &[Val<'a>], _: &Meter) -> Evaluated<'a> {
    to_integer(&args[0])?.try_into().map(Val::Uint).map_err(|_| overflow())
}

fn double<'a>(args: &[Val<'a>], _: &Meter) -> Evaluated<'a> {
    match &args[0] {
        Val::Double(number) => Ok(Val::Double(*number)),
        Val::String(text) => text.parse().map(Val::Double).map_err(|_| cannot_convert("double")),
        other => Ok(Val::Double(to_integer(other)? as f64)),
    }
}

fn bool<'a>(args: &[Val<'a>], _: &Meter) -> Evaluated<'a> {
    if let Val::Bool(value) = args[0] {
        return Ok(Val::Bool(value));
    }

    match args[0].text()? {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(Val::Bool(true)),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(Val::Bool(false)),
        _ => Err(cannot_convert("bool")),
    }
}

pub fn to_text(value: &Val) -> Result<String, Error> {
    Ok(match value {
        Val::String(text) => text.to_string(),
        Val::Bool(value) => value.to_string(),
        Val::Int(number) => number.to_string(),
        Val::Uint(number) => number.to_string(),
        Val::Double(number) => double_to_text(*number),
        Val::Bytes(bytes) => {
            String::from_utf8(bytes.to_vec()).map_err(|_| failed("the bytes are not UTF-8"))?
        }
        Val::Duration(nanoseconds) => format!("{}s", *nanoseconds as f64 / SECOND as f64),
        Val::Timestamp(time) => time.to_string(),
        Val::Ip(address) => address.to_string(),
        Val::Cidr(network) => network.to_string(),
        _ => return Err(no_overload()),
    })
}

/// As Go's `%g`: the shortest digits, with an exponent below 0.0001 and from a million.
fn double_to_text(number: f64) -> String {
    if number.is_infinite() {
        return if number > 0.0 { "+Inf" } else { "-Inf" }.into();
    }

    let scientific = format!("{number:e}");
    let Some((digits, exponent)) = scientific.split_once('e') else { return scientific };
    match exponent.parse::<i32>() {
        Ok(exponent) if !(-4..6).contains(&exponent) => format!("{digits}e{exponent:+03}"),
        _ => number.to_string(),
    }
}

fn is_zero(value: &Val) -> bool {
    match value {
        Val::Null | Val::Bool(false) | Val::Int(0) | Val::Uint(0) | Val::Duration(0) => true,
        Val::Double(number) => *number == 0.0,
        Val::String(_) | Val::Bytes(_) => value.bytes_len() == 0,
        other => other.list_len().or(other.map_len()) == Some(0),
    }
}

fn value<'a>(optional: &Val<'a>) -> Result<Option<Val<'a>>, Error> {
    match optional {
        Val::Optional(value) => Ok(value.as_deref().cloned()),
        _ => Err(no_overload()),
    }
}

fn unwrap<'a>(args: &[Val<'a>], meter: &Meter) -> Evaluated<'a> {
    Val::list(args[0].items(meter)?.filter_map(|item| item.and_then(|item| value(&item)).transpose()), meter)
}

//! Strings and regular expressions. Positions count characters.

use crate::rules::function::Cost::{Affix, Reads, Regex, Scan, Search, Split};
use crate::rules::function::{Function, function};
use crate::rules::value::{Error, Evaluated, Meter, Val, failed};
use crate::schema::pattern::Matcher;

const TEST_SIGNATURE: &str = "string.(string) bool";
const TRANSFORM_SIGNATURE: &str = "string.() string";
const POSITION_SIGNATURES: &str = "string.(string) int | string.(string, int) int";
const PARTS_SIGNATURES: &str = "string.(string) list<string> | string.(string, int) list<string>";

/// The steps of a regular expression that count as one unit of cost.
const STEPS_PER_UNIT: u64 = 40;

pub const FUNCTIONS: &[Function] = &[
    function("contains", TEST_SIGNATURE, Search, |args, _| {
        Ok(Val::Bool(args[0].text()?.contains(args[1].text()?)))
    }),
    function("startsWith", TEST_SIGNATURE, Affix, |args, _| {
        Ok(Val::Bool(args[0].text()?.starts_with(args[1].text()?)))
    }),
    function("endsWith", TEST_SIGNATURE, Affix, |args, _| {
        Ok(Val::Bool(args[0].text()?.ends_with(args[1].text()?)))
    }),
    function("lowerAscii", TRANSFORM_SIGNATURE, Scan, |args, meter| {
        Val::string(&args[0].text()?.to_ascii_lowercase(), meter)
    }),
    function("upperAscii", TRANSFORM_SIGNATURE, Scan, |args, meter| {
        Val::string(&args[0].text()?.to_ascii_uppercase(), meter)
    }),
    function("trim", TRANSFORM_SIGNATURE, Scan, |args, meter| Val::string(args[0].text()?.trim(), meter)),
    function("reverse", TRANSFORM_SIGNATURE, Reads, |args, meter| {
        Val::string(&args[0].text()?.chars().rev().collect::<String>(), meter)
    }),
    function("charAt", "string.(int) string", Reads, |args, meter| {
        let rest = &args[0].text()?[offset(&args[0], &args[1])?..];
        Val::string(&rest[..rest.ceil_char_boundary(1)], meter)
    }),
    function("substring", "string.(int) string | string.(int, int) string", Scan, |args, meter| {
        let text = args[0].text()?;
        let end = args.get(2).map_or(Ok(text.len()), |end| offset(&args[0], end))?;
        Val::string(
            text.get(offset(&args[0], &args[1])?..end).ok_or_else(|| failed("invalid substring range"))?,
            meter,
        )
    }),
    function("indexOf", POSITION_SIGNATURES, Scan, |args, _| {
        let text = args[0].text()?;
        if is_beyond_end(text, args.get(2)) {
            return Ok(Val::Int(-1));
        }

        let start = args.get(2).map_or(Ok(0), |start| offset(&args[0], start))?;
        Ok(position(text, text[start..].find(args[1].text()?).map(|found| start + found)))
    }),
    function("lastIndexOf", POSITION_SIGNATURES, Scan, |args, _| {
        let text = args[0].text()?;
        if is_beyond_end(text, args.get(2)) {
            return Ok(Val::Int(-1));
        }

        let wanted = args[1].text()?;
        let last = args.get(2).map_or(Ok(text.len()), |last| offset(&args[0], last))?;
        Ok(position(text, text[..text.floor_char_boundary(last + wanted.len())].rfind(wanted)))
    }),
    function(
        "replace",
        "string.(string, string) string | string.(string, string, int) string",
        Split,
        replace,
    ),
    function("split", PARTS_SIGNATURES, Split, split),
    function("join", "list<string>.() string | list<string>.(string) string", Reads, join),
    function("matches", "string.(string) bool | (string, string) bool", Regex, |args, meter| {
        with_matcher(args, meter, |matcher, text| Ok(Val::Bool(matcher.regex.is_match(text))))
    }),
    function("find", "string.(string) string", Regex, |args, meter| {
        with_matcher(args, meter, |matcher, text| {
            Val::string(
                matcher.regex.find(text).and_then(|found| text.get(found.range())).unwrap_or_default(),
                meter,
            )
        })
    }),
    function("findAll", PARTS_SIGNATURES, Regex, find_all),
];

/// The byte offset of a character, or of the end.
fn offset(text: &Val, position: &Val) -> Result<usize, Error> {
    let text = text.text()?;
    let position = position.int()?;
    let mut offsets = text.char_indices().map(|(offset, _)| offset).chain([text.len()]);
    let byte_offset = usize::try_from(position).ok().and_then(|position| offsets.nth(position));
    byte_offset.ok_or_else(|| failed(format!("index out of range: {position}")))
}

/// A search that starts there finds nothing.
fn is_beyond_end(text: &str, start: Option<&Val>) -> bool {
    matches!(start, Some(Val::Int(start)) if *start > text.chars().count() as i64)
}

fn position<'a>(text: &str, offset: Option<usize>) -> Val<'a> {
    Val::Int(offset.map_or(-1, |offset| text[..offset].chars().count() as i64))
}

/// An optional count, which is unlimited if negative.
fn limit(count: Option<&Val>) -> Result<usize, Error> {
    Ok(usize::try_from(count.map_or(Ok(-1), Val::int)?).unwrap_or(usize::MAX))
}

fn replace<'a>(args: &[Val<'a>], meter: &Meter) -> Evaluated<'a> {
    let text = args[0].text()?;
    let old = args[1].text()?;
    let new = args[2].text()?;
    let count = text.matches(old).take(limit(args.get(3))?).count();
    meter.charge_bytes(count.saturating_mul(new.len() + 2))?;
    Val::string(&text.replacen(old, new, count), meter)
}

fn split<'a>(args: &[Val<'a>], meter: &Meter) -> Evaluated<'a> {
    let text = args[0].text()?;
    let separator = args[1].text()?;
    let limit = limit(args.get(2))?;

    if !separator.is_empty() {
        return Val::list(text.splitn(limit, separator).map(|part| Val::string(part, meter)), meter);
    }

    let characters = text.char_indices().enumerate().take(limit).map(|(index, (start, character))| {
        Val::string(
            if index + 1 == limit { &text[start..] } else { &text[start..start + character.len_utf8()] },
            meter,
        )
    });

    Val::list(characters, meter)
}

fn join<'a>(args: &[Val<'a>], meter: &Meter) -> Evaluated<'a> {
    let separator = args.get(1).map_or(Ok(""), Val::text)?;
    let mut joined = String::new();
    for (index, item) in args[0].items(meter)?.enumerate() {
        let item = item?;
        meter.charge_bytes(item.bytes_len() + separator.len())?;
        joined.extend([if index == 0 { "" } else { separator }, item.text()?]);
    }

    Val::string(&joined, meter)
}

/// Charges for one search of the first argument, and for compiling the second unless it is a literal.
fn with_matcher<'a>(
    args: &[Val<'a>],
    meter: &Meter,
    search: impl FnOnce(&Matcher, &str) -> Evaluated<'a>,
) -> Evaluated<'a> {
    let invalid = |why: &str| failed(format!("invalid regular expression: {why}"));
    let text = args[0].text()?;

    let dynamic_matcher;
    let matcher = match &args[1] {
        Val::Pattern(pattern) => pattern.matcher().map_err(invalid)?,
        source => {
            meter.charge(200 + 50 * source.text()?.len() as u64)?;
            dynamic_matcher = Matcher::compile(source.text()?);
            meter.charge_bytes(
                dynamic_matcher.as_ref().map_or(10 << 20, |matcher| matcher.regex.memory_usage()),
            )?;
            dynamic_matcher.as_ref().map_err(|why| invalid(why))?
        }
    };

    meter.charge(matcher.steps(text) / STEPS_PER_UNIT)?;
    search(matcher, text)
}

fn find_all<'a>(args: &[Val<'a>], meter: &Meter) -> Evaluated<'a> {
    let limit = limit(args.get(2))?;
    with_matcher(args, meter, |matcher, text| {
        let found = matcher.regex.find_iter(text).take(limit).map(|found| {
            // At worst, each search reads all the remaining text.
            meter
                .charge(matcher.steps(text.get(found.end()..).unwrap_or_default()) / (10 * STEPS_PER_UNIT))?;
            Val::string(text.get(found.range()).unwrap_or_default(), meter)
        });

        Val::list(found, meter)
    })
}

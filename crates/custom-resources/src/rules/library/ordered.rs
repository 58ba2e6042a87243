//! Quantities and semantic versions, which share their comparison methods.

use std::cmp::Ordering;
use std::rc::Rc;

use api::quantity::Quantity;

use super::standard::cannot_convert;
use crate::rules::function::Cost::{Fixed, Reads, Scan};
use crate::rules::function::{Function, function};
use crate::rules::operators::overflow;
use crate::rules::value::{Error, Evaluated, Semver, Val, failed, no_overload};

const COMPARISON_SIGNATURES: &str = "Quantity.(Quantity) bool | Semver.(Semver) bool";
const ARITHMETIC_SIGNATURES: &str = "Quantity.(Quantity) Quantity | Quantity.(int) Quantity";

pub const FUNCTIONS: &[Function] = &[
    function("isLessThan", COMPARISON_SIGNATURES, Reads, |args, _| Ok(Val::Bool(compare(args)?.is_lt()))),
    function("isGreaterThan", COMPARISON_SIGNATURES, Reads, |args, _| Ok(Val::Bool(compare(args)?.is_gt()))),
    function("compareTo", "Quantity.(Quantity) int | Semver.(Semver) int", Reads, |args, _| {
        Ok(Val::Int(compare(args)? as i64))
    }),
    function("isQuantity", "(string) bool", Scan, |args, _| {
        Ok(Val::Bool(parse_quantity(args[0].text()?).is_some()))
    }),
    function("quantity", "(string) Quantity", Scan, |args, _| {
        let text = args[0].text()?;
        quantity(Some(parse_quantity(text).ok_or_else(|| cannot_convert("a quantity"))?))
    }),
    function("sign", "Quantity.() int | (Quantity) int", Fixed, |args, _| {
        Ok(Val::Int(millis(&args[0])?.signum() as i64))
    }),
    function("isInteger", "Quantity.() bool", Fixed, |args, _| {
        Ok(Val::Bool(units(millis(&args[0])?).is_some()))
    }),
    function("asInteger", "Quantity.() int", Fixed, |args, _| {
        units(millis(&args[0])?).map(Val::Int).ok_or_else(|| failed("the quantity is not an integer"))
    }),
    function("asApproximateFloat", "Quantity.() double", Fixed, |args, _| {
        Ok(Val::Double(millis(&args[0])? as f64 / 1e3))
    }),
    function("add", ARITHMETIC_SIGNATURES, Fixed, |args, _| {
        quantity(millis(&args[0])?.checked_add(millis(&args[1])?))
    }),
    function("sub", ARITHMETIC_SIGNATURES, Fixed, |args, _| {
        quantity(millis(&args[0])?.checked_sub(millis(&args[1])?))
    }),
    function("isSemver", "(string) bool | (string, bool) bool", Scan, |args, _| {
        Ok(Val::Bool(semver(args)?.is_some()))
    }),
    function("semver", "(string) Semver | (string, bool) Semver", Scan, |args, _| match semver(args)? {
        Some(version) => Ok(Val::Semver(Rc::new(version))),
        None => Err(cannot_convert("a semantic version")),
    }),
    function("major", "Semver.() int", Fixed, |args, _| version_number(&args[0], 0)),
    function("minor", "Semver.() int", Fixed, |args, _| version_number(&args[0], 1)),
    function("patch", "Semver.() int", Fixed, |args, _| version_number(&args[0], 2)),
];

fn compare(args: &[Val]) -> Result<Ordering, Error> {
    let [Val::Semver(a), Val::Semver(b)] = args else { return Ok(millis(&args[0])?.cmp(&millis(&args[1])?)) };
    // A release follows its prereleases, in which numbers precede words.
    let release = |version: &Semver| (version.numbers, version.prerelease.is_empty());
    let rank = |part| (str::parse::<u64>(part).is_err(), str::parse::<u64>(part).ok(), part);
    let prerelease = || a.prerelease.split('.').map(rank).cmp(b.prerelease.split('.').map(rank));
    Ok(release(a).cmp(&release(b)).then_with(prerelease))
}

fn parse_quantity(text: &str) -> Option<i128> {
    Quantity::parse(text).ok().filter(|_| !Quantity::is_scaled_twice(text)).map(|quantity| quantity.0)
}

fn quantity<'a>(millis: Option<i128>) -> Evaluated<'a> {
    millis.map(|millis| Val::Quantity(Rc::new(millis))).ok_or_else(overflow)
}

fn millis(value: &Val) -> Result<i128, Error> {
    match value {
        Val::Quantity(millis) => Ok(**millis),
        other => Ok(i128::from(other.int()?) * 1000),
    }
}

fn units(millis: i128) -> Option<i64> {
    if millis % 1000 == 0 { (millis / 1000).try_into().ok() } else { None }
}

fn version_number<'a>(version: &Val, index: usize) -> Evaluated<'a> {
    let Val::Semver(version) = version else { return Err(no_overload()) };
    version.numbers[index].try_into().map(Val::Int).map_err(|_| overflow())
}

fn semver(args: &[Val]) -> Result<Option<Semver>, Error> {
    Ok(parse_semver(args[0].text()?, args.get(1).map_or(Ok(false), Val::bool)?))
}

/// Normalizing allows a leading `v`, leading zeros, and a missing minor or patch number.
fn parse_semver(text: &str, normalize: bool) -> Option<Semver> {
    let text = if normalize { text.strip_prefix('v').unwrap_or(text) } else { text };
    let (text, build) = text.split_once('+').map_or((text, None), |(text, build)| (text, Some(build)));
    let (core, prerelease) = text.split_once('-').map_or((text, None), |(core, rest)| (core, Some(rest)));
    let is_padded =
        |part: &str| part.len() > 1 && part.starts_with('0') && part.bytes().all(|b| b.is_ascii_digit());
    let is_word =
        |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let numbers = core.splitn(4, '.').map(|part| part.parse().ok().filter(|_| normalize || !is_padded(part)));

    let mut numbers = numbers.collect::<Option<Vec<u64>>>()?;
    if normalize && numbers.len() < 3 && build.or(prerelease).is_none() {
        numbers.resize(3, 0);
    }

    let is_valid = build.is_none_or(|build| build.split('.').all(is_word))
        && prerelease.is_none_or(|parts| parts.split('.').all(|part| is_word(part) && !is_padded(part)));
    let version =
        Semver { numbers: numbers.try_into().ok()?, prerelease: prerelease.unwrap_or_default().into() };

    is_valid.then_some(version)
}

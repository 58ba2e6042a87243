//! Timestamps and durations.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};

use super::standard::cannot_convert;
use crate::rules::function::Cost::Reads;
use crate::rules::function::{Function, function};
use crate::rules::operators::overflow;
use crate::rules::value::{Evaluated, Meter, Val, no_overload};
use crate::schema::formats::{self, SECOND};

const DATE_PART_SIGNATURES: &str = "timestamp.() int | timestamp.(string) int";
const TIME_PART_SIGNATURES: &str = "timestamp.() int | timestamp.(string) int | duration.() int";

pub const FUNCTIONS: &[Function] = &[
    function("duration", "(string) duration | (duration) duration", Reads, |args, _| match &args[0] {
        Val::String(text) => {
            formats::go_duration(text).map(Val::Duration).ok_or_else(|| cannot_convert("duration"))
        }
        Val::Duration(span) => Ok(Val::Duration(*span)),
        _ => Err(no_overload()),
    }),
    function(
        "timestamp",
        "(string) timestamp | (int) timestamp | (timestamp) timestamp",
        Reads,
        |args, _| match &args[0] {
            Val::String(text) => {
                formats::date_time(text).map(Val::Timestamp).ok_or_else(|| cannot_convert("timestamp"))
            }
            Val::Timestamp(time) => Ok(Val::Timestamp(*time)),
            other => Timestamp::from_second(other.int()?).map(Val::Timestamp).map_err(|_| overflow()),
        },
    ),
    function("getFullYear", DATE_PART_SIGNATURES, Reads, |args, meter| {
        part(args, meter, 0, |time| time.year())
    }),
    function("getMonth", DATE_PART_SIGNATURES, Reads, |args, meter| {
        part(args, meter, 0, |time| (time.month() - 1).into())
    }),
    function("getDate", DATE_PART_SIGNATURES, Reads, |args, meter| {
        part(args, meter, 0, |time| time.day().into())
    }),
    function("getDayOfMonth", DATE_PART_SIGNATURES, Reads, |args, meter| {
        part(args, meter, 0, |time| (time.day() - 1).into())
    }),
    function("getDayOfYear", DATE_PART_SIGNATURES, Reads, |args, meter| {
        part(args, meter, 0, |time| time.day_of_year() - 1)
    }),
    function("getDayOfWeek", DATE_PART_SIGNATURES, Reads, |args, meter| {
        part(args, meter, 0, |time| time.weekday().to_sunday_zero_offset().into())
    }),
    function("getHours", TIME_PART_SIGNATURES, Reads, |args, meter| {
        part(args, meter, 3600 * SECOND, |time| time.hour().into())
    }),
    function("getMinutes", TIME_PART_SIGNATURES, Reads, |args, meter| {
        part(args, meter, 60 * SECOND, |time| time.minute().into())
    }),
    function("getSeconds", TIME_PART_SIGNATURES, Reads, |args, meter| {
        part(args, meter, SECOND, |time| time.second().into())
    }),
    function("getMilliseconds", TIME_PART_SIGNATURES, Reads, |args, meter| {
        part(args, meter, 1_000_000, |time| time.millisecond())
    }),
];

/// A part of a timestamp, or a duration in the unit. A duration has no part whose unit is zero.
fn part<'a>(args: &[Val<'a>], meter: &Meter, unit_ns: i64, read: fn(DateTime) -> i16) -> Evaluated<'a> {
    let (time, zone) = match args {
        [Val::Duration(span)] => return span.checked_div(unit_ns).map(Val::Int).ok_or_else(no_overload),
        [Val::Timestamp(time)] => (time, TimeZone::UTC),
        [Val::Timestamp(time), Val::String(name)] => {
            meter.charge(100)?;
            (time, zone(name).ok_or_else(|| cannot_convert("a time zone"))?)
        }
        _ => return Err(no_overload()),
    };

    Ok(Val::Int(read(zone.to_datetime(*time)).into()))
}

/// A zone's name, or an offset such as `-08:00`.
fn zone(name: &str) -> Option<TimeZone> {
    let Some((hours, minutes)) = name.split_once(':') else { return TimeZone::get(name).ok() };
    let seconds =
        i32::from(hours.parse::<i8>().ok()?).abs() * 3600 + i32::from(minutes.parse::<u8>().ok()?) * 60;
    Offset::from_seconds(if name.starts_with('-') { -seconds } else { seconds }).ok().map(TimeZone::fixed)
}

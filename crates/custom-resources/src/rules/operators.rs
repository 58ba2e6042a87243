//! The binary operators that evaluate both operands.

use std::cmp::Ordering;

use jiff::SignedDuration;

use super::syntax::Operator;
use super::value::{Error, Evaluated, Meter, Text, Val, failed, no_overload, try_all};
use crate::schema::path::shorten;

pub fn apply<'a>(operator: Operator, left: &Val<'a>, right: &Val<'a>, meter: &Meter) -> Evaluated<'a> {
    let compare_with =
        |test: fn(Ordering) -> bool| Ok(Val::Bool(left.compare(right, meter)?.is_some_and(test)));
    match operator {
        Operator::Equal => left.equals(right, meter).map(Val::Bool),
        Operator::NotEqual => left.equals(right, meter).map(|equal| Val::Bool(!equal)),
        Operator::Less => compare_with(Ordering::is_lt),
        Operator::LessOrEqual => compare_with(Ordering::is_le),
        Operator::Greater => compare_with(Ordering::is_gt),
        Operator::GreaterOrEqual => compare_with(Ordering::is_ge),
        Operator::In if right.list_len().is_some() => right.contains(left, meter).map(Val::Bool),
        Operator::In => Ok(Val::Bool(right.get(left, meter)?.is_some())),
        Operator::Index | Operator::OptionalIndex => {
            index(left, right, operator == Operator::OptionalIndex, meter)
        }
        Operator::Add if left.list_len().is_some() => concatenate(left, right, meter),
        _ => arithmetic(operator, left, right, meter),
    }
}

/// Reads an item, entry or field. Reading from an optional gives an optional.
pub fn index<'a>(container: &Val<'a>, key: &Val, optional: bool, meter: &Meter) -> Evaluated<'a> {
    let entry = match (container, container.list_len()) {
        (Val::Optional(Some(value)), _) => return index(value, key, true, meter),
        (Val::Optional(None), _) => return Ok(Val::Optional(None)),
        (_, Some(length)) => {
            let position = match key {
                Val::Uint(number) => i128::from(*number),
                Val::Double(number) if number.fract() == 0.0 => *number as i128,
                other => other.int()?.into(),
            };
            let position = usize::try_from(position).ok().filter(|position| *position < length);
            position.map(|position| container.item(position, meter)).transpose()?
        }
        _ => container.get(key, meter)?,
    };

    match (entry, key) {
        (entry, _) if optional => Ok(Val::optional(entry)),
        (Some(value), _) => Ok(value),
        (None, Val::Int(position)) => Err(failed(format!("index out of bounds: {position}"))),
        (None, key) => Err(failed(format!("no such key: {}", shorten(key.text().unwrap_or_default())))),
    }
}

/// Adding to a set gives the union. Adding to a list of type `map` replaces the items that have the same keys.
fn concatenate<'a>(left: &Val<'a>, right: &Val<'a>, meter: &Meter) -> Evaluated<'a> {
    let mut items = left.items(meter)?.collect::<Result<Vec<_>, _>>()?;
    let schema = left.unordered_schema();
    for new_item in right.items(meter)? {
        let new_item = new_item?;
        let mut existing_position = None;
        if let Some(node) = schema {
            for (position, item) in items.iter().enumerate() {
                if has_same_identity(item, &new_item, node.map_keys(), meter)? {
                    existing_position = Some(position);
                    break;
                }
            }
        }

        match existing_position {
            Some(position) => items[position] = new_item,
            None => items.push(new_item),
        }
    }

    Val::list(items.into_iter().map(Ok), meter)
}

fn has_same_identity<'a>(
    a: &Val<'a>,
    b: &Val<'a>,
    keys: Option<&[Box<str>]>,
    meter: &Meter,
) -> Result<bool, Error> {
    let Some(keys) = keys else { return a.equals(b, meter) };
    try_all(keys.iter(), |key| {
        let key = Val::String(Text::Borrowed(key));
        Val::optional(a.get(&key, meter)?).equals(&Val::optional(b.get(&key, meter)?), meter)
    })
}

pub fn arithmetic<'a>(operator: Operator, left: &Val<'a>, right: &Val<'a>, meter: &Meter) -> Evaluated<'a> {
    let apply_wide = |a: i128, b: i128| match operator {
        Operator::Divide | Operator::Remainder if b == 0 => Err(failed("division by zero")),
        Operator::Add => Ok(a + b),
        Operator::Subtract => Ok(a - b),
        Operator::Multiply => a.checked_mul(b).ok_or_else(overflow),
        Operator::Divide => Ok(a / b),
        _ => Ok(a % b),
    };

    let apply_signed =
        |a: i64, b: i64| i64::try_from(apply_wide(a.into(), b.into())?).map_err(|_| overflow());
    meter.charge_bytes(left.bytes_len() + right.bytes_len())?;

    match (operator, left, right) {
        (_, Val::Int(a), Val::Int(b)) => apply_signed(*a, *b).map(Val::Int),
        (_, Val::Uint(a), Val::Uint(b)) => {
            apply_wide((*a).into(), (*b).into())?.try_into().map(Val::Uint).map_err(|_| overflow())
        }
        (Operator::Add, Val::Double(a), Val::Double(b)) => Ok(Val::Double(a + b)),
        (Operator::Subtract, Val::Double(a), Val::Double(b)) => Ok(Val::Double(a - b)),
        (Operator::Multiply, Val::Double(a), Val::Double(b)) => Ok(Val::Double(a * b)),
        (Operator::Divide, Val::Double(a), Val::Double(b)) => Ok(Val::Double(a / b)),
        (Operator::Add, Val::String(a), Val::String(b)) => {
            Ok(Val::String(Text::Owned([&**a, &**b].concat().into())))
        }
        (Operator::Add, Val::Bytes(a), Val::Bytes(b)) => Ok(Val::Bytes([&**a, &**b].concat().into())),
        (Operator::Add | Operator::Subtract, Val::Duration(a), Val::Duration(b)) => {
            apply_signed(*a, *b).map(Val::Duration)
        }
        (Operator::Add | Operator::Subtract, Val::Timestamp(time), Val::Duration(span))
        | (Operator::Add, Val::Duration(span), Val::Timestamp(time)) => {
            let span = SignedDuration::from_nanos(apply_signed(0, *span)?);
            time.checked_add(span).map(Val::Timestamp).map_err(|_| overflow())
        }
        (Operator::Subtract, Val::Timestamp(a), Val::Timestamp(b)) => {
            (a.as_nanosecond() - b.as_nanosecond()).try_into().map(Val::Duration).map_err(|_| overflow())
        }
        _ => Err(no_overload()),
    }
}

pub fn overflow() -> Error {
    failed("overflow")
}

//! Lists, and lists that are treated as sets.

use std::cmp::Ordering;

use crate::rules::function::Cost::{Fixed, Items, Pairs};
use crate::rules::function::{Function, function};
use crate::rules::operators::arithmetic;
use crate::rules::syntax::Operator;
use crate::rules::value::{Error, Evaluated, Meter, Val, failed, no_overload, sort, try_all};

const ITEM_SIGNATURE: &str = "list<T>.() T";
const LIST_SIGNATURE: &str = "list<T>.() list<T>";
const POSITION_SIGNATURE: &str = "list<T>.(T) int";
const SETS_SIGNATURE: &str = "(list<T>, list<T>) bool";
const FLATTEN_SIGNATURES: &str =
    "list<list<T>>.() list<T> | list<dyn>.() list<dyn> | list<dyn>.(int) list<dyn>";

pub const FUNCTIONS: &[Function] = &[
    function("isSorted", "list<T>.() bool", Items, |args, meter| {
        let pairs = args[0].items(meter)?.zip(args[0].items(meter)?.skip(1));
        try_all(pairs, |(a, b)| Ok(a?.compare(&b?, meter)? != Some(Ordering::Greater))).map(Val::Bool)
    }),
    function("sum", ITEM_SIGNATURE, Items, |args, meter| {
        let mut items = args[0].items(meter)?;
        let first = items.next().unwrap_or(Ok(Val::Int(0)))?;
        items.try_fold(first, |sum, item| arithmetic(Operator::Add, &sum, &item?, meter))
    }),
    function("min", ITEM_SIGNATURE, Items, |args, meter| extreme(&args[0], Ordering::Less, meter)),
    function("max", ITEM_SIGNATURE, Items, |args, meter| extreme(&args[0], Ordering::Greater, meter)),
    function("indexOf", POSITION_SIGNATURE, Items, |args, meter| position(args, 0..length(&args[0])?, meter)),
    function("lastIndexOf", POSITION_SIGNATURE, Items, |args, meter| {
        position(args, (0..length(&args[0])?).rev(), meter)
    }),
    function("first", "list<T>.() optional<T>", Fixed, |args, meter| {
        Ok(Val::optional(args[0].items(meter)?.next().transpose()?))
    }),
    function("last", "list<T>.() optional<T>", Fixed, |args, meter| {
        Ok(Val::optional(args[0].items(meter)?.next_back().transpose()?))
    }),
    function("reverse", LIST_SIGNATURE, Fixed, |args, meter| Val::list(args[0].items(meter)?.rev(), meter)),
    function("slice", "list<T>.(int, int) list<T>", Fixed, |args, meter| {
        let start = args[1].int()?;
        let end = args[2].int()?;
        if start < 0 || start > end || end > length(&args[0])? as i64 {
            return Err(failed(format!("cannot slice from {start} to {end}")));
        }
        Val::list((start..end).map(|index| args[0].item(index as usize, meter)), meter)
    }),
    function("flatten", FLATTEN_SIGNATURES, Fixed, |args, meter| {
        let depth = u64::try_from(args.get(1).map_or(Ok(1), Val::int)?)
            .map_err(|_| failed("the depth is negative"))?;
        let mut flat = Vec::new();
        flatten(&args[0], depth, &mut flat, meter).map(|()| Val::List(flat.into()))
    }),
    function("distinct", LIST_SIGNATURE, Fixed, distinct),
    function("sort", LIST_SIGNATURE, Fixed, |args, meter| {
        let keyed = args[0]
            .items(meter)?
            .map(|item| meter.charge_items(2).and(item).map(|item| (item.clone(), item)));
        sort(keyed.collect::<Result<_, _>>()?, meter)
    }),
    function("lists.range", "(int) list<int>", Fixed, |args, meter| {
        Val::list((0..args[0].int()?).map(Val::Int).map(Ok), meter)
    }),
    function("sets.contains", SETS_SIGNATURE, Pairs, |args, meter| {
        includes(&args[0], &args[1], meter).map(Val::Bool)
    }),
    function("sets.equivalent", SETS_SIGNATURE, Pairs, |args, meter| {
        Ok(Val::Bool(includes(&args[0], &args[1], meter)? && includes(&args[1], &args[0], meter)?))
    }),
    function("sets.intersects", SETS_SIGNATURE, Pairs, |args, meter| {
        Ok(Val::Bool(!try_all(args[0].items(meter)?, |item| Ok(!args[1].contains(&item?, meter)?))?))
    }),
];

fn length(list: &Val) -> Result<usize, Error> {
    list.list_len().ok_or_else(no_overload)
}

fn extreme<'a>(list: &Val<'a>, better: Ordering, meter: &Meter) -> Evaluated<'a> {
    let mut items = list.items(meter)?;
    let first = items.next().ok_or_else(|| failed("the list is empty"))??;
    items.try_fold(first, |best, item| {
        let item = item?;
        Ok(if item.compare(&best, meter)? == Some(better) { item } else { best })
    })
}

fn position<'a>(args: &[Val<'a>], indexes: impl Iterator<Item = usize>, meter: &Meter) -> Evaluated<'a> {
    for index in indexes {
        if args[0].item(index, meter)?.equals(&args[1], meter)? {
            return Ok(Val::Int(index as i64));
        }
    }
    Ok(Val::Int(-1))
}

fn flatten<'a>(list: &Val<'a>, depth: u64, flat: &mut Vec<Val<'a>>, meter: &Meter) -> Result<(), Error> {
    for item in list.items(meter)? {
        match meter.charge_items(1).and(item)? {
            item if depth > 0 && item.list_len().is_some() => flatten(&item, depth - 1, flat, meter)?,
            item => flat.push(item),
        }
    }

    Ok(())
}

fn distinct<'a>(args: &[Val<'a>], meter: &Meter) -> Evaluated<'a> {
    let mut unique_items: Vec<Val> = Vec::new();
    for item in args[0].items(meter)? {
        let item = item?;
        if try_all(unique_items.iter(), |unique_item| Ok(!unique_item.equals(&item, meter)?))? {
            unique_items.push(item);
        }
    }

    Val::list(unique_items.into_iter().map(Ok), meter)
}

fn includes<'a>(whole: &Val<'a>, part: &Val<'a>, meter: &Meter) -> Result<bool, Error> {
    try_all(part.items(meter)?, |item| whole.contains(&item?, meter))
}

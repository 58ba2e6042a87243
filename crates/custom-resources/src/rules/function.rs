//! A function of the library: its signatures, its cost, and its implementation.

use super::types::Ty;
use super::value::{Evaluated, Meter, Val};

/// How the estimated cost depends on the arguments.
#[derive(Clone, Copy, PartialEq)]
pub enum Cost {
    /// It does not.
    Fixed,
    /// It does not in the estimate, but the function reads its strings.
    Reads,
    /// On the length of the second.
    Affix,
    /// On the length of the first, which also bounds the result.
    Scan,
    Split,
    Search,
    Regex,
    /// On the items of the first.
    Items,
    /// On the items of the first, times those of the last.
    Pairs,
}

/// A method's receiver is its first argument. Arguments of other types give [`super::value::no_overload`].
pub type Run = for<'a> fn(&[Val<'a>], &Meter) -> Evaluated<'a>;

pub struct Function {
    pub name: &'static str,
    /// Separated by ` | `. A method is `string.(int, int) string`, and a function `(T) optional<T>`.
    signatures: &'static str,
    /// A bit for each number of arguments that a signature has.
    arities: u32,
    pub cost: Cost,
    pub run: Run,
}

pub const fn function(name: &'static str, signatures: &'static str, cost: Cost, run: Run) -> Function {
    let bytes = signatures.as_bytes();
    let mut arities = 0;
    let mut count = 0;
    let mut at = 0;
    // A dot stands for the receiver, a comma for one parameter, and a non-empty list for one more.
    while at < bytes.len() {
        match bytes[at] {
            b'.' | b',' => count += 1,
            b')' => {
                arities |= 1 << (count + (bytes[at - 1] != b'(') as u32);
                count = 0;
            }
            _ => {}
        }

        at += 1;
    }

    Function { name, signatures, arities, cost, run }
}

impl Function {
    pub fn accepts_arity(&self, count: usize) -> bool {
        self.arities & 1 << count.min(31) != 0
    }

    /// The result of the first signature that accepts the arguments.
    pub fn result_type<'a>(&self, is_method: bool, args: &[Ty<'a>]) -> Option<Ty<'a>> {
        self.signatures.split(" | ").find_map(|signature| {
            let (receiver, rest) = signature.split_once('(')?;
            let (parameters, result) = rest.split_once(") ")?;
            let receiver = receiver.strip_suffix('.');
            let parameters =
                receiver.into_iter().chain(parameters.split(", ").filter(|name| !name.is_empty()));

            let mut generic = None;
            let fits = receiver.is_some() == is_method
                && parameters.clone().count() == args.len()
                && parameters.zip(args).all(|(parameter, arg)| accepts(parameter, arg, &mut generic));

            fits.then(|| instantiate(result, &generic.unwrap_or(Ty::DYN)))
        })
    }
}

fn type_argument(outer: &str, type_name: &'static str) -> Option<&'static str> {
    type_name.strip_prefix(outer)?.strip_prefix('<')?.strip_suffix('>')
}

/// `generic` is what `T` stands for so far.
fn accepts<'a>(parameter: &'static str, arg: &Ty<'a>, generic: &mut Option<Ty<'a>>) -> bool {
    match (parameter, arg) {
        ("T", _) => {
            *generic = generic.as_ref().map_or(Some(arg.clone()), |bound_type| bound_type.join(arg));
            generic.is_some()
        }
        ("dyn", _) | (_, Ty::Dyn(_)) | ("map", Ty::Map(..)) => true,
        (_, Ty::List(item, _)) => {
            type_argument("list", parameter).is_some_and(|inner| accepts(inner, item, generic))
        }
        (_, Ty::Optional(value)) => {
            type_argument("optional", parameter).is_some_and(|inner| accepts(inner, value, generic))
        }
        _ => instantiate(parameter, &Ty::DYN).fits(arg),
    }
}

fn instantiate<'a>(type_name: &'static str, generic: &Ty<'a>) -> Ty<'a> {
    if let Some(item) = type_argument("list", type_name) {
        return Ty::list(instantiate(item, generic), 0);
    } else if let Some(value) = type_argument("map", type_name) {
        return Ty::map(Ty::String(0), instantiate(value, generic), 0);
    } else if let Some(value) = type_argument("optional", type_name) {
        return instantiate(value, generic).optional();
    }

    match type_name {
        "T" => generic.clone(),
        "dyn" => Ty::DYN,
        "bool" => Ty::Bool,
        "int" => Ty::Int,
        "uint" => Ty::Uint,
        "double" => Ty::Double,
        "string" => Ty::String(0),
        "bytes" => Ty::Bytes(0),
        "duration" => Ty::Duration,
        "timestamp" => Ty::Timestamp,
        name => Ty::Named(name),
    }
}

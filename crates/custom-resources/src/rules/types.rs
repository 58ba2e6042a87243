//! The static types of expressions, with the largest size that a schema allows for each value.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use crate::schema::formats::Format;
use crate::schema::node::{Count, Node, Type, text};

/// The size of a request, which bounds whatever a schema does not.
pub const REQUEST_BYTES: u64 = 3 << 20;

#[derive(Clone)]
pub enum Ty<'a> {
    /// Known only at run time.
    Dyn(u64),
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String(u64),
    Bytes(u64),
    Duration,
    Timestamp,
    List(Rc<Ty<'a>>, u64),
    /// Keys are scalars, so a type grows only linearly with its expression.
    Map(Rc<Ty<'a>>, Rc<Ty<'a>>, u64),
    Object(&'a Node),
    Optional(Rc<Ty<'a>>),
    /// `type`, or a type of a library.
    Named(&'static str),
}

impl<'a> Ty<'a> {
    pub const DYN: Ty<'a> = Ty::Dyn(0);

    pub fn list(item: Ty<'a>, size: u64) -> Ty<'a> {
        Ty::List(Rc::new(item), size)
    }

    pub fn map(key: Ty<'a>, value: Ty<'a>, size: u64) -> Ty<'a> {
        let key = if matches!(key, Ty::List(..) | Ty::Map(..) | Ty::Optional(_)) { Ty::DYN } else { key };
        Ty::Map(Rc::new(key), Rc::new(value), size)
    }

    pub fn optional(self) -> Ty<'a> {
        Ty::Optional(Rc::new(self))
    }

    pub fn size(&self) -> u64 {
        match self {
            Ty::Dyn(size) | Ty::String(size) | Ty::Bytes(size) | Ty::List(_, size) | Ty::Map(.., size) => {
                *size
            }
            _ => 0,
        }
    }

    pub fn with_size(mut self, new: u64) -> Ty<'a> {
        if let Ty::String(size) | Ty::Bytes(size) | Ty::List(_, size) = &mut self {
            *size = new;
        }
        self
    }

    pub fn is_dyn(&self) -> bool {
        matches!(self, Ty::Dyn(_))
    }

    pub fn is_number(&self) -> bool {
        matches!(self, Ty::Int | Ty::Uint | Ty::Double)
    }

    /// The type of a value that may have either type. `None` if they are incompatible.
    pub fn join(&self, other: &Ty<'a>) -> Option<Ty<'a>> {
        let size = self.size().max(other.size());
        Some(match (self, other) {
            (Ty::Dyn(_), _) | (_, Ty::Dyn(_)) => Ty::Dyn(size),
            (Ty::Null, ty) | (ty, Ty::Null) => ty.clone(),
            (Ty::List(a, _), Ty::List(b, _)) => Ty::list(a.join(b)?, size),
            (Ty::Map(a, x, _), Ty::Map(b, y, _)) => Ty::map(a.join(b)?, x.join(y)?, size),
            (Ty::Optional(a), Ty::Optional(b)) => a.join(b)?.optional(),
            (Ty::Object(a), Ty::Object(b)) if !std::ptr::eq(*a, *b) => Ty::DYN,
            (Ty::Named(a), Ty::Named(b)) if a != b => return None,
            _ if std::mem::discriminant(self) == std::mem::discriminant(other) => {
                self.clone().with_size(size)
            }
            _ => return None,
        })
    }

    pub fn fits(&self, other: &Ty<'a>) -> bool {
        self.is_dyn()
            || other.is_dyn()
            || matches!(self, Ty::Null) == matches!(other, Ty::Null) && self.join(other).is_some()
    }
}

impl fmt::Display for Ty<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Ty::List(item, _) => return write!(f, "list({item})"),
            Ty::Map(key, value, _) => return write!(f, "map({key}, {value})"),
            Ty::Optional(value) => return write!(f, "optional({value})"),
            Ty::Dyn(_) => "dyn",
            Ty::Null => "null",
            Ty::Bool => "bool",
            Ty::Int => "int",
            Ty::Uint => "uint",
            Ty::Double => "double",
            Ty::String(_) => "string",
            Ty::Bytes(_) => "bytes",
            Ty::Duration => "duration",
            Ty::Timestamp => "timestamp",
            Ty::Object(_) => "object",
            Ty::Named(name) => name,
        })
    }
}

/// Derives types from the nodes of one schema, and remembers the sizes that depend on a whole subtree.
#[derive(Default)]
pub struct Sizes {
    min_bytes: RefCell<BTreeMap<*const Node, u64>>,
    longest_choice: RefCell<BTreeMap<*const Node, u64>>,
}

impl Sizes {
    /// `None` for a value without a type, which rules cannot read.
    pub fn type_of<'a>(&self, node: &'a Node) -> Option<Ty<'a>> {
        // The 2 bytes are the enclosing brackets or quotes. The overhead is what each item needs besides its
        // value.
        let max_count_in_request = |child, overhead| (REQUEST_BYTES - 2) / (self.min_bytes(child) + overhead);
        let length = node.max_count(Count::Characters);
        Some(match (node.of_type, node.format) {
            (Type::Any, _) => return None,
            (Type::IntOrString, _) => Ty::Dyn(length.unwrap_or(REQUEST_BYTES - 2)),
            (Type::Boolean, _) => Ty::Bool,
            (Type::Integer, _) => Ty::Int,
            (Type::Number, _) => Ty::Double,
            (Type::String, Some(Format::Byte)) => Ty::Bytes(length.unwrap_or(REQUEST_BYTES - 2)),
            (Type::String, Some(Format::Duration)) => Ty::Duration,
            (Type::String, Some(Format::Date | Format::DateTime)) => Ty::Timestamp,
            (Type::String, _) => {
                // A character takes up to 4 bytes.
                Ty::String(length.map_or_else(|| self.max_string_bytes(node), |max| max.saturating_mul(4)))
            }
            (Type::Array, _) => {
                let items = node.items()?;
                Ty::list(
                    self.type_of(items)?,
                    node.max_count(Count::Items).unwrap_or_else(|| max_count_in_request(items, 1)),
                )
            }
            (Type::Object, _) => match node.map_values() {
                Some(values) => {
                    let size =
                        node.max_count(Count::Properties).unwrap_or_else(|| max_count_in_request(values, 6));
                    Ty::map(Ty::String(0), self.type_of(values)?, size)
                }
                None => Ty::Object(node),
            },
        })
    }

    fn max_string_bytes(&self, node: &Node) -> u64 {
        let Some(choices) = node.allowed_values() else { return REQUEST_BYTES - 2 };
        let longest = || choices.iter().map(|choice| text(choice).len() as u64).max().unwrap_or(0);
        *self.longest_choice.borrow_mut().entry(node).or_insert_with(longest)
    }

    /// The size of the smallest valid value as JSON.
    pub fn min_bytes(&self, node: &Node) -> u64 {
        if let Some(bytes) = self.min_bytes.borrow().get(&std::ptr::from_ref(node)) {
            return *bytes;
        }

        // The shortest forms, such as `true`, `"0"` and `""`. A field also needs two quotes, a colon and a
        // comma.
        let bytes = match (node.of_type, node.format) {
            (Type::Boolean, _) => 4,
            (Type::String, Some(Format::Duration)) => 3,
            (Type::String, Some(Format::Date)) => 12,
            (Type::String, Some(Format::DateTime)) => 21,
            (Type::String | Type::Array, _) => 2,
            (Type::Object, _) => {
                let required = node.required().iter().filter_map(|name| Some((name, node.property(name)?)));
                let mandatory_fields = required.filter(|(_, child)| child.default_value().is_none());
                mandatory_fields
                    .map(|(name, child)| self.min_bytes(child) + name.len() as u64 + 4)
                    .sum::<u64>()
                    + 2
            }
            _ => 1,
        };

        let bytes = bytes.min(REQUEST_BYTES);
        self.min_bytes.borrow_mut().insert(node, bytes);
        bytes
    }
}

//! Values at run time, and the meter that all work on them is charged to.
//!
//! The object is read in place: a field is converted only when a rule selects it.

use std::cell::Cell;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Deref;
use std::rc::Rc;

use ipnet::IpNet;
use jiff::Timestamp;
use serde_json::{Map, Value};

use crate::schema::formats::{self, Format, Url};
use crate::schema::node::{Node, Type, integer};
use crate::schema::path::shorten;
use crate::schema::pattern::Pattern;

#[derive(Debug, Clone, PartialEq)]
pub enum Error {
    /// An error of the language, which `&&` and `||` may absorb.
    Failed(String),
    TooExpensive,
}

pub type Evaluated<'a> = Result<Val<'a>, Error>;

pub fn failed(why: impl Into<String>) -> Error {
    Error::Failed(why.into())
}

pub fn no_overload() -> Error {
    Error::Failed(String::new())
}

/// A unit is one simple operation, or ten bytes that are read or allocated.
pub struct Meter(Cell<u64>);

impl Meter {
    pub fn new(limit: u64) -> Meter {
        Meter(Cell::new(limit))
    }

    pub fn remaining(&self) -> u64 {
        self.0.get()
    }

    pub fn charge(&self, cost: u64) -> Result<(), Error> {
        let remaining = self.0.get().checked_sub(cost);
        self.0.set(remaining.unwrap_or(0));
        remaining.map(drop).ok_or(Error::TooExpensive)
    }

    pub fn charge_bytes(&self, count: usize) -> Result<(), Error> {
        self.charge(count as u64 / 10)
    }

    /// Charges for storing values.
    pub fn charge_items(&self, count: usize) -> Result<(), Error> {
        self.charge((count as u64).saturating_mul(3))
    }
}

#[derive(Clone)]
pub enum Text<'a> {
    Borrowed(&'a str),
    Owned(Rc<str>),
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Text::Borrowed(text) => text,
            Text::Owned(text) => text,
        }
    }
}

/// A key of a computed map. Signed and unsigned integers are the same key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    Bool(bool),
    Integer(i128),
    String(Rc<str>),
}

pub type Entries<'a> = BTreeMap<Key, (Val<'a>, Val<'a>)>;

/// A semantic version without its build metadata.
#[derive(PartialEq)]
pub struct Semver {
    pub numbers: [u64; 3],
    pub prerelease: String,
}

/// What an expression asks the authorizer about, apart from the verb. Empty strings are unset.
#[derive(Debug, Clone, Default)]
pub struct Permission {
    /// The namespace and name of the account to ask about, instead of the request's user.
    pub service_account: Option<(String, String)>,
    /// A URL path, instead of a resource.
    pub path: Option<String>,
    pub group: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
}

impl Permission {
    fn bytes_len(&self) -> usize {
        let account = self.service_account.iter().flat_map(|(namespace, name)| [namespace, name]);
        let texts = [&self.group, &self.resource, &self.subresource, &self.namespace, &self.name];

        account.chain(&self.path).chain(texts).map(String::len).sum()
    }
}

#[derive(Clone)]
pub enum Val<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Text<'a>),
    Bytes(Rc<[u8]>),
    /// In nanoseconds.
    Duration(i64),
    Timestamp(Timestamp),
    List(Rc<[Val<'a>]>),
    Map(Rc<Entries<'a>>),
    JsonList(&'a [Value], &'a Node),
    JsonObject(&'a Map<String, Value>, &'a Node),
    Optional(Option<Rc<Val<'a>>>),
    Type(&'static str),
    Pattern(&'a Pattern),
    Url(Rc<Url>),
    Ip(IpAddr),
    Cidr(IpNet),
    /// In thousandths. Boxed, because its alignment would enlarge every value.
    Quantity(Rc<i128>),
    Semver(Rc<Semver>),
    Format(&'static str),
    /// The authorizer, or a check that is being built.
    Permission(Rc<Permission>),
    /// Whether a check has allowed it.
    Decision(bool),
}

impl<'a> Val<'a> {
    pub fn from_json(value: &'a Value, node: &'a Node, meter: &Meter) -> Evaluated<'a> {
        Ok(match value {
            Value::Null => Val::Null,
            Value::Bool(value) => Val::Bool(*value),
            Value::Number(number) => match integer(value).filter(|_| node.of_type != Type::Number) {
                Some(whole) => Val::Int(whole),
                None => Val::Double(number.as_f64().unwrap_or(f64::NAN)),
            },
            Value::Array(items) => Val::JsonList(items, node),
            Value::Object(fields) => Val::JsonObject(fields, node),
            Value::String(text) => {
                let format = node
                    .format
                    .filter(|format| node.of_type == Type::String && !matches!(format, Format::Plain(_)));
                let Some(format) = format else { return Ok(Val::String(Text::Borrowed(text))) };

                meter.charge_bytes(text.len())?;
                let typed_value = match format {
                    Format::Byte => formats::bytes(text).map(|bytes| Val::Bytes(bytes.into())),
                    Format::Date => formats::date(text).map(Val::Timestamp),
                    Format::Duration => formats::duration(text).map(Val::Duration),
                    _ => formats::date_time(text).map(Val::Timestamp),
                };

                typed_value.ok_or_else(|| failed(format!("invalid {} '{}'", format.name(), shorten(text))))?
            }
        })
    }

    pub fn string(text: &str, meter: &Meter) -> Evaluated<'a> {
        meter.charge_bytes(text.len() + 20)?;
        Ok(Val::String(Text::Owned(text.into())))
    }

    /// Collects a list, and charges for each item as it comes.
    pub fn list(items: impl IntoIterator<Item = Evaluated<'a>>, meter: &Meter) -> Evaluated<'a> {
        items.into_iter().map(|item| meter.charge_items(1).and(item)).collect::<Result<_, _>>().map(Val::List)
    }

    pub fn optional(value: Option<Val<'a>>) -> Val<'a> {
        Val::Optional(value.map(Rc::new))
    }

    pub fn text(&self) -> Result<&str, Error> {
        match self {
            Val::String(text) => Ok(text),
            _ => Err(no_overload()),
        }
    }

    pub fn int(&self) -> Result<i64, Error> {
        match self {
            Val::Int(number) => Ok(*number),
            _ => Err(no_overload()),
        }
    }

    pub fn bool(&self) -> Result<bool, Error> {
        match self {
            Val::Bool(value) => Ok(*value),
            _ => Err(failed(format!("expected bool, found {}", self.type_name()))),
        }
    }

    /// The length of the text that it holds.
    pub fn bytes_len(&self) -> usize {
        match self {
            Val::String(text) => text.len(),
            Val::Bytes(bytes) => bytes.len(),
            Val::Url(url) => url.scheme.len() + url.host.len() + url.path.len() + url.query.len(),
            Val::Semver(version) => version.prerelease.len(),
            Val::Permission(permission) => permission.bytes_len(),
            _ => 0,
        }
    }

    pub fn list_len(&self) -> Option<usize> {
        match self {
            Val::List(items) => Some(items.len()),
            Val::JsonList(items, _) => Some(items.len()),
            _ => None,
        }
    }

    pub fn map_len(&self) -> Option<usize> {
        match self {
            Val::Map(entries) => Some(entries.len()),
            Val::JsonObject(fields, _) => Some(fields.len()),
            _ => None,
        }
    }

    pub fn item(&self, index: usize, meter: &Meter) -> Evaluated<'a> {
        meter.charge(1)?;
        let item = match self {
            Val::List(items) => items.get(index).cloned().map(Ok),
            Val::JsonList(items, node) => {
                items.get(index).map(|item| Val::from_json(item, node.items().unwrap_or(Node::any()), meter))
            }
            _ => return Err(no_overload()),
        };

        item.unwrap_or_else(|| Err(failed(format!("index out of bounds: {index}"))))
    }

    pub fn items<'s>(
        &'s self,
        meter: &'s Meter,
    ) -> Result<impl DoubleEndedIterator<Item = Evaluated<'a>> + 's, Error> {
        Ok((0..self.list_len().ok_or_else(no_overload)?).map(move |index| self.item(index, meter)))
    }

    /// The keys and values of a map, or the indexes and items of a list.
    pub fn entries<'s>(&'s self, meter: &'s Meter) -> Result<Pairs<'s, 'a>, Error> {
        Ok(match self {
            Val::Map(entries) => {
                Box::new(entries.values().map(|entry| meter.charge(1).map(|()| entry.clone())))
            }
            Val::JsonObject(fields, node) => Box::new(fields.iter().map(move |(key, value)| {
                meter.charge(1)?;
                let child = node.rule_field(key).or(node.additional()).unwrap_or(Node::any());
                Ok((Val::String(Text::Borrowed(key)), Val::from_json(value, child, meter)?))
            })),
            _ => Box::new(self.items(meter)?.zip(0..).map(|(item, index)| Ok((Val::Int(index), item?)))),
        })
    }

    pub fn key(&self, meter: &Meter) -> Result<Key, Error> {
        meter.charge_bytes(self.bytes_len())?;

        Ok(match self {
            Val::Bool(value) => Key::Bool(*value),
            Val::Int(number) => Key::Integer((*number).into()),
            Val::Uint(number) => Key::Integer((*number).into()),
            Val::Double(number) if number.fract() == 0.0 => Key::Integer(*number as i128),
            Val::String(text) => Key::String((**text).into()),
            other => return Err(failed(format!("a {} cannot be a map key", other.type_name()))),
        })
    }

    /// The value of a map's key or an object's field. A declared field that is null is absent.
    pub fn get(&self, key: &Val, meter: &Meter) -> Result<Option<Val<'a>>, Error> {
        match self {
            Val::Map(entries) => Ok(entries.get(&key.key(meter)?).map(|(_, value)| value.clone())),
            Val::JsonObject(fields, node) => {
                let name = key.text()?;
                meter.charge_bytes(name.len())?;
                let value = fields.get(name).filter(|value| !value.is_null() || !node.is_struct());
                let child = node.rule_field(name).or(node.additional()).unwrap_or(Node::any());
                value.map(|value| Val::from_json(value, child, meter)).transpose()
            }
            _ => Err(no_overload()),
        }
    }

    pub fn type_name(&self) -> &'static str {
        match self {
            Val::Null => "null_type",
            Val::Bool(_) => "bool",
            Val::Int(_) => "int",
            Val::Uint(_) => "uint",
            Val::Double(_) => "double",
            Val::String(_) | Val::Pattern(_) => "string",
            Val::Bytes(_) => "bytes",
            Val::Duration(_) => "google.protobuf.Duration",
            Val::Timestamp(_) => "google.protobuf.Timestamp",
            Val::List(_) | Val::JsonList(..) => "list",
            Val::JsonObject(_, node) if node.is_struct() => "object",
            Val::Map(_) | Val::JsonObject(..) => "map",
            Val::Optional(_) => "optional_type",
            Val::Type(_) => "type",
            Val::Url(_) => "kubernetes.URL",
            Val::Ip(_) => "net.IP",
            Val::Cidr(_) => "net.CIDR",
            Val::Quantity(_) => "kubernetes.Quantity",
            Val::Semver(_) => "kubernetes.Semver",
            Val::Format(_) => "Format",
            Val::Permission(_) => "Authorizer",
            Val::Decision(_) => "Decision",
        }
    }

    /// `None` if one is not a number (NaN).
    pub fn compare(&self, other: &Val, meter: &Meter) -> Result<Option<Ordering>, Error> {
        meter.charge_bytes(self.bytes_len().min(other.bytes_len()) + 10)?;
        let as_integer = |value: &Val| match value {
            Val::Int(number) => Some(i128::from(*number)),
            Val::Uint(number) => Some(i128::from(*number)),
            _ => None,
        };

        Ok(match (self, other, as_integer(self), as_integer(other)) {
            (.., Some(a), Some(b)) => Some(a.cmp(&b)),
            (Val::Double(a), Val::Double(b), ..) => a.partial_cmp(b),
            (Val::Double(a), .., Some(b)) => a.partial_cmp(&(b as f64)),
            (_, Val::Double(b), Some(a), _) => (a as f64).partial_cmp(b),
            (Val::Bool(a), Val::Bool(b), ..) => Some(a.cmp(b)),
            (Val::String(a), Val::String(b), ..) => Some((**a).cmp(b)),
            (Val::Bytes(a), Val::Bytes(b), ..) => Some(a.cmp(b)),
            (Val::Duration(a), Val::Duration(b), ..) => Some(a.cmp(b)),
            (Val::Timestamp(a), Val::Timestamp(b), ..) => Some(a.cmp(b)),
            _ => return Err(no_overload()),
        })
    }

    pub fn equals(&self, other: &Val<'a>, meter: &Meter) -> Result<bool, Error> {
        match self.compare(other, meter) {
            Err(Error::Failed(_)) => {}
            ordering => return Ok(ordering? == Some(Ordering::Equal)),
        }

        Ok(match (self, other) {
            (Val::Null, Val::Null) => true,
            (Val::Optional(Some(a)), Val::Optional(Some(b))) => a.equals(b, meter)?,
            (Val::Optional(None), Val::Optional(None)) => true,
            (Val::Type(a), Val::Type(b)) | (Val::Format(a), Val::Format(b)) => a == b,
            (Val::Url(a), Val::Url(b)) => a == b,
            (Val::Ip(a), Val::Ip(b)) => a == b,
            (Val::Cidr(a), Val::Cidr(b)) => a == b,
            (Val::Quantity(a), Val::Quantity(b)) => a == b,
            (Val::Semver(a), Val::Semver(b)) => a == b,
            _ if self.list_len().is_some() => {
                self.list_len() == other.list_len() && self.has_items_of(other, meter)?
            }
            _ if self.map_len().is_some() => {
                self.map_len() == other.map_len() && self.has_entries_of(other, meter)?
            }
            _ => false,
        })
    }

    /// The order of the items of a set or map does not matter.
    fn has_items_of(&self, other: &Val<'a>, meter: &Meter) -> Result<bool, Error> {
        let unordered_schema = self.unordered_schema();
        if let (Some(node), Val::JsonList(..)) = (unordered_schema, other) {
            let own_items = self.by_identity(node, meter)?;
            let other_items = other.by_identity(node, meter)?;
            return try_all(own_items.iter().zip(&other_items), |(a, b)| {
                self.item(a.1, meter)?.equals(&other.item(b.1, meter)?, meter)
            });
        } else if unordered_schema.is_some() {
            return try_all(self.items(meter)?, |item| other.contains(&item?, meter));
        }

        try_all(self.items(meter)?.zip(other.items(meter)?), |(a, b)| a?.equals(&b?, meter))
    }

    /// The schema of a list of type `set` or `map`.
    pub fn unordered_schema(&self) -> Option<&'a Node> {
        match self {
            Val::JsonList(_, node) if node.is_set() || node.map_keys().is_some() => Some(node),
            _ => None,
        }
    }

    /// The identities of the items with their indexes, sorted.
    pub fn by_identity(&self, node: &Node, meter: &Meter) -> Result<Vec<(String, usize)>, Error> {
        let Val::JsonList(items, _) = self else { return Err(no_overload()) };
        let identities = items.iter().enumerate().map(|(index, item)| {
            let identity = node.identity(item).unwrap_or_default();
            meter.charge_bytes(identity.len() + 50).map(|()| (identity, index))
        });
        let mut identities = identities.collect::<Result<Vec<_>, _>>()?;
        identities.sort();

        Ok(identities)
    }

    fn has_entries_of(&self, other: &Val<'a>, meter: &Meter) -> Result<bool, Error> {
        try_all(self.entries(meter)?, |entry| {
            let (key, own_value) = entry?;
            match other.get(&key, meter)? {
                Some(other_value) => own_value.equals(&other_value, meter),
                None => Ok(
                    matches!((own_value, other, key.text()), (Val::Null, Val::JsonObject(fields, _), Ok(name)) if fields.contains_key(name)),
                ),
            }
        })
    }

    /// Whether a list has the item.
    pub fn contains(&self, needle: &Val<'a>, meter: &Meter) -> Result<bool, Error> {
        Ok(!try_all(self.items(meter)?, |item| Ok(!needle.equals(&item?, meter)?))?)
    }
}

pub type Pairs<'s, 'a> = Box<dyn Iterator<Item = Result<(Val<'a>, Val<'a>), Error>> + 's>;

/// `Iterator::all` for a test that can fail.
pub fn try_all<T>(
    items: impl Iterator<Item = T>,
    mut test: impl FnMut(T) -> Result<bool, Error>,
) -> Result<bool, Error> {
    for item in items {
        if !test(item)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Sorts values by their keys, which must be of one ordered type.
pub fn sort<'a>(mut keyed: Vec<(Val<'a>, Val<'a>)>, meter: &Meter) -> Evaluated<'a> {
    let rounds = u64::from(keyed.len().max(1).ilog2()) + 1;
    for (key, _) in &keyed {
        meter.charge(rounds * (1 + key.bytes_len() as u64 / 10))?;
        // The standard library panics if the order is not total.
        if key.type_name() != keyed[0].0.type_name() || key.compare(key, meter)?.is_none() {
            return Err(failed("the values to sort must have one type and be comparable"));
        }
    }

    // The comparisons were charged above.
    let unlimited_meter = Meter::new(u64::MAX);
    keyed.sort_by(|a, b| a.0.compare(&b.0, &unlimited_meter).ok().flatten().unwrap_or(Ordering::Equal));
    Val::list(keyed.into_iter().map(|(_, value)| Ok(value)), meter)
}

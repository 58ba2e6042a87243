//! Distinct types for store keys and UIDs, so that they cannot be confused.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use api::keys;
use api::kinds::Kind;

/// The prefix of the member records. A node's name follows it.
pub const MEMBER_PREFIX: &str = "m/";

/// The store's key of one object. Cheap to clone; ordered like the store.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey(Arc<str>);

/// An object's `metadata.uid`, by which owner references identify their owner.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Uid(Arc<str>);

impl ObjectKey {
    pub fn new(kind: &Kind, namespace: &str, name: &str) -> ObjectKey {
        ObjectKey(keys::object(kind, namespace, name).into())
    }

    pub fn from_store_key(key: &str) -> ObjectKey {
        ObjectKey(key.into())
    }

    /// Parses a store key; `None` if it is not that of a built-in object.
    pub fn parse(bytes: &[u8]) -> Option<(ObjectKey, &'static Kind)> {
        let text = std::str::from_utf8(bytes).ok()?;
        let (kind, _, _) = keys::parse(text)?;
        Some((ObjectKey(text.into()), kind))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Uid {
    pub fn new(uid: &str) -> Uid {
        Uid(uid.into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for ObjectKey {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl Deref for Uid {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Uid {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

//! An object that the cache may hold as the store's bytes alone.
//!
//! As a JSON tree, a pod takes more than ten times the size of its text, which the store holds anyway. Any
//! controller can still read it: the first read decodes it, and the tree stays for as long as it is in use.

use std::cell::{Cell, OnceCell};

use api::Object;
use raft_store::Entry;

/// It has a tree, an entry or both.
#[derive(Debug, Clone)]
pub struct Document {
    tree: OnceCell<Object>,
    /// Set only if it decodes to the tree.
    entry: Option<Entry>,
    was_read: Cell<bool>,
}

impl Document {
    pub fn new(object: Object) -> Document {
        Document { tree: OnceCell::from(object), entry: None, was_read: Cell::new(false) }
    }

    pub fn object(&self) -> &Object {
        self.was_read.set(true);

        self.tree.get_or_init(|| {
            let entry = self.entry.as_ref().expect("a document without a tree has an entry");
            Object::from_slice(entry.value()).expect("the entry is the encoding of an object")
        })
    }

    /// Records the entry from which the object can be decoded again.
    pub fn set_entry(&mut self, entry: &Entry) {
        self.entry = Some(entry.clone());
    }

    /// Frees the tree, if it can be decoded again.
    pub fn compact(&mut self) {
        if self.entry.is_some() {
            self.tree.take();
        }
    }

    /// Frees the tree, unless it was read since the last call.
    pub fn compact_if_unused(&mut self) {
        if !self.was_read.replace(false) {
            self.compact();
        }
    }

    #[cfg(test)]
    pub fn is_decoded(&self) -> bool {
        self.tree.get().is_some()
    }

    /// Whether both are the same object. Stored objects are compared by their text, so neither is decoded.
    pub fn is_same_as(&self, other: &Document) -> bool {
        match (&self.entry, &other.entry) {
            (Some(entry), Some(other_entry)) => entry.value() == other_entry.value(),
            _ => self.object() == other.object(),
        }
    }
}

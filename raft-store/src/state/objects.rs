//! The objects in key order, as a persistent B+tree whose versions share unchanged nodes (path copying;
//! Driscoll et al., "Making Data Structures Persistent", 1989).
//!
//! The tree in `imbl` needs 30 bytes per key for ascending inserts, where this one needs 12, because its
//! leaves are small and stay half full. It also uses whole entries as separators, which keeps old values
//! alive.
//!
//! Here separators hold only key bytes, and an ascending run, such as the keys of Events, starts a new leaf
//! instead of halving a full one. The tree's shape is not part of the replicated state.

use std::slice;
use std::sync::Arc;

use imbl_sized_chunks::Chunk;

use super::Entry;
use super::sys::Shared;

/// The maximum number of entries in a leaf.
const LEAF_CAPACITY: usize = 32;
/// The maximum number of children of a branch.
const BRANCH_CAPACITY: usize = 16;

/// Entries by key. Cloning copies a pointer, and later changes are copy-on-write.
#[derive(Clone, Default)]
pub(crate) struct Objects {
    root: Option<Node>,
    length: usize,
    bytes: u64,
}

/// All leaves of a tree are equally deep, and none of them is empty.
#[derive(Clone)]
enum Node {
    Leaf(Arc<Leaf>),
    Branch(Arc<Branch>),
}

type Leaf = Chunk<Entry, LEAF_CAPACITY>;

#[derive(Clone)]
struct Branch {
    /// The lower bound of each child except the first: its keys are at least this, and the previous child's
    /// are less. Only the key's bytes are stored, so that no old value is kept alive.
    lower_bounds: Chunk<Shared, BRANCH_CAPACITY>,
    children: Chunk<Node, BRANCH_CAPACITY>,
}

/// The result of an insertion.
enum Inserted {
    Replaced(Entry),
    Added,
    /// The entry was added and the node split. Holds the new right sibling and its lower bound.
    Split(Shared, Node),
}

impl Objects {
    /// The number of entries.
    pub(crate) fn len(&self) -> usize {
        self.length
    }

    /// An upper bound on the size of all entries in a snapshot.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether there are no entries.
    pub(crate) fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// The entry for a key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Entry> {
        let mut node = self.root.as_ref()?;
        loop {
            match node {
                Node::Leaf(leaf) => return position(leaf, key).ok().map(|at| &leaf[at]),
                Node::Branch(branch) => node = &branch.children[branch.child_index(key)],
            }
        }
    }

    /// Inserts an entry, and returns the one with the same key that it replaces.
    pub(crate) fn insert(&mut self, entry: Entry) -> Option<Entry> {
        self.bytes += weight(entry.key(), entry.value());
        let Some(root) = &mut self.root else {
            self.root = Some(Node::Leaf(Arc::new(Chunk::unit(entry))));
            self.length = 1;
            return None;
        };

        match root.insert(entry) {
            Inserted::Replaced(old_entry) => {
                self.bytes -= weight(old_entry.key(), old_entry.value());
                return Some(old_entry);
            }
            Inserted::Added => {}
            Inserted::Split(lower_bound, right) => {
                let children = Chunk::pair(root.clone(), right);
                *root = Node::Branch(Arc::new(Branch { lower_bounds: Chunk::unit(lower_bound), children }));
            }
        }

        self.length += 1;
        None
    }

    /// Removes and returns the entry for a key.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Entry> {
        // Check first, so that no nodes are copied for an absent key.
        self.get(key)?;

        let removed = self.root.as_mut()?.remove(key)?;
        self.length -= 1;
        self.bytes -= weight(removed.key(), removed.value());

        while let Some(Node::Branch(branch)) = &self.root
            && branch.children.len() <= 1
        {
            self.root = branch.children.first().cloned();
        }

        if self.length == 0 {
            self.root = None;
        }

        Some(removed)
    }

    /// All entries, in key order.
    pub(crate) fn iter(&self) -> Range<'_> {
        self.from(b"")
    }

    /// The entries with keys at or after `key`, in order.
    pub(crate) fn from(&self, key: &[u8]) -> Range<'_> {
        self.range(key, |entry| entry.key() < key)
    }

    /// The entries with keys after `key`, in order.
    pub(crate) fn after(&self, key: &[u8]) -> Range<'_> {
        self.range(key, |entry| entry.key() <= key)
    }

    /// Starts in the leaf for `key`, after the entries for which `is_before` is true.
    fn range(&self, key: &[u8], is_before: impl Fn(&Entry) -> bool) -> Range<'_> {
        let mut range = Range { right_siblings: Vec::new(), leaf: [].iter() };
        let mut next = self.root.as_ref();
        while let Some(node) = next {
            next = match node {
                Node::Leaf(leaf) => {
                    range.leaf = leaf[leaf.partition_point(&is_before)..].iter();
                    None
                }
                Node::Branch(branch) => {
                    let mut children = branch.children[branch.child_index(key)..].iter();
                    let child = children.next();
                    range.right_siblings.push(children);
                    child
                }
            };
        }

        range
    }
}

#[cfg(test)]
impl FromIterator<Entry> for Objects {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Objects {
        let mut objects = Objects::default();
        for entry in entries {
            objects.insert(entry);
        }
        objects
    }
}

/// Entries in order.
pub(crate) struct Range<'a> {
    /// The unvisited siblings to the right of the current position, for each level from the root down.
    right_siblings: Vec<slice::Iter<'a, Node>>,
    leaf: slice::Iter<'a, Entry>,
}

impl<'a> Iterator for Range<'a> {
    type Item = &'a Entry;

    fn next(&mut self) -> Option<&'a Entry> {
        loop {
            if let Some(entry) = self.leaf.next() {
                return Some(entry);
            }

            match self.right_siblings.last_mut()?.next() {
                Some(Node::Leaf(leaf)) => self.leaf = leaf.iter(),
                Some(Node::Branch(branch)) => self.right_siblings.push(branch.children.iter()),
                None => {
                    self.right_siblings.pop();
                }
            }
        }
    }
}

impl Node {
    /// The node's number of entries or children, and its capacity.
    fn occupancy(&self) -> (usize, usize) {
        match self {
            Node::Leaf(leaf) => (leaf.len(), LEAF_CAPACITY),
            Node::Branch(branch) => (branch.children.len(), BRANCH_CAPACITY),
        }
    }

    fn insert(&mut self, entry: Entry) -> Inserted {
        let leaf = match self {
            Node::Leaf(leaf) => leaf,
            Node::Branch(branch) => return Arc::make_mut(branch).insert(entry),
        };
        match position(leaf, entry.key()) {
            Ok(at) => return Inserted::Replaced(std::mem::replace(&mut Arc::make_mut(leaf)[at], entry)),
            Err(at) if leaf.len() < LEAF_CAPACITY => Arc::make_mut(leaf).insert(at, entry),
            // Split at the edge, so that ascending or descending inserts leave full leaves. The lower bound
            // is chosen so that the next such key goes to the new leaf.
            Err(LEAF_CAPACITY) => {
                let lower_bound = successor_key(leaf[LEAF_CAPACITY - 1].key());
                return Inserted::Split(lower_bound, Node::Leaf(Arc::new(Chunk::unit(entry))));
            }
            Err(0) => {
                let lower_bound = Shared::concat([leaf[0].key()]);
                let right = std::mem::replace(leaf, Arc::new(Chunk::unit(entry)));
                return Inserted::Split(lower_bound, Node::Leaf(right));
            }
            Err(at) => {
                let middle = if is_ascending_insert(leaf, at) { at } else { LEAF_CAPACITY / 2 };
                let left = Arc::make_mut(leaf);
                let mut right = left.split_off(middle);
                let lower_bound = Shared::concat([right[0].key()]);

                if at <= middle {
                    left.insert(at, entry);
                } else {
                    right.insert(at - middle, entry);
                }

                return Inserted::Split(lower_bound, Node::Leaf(Arc::new(right)));
            }
        }

        Inserted::Added
    }

    fn remove(&mut self, key: &[u8]) -> Option<Entry> {
        match self {
            Node::Leaf(leaf) => {
                let at = position(leaf, key).ok()?;
                Some(Arc::make_mut(leaf).remove(at))
            }
            Node::Branch(branch) => {
                let branch = Arc::make_mut(branch);
                let at = branch.child_index(key);
                let removed = branch.children[at].remove(key);
                branch.merge_if_sparse(at);
                removed
            }
        }
    }

    /// Merges the right sibling, which starts at `lower_bound`, into this node. There must be space for it.
    fn append(&mut self, lower_bound: Shared, right: Node) {
        match (self, right) {
            (Node::Leaf(left), Node::Leaf(right)) => Arc::make_mut(left).extend(right.iter().cloned()),
            (Node::Branch(left), Node::Branch(right)) => {
                let left = Arc::make_mut(left);
                left.lower_bounds.push_back(lower_bound);
                left.lower_bounds.extend(right.lower_bounds.iter().cloned());
                left.children.extend(right.children.iter().cloned());
            }
            _ => unreachable!("sibling nodes have the same depth"),
        }
    }
}

impl Branch {
    /// The index of the child that `key` belongs to.
    fn child_index(&self, key: &[u8]) -> usize {
        match self.lower_bounds.last() {
            // Check the last child first: ascending inserts, such as loading a snapshot, go there, and each
            // comparison reads a separate allocation.
            Some(lower_bound) if **lower_bound <= *key => self.lower_bounds.len(),
            _ => self.lower_bounds.partition_point(|lower_bound| **lower_bound <= *key),
        }
    }

    fn insert(&mut self, entry: Entry) -> Inserted {
        let at = self.child_index(entry.key());
        match self.children[at].insert(entry) {
            Inserted::Split(lower_bound, right) => self.insert_child(at + 1, lower_bound, right),
            other => other,
        }
    }

    /// Inserts a child at `at`, which must not be zero.
    fn insert_child(&mut self, at: usize, lower_bound: Shared, child: Node) -> Inserted {
        if self.children.len() < BRANCH_CAPACITY {
            self.lower_bounds.insert(at - 1, lower_bound);
            self.children.insert(at, child);
            return Inserted::Added;
        }

        if at == BRANCH_CAPACITY {
            let right = Branch { lower_bounds: Chunk::new(), children: Chunk::unit(child) };
            return Inserted::Split(lower_bound, Node::Branch(Arc::new(right)));
        }

        let middle = BRANCH_CAPACITY / 2;
        let mut right = Branch {
            lower_bounds: self.lower_bounds.split_off(middle),
            children: self.children.split_off(middle),
        };
        let separator = self.lower_bounds.pop_back();

        if at <= middle {
            self.insert_child(at, lower_bound, child);
        } else {
            right.insert_child(at - middle, lower_bound, child);
        }

        Inserted::Split(separator, Node::Branch(Arc::new(right)))
    }

    /// Removes the child if it is empty. If it is less than a quarter full, merges it with a sibling,
    /// provided that the result is at most three quarters full.
    fn merge_if_sparse(&mut self, at: usize) {
        let (length, capacity) = self.children[at].occupancy();
        if length == 0 {
            self.children.remove(at);
            if !self.lower_bounds.is_empty() {
                self.lower_bounds.remove(at.saturating_sub(1));
            }
        } else if length < capacity / 4 {
            let can_merge = |left: &usize| match self.children.get(left + 1) {
                Some(right) => self.children[*left].occupancy().0 + right.occupancy().0 <= capacity / 4 * 3,
                None => false,
            };
            if let Some(left) = [at.checked_sub(1), Some(at)].into_iter().flatten().find(can_merge) {
                let lower_bound = self.lower_bounds.remove(left);
                let right = self.children.remove(left + 1);
                self.children[left].append(lower_bound, right);
            }
        }
    }
}

/// Whether an insert at `at` continues one writer's ascending keys, which precede another writer's keys. That
/// is the case if the two entries before it are the newest, and all entries after it are older. Keys from one
/// transaction, in any order, or a single recent key do not qualify.
fn is_ascending_insert(entries: &[Entry], at: usize) -> bool {
    let (before, after) = entries.split_at(at);
    let [older @ .., last_but_one, last] = before else { return false };
    let run_start = last_but_one.create_revision();
    run_start <= last.create_revision()
        && older.iter().all(|entry| entry.create_revision() <= run_start)
        && after.iter().all(|entry| entry.create_revision() < run_start)
}

/// An upper bound on an entry's size in a snapshot: the key and value, their lengths and two revisions, plus
/// the key again with a possible TTL.
pub(crate) fn weight(key: &[u8], value: &[u8]) -> u64 {
    // Each of the six numbers takes at most nine bytes.
    (2 * key.len() + value.len() + 6 * 9) as u64
}

/// The index of `key` in `entries`, or the index at which to insert it.
fn position(entries: &[Entry], key: &[u8]) -> Result<usize, usize> {
    match entries.last() {
        Some(last) if last.key() < key => Err(entries.len()),
        _ => entries.binary_search_by(|entry| entry.key().cmp(key)),
    }
}

/// The smallest key that is greater than `key`.
fn successor_key(key: &[u8]) -> Shared {
    Shared::concat([key, &[0]])
}

#[cfg(test)]
mod tests;
